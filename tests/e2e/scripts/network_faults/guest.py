import os, select, signal, socket, sys, time
c = socket.create_connection(("127.0.0.1", int(sys.argv[1])))

import socket, subprocess, sys
ours, its = socket.socketpair()
subprocess.run(sys.argv[1:], stdin=its, check=True)

import fcntl, os, socket, struct, termios, time
def await_acknowledgement():
    while any(fcntl.ioctl(c, termios.TIOCOUTQ, bytes(4))): time.sleep(0.001)
l = socket.create_server(("127.0.0.1", 0))
open("p", "w").write(str(l.getsockname()[1])); os.rename("p", "port"); c, _ = l.accept()

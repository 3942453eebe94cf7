import ctypes, socket
ctypes.CDLL(None).prctl(4, None)
socket.socket().bind(("127.0.0.1", 0)); print("the first line")

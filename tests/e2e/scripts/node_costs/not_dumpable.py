import ctypes, socket
assert ctypes.CDLL(None).prctl(4, None) == 0
socket.socket().bind(("127.0.0.1", 0))

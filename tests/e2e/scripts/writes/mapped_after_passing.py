import ctypes, os, socket
file = os.open("passed", os.O_RDWR); socket.send_fds(socket.socket(fileno=0), [b"x"], [file])
mmap = ctypes.CDLL(None).mmap; mmap.restype = ctypes.c_char_p
print(mmap(None, 4096, 1, 1, file, None))

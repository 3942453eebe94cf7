import ctypes, os, select, sys, time
libc = ctypes.CDLL(None)
if 'signals' in sys.argv: (poll := select.epoll()).register(libc.signalfd(-1, bytes(128), 0))
if 'poll' in sys.argv: poll = select.epoll()
if child := os.fork():
    os.symlink(str(child), 'child')
    os.wait()
    print(os.lseek(9, 0, os.SEEK_CUR) == 0, os.system('flock -n d true') == 0)
else:
    while not os.path.exists('go'): time.sleep(0.02)
    libc.getdents64(9, ctypes.create_string_buffer(999), 999)

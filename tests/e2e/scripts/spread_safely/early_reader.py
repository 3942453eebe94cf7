import ctypes, os, sys
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.POINTER(ctypes.c_int)
file = os.open('flag', os.O_RDONLY)
flag = libc.mmap(None, 4, 1, 1, file, None)
os.close(file)
if sys.argv[1] == 'immovable':
    os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
    # The report must not depend on the program's first process.
    if os.fork(): os._exit(0)
print(flag[0], os.getpid(), flush=True)
while not flag[0]:
    # `FUTEX_WAIT`, which only a process on the same kernel can end.
    if sys.argv[1] == 'futex': libc.syscall({'x86_64': 202, 'aarch64': 98}[os.uname().machine], flag, 0, 0, None)
print(flag[0])

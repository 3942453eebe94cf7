import ctypes, mmap, os, sys, time
flag = ctypes.c_int.from_buffer(mmap.mmap(os.open('flag', os.O_RDWR), 4))
while sys.argv[1] == 'immovable' and 'late' not in open('errors').read(): time.sleep(0.05)
flag.value = 7
ctypes.CDLL(None).syscall({'x86_64': 202, 'aarch64': 98}[os.uname().machine], ctypes.byref(flag), 1, 1)
if sys.argv[1] == 'futex': print(input())

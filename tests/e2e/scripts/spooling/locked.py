"""Users of a log that a record lock protects, and of its mapped index. The stages are those of work.py."""

import ctypes, fcntl, mmap, os, signal, sys

task = sys.argv[1]
prctl = ctypes.CDLL(None).prctl
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])

if task != "maps":
    log = os.open("log", os.O_WRONLY | os.O_CREAT)
    fcntl.lockf(log, fcntl.LOCK_EX)
if task == "waiter":
    print(os.fstat(log).st_size)
    sys.exit()
if task != "fills":
    index = mmap.mmap(os.open("index", os.O_RDWR), 0)
    assert index[0] == 0

prctl(15, f"{task} ready".encode())
signal.sigwait([signal.SIGUSR1])
for _ in range(40 if task == "fills" else 1):
    os.write(log, os.urandom(64 << 10))
if task == "commits":
    index[0] = 1

prctl(15, f"{task} done".encode())
signal.pause()

"""Writes once SIGUSR1 arrives, and ends as its argument says. Its stage is in its process name."""

import ctypes, os, signal, sys, time

task = sys.argv[1]
prctl = ctypes.CDLL(None).prctl
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
files = [os.open(f"{task}.{name}", os.O_WRONLY | os.O_CREAT) for name in ("closed", "open")]
# Write-behind begins with the first use.
for _ in range(3):
    os.write(1, b"\n")
    os.fsync(1)

# The leases for write-behind expire. If one did so just before the `close`, that would wait for home.
time.sleep(0.4)

prctl(15, f"{task} ready".encode())
signal.sigwait([signal.SIGUSR1])
for file in *files, 1:
    os.write(file, f"{task} wrote {file}\n".encode())
os.close(files[0])

if task == "exits":
    os._exit(3)
for _ in range(64 if task == "fills" else 0):
    os.write(1, os.urandom(8192))
prctl(15, f"{task} done".encode())
time.sleep(1000)

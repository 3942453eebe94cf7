"""Works in the directory `volume` until it is killed. After SIGUSR1, it needs home."""

import ctypes, os, signal, sys

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
checkpoint = os.open("volume/last", os.O_WRONLY | os.O_CREAT)
ctypes.CDLL(None).prctl(15, f"{sys.argv[1]} ready".encode())
while not signal.sigtimedwait([signal.SIGUSR1], 0.1):
    os.pwrite(checkpoint, sys.argv[1].encode(), 0)
os.mkdir("results")

"""Caches the files in its arguments. After one SIGUSR1 it reads the first again, and after another the others."""

import ctypes, os, signal, sys

libc = ctypes.CDLL(None)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
# An idle file may have to be opened at home again.
held = [os.open(name, os.O_RDONLY) for name in sys.argv[1:]]

for state, names in (b"reads ready", sys.argv[1:]), (b"reads early", sys.argv[1:2]), (b"reads done", sys.argv[2:]):
    for name in names:
        assert os.read(os.open(name, os.O_RDONLY), 3) == b"old"
    libc.prctl(15, state)
    signal.sigwait([signal.SIGUSR1])
os._exit(0)

"""After SIGUSR1, it needs home or exits. With `partly`, another thread works on."""

import ctypes, os, signal, sys, threading, time


def work():
    while True:
        time.sleep(0.1)


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
threading.Thread(target=work if sys.argv[1] == "partly" else threading.Event().wait).start()
ctypes.CDLL(None).prctl(15, f"{sys.argv[1]} ready".encode())
signal.sigwait([signal.SIGUSR1])
if sys.argv[1] != "exits":
    os.mkdir(f"{sys.argv[1]}.d/results")
os._exit(7)

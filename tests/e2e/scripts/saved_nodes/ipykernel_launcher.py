import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT])
print(*sys.argv[1:], flush=True)
sys.exit(signal.sigwait([signal.SIGINT]) + 40)

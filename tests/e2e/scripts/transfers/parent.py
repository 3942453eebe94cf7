import os, signal, time
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGCHLD, signal.SIGCONT])
os.kill(os.getpid(), signal.SIGCONT)
if not os.fork():
    open('ready', 'w').close()
    while not os.path.exists('go'): time.sleep(0.02)
    os._exit(0)
print(os.waitpid(-1, os.WUNTRACED)[1], signal.sigwaitinfo([signal.SIGCHLD]).si_code == os.CLD_EXITED, signal.SIGCONT in signal.sigpending())

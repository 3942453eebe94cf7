import resource, signal, time
def burn(seconds):
    while time.process_time() < seconds: pass
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGXCPU])
burn(1.5); print(flush=True); input()
resource.setrlimit(resource.RLIMIT_CPU, (1, 1000))
burn(time.process_time() + 0.3)
print(signal.sigwaitinfo([signal.SIGXCPU]).si_code)

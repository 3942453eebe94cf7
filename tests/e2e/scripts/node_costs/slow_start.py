import fcntl, os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
file = os.open("slow", os.O_RDONLY)
fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
first = subprocess.Popen([*sys.argv[1:], "./slow"])
signal.sigwait([signal.SIGIO])
subprocess.run([*sys.argv[1:], "true"], check=True, timeout=40)
os.close(file)
sys.exit(first.wait())

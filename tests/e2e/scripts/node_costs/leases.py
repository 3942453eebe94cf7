import fcntl, os, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
files, jobs = [os.open(f"leased{n}", os.O_RDONLY) for n in range(10)], []
for n, file in enumerate(files):
    fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_RDLCK)
    jobs.append(subprocess.Popen([*sys.argv[1:], "sh", "-c", f": >>leased{n}"]))
    assert signal.sigtimedwait([signal.SIGIO], 20)
for file in files: os.close(file)
sys.exit(any([job.wait() for job in jobs]))

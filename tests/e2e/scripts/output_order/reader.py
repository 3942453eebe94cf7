import os, select, signal, subprocess
WRITER = """
import os, signal, sys
for round in range(300):
    os.chdir(('/', '/usr')[round % 2])
    os.write(1, b'x')
    os.kill(int(sys.argv[1]), signal.SIGUSR1)
    os.read(0, 1)
"""
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
command = ['afield', 'run', '--stay', '--on', 'node', '/usr/bin/python3', '-c', WRITER, str(os.getpid())]
late = 0
with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0) as writer:
    for _ in range(300):
        signal.sigwait([signal.SIGUSR1])
        late += not select.select([writer.stdout], [], [], 0)[0]
        writer.stdin.write(writer.stdout.read(1))
print(late, 'late, status', writer.returncode)

"""Writes to inherited streams under a file size limit. The arguments are the launcher."""
import hashlib, os, resource, signal, socket, subprocess, sys

PRELUDE = '''
import os, random, resource, signal, sys
data = random.Random(1).randbytes(3_000_000)
def show(*values): os.write(2, b'%r\\n' % (values,))
def limit(size): resource.setrlimit(resource.RLIMIT_FSIZE, (size, size))
'''
WRITES = '''
for size in 1, 511, 512, 513, 70_000, 3_000_000: show(os.write(1, data[:size]))
for sizes in [1, 0, 2], [600, 0, 7], [3000] * 1000, [1_500_000] * 2: show(os.writev(1, [data[:size] for size in sizes]))
with open('file', 'wb', 0) as file: show(file.write(data))
'''

def start(code, writer, **options):
    job = subprocess.Popen([*sys.argv[1:], sys.executable, '-c', PRELUDE + code], stdout=writer, stderr=subprocess.PIPE, **options)
    os.close(writer)
    return job

def finish(job, *values):
    print(*values, job.stderr.read().decode(), job.wait())

def copy(code, ends, **options):
    job = start(code, ends[1], **options)
    with open(ends[0], 'rb') as reader: finish(job, hashlib.sha256(reader.read()).hexdigest())

def pair(kind): return [end.detach() for end in socket.socketpair(type=kind)]

for size in 512, 2_000_000:
    copy(f'limit({size})' + WRITES, os.pipe())
    # Make sets this flag on its output.
    copy(f'limit({size}); import fcntl; fcntl.fcntl(1, fcntl.F_SETFL, os.O_APPEND)' + WRITES, os.pipe())
copy(WRITES, pair(socket.SOCK_STREAM), preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_FSIZE, (4096, 4096)))

reader, writer = pair(socket.SOCK_SEQPACKET)
job = start('limit(512); show(os.write(1, data[:9000]), os.writev(1, [data[:600]] * 2))', writer)
finish(job, len(os.read(reader, 99999)), len(os.read(reader, 99999)))

# A signal ends a blocked write, whose count is then exact.
reader, writer = os.pipe()
job = start('limit(512); signal.signal(signal.SIGUSR1, lambda *_: 0); os.write(2, b"%d\\n" % os.write(1, data * 9))', writer)
first = os.read(reader, 1)
job.send_signal(signal.SIGUSR1)
count = int(job.stderr.readline())
with open(reader, 'rb') as rest: finish(job, count == len(first + rest.read()), 512 < count < 27_000_000)

reader, writer = os.pipe()
job = start('limit(512); signal.signal(signal.SIGPIPE, signal.SIG_DFL); os.write(1, data * 9)', writer)
os.read(reader, 1)
os.close(reader)
finish(job)

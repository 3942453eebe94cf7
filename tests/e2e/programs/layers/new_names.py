"""Adds names and opens files in random ways in a new directory, and prints each result. Takes a seed."""
import fcntl
import os
import random
import shutil
import signal
import socket
import sys

random.seed(sys.argv[1])
os.makedirs('names/d/d')
os.chdir('names')
here = os.open('.', os.O_RDONLY)


def path():
    start = random.choice(['', '', './', 'd/../', os.getcwd() + '/', f'/dev/fd/{here}/', '/proc/self/cwd/'])
    return start + random.choice(['', 'd/', 'a/']) + random.choice('abce') + random.choice([''] * 8 + ['/', '/.'])


def write(name):
    flags = random.choice([os.O_RDONLY, os.O_WRONLY, os.O_RDWR])
    flags |= sum(random.sample([os.O_CREAT, os.O_EXCL, os.O_TRUNC, os.O_APPEND, os.O_NOFOLLOW], 2))
    with open(os.open(name, flags, 0o666, dir_fd=here), 'wb', 0) as file:
        return fcntl.fcntl(file, fcntl.F_GETFL) & ~os.O_NOFOLLOW, file.write(b'x'), os.fstat(file.fileno()).st_size


def unnamed(name):
    with open(os.open('d', os.O_TMPFILE | os.O_WRONLY), 'wb') as file:
        link = f'/proc/self/fd/{file.fileno()}'
        open(link, 'w').close()
        os.link(link, name, dst_dir_fd=here)


operations = [
    write, write, write, unnamed, os.mkdir, os.mknod, os.unlink, os.unlink, os.unlink, shutil.rmtree,
    lambda name: os.symlink(random.choice(['a', 'b', 'd', 'd/c']), name),
    lambda name: os.link(path(), name, src_dir_fd=here, follow_symlinks=random.random() < 0.5),
    lambda name: os.rename(path(), name),
]
for _ in range(1500):
    os.umask(random.choice([0, 0o27]))
    index, name = random.randrange(len(operations)), path()
    try:
        print(index, name, operations[index](name), oct(os.lstat(name).st_mode))
    except OSError as error:
        print(index, name, error.errno)

for name in 'socket', f'/proc/self/fd/{here}/other':
    socket.socket(socket.AF_UNIX).bind(name)
    print(oct(os.stat(name).st_mode))

os.mkfifo('fifo')
signal.signal(signal.SIGALRM, signal.default_int_handler)
try:
    signal.setitimer(signal.ITIMER_REAL, 0.1)
    open('fifo', 'w')
except KeyboardInterrupt:
    shutil.rmtree(os.getcwd())

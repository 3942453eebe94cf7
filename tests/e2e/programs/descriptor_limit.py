"""Runs out of descriptors in several ways, and keeps working at the limit. Expects `ulimit -n 400`."""
import errno
import fcntl
import os
import socket


def exhaust(name, make):
    held = []
    try:
        while True:
            held.append(make(len(held)))
    except OSError as error:
        print(name, errno.errorcode[error.errno], "after enough" if len(held) >= 100 else len(held), flush=True)

    os.chdir(".")
    fcntl.lockf(log, fcntl.LOCK_EX)
    os.write(log, b"line\n")
    if os.fork() == 0:
        os._exit(3)
    print(os.wait()[1], flush=True)
    for file in held:
        os.close(file)


log = os.open("log", os.O_WRONLY | os.O_CREAT)
# These stay open at home for reuse, until their descriptors are needed.
for name in os.listdir("old"):
    os.close(os.open(f"old/{name}", os.O_RDONLY))
os.mkdir("new")
exhaust("created", lambda n: os.open(f"new/{n}", os.O_WRONLY | os.O_CREAT | os.O_TRUNC))
exhaust("sockets", lambda n: socket.socket().detach())
os.mkfifo("new/fifo")
exhaust("FIFOs", lambda n: os.open("new/fifo", os.O_RDWR))
exhaust("read", lambda n: os.open(f"old/{n}", os.O_RDONLY))
exhaust("duplicates", lambda n: os.dup(1))

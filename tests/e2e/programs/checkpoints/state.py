"""Holds one descriptor of each kind that a checkpoint restores, and uses them all afterwards."""

import ctypes
import fcntl
import mmap
import os
import select
import signal
import socket
import tempfile
import threading

libc = ctypes.CDLL(None)
os.umask(0o027)
source = os.open(__file__, os.O_RDONLY)
duplicate = os.dup(source)
os.read(source, 9)
directory = os.open(".", os.O_RDONLY)
unlinked = tempfile.TemporaryFile(buffering=0)
unlinked.write(b"unlinked")
memory = os.memfd_create("memory")
os.write(memory, b"memfd")
mapping = mmap.mmap(memory, 5)
reader, writer = os.pipe()
os.write(writer, b"pipe")
near, far = socket.socketpair(type=socket.SOCK_DGRAM)
near.send(b"one")
near.send(b"two")
counter = os.eventfd(3)
timer = libc.timerfd_create(1, 0)
libc.timerfd_settime(timer, 0, (ctypes.c_long * 4)(0, 10**7, 0, 1), None)
tcp = socket.create_server(("127.0.0.1", 0))
unix = socket.create_server("socket", family=socket.AF_UNIX)
udp = socket.socket(type=socket.SOCK_DGRAM)
udp.bind(("127.0.0.1", 0))
addresses = [server.getsockname() for server in (tcp, unix, udp)]
epoll = select.epoll()
epoll.register(tcp, select.EPOLLIN)
locked = {lock: open(lock.__name__, "w") for lock in (fcntl.flock, fcntl.lockf)}
for lock, file in locked.items():
    lock(file, fcntl.LOCK_EX)
status = os.open("/proc/self/stat", os.O_RDONLY)
# PTHREAD_ERRORCHECK_MUTEX_INITIALIZER_NP: only the owner's thread id unlocks it.
mutex = (ctypes.c_int * 10)(0, 0, 0, 0, 2)
libc.pthread_mutex_lock(mutex)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
event = threading.Event()
threading.Thread(target=lambda: event.wait() and signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)).start()

print("ready", flush=True)
open("gate").read()

event.set()
print(signal.sigwait([signal.SIGUSR1]), libc.pthread_mutex_unlock(mutex), os.umask(0))
print(os.read(source, 4), os.read(duplicate, 10), os.get_inheritable(source), "gate" in os.listdir(directory))
mapping[:1] = b"M"
print(unlinked.tell(), os.pread(unlinked.fileno(), 99, 0), os.pread(memory, 99, 0))
print(os.read(reader, 99), far.recv(99), far.recv(99), os.eventfd_read(counter), len(os.read(timer, 8)))
for server, address in zip((tcp, unix, udp), addresses):
    client = socket.socket(server.family, server.type)
    client.connect(address)
    client.send(b"hello")
    print(server is tcp and len(epoll.poll()), (udp if server is udp else server.accept()[0]).recv(5))
os.unlink("socket")
print(int(os.read(status, 99).split()[0]) == os.getpid(), flush=True)
for lock, file in locked.items():
    if not os.fork():
        try:
            lock(open(file.name, "w"), fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os._exit(1)
        os._exit(0)
    print(file.name, os.wait()[1])

"""Reads as many bytes of inotify events as FIONREAD announces, as pyinotify does."""
import ctypes
import fcntl
import os
import select
import struct
import termios

IN_CLOSE_WRITE = 8
libc = ctypes.CDLL(None)
instance = libc.inotify_init()
os.mkdir("watched")
libc.inotify_add_watch(instance, b"watched", IN_CLOSE_WRITE)

names = ["n" * length for length in range(1, 100, 7)]
for name in names:
    open(f"watched/{name}", "w").close()


def waiting():
    return struct.unpack("i", fcntl.ioctl(instance, termios.FIONREAD, bytes(4)))[0]


seen = []
while len(seen) < len(names):
    select.select([instance], [], [])
    size = waiting()
    events = os.read(instance, size)
    assert len(events) == size, (len(events), size)
    while events:
        end = 16 + struct.unpack_from("I", events, 12)[0]
        seen.append(events[16:end].rstrip(b"\0").decode())
        events = events[end:]
print(seen, waiting())

# Walks two trees while it watches the subdirectories of one for opens, and stops halfway through that one.
import ctypes
import os

IN_OPEN = 0x20
libc = ctypes.CDLL(None)
instance = libc.inotify_init1(os.O_NONBLOCK)
os.listdir("watched")
for number in range(50, 100):
    os.stat(f"watched/{number}")
    assert libc.inotify_add_watch(instance, f"watched/{number}".encode(), IN_OPEN) > 0

assert sum(len(names) for _, _, names in os.walk("elsewhere")) == 100
for number in range(50):
    assert os.listdir(f"watched/{number}") == ["file"]

try:
    raise AssertionError(os.read(instance, 4096))
except BlockingIOError:
    pass

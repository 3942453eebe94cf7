# Ends two watchers in turn. Opens a file elsewhere while one runs, and then the watched file, as often as the argument says.
import ctypes
import os
import sys

IN_OPEN = 0x20
libc = ctypes.CDLL(None)


def watch():
    instance = libc.inotify_init1(os.O_NONBLOCK)
    assert libc.inotify_add_watch(instance, b"tree", IN_OPEN) > 0
    return instance


def read(name="tree/file"):
    with open(name) as file:
        assert file.read() == "text\n"


read()
first, second = watch(), watch()
copy = os.dup(second)
os.close(first)
os.close(second)
read()
for _ in range(int(sys.argv[1])):
    read("other")
for _ in range(3):
    read()
    assert b"file" in os.read(copy, 4096)
os.close(copy)

for _ in range(int(sys.argv[1])):
    read()

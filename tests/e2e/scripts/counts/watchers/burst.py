# Expects as many opens in `tree` as the argument says, and no overflow.
import ctypes
import os
import struct
import sys

IN_OPEN = 0x20
libc = ctypes.CDLL(None)
instance = libc.inotify_init()
assert libc.inotify_add_watch(instance, b"tree", IN_OPEN) > 0
os.mkdir("ready")

left = int(sys.argv[1])
while left > 0:
    for _, mask, _, _, name in struct.iter_unpack("iIII16s", os.read(instance, 4096)):
        assert (mask, name.rstrip(b"\0")) == (IN_OPEN, b"ab"[left % 2 :][:1])
        left -= 1

"""sharing.py CASE [NODE]: forks a child, moves it to NODE, and then lets it do something that needs home."""

import ctypes
import mmap
import os
import subprocess
import sys
from pathlib import Path

FUTEX, WAIT, WAKE = 202, 0, 1
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.POINTER(ctypes.c_int)
case = sys.argv[1]


def map_flag(access: int, protection: int) -> "ctypes._Pointer[ctypes.c_int]":
    return libc.mmap(None, 4, protection, mmap.MAP_SHARED, os.open("flag", access), None)


Path("flag").write_bytes(bytes(4))
program = os.memfd_create("echo")
os.write(program, Path("/bin/echo").read_bytes())
moved, mapped = os.eventfd(0), os.eventfd(0)
if (child := os.fork()) == 0:
    os.eventfd_read(moved)
    if case == "executed":
        sys.exit(subprocess.call([f"/dev/fd/{program}", "7"], pass_fds=[program]))
    flag = map_flag(os.O_RDWR if case == "writable" else os.O_RDONLY, mmap.PROT_READ)
    value = flag[0]
    os.eventfd_write(mapped, 1)
    while not value:
        libc.syscall(FUTEX, flag, WAIT, 0, None)
        value = flag[0]
    print(value)
    sys.exit()

if sys.argv[2:]:
    subprocess.run(["afield", "move", str(child), sys.argv[2]], check=True, stdout=sys.stderr)
os.eventfd_write(moved, 1)
if case != "executed":
    os.eventfd_read(mapped)
    flag = map_flag(os.O_RDWR, mmap.PROT_READ | mmap.PROT_WRITE)
    flag[0] = 7
    libc.syscall(FUTEX, flag, WAKE, 1)
print(os.wait()[1])

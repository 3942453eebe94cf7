"""Uses locks and mappings in ways that compilers and linkers do not. Runs under their names."""

import fcntl
import mmap
import os
import subprocess
import sys

if sys.argv[1:] == ["subject"]:
    for _ in range(3):
        locked = os.open("locked", os.O_RDONLY)
        os.read(locked, 1)
    fcntl.lockf(locked, fcntl.LOCK_SH)
    os.close(os.dup(locked))

    with open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        print(mapping[0], flush=True)
        input()
        mapping[0] = 1
    sys.exit()

for name in "cc1", "ld":
    os.symlink(sys.executable, name)
    for path in "locked", "mapped":
        with open(path, "wb") as file:
            file.write(bytes(2))

    command = [*sys.argv[1:], f"./{name}", __file__, "subject"]
    child = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    child.stdout.readline()
    with open("locked", "r+b") as locked, open("mapped", "r+b") as file, mmap.mmap(file.fileno(), 0) as mapping:
        fcntl.lockf(locked, fcntl.LOCK_EX | fcntl.LOCK_NB)
        mapping[1] = 2
        child.communicate(b"\n")
        print(name, child.returncode, mapping[:])

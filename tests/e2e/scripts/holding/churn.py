"""Makes random changes to a few names in a directory, and prints every result. Usage: churn.py DIRECTORY SEED STEPS"""

import errno
import fcntl
import os
import random
import stat
import sys
from collections.abc import Callable

os.makedirs(sys.argv[1], exist_ok=True)
os.chdir(sys.argv[1])
choose = random.Random(sys.argv[2])


def path() -> str:
    return "/".join(choose.choices("abc", k=choose.choice([1, 1, 2, 2, 3])))


def write(flags: int) -> object:
    file = os.open(path(), flags, choose.choice([0o666, 0o600, 0o777, 0o444]))
    try:
        before = os.fstat(file) if choose.random() < 0.7 else None
        os.pwrite(file, choose.randbytes(choose.choice([0, 5, 5000])), choose.choice([0, 3, 9000]))
        if choose.random() < 0.3:
            os.ftruncate(file, choose.choice([0, 4, 12000]))
        for _ in range(choose.choice([0, 0, 0, 12])):
            fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if before and choose.random() < 0.3:
            after = os.fstat(file)
            assert before.st_ino == after.st_ino and before.st_mtime_ns <= after.st_mtime_ns + 20_000_000
        return before and (before.st_size, oct(before.st_mode), before.st_nlink)
    finally:
        os.close(file)


def read(name: str) -> object:
    with open(name, "rb") as file:
        return hash(int.from_bytes(b"1" + file.read(), "big"))


def describe(name: str) -> object:
    status = os.lstat(name)
    size = None if stat.S_ISDIR(status.st_mode) else status.st_size
    return oct(status.st_mode), status.st_nlink, size


STEPS: list[Callable[[], object]] = [
    lambda: write(os.O_WRONLY | os.O_CREAT | os.O_EXCL),
    lambda: write(os.O_RDWR | os.O_CREAT),
    lambda: write(os.O_WRONLY | os.O_CREAT | os.O_TRUNC),
    lambda: write(os.O_WRONLY | os.O_CREAT | os.O_APPEND),
    lambda: read(path()),
    lambda: os.mkdir(path()),
    lambda: os.mkdir(path(), choose.choice([0o700, 0o500, 0o1777])),
    lambda: os.rmdir(path()),
    lambda: os.unlink(path()),
    lambda: os.unlink(path()),
    lambda: os.rename(path(), path()),
    lambda: os.rename(path(), path()),
    lambda: os.link(path(), path(), follow_symlinks=False),
    lambda: os.symlink(path(), path()),
    lambda: os.readlink(path()),
    lambda: os.chmod(path(), choose.choice([0o700, 0o755, 0o755, 0o500, 0o600])),
    lambda: os.access(path(), choose.choice([os.R_OK, os.W_OK, os.X_OK])),
    lambda: describe(path()),
    lambda: sorted(os.listdir(choose.choice([".", path()]))),
]

results = []
for _ in range(int(sys.argv[3])):
    index = choose.randrange(len(STEPS))
    try:
        results.append(f"{index} {STEPS[index]()}")
    except OSError as error:
        # A call that fails for two reasons may report either.
        results.append(f"{index} {'absent' if error.errno == errno.ENOENT else 'refused'}")
print(*results, sep="\n")

"""Usage: random_changes.py SEED COUNT. Makes random changes in the working directory and prints their results."""

import ctypes, errno, os, random, stat, sys

random.seed(int(sys.argv[1]))
libc = ctypes.CDLL(None, use_errno=True)


def tree(directory="."):
    for name in sorted(os.listdir(directory)):
        path = f"{directory}/{name}"
        yield path
        if os.path.isdir(path):
            yield from tree(path)


def write(path, mode):
    with open(path, mode) as file:
        file.write(f"{random.randrange(1000)}\n")


def exchange(one, other):
    if libc.renameat2(-100, one.encode(), -100, other.encode(), 2) != 0:
        raise OSError(ctypes.get_errno(), "")


OPERATIONS = [
    lambda old, new: write(new, "w"),
    lambda old, new: write(old, "a"),
    lambda old, new: os.mkdir(new),
    lambda old, new: os.symlink("missing/target", new),
    lambda old, new: os.rmdir(old) if os.path.isdir(old) else os.unlink(old),
    lambda old, new: os.chmod(old, random.choice([0o700, 0o750, 0o755])),
    lambda old, new: os.setxattr(old, "user.key", new[:20].encode()),
    lambda old, new: os.link(old, new, follow_symlinks=False),
    os.rename,
    exchange,
]

for _ in range(int(sys.argv[2])):
    paths = list(tree())
    old = random.choice(paths or ["./a"])
    new = random.choice([".", *filter(os.path.isdir, paths)]) + "/" + random.choice("abcd")
    number = random.randrange(len(OPERATIONS))
    try:
        OPERATIONS[number](old, new)
        print(number, old, new)
    except OSError as error:
        print(number, old, new, errno.errorcode[error.errno])

for path in tree():
    status = os.lstat(path)
    print(path, oct(status.st_mode), stat.S_ISREG(status.st_mode) and (status.st_nlink, open(path).read()))

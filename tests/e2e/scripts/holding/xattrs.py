"""Sets ACLs and extended attributes of new files in a new directory, and prints all that shows of them."""
import os
import struct
import sys

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def acl(*entries):
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", tag, rights, os.getuid() if tag == 2 else -1) for tag, rights in entries)


def attempt(call, *arguments):
    try:
        return call(*arguments)
    except OSError as error:
        return error.strerror


def show(file):
    print(oct(os.stat(file).st_mode), sorted(os.listxattr(file)), *(attempt(os.getxattr, file, name) for name in [ACCESS, "user.a", "*"]))


plain, full = acl((1, 7), (4, 5), (32, 1)), acl((1, 6), (2, 4), (4, 0), (16, 4), (32, 0))
changes = [
    *((os.setxattr, ACCESS, value) for value in [plain, full, plain[:-1], acl((1, 9), (4, 0), (32, 0))]),
    (os.setxattr, "user.a", b"x"),
    (os.chmod, 0o4700),
    (os.removexattr, ACCESS),
]
os.mkdir(sys.argv[1])
os.chdir(sys.argv[1])
for inherits in False, True:
    for number, pair in enumerate((one, other) for one in changes for other in changes[:2]):
        with open(f"{inherits}{number}", "wb") as file:
            show(file.fileno())
            for call, *arguments in pair:
                print(attempt(call, file.fileno(), *arguments))
                show(file.fileno())
        show(file.name)
    print(attempt(os.setxattr, ".", DEFAULT, full))

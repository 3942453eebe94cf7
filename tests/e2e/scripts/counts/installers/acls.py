# Gives a new directory real ACLs, and takes them away as cp does.
import os
import struct

ACCESS, DEFAULT = "system.posix_acl_access", "system.posix_acl_default"


def acl(*entries):
    return struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)


PLAIN = acl((1, 7, -1), (4, 5, -1), (0x20, 0, -1))
EXTENDED = acl((1, 7, -1), (2, 7, os.getuid()), (4, 5, -1), (0x10, 7, -1), (0x20, 0, -1))

os.mkdir("tree/new")
for name in ACCESS, DEFAULT:
    path = f"tree/new/{name}"
    os.mkdir(path)
    os.setxattr(path, name, EXTENDED)
    assert os.getxattr(path, name) == EXTENDED
    os.setxattr(path, ACCESS, PLAIN)
    os.removexattr(path, DEFAULT)
    assert not {ACCESS, DEFAULT} & set(os.listxattr(path))
    assert os.stat(path).st_mode & 0o777 == 0o750

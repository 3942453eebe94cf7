"""Uses command and file names that are not UTF-8 or that imitate the formats of /proc."""

import ctypes
import mmap
import os
import socket
import subprocess
import sys

NAME = b"\xe9) Z 1\n(\r"
FILES = [b"caf\xe9", b"two\nlines", rb"two\012lines", b"x [vdso]", b"blank "]
PR_SET_NAME = 15


def subject():
    ctypes.CDLL(None).prctl(PR_SET_NAME, NAME)
    mappings = []
    for name in FILES:
        with open(name, "w+b") as file:
            file.truncate(64)
            mappings.append(mmap.mmap(file.fileno(), 0))

    peer = socket.socket(fileno=0)
    memory, (reader, writer) = os.memfd_create(FILES[0]), os.pipe()
    os.ftruncate(memory, 64)
    with mmap.mmap(memory, 0) as shared:
        socket.send_fds(peer, [b"."], [memory, reader])
        shared.write(b"stored")
    os.close(memory)
    os.write(writer, b"written")

    while peer.send(b".") and peer.recv(1):
        for number, mapping in enumerate(mappings):
            mapping.write(b"%d" % number)
        stat, status = (open(f"/proc/self/{name}", "rb").read() for name in ("stat", "status"))
        name, fields = stat.split(b"(", 1)[1].rsplit(b")", 1)
        print(name, fields.split()[0], [line for line in status.split(b"\n") if line.startswith((b"Name", b"SigBlk"))])
    print(os.getcwdb()[-6:], os.environb[FILES[0]], os.fsencode(sys.argv[2]))


def main(prefix):
    script = os.path.abspath(__file__)
    os.mkdir(b"d\xe9\nir")
    os.chdir(b"d\xe9\nir")
    os.environb[FILES[0]] = NAME
    ours, theirs = socket.socketpair()
    child = subprocess.Popen([*prefix, sys.executable, script, "subject", NAME], stdin=theirs)
    theirs.close()

    received = socket.recv_fds(ours, 1, 2)[1]
    ours.recv(1)
    print([os.read(number, 7) for number in received], flush=True)

    for place in None, "home", "embedded":
        if prefix and place:
            subprocess.run([prefix[0], "move", str(child.pid), place], check=True, stdout=subprocess.DEVNULL)
        ours.send(b".")
        ours.recv(1)
    ours.close()
    sys.exit(child.wait())


if sys.argv[1:2] == ["subject"]:
    subject()
else:
    main(sys.argv[1:])

"""Checks that a reopened standard input keeps its own offset and access mode. The arguments are `afield run …`."""

import os
import socket
import subprocess
import sys

if sys.argv[1:] == ["guest"]:
    reader, writer = os.open("/dev/stdin", os.O_RDONLY), os.open("/dev/stdin", os.O_WRONLY)
    os.ftruncate(writer, 20)
    os.lseek(reader, 5, os.SEEK_SET)
    os.lseek(writer, 18, os.SEEK_SET)

    # This is what freopen does.
    os.dup2(os.open("/dev/stdin", os.O_RDONLY), 0)
    print(os.read(0, 4), os.lseek(0, -2, os.SEEK_CUR), os.read(0, 1))

    with socket.socket(socket.AF_UNIX) as home:
        home.connect("socket")
        passed = os.open("/dev/stdin", os.O_RDONLY)
        os.read(passed, 10)
        socket.send_fds(home, [b"."], [passed])
        while home.recv(1):
            print(os.read(0, 1), os.read(reader, 1), os.write(writer, b"!"))
            home.send(b".")
    sys.exit()

with open("letters", "w") as letters:
    letters.write("abcdefghijklmnopqrstuvwxyz")

with socket.create_server("socket", family=socket.AF_UNIX) as server, open("letters") as letters:
    job = subprocess.Popen([*sys.argv[1:], sys.executable, __file__, "guest"], stdin=letters)
    with server.accept()[0] as guest:
        print(os.read(socket.recv_fds(guest, 1, 1)[1][0], 1), flush=True)
        for target in os.environ["TARGETS"].split():
            if sys.argv[1:]:
                subprocess.run([sys.argv[1], "move", str(job.pid), target], stdout=subprocess.DEVNULL, check=True)
            guest.send(b".")
            guest.recv(1)

    assert job.wait() == 0
    print(letters.read())

"""Reads extended files after each kind of write. With an argument, serves as the writer at home."""

import mmap
import os
import socket
import sys

SIZE, PLACE = 1 << 20, 300_000
server, channel = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)


def store(file):
    with mmap.mmap(file, 0) as memory:
        memory[PLACE : PLACE + 5] = b"store"


if sys.argv[1:]:
    server.bind("socket")
    server.listen()
    with open("ready", "w"):
        channel = server.accept()[0]
    while (request := socket.recv_fds(channel, 9, 1))[0]:
        # The mapping stays, so no close reveals the store.
        memory = mmap.mmap(request[1][0] if request[1] else os.open(request[0], os.O_RDWR), 0)
        memory[PLACE : PLACE + 4] = b"home"
        channel.send(b".")
    sys.exit()

open("ready").close()
channel.connect("socket")
writes = [
    lambda file, name: None,
    lambda file, name: os.pwrite(file, b"write", PLACE),
    lambda file, name: os.write(os.open(name, os.O_WRONLY | os.O_APPEND), b"append"),
    lambda file, name: os.copy_file_range(os.open(__file__, os.O_RDONLY), file, 9, 0, PLACE),
    lambda file, name: store(file),
    lambda file, name: (store(file), os.ftruncate(file, 2 * SIZE)),
    lambda file, name: os.ftruncate(file, PLACE),
    lambda file, name: os.posix_fallocate(file, SIZE, 5),
    lambda file, name: (channel.send(name.encode()), channel.recv(1)),
    lambda file, name: (socket.send_fds(channel, [b"."], [file]), channel.recv(1)),
    lambda file, name: (os.unlink(name), socket.send_fds(channel, [b"."], [file]), channel.recv(1)),
]
for number, write in enumerate(writes):
    file = os.open(f"f{number}", os.O_RDWR | os.O_CREAT | os.O_TRUNC)
    os.ftruncate(file, SIZE)
    write(file, f"f{number}")
    os.posix_fadvise(file, 0, 0, os.POSIX_FADV_DONTNEED)
    data = os.pread(file, 4 * SIZE, 0)
    print(number, len(data), data.strip(b"\0"))

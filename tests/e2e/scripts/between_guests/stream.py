"""Streams numbered lines to a child through a FIFO, a named socket and TCP, until the file `enough` exists."""

import itertools, os, socket

os.mkfifo("fifo")
server = socket.socket(socket.AF_UNIX)
server.bind("socket")
server.listen()
port = socket.create_server(("127.0.0.1", 0))
if not (child := os.fork()):
    channels = [server.accept()[0].makefile("rb"), open("fifo", "rb"), port.accept()[0].makefile("rb")]
    for number in itertools.count():
        lines = [channel.readline() for channel in channels]
        if lines == [b""] * 3:
            break
        assert lines == [b"%d\n" % number] * 3, (number, lines)
        if number == 50:
            with open("pids", "w") as pids:
                print(os.getppid(), os.getpid(), file=pids)
    with open("count", "w") as count:
        print(number, file=count)
    os._exit(0)

client = socket.socket(socket.AF_UNIX)
client.connect("socket")
with client, socket.create_connection(port.getsockname()) as tcp, open("fifo", "wb", buffering=0) as fifo:
    for number in itertools.takewhile(lambda _: not os.path.exists("enough"), itertools.count()):
        client.sendall(b"%d\n" % number)
        tcp.sendall(b"%d\n" % number)
        fifo.write(b"%d\n" % number)
print(os.wait()[1], int(open("count").read()) == number + 1)
for name in "fifo", "socket", "count", "pids":
    os.unlink(name)

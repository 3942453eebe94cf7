"""Usage: queues.py CASE. Leaves data unread until the gate opens, and then checks it."""
import os
import socket
import sys


def pause():
    print(flush=True)
    open("gate").read()


def messages(*sent):
    near, far = socket.socketpair(type=socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    for message in sent:
        near.send(message)
    far.recv(1, socket.MSG_PEEK)
    if sys.argv[1] == "closed":
        near.close()
    if sys.argv[1] == "shared":
        reader, writer = os.pipe()
        if not os.fork():
            os.close(writer)
            os._exit(len(os.read(reader, 1)))

    pause()
    assert tuple(far.recv(1 << 20) for _ in sent) == sent


def peeked():
    messages(b"", b"first", b"", bytes(100000), b"last")


closed = shared = peeked


def reset():
    near, far = socket.socketpair(type=socket.SOCK_SEQPACKET)
    near.send(b"text")
    far.send(b"unread")
    near.close()

    pause()
    assert far.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) and far.recv(9) == b"text"


def fifo():
    os.mkfifo("fifo")
    reader = os.open("fifo", os.O_RDONLY | os.O_NONBLOCK)
    os.write(os.open("fifo", os.O_WRONLY), b"text")
    os.close(reader)

    pause()
    assert os.read(os.open("fifo", os.O_RDONLY), 9) == b"text"
    os.unlink("fifo")


def pipe():
    reader, writer = os.pipe()
    os.write(writer, b"text")
    os.close(reader)
    ended, alive = os.pipe()
    if not os.fork():
        os.close(alive)
        os._exit(len(os.read(ended, 1)))

    pause()
    assert os.read(os.open(f"/proc/self/fd/{writer}", os.O_RDONLY), 9) == b"text"


globals()[sys.argv[1]]()

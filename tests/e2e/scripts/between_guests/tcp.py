"""Uses TCP connections whose two ends are on one machine. The arguments are the server's and the client's address."""

import errno, fcntl, os, random, select, signal, socket, struct, sys, termios, threading
from collections.abc import Callable

SERVER, CLIENT = sys.argv[1:]
Pair = tuple[socket.socket, socket.socket]


def attempt(action: Callable[[], object]) -> object:
    try:
        return action()
    except OSError as error:
        return errno.errorcode[error.errno]


def new(address: str) -> socket.socket:
    return socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET)


def warm(a: socket.socket, b: socket.socket) -> Pair:
    """Uses a connection until the node delivers its data."""
    for writer, reader in [(a, b), (b, a)] * 4:
        writer.send(b"warm")
        assert reader.recv(9) == b"warm"
    return a, b


def pair() -> Pair:
    client = new(CLIENT)
    client.connect((CLIENT, server.getsockname()[1]))
    return warm(client, server.accept()[0])


def events(end: socket.socket) -> list[int]:
    poll = select.poll()
    poll.register(end, select.POLLIN | select.POLLOUT | select.POLLRDHUP)
    return [ready for _, ready in poll.poll(0)]


def take(end: socket.socket, size: int = 99) -> object:
    return attempt(lambda: end.recv(size, socket.MSG_DONTWAIT))


def unread(end: socket.socket) -> int:
    return struct.unpack("i", fcntl.ioctl(end, termios.FIONREAD, b"1234"))[0]


def interrupt(*_: object) -> None:
    raise OSError(errno.EINTR, "")


server = new(SERVER)
server.bind((SERVER, 0))
server.listen()

a, b = pair()
print("ready", events(b), take(b), a.send(b"abcd"), events(b), b.recv(9, socket.MSG_PEEK), take(b, 1))
print("at home", unread(b), take(b), events(b), unread(b))

warm(a, b)
with select.epoll() as epoll:
    epoll.register(b, select.EPOLLIN | select.EPOLLET)
    print("edges", epoll.poll(0), a.send(b"ab"), len(epoll.poll(0)), take(b, 1), unread(a), epoll.poll(0), take(b))

signal.signal(signal.SIGALRM, interrupt)
for read in b.recv, lambda size: os.read(b.fileno(), size):
    warm(a, b)
    print("signal", attempt(lambda: (signal.setitimer(signal.ITIMER_REAL, 0.05), read(9))), a.send(b"x"), read(9))

    # A killed reader takes no data with it.
    warm(a, b)
    if not (child := os.fork()):
        b.send(b"x")
        read(9)
    a.recv(1), unread(a), os.kill(child, signal.SIGKILL)
    print("killed", os.wait()[1], a.send(b"y"), read(9))

b.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, 1000))
print("timeout", attempt(lambda: b.recv(9)))

a, b = pair()
print("shutdown", a.send(b"x"), a.shutdown(socket.SHUT_WR), events(b), take(b), take(b))
print("half open", attempt(lambda: a.send(b"x")), b.send(b"y"), take(a))

a, b = pair()
print("close", a.send(b"x"), a.close(), take(b), take(b), events(b))
print("closed", b.send(b"x"), attempt(lambda: b.send(b"x")), events(b))

a, b = pair()
print("unread", a.send(b"xy"), take(b, 1), b.close(), events(a), take(a), take(a))

a, b = pair()
a.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
warm(a, b)
print("reset", a.close(), attempt(lambda: b.send(b"x")), attempt(lambda: b.send(b"x")))

a, b = pair()
if not os.fork():
    b.send(b.recv(9))
    os._exit(0)
print("exit", b.close(), a.send(b"x"), a.recv(9), a.recv(9), os.wait()[1])

# A small window keeps delivered data in the writer's socket, and other calls switch between node and home.
server.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
a, b = pair()
data = random.randbytes(1 << 20)


def piece(end: socket.socket) -> int:
    if random.random() < 0.05:
        unread(end)
    return random.choice([1, 1, 100, 5000, 30000])


def produce() -> None:
    sent = 0
    while sent < len(data):
        sent += a.send(data[sent : sent + piece(a)])
        if random.random() < 0.2:
            while len(echoed) < sent:
                echoed.extend(a.recv(piece(a)))
    a.shutdown(socket.SHUT_WR)


echoed = bytearray()
threading.Thread(target=produce).start()
while part := os.read(b.fileno(), piece(b)):
    b.sendall(part)
b.close()
print("echo", echoed + a.makefile("rb").read() == data)

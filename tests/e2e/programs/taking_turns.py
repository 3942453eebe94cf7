# Both ends of a connection take turns performing random operations. Each step completes before the next
# begins, so the result is deterministic. Two FIFOs, `go` and `done`, pass the turn.
#
#     taking_turns.py peer COUNT | taking_turns.py guest COUNT PORT
import errno, fcntl, os, random, select, signal, socket, struct, sys, termios

NOW, OOB = socket.MSG_DONTWAIT, socket.MSG_OOB
signal.signal(signal.SIGPIPE, signal.SIG_IGN)


def said(work):
    try:
        value = work()
    except OSError as error:
        return errno.errorcode[error.errno]
    return "%d:%s" % (len(value), value[:3].hex()) if isinstance(value, bytes) else value


def poll(s):
    poller = select.poll()
    poller.register(s, select.POLLIN | select.POLLOUT | select.POLLRDHUP | select.POLLPRI)
    return [events for _, events in poller.poll(0)]


def unread(s):
    return struct.unpack("i", fcntl.ioctl(s, termios.FIONREAD, bytes(4)))[0]


def reset(s):
    s.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    s.close()


was_urgent = set()


def once(s):
    """What becomes of an urgent byte when another comes depends on what has been read."""
    is_first = s not in was_urgent
    was_urgent.add(s)
    return is_first


# Each operation is a weight and a function of the socket, some data and its length.
BOTH = {
    "send": (5, lambda s, data, n: s.send(data, NOW)),
    "receive": (6, lambda s, data, n: s.recv(n, NOW)),
    "urgent": (1, lambda s, data, n: s.send(b"!", OOB)),
    "receive urgent": (1, lambda s, data, n: s.recv(1, OOB | NOW)),
}
PEER = {
    **BOTH,
    "urgent": (1, lambda s, data, n: once(s) and s.send(b"!", OOB)),
    "end": (0.3, lambda s, data, n: s.shutdown(n % 3)),
    "reset": (0.1, lambda s, data, n: reset(s)),
}
GUEST = {
    **BOTH,
    "poll": (4, lambda s, data, n: poll(s)),
    "peek": (1, lambda s, data, n: s.recv(n, NOW | socket.MSG_PEEK)),
    "receive all": (2, lambda s, data, n: s.recv(min(n, unread(s)) or 1, socket.MSG_WAITALL | (0 if unread(s) else NOW))),
    "unread": (1, lambda s, data, n: unread(s)),
    "read": (1, lambda s, data, n: os.readv(s.fileno(), [bytearray(10), bytearray(n)]) if unread(s) else None),
    "write": (1, lambda s, data, n: os.write(s.fileno(), data)),
    "send message": (1, lambda s, data, n: s.sendmsg([data, b"."], [], NOW)),
    "receive message": (1, lambda s, data, n: s.recvmsg(n, 0, NOW)[0]),
    "error": (1, lambda s, data, n: s.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)),
    "wait or not": (1, lambda s, data, n: s.setblocking(n % 2)),
    "name": (1, lambda s, data, n: s.getpeername()[0]),
    "option": (1, lambda s, data, n: s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)),
    "end": (0.3, lambda s, data, n: s.shutdown(n % 3)),
}


def act(s, choice, ways):
    name = choice.choices(list(ways), [often for often, _ in ways.values()])[0]
    n = choice.choice([1, 3, 100, 1000])
    data = bytes([choice.randrange(256)]) * n
    return name, said(lambda: ways[name][1](s, data, n))


def begin(s, seed):
    """Some are used a lot before."""
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return random.Random(seed).choice([0, 5, 60, 200])


role, count = sys.argv[1], int(sys.argv[2])
if role == "peer":
    listener = socket.create_server(("127.0.0.1", 0))
    with open("port.new", "w") as f: f.write(str(listener.getsockname()[1]))
    os.rename("port.new", "port")
    go, done = os.open("go", os.O_RDONLY), os.open("done", os.O_WRONLY)
    for seed in range(count):
        s, _ = listener.accept()
        for _ in range(begin(s, seed)): s.sendall(s.recv(10))
        choice = random.Random(seed + 1000)
        while os.read(go, 1) == b"x":
            act(s, choice, PEER)
            os.write(done, b"x")
else:
    go, done = os.open("go", os.O_WRONLY), os.open("done", os.O_RDONLY)
    for seed in range(count):
        s = socket.create_connection(("127.0.0.1", int(sys.argv[3])))
        for _ in range(begin(s, seed)): s.sendall(b"warm"), s.recv(10)
        choice = random.Random(seed + 2000)
        print(seed, end=": ")
        for _ in range(30):
            if choice.random() < 0.5:
                os.write(go, b"x"), os.read(done, 1)
                print("(peer)", end=" ")
            print(*act(s, choice, GUEST), end="; ")
        os.write(go, b".")
        print()

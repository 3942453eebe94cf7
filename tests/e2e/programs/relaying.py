# A server that is asked a lot, of which home's kernel is to see the same as of any: afield its connections are relayed after a while. What is asked
# then is not reading and writing alone.
#
#   relaying.py serve PLACE | relaying.py call PLACE     PLACE is a FIFO
import mmap, os, select, signal, socket, struct, sys

MANY = 40 * int(os.environ['SCALE'])
ROUNDS = 30 * int(os.environ['SCALE'])


def many(s, way):
    """In the long run enough for the embedded node to relay it; `way` reads and writes."""
    for i in range(MANY):
        data = way(s)
        if len(data) != 100:
            print("short", i, len(data))


def echo(s):
    data = s.recv(100)
    s.sendall(data)
    return data


def ask(s):
    s.sendall(b"?" * 100)
    return s.recv(100, socket.MSG_WAITALL)


def said(work):
    try:
        return work()
    except OSError as error:
        return type(error).__name__


def files(s):
    # Whoever hears of a change sees it, here and at home.
    for i in range(ROUNDS):
        said = s.recv(100, socket.MSG_WAITALL).decode().strip()
        with open("told") as f: text = f.read()
        if text != said: print("old", said, text)
        with open("answer", "w") as f: f.write(str(i))
        s.sendall(str(i).ljust(10).encode())


def files_there(s):
    for i in range(ROUNDS):
        with open("told", "w") as f: f.write(str(i))
        s.sendall(str(i).ljust(100).encode())
        said = s.recv(10, socket.MSG_WAITALL).decode().strip()
        with open("answer") as f: text = f.read()
        if text != said: print("old answer", said, text)


def child(s):
    pid = os.fork()
    if pid == 0:
        s.sendall(b"child of it"), s.close(), os._exit(0)
    s.close()
    os.waitpid(pid, 0)


def timeout(s):
    s.settimeout(None)
    s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", 0, 50000))
    print("timeout", said(lambda: s.recv(1)))
    s.sendall(b"done")


def passing(s):
    a, b = socket.socketpair()
    socket.send_fds(a, [b"x"], [s.fileno()])
    _, fds, _, _ = socket.recv_fds(b, 1, 1)
    s.close()
    with socket.socket(fileno=fds[0]) as other: other.sendall(b"passed"), print(other.recv(10))


def unread(s):
    s.recv(1, socket.MSG_PEEK), s.close()


def watched(s):
    e = select.epoll()
    e.register(s, select.EPOLLIN | select.EPOLLET)
    print("edge", len(e.poll(5))), print("edge", len(e.poll(0)))
    print(s.recv(100)), s.sendall(b"again")
    print("edge", len(e.poll(5))), print(s.recv(100)), s.sendall(b"."), print("edge", [bool(x & select.EPOLLRDHUP) for _, x in e.poll(5)])


def reset(s):
    print("reset", said(lambda: s.recv(1))), print(said(lambda: s.send(b"x"))), print(said(lambda: s.send(b"x")))


def closed(s):
    s.shutdown(socket.SHUT_WR), print("rest", s.recv(100), s.recv(100))


def whole(s, count):
    got = bytearray()
    while len(got) < count and (piece := s.recv(1 << 20)): got += piece
    return got


def much(s):
    data = bytes(range(256)) * 32768
    s.sendall(data), print("much", whole(s, len(data)) == data)


def urgent(s):
    print("normal", s.recv(6, socket.MSG_WAITALL)), select.select([], [], [s], 10), print("urgent", said(lambda: s.recv(1, socket.MSG_OOB))), s.sendall(b"seen")


def stores(s):
    # Whoever hears that something is stored sees it.
    with open("stored", "wb") as f: f.write(bytes(4096))
    with open("stored", "r+b") as f, mmap.mmap(f.fileno(), 4096) as memory:
        for i in range(ROUNDS):
            s.recv(100, socket.MSG_WAITALL)
            memory[:4] = struct.pack("I", i)
            s.sendall(b"stored")


def stores_there(s):
    for i in range(ROUNDS):
        s.sendall(b"!" * 100), s.recv(6, socket.MSG_WAITALL)
        with open("stored", "rb") as f: text = f.read(4)
        if text != struct.pack("I", i): print("not stored", text)


def calls(s):
    # What else may become of a call that is made again and again.
    handle = signal.signal(signal.SIGALRM, lambda *_: (print("alarm"), s.sendall(b"a")))
    s.sendall(b"1"), signal.setitimer(signal.ITIMER_REAL, 0.1)
    print(s.recv(100)), signal.signal(signal.SIGALRM, handle), s.sendall(b"1")
    print(s.recv(4, socket.MSG_PEEK), s.recv(4, socket.MSG_WAITALL)), s.sendall(b"2")
    with open("/dev/null") as f:
        try: print(socket.socket(fileno=os.dup(f.fileno())))
        except OSError as error: print(error)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as own, socket.create_server(("127.0.0.1", 0)) as listener:
        own.bind(("127.0.0.1", 0)), own.connect(own.getsockname()), own.send(b"to itself"), print(own.recv(100))
        print(said(lambda: listener.recv(1)), said(lambda: listener.send(b"x")))
    s.setblocking(False), print(said(lambda: s.recv(1))), s.setblocking(True)
    s.sendall(b"3"), sys.stdout.flush()
    if os.fork() == 0: print(s.recv(100), flush=True), s.sendall(b"4"), os._exit(0)
    os.wait()


def calls_there(s):
    s.recv(1), s.recv(1), s.sendall(b"late"), s.recv(1), s.sendall(b"more"), s.recv(1), s.recv(1), s.sendall(b"child"), print(s.recv(1))


THERE = {
    "calls": calls_there,
    "files": files_there,
    "child": lambda s: print(s.recv(100, socket.MSG_WAITALL), s.recv(1)),
    "timeout": lambda s: print(s.recv(4, socket.MSG_WAITALL)),
    "passing": lambda s: (s.sendall(b"to it"), print(s.recv(6, socket.MSG_WAITALL), s.recv(1))),
    "unread": lambda s: (s.sendall(b"never read"), print(said(lambda: s.recv(1)))),
    "watched": lambda s: (s.sendall(b"one"), print(s.recv(5, socket.MSG_WAITALL)), s.sendall(b"two"), s.recv(1), s.shutdown(socket.SHUT_WR), s.recv(1)),
    "reset": lambda s: s.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0)),
    "closed": lambda s: (print(s.recv(1)), s.sendall(b"last")),
    "much": lambda s: s.sendall(whole(s, 8 << 20)),
    "urgent": lambda s: (s.sendall(b"normal"), s.send(b"!", socket.MSG_OOB), print(s.recv(4, socket.MSG_WAITALL))),
    "stores": stores_there,
}

place, serves = sys.argv[2], sys.argv[1] == "serve"
if serves:
    l = socket.create_server(("127.0.0.1", 0))
    with open(place, "w") as f: f.write(str(l.getsockname()[1]))
else:
    with open(place) as f: port = int(f.read())
for name in THERE:
    s = l.accept()[0] if serves else socket.create_connection(("127.0.0.1", port))
    with s:
        many(s, echo if serves else ask)
        print(name, flush=True)
        (globals()[name] if serves else THERE[name])(s)
sys.stdout.flush()

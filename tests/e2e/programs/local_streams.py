# Tests a UNIX connection between a guest and a peer at home, after enough messages to activate read-ahead.
# The peer performs an action and the guest prints what it observes. A second connection signals that the
# action is complete.
import fcntl, os, select, socket, struct, sys, termios

def connected(listener): return listener.accept()[0], listener.accept()[0]

def passes(data):
    with open("passed", "w+") as file:
        file.write("passed"), file.flush()
        data.send(b"ab"), socket.send_fds(data, [b"c"], [file.fileno()]), data.send(b"de")

DONE = {
    "peek": lambda data: data.send(b"hello"),
    "pass": passes,
    "drop": passes,
    "end": lambda data: (data.send(b"bye"), data.shutdown(socket.SHUT_WR)),
    "credentials": lambda data: (data.send(b"before"), data.send(b"after")),
    "name": lambda data: data.send(b"named"),
    "much": lambda data: [data.send(bytes([i]) * 1000) for i in range(50)],
    "reset": lambda data: (data.send(b"left"), data.close()),
    "close": lambda data: (data.recv(1), data.close()),
}

def peer(place):
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(place), listener.listen()
    for _ in DONE:
        data, control = connected(listener)
        for _ in range(20): data.send(data.recv(100))
        DONE[control.recv(100).decode()](data)
        control.send(b"done")
        if data.fileno() >= 0: print("peer got", data.recv(100))

def errno(call):
    try: return call()
    except OSError as error: return error.strerror

def sees(what, data):
    ready = lambda: [len(ready) for ready in select.select([data], [data], [], 0)]
    there = lambda: struct.unpack("i", fcntl.ioctl(data, termios.FIONREAD, b"1234"))[0]
    print(what, ready(), there())
    if what == "peek": print(data.recv(2, socket.MSG_PEEK), data.recv(100, socket.MSG_PEEK), data.recv(3), data.recv(100), there())
    if what == "pass":
        print(data.recv(2), end=" ")
        text, files, flags, _ = socket.recv_fds(data, 100, 5)
        print(text, [os.pread(file, 100, 0) for file in files], data.recv(100))
    if what == "drop": print(data.recv(100), data.recv(100))
    if what == "credentials":
        data.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        text, (control,), *_ = data.recvmsg(6, 100)
        print(text, struct.unpack("3i", control[2])[1:] == (os.getuid(), os.getgid()), data.recv(100))
    if what == "name": print(data.recvfrom(100), data.getpeername())
    if what == "much": print(len(data.recv(30_000, socket.MSG_WAITALL)), there(), len(data.recv(100_000)))
    if what in ("end", "reset", "close"): print(errno(lambda: data.recv(100)), errno(lambda: data.recv(100)), ready())
    print(errno(lambda: data.send(b"last")), flush=True)

def guest(place):
    while not os.path.exists(place): select.select([], [], [], 0.01)
    for what in DONE:
        data, control = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
        while errno(lambda: data.connect(place)): select.select([], [], [], 0.01)
        control.connect(place)
        for i in range(20): data.send(b"%d" % i), data.recv(100)
        if what in ("reset", "close"): data.send(b"x")
        control.send(what.encode()), control.recv(100)
        sees(what, data)

{"peer": peer, "guest": guest}[sys.argv[1]](sys.argv[2])

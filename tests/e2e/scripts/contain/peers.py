"""Clients and servers for the jobs of one container: peers.py FUNCTION ARGUMENT..."""
import fcntl, mmap, os, socket, sys, time

LOOPBACK = "127.0.0.1"


def serve(listener):
    """Evaluates one expression for each connection."""
    while True:
        with listener.accept()[0] as peer:
            peer.sendall(str(eval(peer.makefile().readline())).encode())


def server(port):
    listener = socket.create_server((LOOPBACK, int(port)))
    open(f"listening-{port}", "w").close()
    serve(listener)


def ask(port, expression):
    with socket.create_connection((LOOPBACK, int(port))) as client:
        assert client.getpeername() == (LOOPBACK, int(port))
        client.sendall(expression.encode() + b"\n")
        print(client.makefile().read())


def build(expression):
    """Like Gradle and sccache, starts its server unless that answers."""
    try:
        return ask(7001, expression)
    except ConnectionRefusedError:
        listener = socket.create_server((LOOPBACK, 7001))
    if os.fork() == 0:
        os.setsid()
        for number in range(3):
            os.dup2(os.open("/dev/null", os.O_RDWR), number)
        serve(listener)
    ask(7001, expression)


kept = []


def write(name, text):
    kept.append(os.open(name, os.O_WRONLY | os.O_CREAT))
    return append(text)


def append(text):
    return os.write(kept[-1], text.encode())


def store(name, text):
    kept.append(mmap.mmap(os.open(name, os.O_RDWR), 0))
    return kept[-1].write(text.encode())


def churn(directory):
    for number in range(30):
        os.mkdir(f"{directory}/{number}")
    for number in range(30):
        os.rmdir(f"{directory}/{number}")


def churn_later(directory):
    if os.fork() == 0:
        os.closerange(3, 99)
        while not os.path.exists("go"):
            time.sleep(0.02)
        churn(directory)
        open("churned", "w").close()
        os._exit(0)


def hold():
    """Like Gradle, keeps a lock until a datagram asks for it."""
    lock, pings = open("cache", "a"), socket.socket(type=socket.SOCK_DGRAM)
    fcntl.lockf(lock, fcntl.LOCK_EX)
    pings.bind((LOOPBACK, 0))
    print(pings.getsockname()[1], file=open("port", "w"), flush=True)
    pings.recv(9)


def contend():
    socket.socket(type=socket.SOCK_DGRAM).sendto(b"please", (LOOPBACK, int(open("port").read())))
    fcntl.lockf(open("cache", "a"), fcntl.LOCK_EX)


def echo(port):
    own = socket.socket(type=socket.SOCK_DGRAM)
    own.bind(("", int(port)))
    open(f"listening-{port}", "w").close()
    while True:
        own.sendto(*own.recvfrom(99))


def ping(host, port, name):
    """Exchanges one datagram at once, and one when the file NAME.go exists."""
    own = socket.socket(type=socket.SOCK_DGRAM)
    own.settimeout(20)
    own.connect((host, int(port)))
    for step in "go", "done":
        own.send(step.encode())
        assert own.recv(99) == step.encode()
        open(f"{name}.ready", "w").close()
        while not os.path.exists(f"{name}.go"):
            time.sleep(0.02)


globals()[sys.argv[1]](*sys.argv[2:])

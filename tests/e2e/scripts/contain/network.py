"""Connects a contained job with servers and a client at home: network.py home AFIELD-RUN..."""
import errno, os, socket, subprocess, sys, threading

DATA = bytes(range(256)) * 4096
LOOPBACK = "127.0.0.1"


def start(body):
    threading.Thread(target=body, daemon=True).start()


def echo(listener):
    with listener.accept()[0] as peer:
        peer.sendall(peer.makefile("rb").read())


def serve(listener):
    start(lambda: [echo(listener) for _ in range(9)])
    return listener.getsockname()[1]


def exchange(address, family=socket.AF_INET, timeout=None):
    with socket.socket(family) as client:
        client.settimeout(timeout)
        client.connect(address)
        assert family == socket.AF_UNIX or client.getpeername() == address
        client.sendall(DATA)
        client.shutdown(socket.SHUT_WR)
        assert client.makefile("rb").read() == DATA


def home(run):
    outside = subprocess.check_output(["hostname", "-I"], text=True).split()[0]
    named, private, public = (serve(socket.create_server((host, 0))) for host in (LOOPBACK, LOOPBACK, outside))
    serve(socket.create_server("agent", family=socket.AF_UNIX))
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind((outside, public))
    start(lambda: [datagrams.sendto(*datagrams.recvfrom(99)) for _ in range(2)])

    busy = subprocess.run([*run, f"--publish={private}", "true"], stderr=subprocess.PIPE, text=True)
    assert busy.returncode == 125 and f"--publish {private}" in busy.stderr, busy

    command = [sys.executable, "-S", sys.argv[0], outside, *map(str, (named, private, public))]
    job = subprocess.Popen([*run, f"--home-port={named}", "--publish=8888", *command], stdout=subprocess.PIPE)
    assert job.stdout.readline() == b"listening\n"
    exchange((LOOPBACK, 8888))
    assert job.wait() == 0


def job(outside, named, private, public):
    for timeout in None, 60:
        exchange((outside, public), timeout=timeout)
        exchange((LOOPBACK, named), timeout=timeout)
        exchange("agent", socket.AF_UNIX, timeout)
    assert socket.socket().connect_ex((outside, 1)) == errno.ECONNREFUSED
    assert socket.gethostbyname(socket.gethostname()) == LOOPBACK

    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.sendto(b"one", (outside, public))
    assert datagrams.recvfrom(99) == (b"one", (outside, public))
    datagrams.connect((outside, public))
    datagrams.send(b"two")
    assert datagrams.recv(99) == b"two"

    # Home's other ports are out of reach, and free.
    for host in LOOPBACK, "0.0.0.0":
        assert socket.socket().connect_ex((host, private)) == errno.ECONNREFUSED
    exchange((LOOPBACK, serve(socket.create_server((LOOPBACK, private)))))
    for host in LOOPBACK, "":
        try:
            socket.create_server((host, named))
            raise AssertionError("the job has bound a port of home")
        except OSError as error:
            assert error.errno == errno.EADDRINUSE

    for path in "own", os.environ["TMPDIR"] + "/own":
        serve(socket.create_server(path, family=socket.AF_UNIX))
        exchange(path, socket.AF_UNIX)

    # The answer is still on its way when the job exits.
    listener = socket.create_server((LOOPBACK, 8888))
    print("listening", flush=True)
    echo(listener)


if sys.argv[1] == "home":
    home(sys.argv[2:])
else:
    job(sys.argv[1], *map(int, sys.argv[2:]))

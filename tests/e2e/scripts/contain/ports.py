"""Uses a contained job's ports from home: ports.py SCENARIO NODE. The job runs this file too, and evaluates its input."""
import contextlib, json, os, socket, subprocess, sys, threading, time

LOOPBACK = "127.0.0.1"
servers = {}


def listen(port=0, host=LOOPBACK, name="job"):
    """Starts a server that sends its name."""
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    return serve(socket.create_server((host, port), family=family), name)


def serve(server, name):
    def accept():
        try:
            while True:
                with server.accept()[0] as peer:
                    peer.sendall(name.encode())
        except OSError:
            pass

    thread = threading.Thread(target=accept, daemon=True)
    thread.start()
    port = server.getsockname()[1]
    servers[port] = server, thread
    return port


def close(port):
    server, thread = servers.pop(port)
    server.shutdown(socket.SHUT_RD)
    thread.join()
    server.close()


def listen_unbound():
    server = socket.socket()
    server.listen()
    return serve(server, "job")


def hold(port):
    """Listens without a thread, so that dropping the socket closes it."""
    servers[port] = socket.create_server((LOOPBACK, port))


def connect_to_itself(port):
    client = servers["client"] = socket.socket()
    client.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    client.bind((LOOPBACK, port))
    client.connect((LOOPBACK, port))


def spawn(port, before="", after="", **options):
    """Starts a server in another process, which runs statements around its `listen`."""
    program = f"from ports import *\n{before}\nserver = socket.create_server((LOOPBACK, {port}))\n{after}\n"
    program += "serve(server, 'child'); print(flush=True); os.close(1)\nwhile not os.path.exists('stop'): time.sleep(0.05)"
    quiet = dict(stdin=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    child = subprocess.Popen([sys.executable, "-SBc", program], stdout=subprocess.PIPE, **quiet, **options)
    assert child.stdout.readline() == b"\n"


def fetch(port, host=LOOPBACK):
    """Returns the server's name, or None if the connection is refused."""
    try:
        with socket.create_connection((host, port)) as client:
            return client.makefile().read()
    except ConnectionRefusedError:
        return None
    except ConnectionResetError:
        return "reset"


def until(condition):
    end = time.monotonic() + int(os.environ["AWAIT_SECONDS"])
    while not condition():
        assert time.monotonic() < end, "timed out"
        time.sleep(0.02)


def free_ports(count):
    """Stays below the ports that a kernel chooses, since another server at home or in the job could get one of those."""
    ports, candidate = [], 10000 + int.from_bytes(os.urandom(2), "little") % 20000
    while len(ports) < count:
        candidate += 1
        with contextlib.suppress(OSError), socket.create_server((LOOPBACK, candidate)):
            ports.append(candidate)
    return ports


def approve(*lines, contain="true"):
    with open("afield.toml", "w") as file:
        print(f"contain = {contain}", *lines, sep="\n", file=file)
    subprocess.run(["afield", "init", "--approve"], check=True, stdout=subprocess.DEVNULL)


class Job:
    def __init__(self, *options):
        command = ["afield", "run", "--on", sys.argv[2], *options, sys.executable, "-SBu", sys.argv[0], "job"]
        pipe = subprocess.PIPE
        self.process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe, text=True)
        assert self("1") == 1

    def __call__(self, expression):
        print(expression, file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line, self.process.stderr.read()
        return eval(line)

    def message(self, text):
        return next(line for line in self.process.stderr if text in line)

    def end(self):
        said = self.process.communicate()[1]
        assert self.process.returncode == 0, said
        return said


def on_demand():
    port, outer, inner, other, daemon = free_ports(5)
    approve(f"publish = [{port}, '{outer}:{inner}', {daemon}]")
    tests, server = Job(), Job()
    assert fetch(port) is None

    # The port is open as soon as the server says so, also if it has only just been closed.
    for _ in range(5):
        server(f"listen({port}, name='server')")
        assert fetch(port) == "server"
        server(f"close({port})")
    server(f"listen({inner}), listen({other}), hold({port})")
    assert (fetch(outer), fetch(inner), fetch(other)) == ("job", None, None)

    tests(f"listen({port}, name='tests')")
    assert f"port {port} is in use at home" in tests.message("is not published")
    assert tests(f"fetch({port})") == "tests"
    tests.end()

    server(f"servers.pop({port}).close(), close({inner})")
    until(lambda: fetch(port) is None and fetch(outer) is None)

    # A port that the file names may be a daemon's.
    server(f"spawn({daemon}, start_new_session=True)")
    assert f"port {inner} is published at 127.0.0.1:{outer}" in server.end()
    assert fetch(daemon) == "child"
    open("stop", "w").close()
    until(lambda: fetch(daemon) is None)


def options():
    outer, inner, near = free_ports(3)
    database = listen(name="home")
    datagrams = socket.socket(type=socket.SOCK_DGRAM)
    datagrams.bind((LOOPBACK, database))

    # An option binds its port from the start, and takes precedence over the file's entry.
    approve(f"publish = [{inner}]", f"home_ports = ['{database}:{near}']")
    job = Job(f"--publish={outer}:{inner}")
    assert fetch(outer) == "reset"
    job(f"listen({inner})")
    assert (fetch(outer), fetch(inner)) == ("job", None)
    assert job(f"fetch({near})") == "home"
    former = listen()
    job(f"listen({former}), close({former}), fetch({former})")
    job(f"socket.socket(type=socket.SOCK_DGRAM).sendto(b'one', (LOOPBACK, {near}))")
    assert datagrams.recv(9) == b"one"
    job.end()

    job = Job("--no-project", "--contain", f"--home-port={database}:{near}")
    assert job(f"fetch({near}), fetch({database})") == ("home", None)
    job.end()

    for wrong in ["--publish=1:2", "--home-port=3:2"], ["--publish=1:2", "--publish=1:3"]:
        refused = subprocess.run(["afield", "run", "--on", sys.argv[2], *wrong, "true"], capture_output=True, text=True)
        assert refused.returncode == 125 and "name it only once" in refused.stderr, refused


def flood(port):
    """Sends to one client until all buffers are full, closes the connection, and returns the number of bytes."""
    sent = 0
    with servers[port].accept()[0] as peer, contextlib.suppress(TimeoutError):
        peer.settimeout(0.5)
        while True:
            sent += peer.send(bytes(1 << 16))
    return sent


def slow_client():
    port, = free_ports(1)
    job = Job("--contain", f"--publish={port}")
    job(f"hold({port})")
    with socket.create_connection((LOOPBACK, port)) as client:
        sent = job(f"flood({port})")
        job.end()
        assert fetch(port) is None
        assert len(client.makefile("rb").read()) == sent


def server_of_another_job():
    port, = free_ports(1)
    approve(contain='"project"')
    server, job = Job(), Job(f"--publish={port}")
    server(f"hold({port})")
    with socket.create_connection((LOOPBACK, port)) as client:
        server(f"servers.update(peer=servers[{port}].accept()[0])")
        job.end()
        assert fetch(port) is None
        server("servers.pop('peer').sendall(b'late')")
        assert client.makefile().read() == "late"
    server.end()


def automatic():
    named, near, six, taken = free_ports(4)
    listen(taken, name="home")
    approve("publish = 'auto'", f"home_ports = ['{named}:{near}']")
    job = Job()

    def announced(port):
        return int(job.message(f"port {port} is published at 127.0.0.1:").rsplit(":")[-1])

    # There are more of these than of the other messages that a job may get.
    for start in ["listen()", "listen(host='')", "listen_unbound()"] * 7:
        port = job(start)
        at_home = announced(port)
        assert fetch(at_home) == "job"
    job(f"close({port})")
    until(lambda: fetch(at_home) is None)

    if job("os.path.exists('/proc/net/if_inet6') and 'lo' in open('/proc/net/if_inet6').read()"):
        job(f"listen({six}, '::1')")
        assert fetch(six) == "job"

    job(f"listen({taken})")
    substitute = announced(taken)
    assert (fetch(taken), fetch(substitute)) == ("home", "job")
    job(f"close({taken})")
    until(lambda: fetch(substitute) is None)
    job(f"listen({taken}, name='again')")
    assert fetch(substitute) == "again"

    # The job's connections to that port at home must not lead back to it.
    job(f"listen({named})")
    assert announced(named) != named and fetch(named) is None
    job.end()
    assert fetch(substitute) is None


def listing():
    outer, second, inner, unused = free_ports(4)
    taken = listen(name="home")
    approve("publish = 'auto'", contain="'project'")

    def ps(*options):
        return subprocess.run(["afield", "ps", *options], check=True, capture_output=True, text=True).stdout

    def published():
        members = [member for job in json.loads(ps("--json")) for member in job["processes"] or []]
        return {(pair["home"], pair["job"]) for member in members for pair in member["published"]}

    # The option of one job also leads to another's server.
    other, job = Job(f"--publish={outer}:{inner}", f"--publish={unused}"), Job("--no-project", "--contain")
    job(f"listen({inner})")
    assert not published()
    job.end()
    job = Job(f"--publish={second}:{inner}")
    job(f"listen({inner}), listen({taken})")
    substitute = int(job.message(f"port {taken} is published").rsplit(":")[-1])
    until(lambda: published() == {(outer, inner), (second, inner), (substitute, taken)})
    until(lambda: f"[port {taken}, home's port {substitute}]" in ps())

    other.end()
    until(lambda: published() == {(second, inner), (substitute, taken)})
    job.end()


def ipv6():
    fixed, automatic, taken = free_ports(3)
    listen(taken, "::1", "home")
    job = Job("--contain", "--publish=auto", f"--publish={fixed}")
    job(f"listen({fixed}), listen({automatic}, '::1'), listen({taken}, '::1')")
    substitute = int(job.message(f"port {taken} is published").rsplit(":")[-1])
    assert (fetch(taken, "::1"), fetch(taken)) == ("home", None)
    for port in fixed, automatic, substitute:
        assert (fetch(port), fetch(port, "::1")) == ("job", "job")
    job(f"close({automatic})")
    until(lambda: fetch(automatic, "::1") is None)
    job.end()

    command = ["afield", "run", "--on", sys.argv[2], "--contain", f"--publish={taken}", "true"]
    refused = subprocess.run(command, capture_output=True, text=True)
    assert refused.returncode == 125 and "in use" in refused.stderr, refused


def daemons():
    child, terminal, session, orphan, late = free_ports(5)
    job = Job("--contain", "--publish=auto")
    leave_parent = "parent = os.getpid(); os.fork() and os._exit(0); until(lambda: os.getppid() != parent)"

    job(f"spawn({child})")
    job(f"spawn({terminal}, 'import fcntl, termios; fcntl.ioctl(os.openpty()[1], termios.TIOCSCTTY)', start_new_session=True)")
    job(f"spawn({session}, start_new_session=True)")
    job(f"spawn({orphan}, {leave_parent!r})")
    assert [fetch(port) for port in (child, terminal, session, orphan)] == ["child", "child", None, None]

    job(f"spawn({late}, after={leave_parent!r})")
    assert fetch(late) != "child"
    until(lambda: fetch(late) is None)
    assert job(f"[fetch(port) for port in {session, orphan, late}]") == ["child"] * 3

    said = job.end()
    assert fetch(child) is None and fetch(terminal) is None
    assert str(session) not in said and str(orphan) not in said, said
    open("stop", "w").close()


def hint():
    nowhere, published = free_ports(2)
    database = socket.create_server((LOOPBACK, 0))
    missed, last, shadowed, started, resolved = database.getsockname()[1], listen(), listen(), listen(), listen()

    job = Job("--contain", f"--publish={published}")
    job(f"listen({shadowed}), fetch({shadowed})")
    job(f"fetch({started}), listen({started}), fetch({started})")
    job(f"socket.socket(type=socket.SOCK_DGRAM).connect((LOOPBACK, {resolved}))")
    assert job(f"[fetch(port) for port in {nowhere, published, missed}]") == [None] * 3
    assert f"`--home-port {missed}`" in job.message("--home-port")

    # The job ends right after these.
    assert job(f"fetch({missed}), fetch({last})") == (None, None)
    said = job.end()
    assert said.count("--home-port") == 1 and f"`--home-port {last}`" in said, said

    database.setblocking(False)
    try:
        raise AssertionError(f"home's server has got {database.accept()}")
    except BlockingIOError:
        pass

    job = Job("--contain", "--no-network")
    assert job(f"fetch({missed})") is None
    assert job.end() == ""


def unreachable():
    published, used, daemon, other, waiting = free_ports(5)
    listen(waiting, name="home")
    approve(f"publish = [{published}]")
    quiet, job = Job("--quiet"), Job()
    quiet(f"listen({waiting})")

    # The first port has its connection before any server listens on it.
    job(f"connect_to_itself({used}), listen({used}), listen({published}), listen(), listen({other}, '127.0.0.2')")
    job(f"spawn({daemon}, start_new_session=True)")
    job(f"listen({waiting})")
    _, option, _, line, _ = job.message("--publish").split("`")
    open("stop", "w").close()
    assert "--publish" not in job.end() and quiet.end() == ""

    pair = option.removeprefix("--publish ")
    home, inner = map(int, pair.split(":"))
    assert (inner, line) == (waiting, f'publish = [{published}, "{pair}"]')
    approve(line)
    job = Job()
    job(f"listen({waiting})")
    assert fetch(home) == "job" and "--publish" not in job.end()


def without_network():
    missed, wanted = listen(), free_ports(1)[0]
    job = Job("--contain", "--publish=auto")
    assert job(f"fetch({missed}), listen({wanted})") == (None, wanted)
    assert fetch(wanted) is None
    said = job.end()
    assert "not published automatically" in said and str(missed) not in said, said


def with_network():
    named, other = free_ports(2)
    approve(f"publish = ['auto', {named}]")
    job = Job()
    job(f"listen({named}), listen({other})")
    assert (fetch(named), fetch(other)) == ("job", None)
    assert "not published automatically on a restricted node" in job.end()


if __name__ == "__main__":
    if sys.argv[1] == "job":
        for line in sys.stdin:
            print(repr(eval(line)))
    else:
        globals()[sys.argv[1]]()

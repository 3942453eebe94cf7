//! Tests guests' sockets under failure. The tests cover connection resets, full descriptor tables, descriptor
//! leaks, and killed guests or deputies.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Case, Mode, Process, Running, cases, modes, need};

const BOUND: Duration = Duration::from_secs(20);

fn python(script: &str) -> Case {
    Case::guest("python3 script.py; echo $?")
        .setup(&format!("cat > script.py <<'END'\n{script}\nEND\n"))
        .tools(&["python3"])
        .seconds(120)
}

/// Builds a case from two Python fragments joined by the TCP connection `c`. `guest` is under test; `peer`
/// always runs natively at home.
fn against_peer(peer: &str, guest: &str) -> Case {
    Case::home("python3 peer.py & while ! [ -s port ]; do sleep 0.01; done; $AF python3 guest.py $(cat port); s=$?; wait; echo $s; rm port")
        .setup(&format!("cat > peer.py <<'END'\nimport os, socket, struct, time\nl = socket.create_server((\"127.0.0.1\", 0))\nopen(\"p\", \"w\").write(str(l.getsockname()[1])); os.rename(\"p\", \"port\"); c, _ = l.accept()\n{peer}\nEND\ncat > guest.py <<'END'\nimport os, select, signal, socket, sys, time\nc = socket.create_connection((\"127.0.0.1\", int(sys.argv[1])))\n{guest}\nEND\n"))
        .tools(&["python3"])
}

/// Builds a case in which a TCP peer resets a guest's busy connection. At that moment, one guest thread is
/// partway through the Python code `call`, and another issues an ioctl on the socket.
fn in_the_middle(call: &str) -> Case {
    against_peer(
        &format!("{ECHOES}; l.accept(); {RESET}"),
        &format!("{CALLS}c.send(b\"!\")\n{call}\n{IN_THE_MIDDLE}"),
    )
}

/// Python code for a guest's TCP peer: echoes bytes until it receives `!`. This warm-up traffic makes afield
/// treat the connection as heavily used.
const ECHOES: &str = "while (b := c.recv(1)) != b\"!\": c.send(b)\nc.send(b\"x\" * 50)";
const CALLS: &str = "import fcntl, termios, threading\nfor _ in range(500): c.send(b\"x\"); c.recv(1)\n";

const IN_THE_MIDDLE: &str = r#"
def both():
    for _ in range(2):
        try: print(call() > 0)
        except OSError as error: print(error)
caller = threading.Thread(target=both); caller.start()
while not waits(): pass
fcntl.ioctl(c, termios.TIOCOUTQ, bytes(4))
other = socket.create_connection(c.getpeername()); caller.join()
"#;

/// A program that fills a socket's send buffer and then makes other calls on it. The last `send` calls libc
/// directly, because Python's would retry after a signal.
const FULL_CONNECTION: &str = r#"
import ctypes
signal.signal(signal.SIGALRM, lambda *_: None)
c.setblocking(False)
for _ in range(500): c.send(b"x"); select.select([c], [], []); c.recv(1)
c.send(b"!"); n = 0; data = bytes(1 << 20)
def fill():
    global n
    while True:
        try: n += c.send(data)
        except BlockingIOError:
            if not select.select([], [c], [], 0.1)[1]: return
fill()
print(fcntl.ioctl(c, termios.TIOCOUTQ, bytes(4)) != bytes(4))
print(c.getpeername()[0], c.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
c.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1); c.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 0)
select.select([c], [], []); print(c.recv(30), c.recv(30)); fill(); c.setblocking(True); signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
send = ctypes.CDLL(None, use_errno=True).send
while (sent := send(c.fileno(), data, 10, 0)) > 0: n += sent
print(sent, os.strerror(ctypes.get_errno())); signal.setitimer(signal.ITIMER_REAL, 0)
c.shutdown(socket.SHUT_WR)
other = socket.create_connection(c.getpeername()); print(int(other.recv(100)) == n, c.recv(1))
"#;

const FULL_BOTH_WAYS: &str = r#"
import threading
for _ in range(500): c.send(b"x"); c.recv(1)
ALL = int(os.environ["SCALE"]) * 20 << 20; data = bytes(1 << 20); sent = got = 0
def write():
    while True:
        with open("note", "w") as f: f.write("how much has come")
        if got >= ALL: return
writer = threading.Thread(target=write); writer.start()
c.setblocking(False); poll = select.epoll(); poll.register(c, select.EPOLLIN | select.EPOLLOUT | select.EPOLLET)
while got < ALL:
    poll.poll()
    try:
        while sent < ALL: sent += c.send(data[:ALL - sent])
    except BlockingIOError: pass
    try:
        while got < ALL: got += len(c.recv(1 << 20))
    except BlockingIOError: pass
writer.join(); print(sent, got)
"#;

const RESET: &str = "c.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack(\"ii\", 1, 0)); c.close()";

cases! {
    /// The descriptor table fills at the same count as natively: afield's own descriptors are not charged to
    /// the guest.
    full_table: Case::home("$AF true; for n in 8 20 64; do ulimit -Sn $n; $AF python3 script.py; done; exec 9</dev/null; $AF python3 script.py").setup(&format!("cat > script.py <<'END'\n{FULL}\nEND\n")).tools(&["python3"]);
    many_sockets: python("import resource, socket\nresource.setrlimit(resource.RLIMIT_NOFILE, (3000, resource.getrlimit(resource.RLIMIT_NOFILE)[1]))\nl = socket.create_server((\"127.0.0.1\", 0), backlog=1000); pairs = []\nfor i in range(550):\n    c = socket.create_connection(l.getsockname()); s, _ = l.accept(); pairs.append((c, s))\nfor i, (c, s) in enumerate(pairs): c.send(b\"%d\" % i)\nprint(sum(s.recv(10) == b\"%d\" % i for i, (c, s) in enumerate(pairs)))\nimport selectors\nwith selectors.DefaultSelector() as e:\n    for c, s in pairs: e.register(s, 1)\n    print(len(e.select(0)))\n    for c, s in pairs[::3]: c.send(b\"x\")\n    print(len(e.select(5)) > 0)\nfor c, s in pairs: c.close()\nprint(sum(len(s.recv(10)) for c, s in pairs))");
}

cases! {
    /// The peer waits for a byte from the guest, because an earlier reset could make `connect` fail.
    reset_while_reading: against_peer(&format!("c.recv(1); c.sendall(b\"x\" * 10000); time.sleep(0.05); {RESET}"), "c.send(b\"!\"); p = select.poll(); p.register(c, select.POLLRDHUP)\nprint([e for _, e in p.poll(10000)]); n = 0\ntry:\n    while b := c.recv(3000): n += len(b)\nexcept OSError as error: print(n, error)\nprint(c.recv(10))\ntry: c.send(b\"x\")\nexcept OSError as error: print(error)");
    reset_while_waiting: against_peer(&format!("c.recv(1); time.sleep(0.2); {RESET}"), "c.send(b\"!\")\ntry: print(c.recv(10))\nexcept OSError as error: print(error)\nprint(c.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))");
    reset_while_writing: against_peer(&format!("n = 0\nwhile n < 1000000: n += len(c.recv(65536))\n{RESET}"), "try:\n    while True: c.sendall(b\"x\" * 50000)\nexcept OSError as error: print(error)\ntry: c.sendall(b\"x\")\nexcept OSError as error: print(error)\nprint(c.recv(10))");
    /// The peer resets the connection during a long `write`. The kernel splits the write into several FUSE
    /// requests, so the error may occur between two of them.
    reset_while_writing_much: against_peer(&format!("for i in range(20):\n    n = 0\n    while n < i * 200000 + 1: n += len(c.recv(65536))\n    {RESET}\n    if i < 19: c, _ = l.accept()"), "data = bytes(32 << 20); place = c.getpeername()\nfor i in range(20):\n    if i: c = socket.create_connection(place)\n    for _ in range(3):\n        try: print(0 < os.write(c.fileno(), data) < len(data))\n        except OSError as error: print(error)");
    /// If the peer resets the connection during a large `send`, that call returns a partial count and the
    /// next call returns the error.
    reset_in_the_middle_of_sending: in_the_middle("data = bytes(32 << 20)\ndef call(): return c.send(data)\ndef waits(): return not select.select([], [c], [], 0)[1]");
    /// When the peer closes a socket during a guest's `write`, `SIGPIPE` is raised only if nothing was
    /// written.
    closed_in_the_middle_of_writing: against_peer(&format!("{ECHOES}; l.accept(); c.shutdown(2); c.close()"), &format!("{CALLS}c.send(b\"!\"); data = bytes(32 << 20); signal.signal(signal.SIGPIPE, signal.SIG_DFL)\ndef call():\n    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGPIPE])\n    try: return os.write(c.fileno(), data)\n    finally: print(signal.sigpending())\ndef waits(): return not select.select([], [c], [], 0)[1]\n{IN_THE_MIDDLE}"));
    reset_in_the_middle_of_receiving: in_the_middle("select.select([c], [], [])\ndef call(): return c.recv_into(bytearray(1000), 0, socket.MSG_WAITALL)\ndef waits(): return not select.select([c], [], [], 0)[0]");
    /// While the send buffer of a guest's socket is full, system calls on that socket other than writes do
    /// not block.
    full_connection: against_peer(&format!("{ECHOES}; other, _ = l.accept(); n = 0\nwhile b := c.recv(1 << 20): n += len(b)\nother.send(b\"%d\" % n)"), &format!("{CALLS}{FULL_CONNECTION}"));
    /// A connection to an echo server does not deadlock when both directions are full, even while another
    /// guest thread keeps writing a file at home.
    full_both_ways: against_peer("while b := c.recv(1 << 16): c.sendall(b)", FULL_BOTH_WAYS);
    reset_under_a_shell: Case::home_bash("python3 peer.py & while ! [ -s port ]; do sleep 0.01; done; $AF bash -c 'exec 3<>/dev/tcp/127.0.0.1/$1; (trap - PIPE; yes >&3); echo $?' _ $(cat port) 2>&1 | sed 's/.*: //'; wait; rm port").setup("cat > peer.py <<'END'\nimport os, socket, struct\nl = socket.create_server((\"127.0.0.1\", 0))\nopen(\"p\", \"w\").write(str(l.getsockname()[1])); os.rename(\"p\", \"port\"); c, _ = l.accept(); n = 0\nwhile n < 500000: n += len(c.recv(65536))\nc.shutdown(socket.SHUT_RDWR); c.close()\nEND\n").tools(&["python3"]);
    /// A guest that sends to a slowly reading TCP peer is slowed down by backpressure and loses no data.
    slow_peer: against_peer("import hashlib; h = hashlib.md5()\nwhile b := c.recv(20000): h.update(b); time.sleep(0.002)\nc.send(h.hexdigest().encode())", "import hashlib; data = os.urandom(1) * 0 + b\"0123456789abcdef\" * 300000; c.sendall(data); c.shutdown(1); print(c.recv(100).decode() == hashlib.md5(data).hexdigest())");
    /// A guest opens and closes more connections than its descriptor limit, which would fail if descriptors
    /// leaked.
    connections_in_turn: python("import os, resource, socket, threading\nN = 110 * int(os.environ[\"SCALE\"]); resource.setrlimit(resource.RLIMIT_NOFILE, (64, 64))\nl = socket.create_server((\"127.0.0.1\", 0), backlog=100)\ndef serve():\n    for _ in range(N):\n        c, _ = l.accept(); c.sendall(c.recv(10)); c.close()\nt = threading.Thread(target=serve); t.start(); good = 0\nfor i in range(N):\n    with socket.create_connection(l.getsockname()) as c: c.send(b\"%d\" % i); good += c.recv(10) == b\"%d\" % i\nt.join(); print(good)");
    peer_killed: against_peer("os.kill(os.getpid(), 9)", "print(c.recv(10)); c.send(b\"x\"); p = select.poll(); p.register(c, select.POLLHUP); p.poll()\ntry: c.send(b\"x\")\nexcept OSError as error: print(error)");
    guest_killed: against_peer("print(c.recv(100), c.recv(100)); s = socket.socket(); s.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)", "c.send(b\"last words\"); time.sleep(0.1); os.kill(os.getpid(), signal.SIGKILL)").stderr("Killed");
}

const FULL: &str = r#"
import errno, os, socket
kept = []; count = 0
try:
    while True: kept.append(socket.socket()); count += 1
except OSError as error: print(count, errno.errorcode[error.errno])
kept.pop().close(); kept.append(os.open("/dev/null", os.O_RDONLY))
for call in (lambda: os.open("/dev/null", os.O_RDONLY), lambda: os.pipe(), lambda: os.dup(0), lambda: socket.socketpair()):
    try: call(); print("works")
    except OSError as error: print(errno.errorcode[error.errno])
os.close(kept.pop()); [s.close() for s in kept]; kept = []
if count > 6:
    l = socket.create_server(("127.0.0.1", 0)); c = socket.create_connection(l.getsockname())
    try:
        while True: kept.append(socket.socket())
    except OSError as error: print(errno.errorcode[error.errno])
    try: l.accept()
    except OSError as error: print(errno.errorcode[error.errno])
    kept.pop().close(); s, _ = l.accept(); s.send(b"accepted after all"); print(c.recv(100))
"#;

modes! {
    leak in dying_process_leaks_no_connections;
    listeners in a_killed_job_frees_its_ports;
    connections in connections_end_with_the_node;
}

/// How many sockets a process at home has open.
fn sockets_of(process: &Process) -> usize {
    let is_socket = |target: &PathBuf| target.to_string_lossy().starts_with("socket:");
    process
        .open_files()
        .iter()
        .filter(|target| is_socket(target))
        .count()
}

fn sockets_of_agent(arena: &Arena) -> usize {
    sockets_of(&arena.agent().expect("a job ran"))
}

fn leak(mode: Mode) {
    const COUNT: usize = 1_200;
    if !need("leak", "python3") {
        return;
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.run(&arena.afield_script("exit 3")).expect_exit(3);
    let before = sockets_of_agent(&arena);
    let script = format!(
        "ulimit -n {limit} || exit 9; exec python3 -c 'import socket, time\nkept = [socket.socket() for _ in range({COUNT})]\nprint(\"ready\", flush=True); time.sleep(1000)'",
        limit = COUNT + 1000
    );
    for round in 0..2 {
        let mut job = arena.start(&arena.afield_script(&script));
        job.until_output("ready");
        let pid = job.pid();
        // The deputy renumbers its descriptors once to match the guest's, and a concurrent listing may miss
        // some.
        let until = Instant::now() + BOUND;
        while let count = sockets_of(&Process::read(pid).expect("a deputy"))
            && count < COUNT
        {
            assert!(Instant::now() < until, "round {round}: {count}");
        }
        let is_half = |process: &Process| process.pid == pid || process.is_guest();
        let half = arena
            .watch()
            .all()
            .into_iter()
            .find(|process| {
                if round == 0 {
                    process.pid == pid
                } else {
                    process.is_guest()
                }
            })
            .expect("both halves live");
        half.kill();
        job.wait().expect_signal(9);
        assert!(
            arena.watch().until_none(BOUND, is_half).is_empty(),
            "round {round}"
        );
    }
    arena.run(&arena.afield_script("exit 5")).expect_exit(5);
    // The agent learns of the last job's exit asynchronously.
    let until = Instant::now() + BOUND;
    loop {
        let after = sockets_of_agent(&arena);
        if after <= before {
            break;
        }
        assert!(Instant::now() < until, "{before} sockets before, {after} after");
        std::thread::sleep(Duration::from_millis(10));
    }
    arena.expect_clean();
}

const LISTENER: &str = "exec python3 -c 'import socket, time\nl = socket.create_server((\"127.0.0.1\", PORT))\nprint(\"ready\", l.getsockname()[1], flush=True)\nc, _ = l.accept(); c.send(b\"x\"); c.recv(1); time.sleep(1000)'";

/// Returns the port that a job has printed.
fn port_of(job: &Running) -> u16 {
    let output = String::from_utf8_lossy(&job.output_so_far()).into_owned();
    output
        .split_whitespace()
        .nth(1)
        .and_then(|word| word.parse().ok())
        .expect("told with `ready`")
}

fn listeners(mode: Mode) {
    if !need("listeners", "python3") {
        return;
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    let mut port = "0".to_owned();
    for _ in 0..5 {
        let mut job = arena.start(&arena.afield_script(&LISTENER.replace("PORT", &port)));
        job.until_output("ready");
        port = port_of(&job).to_string();
        let pid = job.pid();
        arena
            .watch()
            .all()
            .iter()
            .filter(|process| process.pid == pid)
            .for_each(Process::kill);
        job.wait().expect_signal(9);
    }
    arena.expect_clean();
}

/// When the sandbox on the node dies, processes at home that were connected to its guests see EOF, as when a
/// local process dies.
fn connections(mode: Mode) {
    if !need("connections", "python3") {
        return;
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    let mut job = arena.start(&arena.afield_script(&LISTENER.replace("PORT", "0")));
    job.until_output("ready");
    let mut peer = afield_e2e::Job::new(BOUND);
    let script = format!(
        "import socket\nc = socket.create_connection((\"127.0.0.1\", {}), timeout=15)\nc.recv(1)\nprint(\"ready\", flush=True)\nprint(c.recv(10))",
        port_of(&job)
    );
    peer.arguments = vec!["python3".into(), "-c".into(), script.into()];
    let mut peer = arena.start(&peer);
    peer.until_output("ready");
    let sessions = arena.watch().all();
    let session = sessions
        .iter()
        .find(|process| process.is_init())
        .expect("the job has a sandbox");
    session.kill();
    let outcome = peer.wait();
    outcome.expect_exit(0);
    assert!(outcome.output().contains("b''"), "{}", outcome.output());
    // Guests are killed with the sandbox's init, and their deputies die of the same signal.
    job.wait().expect_signal(9);
    arena.expect_clean();
}

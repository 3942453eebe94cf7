//! Tests guests' sockets under failure. The tests cover connection resets, full descriptor tables, descriptor
//! leaks, and killed guests or deputies.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Case, Mode, Process, Running, cases, modes, require, script};

use crate::common::python_case;

const BOUND: Duration = Duration::from_secs(20);

/// Builds a case from two Python fragments joined by the TCP connection `c`. `guest` is under test; `peer`
/// always runs natively at home.
fn against_peer(peer: &str, guest: &str) -> Case {
    Case::home(script!("network_faults/against_peer.sh"))
        .file("peer.py", &[script!("network_faults/peer.py"), peer].join("\n"))
        .file(
            "guest.py",
            &[script!("network_faults/guest.py"), guest].join("\n"),
        )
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
const FULL_CONNECTION: &str = script!("network_faults/full_connection.py");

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
    full_table: Case::home(script!("network_faults/full_table.sh"))
        .file("script.py", FULL)
        .tools(&["python3"]);
    many_sockets: python_case(script!("network_faults/many_sockets.py"));
}

cases! {
    /// The peer waits for a byte from the guest, because an earlier reset could make `connect` fail.
    reset_while_reading: against_peer(
        &format!("c.recv(1); c.sendall(b\"x\" * 10000); await_acknowledgement(); {RESET}"),
        script!("network_faults/reset_while_reading.py"),
    );
    reset_while_waiting: against_peer(
        &format!("c.recv(1); time.sleep(0.2); {RESET}"),
        script!("network_faults/reset_while_waiting.py"),
    );
    reset_while_writing: against_peer(
        &format!("n = 0\nwhile n < 1000000: n += len(c.recv(65536))\n{RESET}"),
        script!("network_faults/reset_while_writing.py"),
    );
    /// The peer resets the connection during a long `write`. The kernel splits the write into several FUSE
    /// requests, so the error may occur between two of them.
    reset_while_writing_much: against_peer(
        &format!("for i in range(20):\n    n = 0\n    while n < i * 200000 + 1: n += len(c.recv(65536))\n    \
            {RESET}\n    if i < 19: c, _ = l.accept()"),
        script!("network_faults/reset_while_writing_much.py"),
    );
    /// If the peer resets the connection during a large `send`, that call returns a partial count and the
    /// next call returns the error.
    reset_in_the_middle_of_sending: in_the_middle(script!("network_faults/reset_in_the_middle_of_sending.py"));
    /// When the peer closes a socket during a guest's `write`, `SIGPIPE` is raised only if nothing was
    /// written.
    closed_in_the_middle_of_writing: against_peer(
        &format!("{ECHOES}; l.accept(); c.shutdown(2); c.close()"),
        &format!("{CALLS}{}\n{IN_THE_MIDDLE}", script!("network_faults/closed_in_the_middle_of_writing.py")),
    );
    reset_in_the_middle_of_receiving: in_the_middle(script!("network_faults/reset_in_the_middle_of_receiving.py"));
    /// While the send buffer of a guest's socket is full, system calls on that socket other than writes do
    /// not block.
    full_connection:
        against_peer(&format!("{ECHOES}; {}", script!("network_faults/full_connection_peer.py")), &format!("{CALLS}\n{FULL_CONNECTION}\n"));
    /// A connection to an echo server does not deadlock when both directions are full, even while another
    /// guest thread keeps writing a file at home.
    full_both_ways: against_peer("while b := c.recv(1 << 16): c.sendall(b)", FULL_BOTH_WAYS);
    reset_under_a_shell: Case::home_bash(script!("network_faults/reset_under_a_shell.sh"))
        .setup(script!("network_faults/reset_under_a_shell_setup.sh"))
        .tools(&["python3"]);
    /// A guest that sends to a slowly reading TCP peer is slowed down by backpressure and loses no data.
    slow_peer: against_peer(script!("network_faults/slow_peer.py"), script!("network_faults/slow_peer_guest.py"));
    /// A guest opens and closes more connections than its descriptor limit, which would fail if descriptors
    /// leaked.
    connections_in_turn: python_case(script!("network_faults/connections_in_turn.py"));
    peer_killed: against_peer("os.kill(os.getpid(), 9)", script!("network_faults/peer_killed.py"));
    guest_killed: against_peer(
        script!("network_faults/guest_killed.py"),
        "c.send(b\"last words\"); os.kill(os.getpid(), signal.SIGKILL)",
    )
    .stderr("Killed");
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
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    arena.run(&arena.afield_script("exit 3")).expect_exit(3);
    let before = sockets_of_agent(&arena);
    let script = format!(
        "ulimit -n {limit} || exit 9; exec python3 -c 'import socket, time\nkept = [socket.socket() for _ in range({COUNT})]\n\
         print(\"ready\", flush=True); time.sleep(1000)'",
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

const LISTENER: &str = script!("network_faults/listener.sh");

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
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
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
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    let mut job = arena.start(&arena.afield_script(&LISTENER.replace("PORT", "0")));
    job.until_output("ready");
    let mut peer = afield_e2e::Job::new(BOUND);
    let script = format!(
        "import socket\nc = socket.create_connection((\"127.0.0.1\", {}), timeout=15)\nc.recv(1)\n\
         print(\"ready\", flush=True)\nprint(c.recv(10))",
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

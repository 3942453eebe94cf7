//! Sockets of every family, within one program and between guests and processes at home.

use afield_e2e::{Case, cases, mask, rounds, script, write_files};

cases! {
    connecting: Case::program("connecting");
    messages: Case::program("messages").seconds(120);
    names_of_sockets: Case::program("names_of_sockets");
    options: Case::program("options");
    readiness: Case::program("readiness").seconds(120);
    all_options: Case::program("options").arguments(&["all"]);
    passing_privately: Case::program("passing").arguments(&["private"]);
    passing_by_name: Case::program("passing").arguments(&["named"]);
    passing_edges: Case::program("passing").arguments(&["edges"]);
    credentials: Case::program("passing").arguments(&["credentials"]);
    sharing: Case::program("sharing").arguments(&["processes"]);
    sharing_signals: Case::program("sharing").arguments(&["signals"]);
    sharing_threads: Case::program("sharing").arguments(&["threads"]);
    sharing_asynchronous: Case::program("sharing").arguments(&["asynchronous"]);
    moving_files: Case::program("moving").arguments(&["files"]);
    moving_pipes: Case::program("moving").arguments(&["pipes"]);
    socket_controls: Case::program("moving").arguments(&["controls"]);
    families: Case::program("families").setup(CABLE_IS_UP);
}

/// Shell command that waits until the veth link is up. The kernel detects the carrier, and then assigns an
/// address, shortly after setup.
const CABLE_IS_UP: &str = "await not eval 'ip route show dev cable 2> /dev/null | grep -q linkdown'";

/// Builds a case with a server and a client, and prints both outputs. `server` and `caller` are command
/// prefixes: `$AF` to run on the node, empty to run at home.
fn client_server_case(server: &str, caller: &str, kind: &str) -> Case {
    Case::home(&format!(
        "{server} $BIN/meeting serve {kind} place > served 2>&1 &
{caller} $BIN/meeting call {kind} place > called 2>&1
echo $?
wait $!
echo $?
cat served called
ls"
    ))
    .with_program("meeting")
}

/// Builds a case in which one process passes an open file to another. `giver` and `taker` are command
/// prefixes: `$AF` to run on the node, empty to run at home.
fn descriptor_passing_case(giver: &str, taker: &str, kind: &str) -> Case {
    handing_by("handing", (giver, taker), kind)
}

fn handing_by(program: &'static str, (giver, taker): (&str, &str), kind: &str) -> Case {
    Case::home(&format!(
        "{giver} $BIN/{program} give {kind} place > given 2>&1 &
{taker} $BIN/{program} take {kind} place > taken 2>&1
echo $?
wait $!
echo $?
cat given taken"
    ))
    .with_program(program)
}

/// Builds a case in which two processes share memory. `giver` and `taker` are command prefixes: `$AF` to run
/// on the node, empty to run at home.
fn shared_memory_case(giver: &str, taker: &str, kind: &str) -> Case {
    handing_by("common", (giver, taker), kind)
}

/// Builds a case in which a guest's attempts to pass descriptors to a process at home must fail with
/// `EOPNOTSUPP`. `reasons` lists text that afield's diagnostics must contain.
fn refusing(program: &'static str, kind: &str, reasons: &str) -> Case {
    Case::home(&format!(
        r#"AFIELD_VERBOSE=true $AF $BIN/{program} give {kind} place > given 2> told &
$BIN/{program} take {kind} place > /dev/null; wait $!
if [ -z "$AF" ]; then
    sed -i '/^sendmsg/s/: 1$/: EOPNOTSUPP/' given
fi
for what in {reasons}; do
    [ -z "$AF" ] || grep -q "sendmsg is not supported on a node and fails with EOPNOTSUPP: .*$what" told || cat told
done
rm told
cat given"#
    ))
    .with_program(program)
}

/// Creates two Python programs, one of which passes pipe descriptors to the other over a UNIX socket, using
/// the standard library.
const PYTHON: &str = write_files!("sockets/pipe/", "give.py", "take.py");

/// Creates two Python programs. The first passes one end of a socket pair to the second, while one of its own
/// threads is blocked reading the other end.
const PYTHON_PAIR: &str = write_files!("sockets/pair/", "give.py", "take.py");

/// Builds a case in which a guest passes a descriptor of an object in the node's kernel, such as a pipe, to a
/// process at home.
fn handing_home(program: &'static str, kind: &str) -> Case {
    handing_by(program, ("$AF", ""), kind)
}

fn promotion_case(kind: &str) -> Case {
    handing_home("entrusting", kind)
}

fn pairing(kind: &str) -> Case {
    handing_home("pairing", kind)
}

fn python_handing(programs: &str) -> Case {
    Case::home("$AF python3 give.py > given & python3 take.py > taken; wait $!; cat given taken; rm place")
        .setup(programs)
        .tools(&["python3"])
}

cases! {
    /// A guest passes a pipe to a home process whose pid previously belonged to another guest. Only root can
    /// force the pid to be reused.
    pipe_promoted_to_process_with_a_guest_pid [root]: Case::home(
        script!("sockets/pipe_promoted_to_process_with_a_guest_pid.sh"),
    )
    .with_program("entrusting")
    .with_program("again");
}

cases! {
    pipe_promoted_to_be_read: promotion_case("reading");
    pipe_promoted_to_be_written: promotion_case("writing");
    pipe_promoted_and_broken: promotion_case("broken");
    pipe_promoted_while_awaited: promotion_case("awaited");
    pipe_promoted_while_written: promotion_case("full");
    pipe_promoted_while_others_write: promotion_case("streaming");
    pipe_promoted_while_others_fork: promotion_case("busy");
    pipe_promoted_with_its_flags: promotion_case("flags");
    pipe_promoted_by_a_family: promotion_case("family");
    pipe_promoted_and_watched: promotion_case("watched");
    counters_promoted: promotion_case("counters");
    memory_promoted: promotion_case("memory");
    timers_promoted: promotion_case("timers");
    child_promoted: promotion_case("child");
    /// If afield cannot pass a guest's descriptor to a process at home, the descriptor stays intact and the
    /// reason is reported.
    refused_to_be_promoted: refusing("entrusting", "refused", "'an epoll instance is' 'its epoll registration'");
    shared_memory_of_home: shared_memory_case("", "$AF", "plain");
    shared_memory_of_guests: shared_memory_case("$AF", "$AF", "plain");
    shared_memory_of_a_guest: shared_memory_case("$AF", "", "plain");
    shared_memory_of_home_without_descriptors: shared_memory_case("", "$AF", "closed");
    shared_memory_without_descriptors: shared_memory_case("$AF", "", "closed");
    shared_memory_of_a_family: shared_memory_case("$AF", "", "family");
    shared_memory_of_a_family_at_home: shared_memory_case("", "$AF", "family");
    shared_memory_refused: refusing("common", "refused", "'maps it without a descriptor'");
    python_pipe_promoted: python_handing(PYTHON);
    pair_promoted: pairing("stream");
    pair_promoted_with_both_ends: pairing("both");
    pair_promoted_while_talked_to: pairing("talking");
    pair_promoted_by_a_child: pairing("child");
    pair_promoted_with_messages: pairing("messages");
    pair_promoted_when_ended: pairing("ended");
    pair_promoted_with_its_options: pairing("options");
    pair_promoted_while_full: pairing("flowing");
    pair_promoted_while_others_send: pairing("streaming");
    pair_promoted_and_watched: pairing("watched");
    pair_promoted_for_descriptors: pairing("passing");
    pair_refused_to_be_promoted: refusing("pairing", "refused", "'credentials' \
        'does not expose all queued messages' 'its peer is closed' 'in-flight descriptors'");
    pair_with_urgent_data_refused: {
        afield_runner::require_urgent_pairs();
        refusing("pairing", "urgent", "'out-of-band data'")
    };
    python_pair_promoted: python_handing(PYTHON_PAIR);
    offsets_handed_on: descriptor_passing_case("$AF", "$AF", "offsets");
    offsets_handed_home: descriptor_passing_case("$AF", "", "offsets");
    offsets_handed_from_home: descriptor_passing_case("", "$AF", "offsets");
    flags_handed_on: descriptor_passing_case("$AF", "$AF", "flags");
    placed_handed_on: descriptor_passing_case("$AF", "$AF", "placed");
    placed_handed_home: descriptor_passing_case("$AF", "", "placed");
    placed_handed_from_home: descriptor_passing_case("", "$AF", "placed");
    written_handed_on: descriptor_passing_case("$AF", "$AF", "written");
    written_handed_home: descriptor_passing_case("$AF", "", "written");
    written_handed_from_home: descriptor_passing_case("", "$AF", "written");
    output_handed_home: Case::home(script!("sockets/output_handed_home.sh")).with_program("handing");
    mapped_handed_on: descriptor_passing_case("$AF", "$AF", "mapped");
    mapped_handed_home: descriptor_passing_case("$AF", "", "mapped");
    mapped_handed_from_home: descriptor_passing_case("", "$AF", "mapped");
    changed_handed_on: descriptor_passing_case("$AF", "$AF", "changed");
    beside_directories_handed_home: descriptor_passing_case("$AF", "", "beside").comes_home();
    directories_handed_on: descriptor_passing_case("$AF", "$AF", "directories");
    directories_handed_home: descriptor_passing_case("$AF", "", "directories").comes_home();
    directories_handed_from_home: descriptor_passing_case("", "$AF", "directories").comes_home();
}

cases! {
    server_at_home: client_server_case("", "$AF", "plain");
    caller_at_home: client_server_case("$AF", "", "plain");
    both_afield: client_server_case("$AF", "$AF", "plain");
    tcp_server_at_home: client_server_case("", "$AF", "tcp");
    tcp_caller_at_home: client_server_case("$AF", "", "tcp");
    tcp_both_afield: client_server_case("$AF", "$AF", "tcp");
    /// Server and client run in the same job, so each socket's peer pid also exists on the node.
    both_in_one_job: Case::guest(script!("sockets/both_in_one_job.sh")).with_program("meeting");
    /// The guest inherits a TCP connection from home as descriptor 3. The shell keeps its copy open, so the
    /// server sees EOF only through the guest's `shutdown`.
    inherited: Case::home_bash(script!("sockets/inherited.sh")).with_program("meeting").tools(&["python3"]);
}

/// Builds a case in which two programs, at home or on the node, perform seeded random socket operations and
/// check each other's effects.
fn random_stream_case(peer: &str, guest: &str, seed: u32, steps: u32) -> Case {
    Case::home(&format!(
        "{peer} python3 flowing.py peer place & {guest} python3 flowing.py guest place {seed} {steps}; wait; rm place"
    ))
    .file("flowing.py", FLOWING)
    .tools(&["python3"])
    .seconds(240)
}

const FLOWING: &str = include_str!("../../programs/flowing.py");
const LOCAL_STREAMS: &str = include_str!("../../programs/local_streams.py");
const TAKING_TURNS: &str = include_str!("../../programs/taking_turns.py");

/// A Python program in which two threads fill both directions of a TCP connection. The main thread reads each
/// direction to EOF and checks the data.
const BOTH_WAYS: &str = r#"
import socket, threading, os, struct
N = 3000000
data = b"".join(struct.pack(">I", i) for i in range(N // 4))
def tx(s):
    at = 0
    while at < N: at += os.write(s.fileno(), data[at:at + 7777])
    s.shutdown(socket.SHUT_WR)
for _ in range(int(os.environ["SCALE"])):
    l = socket.create_server(("127.0.0.1", 0)); a = socket.create_connection(l.getsockname()); b, _ = l.accept()
    ts = [threading.Thread(target=tx, args=(s,)) for s in (a, b)]
    for t in ts: t.start()
    for s in (a, b):
        got = bytearray()
        while piece := os.read(s.fileno(), 10000): got += piece
        print(bytes(got) == data, len(got))
    for t in ts: t.join()
"#;

/// A script that checks that a `MSG_WAITALL` receive returns all requested bytes, even more than home sends
/// in one frame.
const ALL: &str = r#"
import socket, threading
N = 9 << 20
data = bytes(range(256)) * (N // 256)
for family in (socket.AF_INET, socket.AF_UNIX):
    l = socket.socket(family)
    l.bind(("127.0.0.1", 0) if family == socket.AF_INET else "all"); l.listen()
    a = socket.socket(family); a.connect(l.getsockname()); b = l.accept()[0]
    t = threading.Thread(target=a.sendall, args=(data,)); t.start()
    got = b.recv(N, socket.MSG_WAITALL); t.join(); print(len(got), got == data)
    t = threading.Thread(target=lambda: (a.sendall(data[:-5]), a.close())); t.start()
    got, _, flags, _ = b.recvmsg(N, 0, socket.MSG_WAITALL); t.join(); print(len(got), got == data[:-5], flags)
"#;

/// Builds a case that checks the order in which events reach a guest. A process at home sends a signal or a
/// datagram, followed by data on a stream socket.
fn ordering_case(kind: &str) -> Case {
    Case::home(&format!(
        "mkfifo place; $AF $BIN/heeding serve place {kind} > served & $BIN/heeding call place {kind}; wait; cat served; rm place"
    ))
    .with_program("heeding")
}

cases! {
    signals_before_bytes: ordering_case("reads");
    signals_before_bytes_polled: ordering_case("polls");
    readiness_before_bytes: ordering_case("datagrams").seconds(600);
    all_of_much: Case::guest("python3 script.py; rm all")
        .file("script.py", ALL)
        .tools(&["python3"]);
    local_streams: Case::home(script!("sockets/local_streams.sh"))
        .file("local.py", LOCAL_STREAMS).tools(&["python3"]);
    taking_turns: Case::home(script!("sockets/taking_turns.sh"))
        .file("turns.py", TAKING_TURNS).tools(&["python3"]).seconds(120);
    both_ways: Case::guest("python3 script.py")
        .file("script.py", BOTH_WAYS)
        .tools(&["python3"])
        .seconds(240);
    flowing_from_home: random_stream_case("", "$AF", 1, rounds(400, 1500));
    flowing_to_home: random_stream_case("$AF", "", 4, rounds(400, 1500));
    flowing_between_jobs: random_stream_case("$AF", "$AF", 5, rounds(400, 1500));
}

cases! {
    /// `ip` in a guest shows home's addresses and routes.
    ///
    /// The test ignores the `tentative` flag, which is set briefly during duplicate address detection. It
    /// also ignores errors about home's named network namespaces, which guests cannot access
    /// (docs/compatibility.md).
    ip_tool: Case::guest(script!("sockets/ip_tool.sh")).setup(CABLE_IS_UP).tools(&["ip"]);
    /// `ss` at home shows a guest's pid and name as the owner of its socket. The check waits for the guest's
    /// child to exit, because that child also holds the socket between `fork` and `execve`.
    ///
    /// The deputy renumbers its descriptor once, to match the guest's. A concurrent `ss` may see both
    /// descriptors or neither.
    shown_by_ss: Case::home(script!("sockets/shown_by_ss.sh")).tools(&["ss", "python3"]);
    left_to_a_child:
        Case::home("$AF python3 left.py serve > served 2>&1 & python3 left.py call; wait; cat served; rm port")
        .file("left.py", LEFT)
        .tools(&["python3", "ss"])
        .seconds(60);
    /// The node reports new descriptors to home after about a second, which must not repeat an edge.
    edge_is_reported_once: Case::guest(script!("sockets/edge_is_reported_once.sh")).tools(&["python3"]);
    proc_net: Case::guest(script!("sockets/proc_net.sh"));
    bash_tcp: Case::home_bash(script!("sockets/bash_tcp.sh")).with_program("meeting");
    perl_sockets: Case::guest(script!("sockets/perl_sockets.sh")).tools(&["perl"]);
    many_connections_of_python: Case::guest("python3 script.py")
        .file("script.py", MANY)
        .tools(&["python3"])
        .seconds(120);
    names_of_hosts: Case::guest(script!("sockets/names_of_hosts.sh")).tools(&["python3"]).mask(mask::numbers);
}

cases! {
    flowing_from_home_2 [long]: random_stream_case("", "$AF", 2, 1500);
    flowing_from_home_3 [long]: random_stream_case("", "$AF", 3, 1500);
    flowing_in_one_job [long]:
        Case::guest("python3 flowing.py peer place & python3 flowing.py guest place 6 1500; wait; rm place")
        .file("flowing.py", FLOWING)
        .tools(&["python3"])
        .seconds(240);
}

/// A script in which a server forks and closes its copy of a connection. The child keeps serving, then is
/// killed with data unread. Also checks which process `ss` at home shows as the socket's owner.
const LEFT: &str = r#"
import hashlib, os, re, signal, socket, subprocess, sys

def serve():
    l = socket.create_server(("127.0.0.1", 0))
    open("port.new", "w").write(str(l.getsockname()[1])), os.rename("port.new", "port")
    c = l.accept()[0]
    c.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    answer(c, 8)
    c.recv(1), c.send(str(os.getpid()).encode())
    answer(c, 1)
    child = os.fork()
    if child:
        c.close(), l.close()
        return print("ended by", os.waitpid(child, 0)[1])
    answer(c, 8)
    rest, all = 3 << 20, hashlib.sha256()
    while rest:
        some = c.recv(min(rest, 100_000))
        all.update(some)
        rest -= len(some)
    c.send(all.hexdigest().encode())
    answer(c, 8)
    c.recv(1), c.send(str(os.getpid()).encode())
    signal.pause()

def answer(c, count):
    for _ in range(count):
        c.sendall(c.recv(100).upper())

def call():
    while not os.path.exists("port"): pass
    s = socket.create_connection(("127.0.0.1", int(open("port").read())))
    s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    def ask(count):
        for i in range(count):
            s.send(b"word %d" % i)
            assert s.recv(100) == b"WORD %d" % i
    ask(8)
    s.send(b"p")
    pid = s.recv(100).decode()
    what = ["ss", "-Htnp", f"sport = {s.getpeername()[1]} and dport = {s.getsockname()[1]}"]
    # The deputy gives the socket the guest's number at any time. `ss` can miss it then, and a call that
    # waits keeps the former descriptor until it returns. So processes count, not descriptors.
    users = set()
    while len(users) != 1: users = set(re.findall('"(.*?)",pid=([0-9]+)', subprocess.check_output(what, text=True)))
    print([(name, user == pid) for name, user in users])
    ask(9)
    all = bytes(i * 7 + (i >> 9) & 255 for i in range(3 << 20))
    s.sendall(all)
    print(s.recv(100).decode() == hashlib.sha256(all).hexdigest())
    ask(8)
    s.send(b"p")
    child = int(s.recv(100))
    s.sendall(b"not read"), s.sendall(b"either")
    os.kill(child, signal.SIGKILL)
    try: print(s.recv(100))
    except OSError as error: print(error.strerror)

serve() if sys.argv[1] == "serve" else call()
"#;

const MANY: &str = r#"
import os, socket, threading, hashlib
N = 25 * int(os.environ["SCALE"])
l = socket.create_server(("127.0.0.1", 0), backlog=500)
def serve(c):
    with c:
        h = hashlib.sha256()
        while b := c.recv(65536): h.update(b)
        c.sendall(h.digest())
def loop():
    for _ in range(N): threading.Thread(target=serve, args=(l.accept()[0],)).start()
t = threading.Thread(target=loop); t.start(); good = []
def call(i):
    data = bytes([i]) * (i * 1000 + 1)
    with socket.create_connection(l.getsockname()) as c:
        c.sendall(data); c.shutdown(socket.SHUT_WR); got = b""
        while b := c.recv(100): got += b
    good.append(got == hashlib.sha256(data).digest())
ts = [threading.Thread(target=call, args=(i,)) for i in range(N)]
[x.start() for x in ts]; [x.join() for x in ts]; t.join(); print(sum(good))
"#;

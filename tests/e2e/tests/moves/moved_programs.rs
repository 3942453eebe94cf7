//! Moves real programs between home and three nodes at random moments, transparently to their clients.

use afield_e2e::{Case, Mode, Random, check_with, rounds, script};

/// The script `wander.py PID COUNT [--job]`, which migrates a process to a random machine `COUNT` times or
/// until the process exits. The script waits up to `$PAUSE` seconds before each migration, and finally
/// creates the file `enough`.
///
/// When the test runs without afield, the script only creates the file.
const WANDER: &str = r"
import os, random, select, subprocess, sys, time
afield, *rest = os.environ['AF'].split() or ['']
pid, count, *flags = sys.argv[1:]
if rest:
    chance = random.Random(int(os.environ['SEED']))
    places = ['home', rest[rest.index('--on') + 1], 'node2', 'node3']
    here = places[1]
    for _ in range(int(count)):
        here = chance.choice([place for place in places if place not in (here, os.environ.get('AVOIDED'))])
        time.sleep(chance.random() * float(os.environ.get('PAUSE', '0.05')))
        moved = subprocess.run([afield, 'move', pid, here, *flags], capture_output=True, text=True)
        if moved.returncode:
            # One that ends does so within a moment.
            try: has_ended = select.select([os.pidfd_open(int(pid))], [], [], 5)[0]
            # Newer kernels say ENOENT of a process that is being reaped.
            except (ProcessLookupError, FileNotFoundError): has_ended = True
            if not has_ended: print('to', here + ':', moved.stderr)
            break
open('enough', 'w').close()
";

/// Defines the shell function `to_node`, which migrates process `$p` to the first node. A process started at
/// home must get there before `wander.py` can migrate it at random.
const TO_NODE: &str =
    r#"to_node() { local on=${AF#*--on }; [ -z "$AF" ] || ${AF%% run*} move $p ${on%% *} > /dev/null; }"#;

/// Prelude of the Python test programs. Defines `goes_on()`, which is true until the file `enough` exists.
const BEGIN: &str = "import os, sys, threading\ndef goes_on(): return not os.path.exists('enough')\n";

/// Runs `script` at home with the Python `programs` installed. The script calls `wander` to migrate process
/// `$p`, usually an instance of `tool`, at random moments.
fn moved(name: &str, tool: &'static str, script: &str, programs: &[(&str, &str)], (short, long): (u32, u32)) {
    // Go's threads must keep their ids, which only a node can promise.
    let avoided = if tool == "go" { "home" } else { "" };
    let seed = Random::seeded(name).number();
    let count = rounds(short, long);
    let mut setup = format!("cat > wander.py <<'END'\n{WANDER}\nEND\n");
    for (file, text) in programs {
        setup += &format!("cat > {file} <<'END'\n{BEGIN}{text}\nEND\n");
    }
    let script = format!(
        "export AF SEED={seed} AVOIDED={avoided} PORT=7777; wander() {{ python3 wander.py $p {count} $1; }}; {TO_NODE}; {script}"
    );
    let case = Case::home_bash(&script)
        .setup(&setup)
        .tools(&["python3", tool])
        .with_executable(env!("CARGO_BIN_EXE_tokio-server"))
        .seconds(rounds(120, 1800));
    let prepare = |arena: &mut afield_e2e::Arena| arena.start_more_nodes(2);
    check_with(name, &case.comes_home(), Mode::TCP, prepare, |_| Vec::new());
}

/// Eight Redis clients at home that verify every reply.
const REDIS_CLIENTS: &str = r"
import socket
wrong = []
def command(*words): return b'*%d\r\n' % len(words) + b''.join(b'$%d\r\n%s\r\n' % (len(word), word) for word in words)
def client(n):
    try:
        with socket.create_connection(('127.0.0.1', int(os.environ['PORT']))) as s, s.makefile('rb') as f:
            i = 0
            while not i or goes_on():
                i += 1; value = b'%d:%d ' % (n, i) * (i % 50)
                s.sendall(command(b'SET', b'k%d' % n, value) + command(b'INCR', b'n%d' % n) + command(b'GET', b'k%d' % n))
                answer = b'+OK\r\n:%d\r\n$%d\r\n%s\r\n' % (i, len(value), value)
                assert f.read(len(answer)) == answer
    except BaseException as why: wrong.append((n, i, repr(why)))
clients = [threading.Thread(target=client, args=(n,)) for n in range(8)]
for each in clients: each.start()
for each in clients: each.join()
print('wrong:', wrong)";

#[test]
fn redis() {
    let script = script!("moved_programs/redis.sh");
    moved(
        "redis",
        "redis-server",
        script,
        &[("clients.py", REDIS_CLIENTS)],
        (5, 300),
    );
}

/// Six HTTP clients that verify every response.
const HTTP_CLIENTS: &str = r"
import http.client
wrong = []
def client(n):
    try:
        server = http.client.HTTPConnection('127.0.0.1', int(os.environ['PORT']))
        i = 0
        while not i or goes_on():
            i += 1; name = 'small' if i % 20 else 'large'
            server.request('GET', '/' + name); answer = server.getresponse()
            assert (answer.status, answer.read()) == (200, open('www/' + name, 'rb').read())
    except BaseException as why: wrong.append((n, i, repr(why)))
clients = [threading.Thread(target=client, args=(n,)) for n in range(6)]
for each in clients: each.start()
for each in clients: each.join()
print('wrong:', wrong)";

/// A Python program that waits on a socket with epoll while another thread forks. It tests migration while
/// child processes share the epoll instance.
const POLLING: &str = r"
import select, socket, subprocess
def others():
    while goes_on(): assert subprocess.run('echo a | cat', shell=True, capture_output=True).stdout == b'a\n'
thread = threading.Thread(target=others); thread.start()
a, b = socket.socketpair(); poller = select.epoll(); poller.register(b, select.EPOLLIN)
open('begun', 'w').close()
while goes_on():
    a.send(b'x'); assert poller.poll(); b.recv(1)
thread.join(); print('done')";

#[test]
fn polling() {
    let script = "$AF python3 polling.py & p=$!; await test -e begun; wander; wait $p; echo $?";
    moved("polling", "python3", script, &[("polling.py", POLLING)], (8, 300));
}

/// One thread passes descriptors of freshly written files to another, which reads them.
const PASSING: &str = script!("moved_programs/passing.py");

#[test]
fn passing() {
    let script = "$AF python3 passing.py & p=$!; await test -e begun; wander; wait $p; echo $?";
    moved("passing", "python3", script, &[("passing.py", PASSING)], (8, 300));
}

/// A program that sends itself a descriptor over a UNIX socket, and leaves it queued until the test tells the
/// program to continue.
const UNRECEIVED: &str = r"
import socket
listener = socket.socket(socket.AF_UNIX); listener.bind('name'); listener.listen()
a = socket.socket(socket.AF_UNIX); a.connect('name'); b = listener.accept()[0]
socket.send_fds(a, [b'x'], [os.open('data', os.O_RDONLY)])
def meet(): open('gate', 'w').close(); open('gate2').read()
meet(); file = socket.recv_fds(b, 1, 1)[1][0]
meet(); print(os.read(file, 9))";

/// A guest cannot migrate while a descriptor sent to it over a socket is still queued on the node. The
/// migration succeeds once the guest has received the descriptor.
#[test]
fn unreceived() {
    let script = "echo text > data; mkfifo gate gate2; $AF python3 unreceived.py & p=$!
        : < gate; ${AF:+timeout 1 ${AF%% run*} move $p node2} > noise 2>&1; : > gate2
        : < gate; ${AF:+${AF%% run*} move $p home} > noise; echo $?; : > gate2
        wait $p; echo $?; rm name noise gate gate2";
    moved(
        "unreceived",
        "python3",
        script,
        &[("unreceived.py", UNRECEIVED)],
        (0, 0),
    );
}

/// A program that locks bytes 0 and 10 of a file, each through a new descriptor. It waits for the test before
/// taking each lock.
const RELOCKING: &str = r"
import fcntl
def meet(): open('gate', 'w').close(); open('gate2').read()
meet()
for byte in 0, 10:
    fcntl.lockf(os.open('data', os.O_RDWR), fcntl.LOCK_EX, 1, byte); meet()";

/// A program that reports whether another process has locked bytes 0 and 10.
const LOCKED: &str = r"
import fcntl
for byte in 0, 10:
    try: fcntl.lockf(os.open('data', os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB, 1, byte); print(byte, 'is free')
    except BlockingIOError: print(byte, 'is locked')";

/// A record lock taken at home survives when the process reopens the file on a node and locks another range.
#[test]
fn relocking() {
    let script = "echo text > data; mkfifo gate gate2; $AF python3 relocking.py & p=$!
        : < gate; ${AF:+${AF%% run*} move $p home} > noise; echo $?; : > gate2
        : < gate; ${AF:+${AF%% run*} move $p node2} > noise; echo $?; python3 locked.py; : > gate2
        : < gate; python3 locked.py; : > gate2
        wait $p; echo $?; rm noise gate gate2";
    let programs = [("relocking.py", RELOCKING), ("locked.py", LOCKED)];
    moved("relocking", "python3", script, &programs, (0, 0));
}

/// A program that opens a file, duplicates the descriptor, locks one byte, and starts a child that inherits
/// the descriptor.
const LOCK_HOLDER: &str = r"
import fcntl, subprocess
file = os.open('data', os.O_RDWR); os.dup(file); fcntl.lockf(file, fcntl.LOCK_EX, 1, 0)
with subprocess.Popen('cat', stdin=subprocess.PIPE, pass_fds=[file]):
    open('gate', 'w').close(); open('gate2').read()";

/// A record lock survives repeated migrations of its holder. The lock is at risk because each migration
/// changes the deputy's descriptors for the locked file. Closing any one of them would release the lock.
#[test]
fn lock_over_many_moves() {
    let script = "echo text > data; mkfifo gate gate2; $AF python3 holder.py & p=$!; : < gate
        for place in node2 node3 home node2 home; do ${AF:+${AF%% run*} move $p $place} > noise; python3 locked.py; done
        : > gate2; wait $p; echo $?; python3 locked.py; rm noise gate gate2";
    let programs = [("holder.py", LOCK_HOLDER), ("locked.py", LOCKED)];
    moved("lock_over_many_moves", "python3", script, &programs, (0, 0));
}

/// A program that calls `tee` or `vmsplice` on inherited pipes, and looks up the mount ids from `statx` in
/// `mountinfo`.
const HOME_KERNEL: &str = r"
import ctypes, struct
libc, status = ctypes.CDLL(None), ctypes.create_string_buffer(256)
for path in b'/', b'/proc', b'/dev/shm', b'/dev/null':
    libc.statx(-100, path, 0, 0x1000, status); mount = '%d ' % struct.unpack_from('Q', status, 144)
    print([line.split()[4] for line in open('/proc/self/mountinfo') if line.startswith(mount)], flush=True)
data = ctypes.create_string_buffer(b'new '); vector = (ctypes.c_size_t * 2)(ctypes.addressof(data), 4)
print(libc.tee(0, 1, 5, 0) if sys.argv[1] == 'tee' else libc.vmsplice(1, vector, 1, 0), input(), flush=True)
# The pipe refers to the buffer, which must not be freed.
os._exit(0)";

#[test]
fn pipe_buffers_and_mount_ids() {
    let script = "for call in tee vmsplice; do echo text | ${AF/ --stay/} python3 calls.py $call | cat; done";
    moved(
        "pipe_buffers_and_mount_ids",
        "python3",
        script,
        &[("calls.py", HOME_KERNEL)],
        (0, 0),
    );
}

/// The nginx master and its workers share memory and move together.
#[test]
fn nginx() {
    let script = script!("moved_programs/nginx.sh");
    moved(
        "nginx",
        "nginx",
        script,
        &[("clients.py", HTTP_CLIENTS)],
        (3, 200),
    );
}

/// A program that runs SQLite transactions, concurrently as a guest and at home.
const DATABASE: &str = script!("moved_programs/database.py");

fn database(name: &str, mode: &str, counts: (u32, u32)) {
    let script = format!(
        "$AF python3 base.py guest {mode} > guest 2> errors &
p=$!
await test -s begun
python3 base.py home {mode} &
h=$!
wander
wait $h
wait $p
echo $?
cat guest
# The other writer may starve the guest, which then moves once more.
grep -v 'changes too often' errors
rm base* begun errors"
    );
    moved(name, "python3", &script, &[("base.py", DATABASE)], counts);
}

/// Migrates SQLite in WAL mode, in which it permanently holds a lock on a mapped file.
#[test]
fn sqlite() {
    database("sqlite", "wal", (5, 300));
}

#[test]
fn sqlite_with_a_journal() {
    database("sqlite_with_a_journal", "delete", (5, 300));
}

/// Python prelude that starts a program on a pseudo-terminal and types into it.
const TYPIST: &str = r"
import pty, signal
words = os.environ['AF'].split() + sys.argv[1:]
pid, terminal = pty.fork()
if not pid:
    # What a script starts in the background ignores it.
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.execvp(words[0], words)
def has_begun(): print(pid, file=open('pid', 'w'))
seen = b''
def type_in(keys, *answers):
    global seen
    os.write(terminal, keys.encode())
    for answer in answers:
        while answer not in seen: seen += os.read(terminal, 65536)
        seen = seen.partition(answer)[2]
def leave(keys):
    type_in(keys)
    try:
        while os.read(terminal, 65536): pass
    except OSError: pass
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
i = 0
";

fn in_terminal(name: &str, tool: &'static str, command: &str, dialog: &str) {
    let script = format!(
        "TERM=xterm python3 typist.py {command} & c=$!; await test -s pid; p=$(cat pid); wander; wait $c; rm pid"
    );
    moved(
        name,
        tool,
        &script,
        &[("typist.py", &format!("{TYPIST}{dialog}"))],
        (5, 200),
    );
}

/// Migrates an interactive bash, whose children stay on the machine where they were forked.
#[test]
fn bash() {
    let dialog = r"
type_in('PS1=rea``dy\r', b'ready')
has_begun()
while not i or goes_on():
    i += 1
    type_in(f'echo $(({i} * 7))ok\r', b'%dok\r\n' % (i * 7), b'ready')
    type_in('echo now; cat\r', b'now\r\n')
    type_in(f'word{i}\r', *[b'word%d\r\n' % i] * 2)
    type_in('\x03', b'ready')
    type_in('echo is$?\r', b'is130\r\n', b'ready')
leave('exit 7\r')";
    in_terminal("bash", "bash", "bash --norc --noprofile -i", dialog);
}

#[test]
fn vim() {
    let dialog = r#"
type_in(':echo "be" . "gun"\r', b'begun')
has_begun()
while not i or goes_on():
    i += 1
    type_in(f'oline {i}\x1b:echo "n" . line("$") * 7 . "n"\r', b'n%dn' % (i * 7 + 7))
leave(':wq\r')
print(open('text').read() == '\n' + ''.join(f'line {k + 1}\n' for k in range(i)))
os.remove('text')"#;
    in_terminal("vim", "vim", "vim -u NONE -N -i NONE -n text", dialog);
}

#[test]
#[ignore = "long run"]
fn xz() {
    let script = script!("moved_programs/xz.sh");
    moved("xz", "xz", script, &[], (10, 100));
}

#[test]
#[ignore = "long run"]
fn make() {
    let script = "for i in $(seq 60); do echo \"#include <stdio.h>
int f$i(void) { return printf(\\\"$i \\\"); }\" > f$i.c; done
        printf 'all: $(patsubst %%.c,%%.o,$(wildcard f*.c))\\n%%.o: %%.c\\n\\tcc -O2 -c $< -o $@\\n' > Makefile
        $AF make -j3 > log & p=$!; wander --job; wait $p; echo $?; sort log; ls; rm log";
    moved("make", "make", script, &[], (10, 100));
}

/// Clients of a server that echoes each line with a sequence number.
const LINE_CLIENTS: &str = r"
import socket
wrong = []
def client(n):
    try:
        with socket.create_connection(('127.0.0.1', int(os.environ['PORT']))) as s, s.makefile('rb') as f:
            i = 0
            while not i or goes_on():
                i += 1; word = b'%d-%d' % (n, i); s.sendall(word + b'\n')
                assert f.readline().split() == [word, b'%d' % i]
    except BaseException as why: wrong.append((n, i, repr(why)))
clients = [threading.Thread(target=client, args=(n,)) for n in range(5)]
for each in clients: each.start()
for each in clients: each.join()
print('wrong:', wrong)";

fn lines(name: &str, tool: &'static str, prepare: &str, command: &str) {
    let script = format!(
        "{prepare}; $AF {command} > log &
p=$!
await grep -qs ready log
python3 clients.py &
c=$!
wander
wait $c
kill $p
wait $p
echo $?
rm -rf log server* Server*"
    );
    moved(name, tool, &script, &[("clients.py", LINE_CLIENTS)], (3, 400));
}

#[test]
fn node_js() {
    let server = script!("moved_programs/node_js.js");
    lines(
        "node_js",
        "node",
        &format!("cat > server.js <<'END'\n{server}\nEND\n:"),
        "node server.js",
    );
}

/// Five clients that reconnect all the time, so that the server registers new sockets after each move.
const RECONNECTING_CLIENTS: &str = r"
import socket
def client():
    while True:
        is_last = not goes_on()
        with socket.create_connection(('127.0.0.1', int(os.environ['PORT']))) as s, s.makefile('rb') as f:
            for i in range(1, 26):
                s.sendall(b'word\n'); assert f.readline() == b'word %d\n' % i
        if is_last: return os.write(1, b'served\n')
for _ in range(5): threading.Thread(target=client).start()";

/// Migrates a tokio server started at home, then one started on a node. This covers tokio's internal
/// descriptors whether home's kernel or the node's created them.
#[test]
fn tokio() {
    let script = "for start in '' \"$AF\"; do
            $start $BIN/tokio-server > log & p=$!; await grep -qs ready log
            [ -n \"$start\" ] || to_node
            python3 clients.py & c=$!; wander; wait $c; kill $p; wait $p; echo $?; rm log enough
        done";
    moved(
        "tokio",
        "printf",
        script,
        &[("clients.py", RECONNECTING_CLIENTS)],
        (4, 200),
    );
}

/// Migrates a tmux server that starts at home and writes to the master side of its pane's terminal.
#[test]
#[ignore = "long run"]
fn tmux() {
    let script = script!("moved_programs/tmux.sh");
    moved("tmux", "tmux", script, &[], (5, 200));
}

/// A program that reads its input slowly until the test's last migration is done. This keeps the writer from
/// finishing, so the writer is migrated in the middle of its work.
const SLOW_READER: &str = r"
import time
names = []
for name in sys.stdin:
    names.append(name)
    if len(names) == 1: open('begun', 'w').close()
    if goes_on(): time.sleep(0.001)
    while len(names) > 1500 and goes_on(): time.sleep(0.01)
print(len(names), len(set(names)))";

/// Migrates a running `find`, which needs stable device numbers. `find` compares device numbers when it
/// leaves a deep directory and, with `-xdev`, when it enters any directory.
#[test]
#[ignore = "long run"]
fn find() {
    let script = "for top in $(seq 20); do d=tree/$top/a/b/c/d/e/f/g; mkdir -p $d; seq -f $d/%0200g 100 | xargs touch; done
        mkfifo names; find tree -xdev > names & p=$!; python3 reader.py < names & c=$!
        await test -e begun; to_node; wander; wait $c; wait $p; echo $?; rm -r tree names";
    moved("find", "find", script, &[("reader.py", SLOW_READER)], (5, 100));
}

/// Migrates a Go server, whose runtime needs its thread IDs preserved.
#[test]
fn go() {
    let server = script!("moved_programs/go.go");
    let prepare = format!(
        "cat > server.go <<'END'\n{server}\nEND\nexport GOCACHE=$SHARED/go GO111MODULE=off GOFLAGS=-trimpath CGO_ENABLED=0
        flock $SHARED/go.lock go build -o server server.go"
    );
    lines("go", "go", &prepare, "./server");
}

/// Migrates a Java server; the JVM holds a file lock for its whole life.
#[test]
fn java() {
    let server = script!("moved_programs/java.java");
    lines(
        "java",
        "java",
        &format!(
            "cat > Server.java <<'END'\n{server}\nEND\njava -m jdk.compiler/com.sun.tools.javac.Main Server.java"
        ),
        "java Server",
    );
}

/// Runs one module of CPython's test suite and records each test's result.
const TESTS: &str = script!("moved_programs/tests.py");

/// Moves the process that runs a CPython test module, which forks hundreds of children.
fn cpython(module: &str) {
    let script = format!(
        "$AF python3 tests.py {module} > noise 2>&1 &
p=$!
await test -s results
PAUSE=1 wander
wait $p
echo $?
cat results
rm -rf results noise"
    );
    moved(
        &format!("cpython_{module}"),
        "/usr/lib/python3.11/test/test_mmap.py",
        &script,
        &[("tests.py", TESTS)],
        (10, 100_000),
    );
}

#[test]
#[ignore = "long run"]
fn cpython_threading() {
    cpython("threading");
}

#[test]
#[ignore = "long run"]
fn cpython_signal() {
    cpython("signal");
}

#[test]
#[ignore = "long run"]
fn cpython_subprocess() {
    cpython("subprocess");
}

#[test]
#[ignore = "long run"]
fn cpython_select() {
    cpython("select");
}

#[test]
#[ignore = "long run"]
fn cpython_mmap() {
    cpython("mmap");
}

#[test]
#[ignore = "long run"]
fn cpython_socket() {
    cpython("socket");
}

#[test]
#[ignore = "long run"]
fn ffmpeg() {
    let script = script!("moved_programs/ffmpeg.sh");
    moved("ffmpeg", "ffmpeg", script, &[], (10, 100_000));
}

/// A program that runs notebook cells and checks their output. The cells build on each other, start a shell
/// command, and are interrupted.
const NOTEBOOK: &str = r"
import signal
from jupyter_client import BlockingKernelClient
client = BlockingKernelClient(connection_file='kernel.json'); client.load_connection_file()
client.start_channels(hb=False); client.wait_for_ready()
def run(cell):
    printed = []
    def collect(message):
        printed.append(message['content'].get('text', ''))
        if 'waiting' in printed[-1]: os.kill(int(sys.argv[1]), signal.SIGINT)
    reply = client.execute_interactive(cell, output_hook=collect, stop_on_error=False, timeout=120)['content']
    return reply.get('ename', ''.join(printed).strip())
run('import subprocess, time; squares = []'); open('ready', 'w').close()
i, wrong = 0, []
while i < 3 or goes_on():
    i += 1
    for cell, expected in [
        (f'squares.append({i} ** 2); print(sum(squares))', str(i * (i + 1) * (2 * i + 1) // 6)),
        ('print(subprocess.getoutput(%r))' % f'echo {i} | cat', str(i)),
        ('print(%r)\nwhile True: time.sleep(0.01)' % 'waiting', 'KeyboardInterrupt'),
    ]:
        if (result := run(cell)) != expected: wrong.append((cell, result))
print('wrong:', wrong)";

#[test]
#[ignore = "long run"]
fn jupyter() {
    let script = script!("moved_programs/jupyter.sh");
    let kernel = "/usr/lib/python3/dist-packages/ipykernel";
    moved("jupyter", kernel, script, &[("notebook.py", NOTEBOOK)], (5, 30));
}

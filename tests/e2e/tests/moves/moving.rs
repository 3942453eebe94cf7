//! Processes that are moved between two nodes behave as they do natively.

use afield_e2e::{Case, Random, cases, script};

/// Defines the shell function `go PID COUNT [--job]`, which migrates a process or job.
///
/// `go` moves it to the other node and back `COUNT` times, or one way only if `COUNT` is 0. It then creates
/// the file `enough` to tell the test program to finish. In the native reference run, nothing is migrated.
const GO: &str = r#"
far=${AF#*--on }; far=${far%% *}
go() {
    if [ "$AF" != "$far" ]; then
        for to in $(if [ $2 = 0 ]; then echo embedded; else yes embedded $far | head -n $2; fi); do
            "${AF%% run*}" move $1 $to $3 > moved 2> why || { cat why; break; }
        done
        rm -f moved why
    fi
    : > enough
}
"#;

/// Builds a case that moves a Python guest after its first output. The program exits once the file `enough`
/// exists.
fn moved(program: &str, count: u32) -> Case {
    let script = format!(
        "{GO}$AF python3 program.py > out & p=$!; await test -s out; go $p {count}; wait $p; echo $?; cat out"
    );
    let program = format!("import os\ndef goes_on(): return not os.path.exists('enough')\n{program}");
    Case::home(&script)
        .file("program.py", &program)
        .tools(&["python3"])
}

/// Builds a case that moves a thread's child. The thread forks `forks` more times, and then looks for it in `/proc`.
fn moved_child(forks: u32) -> Case {
    let script =
        format!("{GO}mkfifo forked; $AF python3 program.py {forks} & p=$!; go $(cat forked) 0; wait $p");
    let program = script!("forks/moved_child.py");
    Case::home(&script)
        .file("program.py", program)
        .tools(&["python3"])
}

cases! {
    computing [remote]: moved(COMPUTING, 1);
    child_of_a_thread [remote]: moved_child(0);
    /// After so many forks, the node forgets the children that have been reaped.
    child_of_a_busy_thread [long_remote]: moved_child(1024);
    /// Migrates a process whose threads communicate through locks, and through pipes, eventfds and sockets in
    /// the node's kernel.
    threads [remote]: moved(THREADS, 2);
    /// A guest that uses timed sleeps and timer signals behaves as it does natively while it is migrated.
    waiting [remote]: moved(WAITING, 1);
    files [every_account]: moved(FILES, 1);
    /// A parent receives the exit status and resource usage of children on another node.
    children [remote]: moved(CHILDREN, 0);
    /// A process migrates while three of its threads constantly write, map, remap, protect, discard and unmap
    /// memory, including during pre-copy.
    memory [basic_remote]: Case::home(&format!(
        "{GO}$AF $BIN/rewriting {} > out & p=$!; await test -s out; go $p 1; kill -USR1 $p; wait $p; echo $?; cat out",
        Random::seeded("memory").below(1 << 31)
    ))
    .with_program("rewriting");
    /// Migrates a guest that constantly forks. The guest shares pipes with its short-lived children, so the
    /// migration must wait for a moment when no pipe is shared.
    busy [basic_remote]: Case::home(&format!(
        "{GO}$AF sh -c '{BUSY}' > out & p=$!; await test -s out; go $p 2; wait $p; echo $?; cat out"
    ));
    /// Migrates a whole job whose processes share a pipe and a file offset.
    pipeline [remote]: Case::home(&format!(
        "{GO}$AF sh -c '{PIPELINE}' > out & p=$!; await test -s out; go $p 1 --job; wait $p; echo $?; cat out log"
    ))
    .file("count.py", COUNT).file("check.py", CHECK)
    .tools(&["python3"]);
    /// Migrates all three processes of a pipeline that was started at home.
    begun_at_home [remote]: Case::home(&format!(
        "{GO}sh -c '{PIPELINE}' > out & p=$!; await test -s out; \
         {COUNT_MOVED}; go $p 1 --job; wait $p; echo $?; cat out log"
    ))
    .file("count.py", COUNT).file("check.py", CHECK)
    .tools(&["python3"]);
}

const COUNT_MOVED: &str = script!("moving/count_moved.sh");

const BUSY: &str = script!("moving/busy.sh");

const PIPELINE: &str = "exec 3>&1 > log; echo begun; python3 count.py | python3 check.py; echo $?";

const COUNT: &str = r"
import os, time
i = 0
while not i or not os.path.exists('enough'): print(i, flush=True); i += 1; time.sleep(0.002)";

/// The last stage of the pipeline. It prints `begun` after its first input, when both stages are running.
const CHECK: &str = r"
import os, sys
numbers = [int(sys.stdin.readline())]
print('begun', file=os.fdopen(3, 'w'), flush=True)
numbers += [int(line) for line in sys.stdin]
print(numbers == list(range(len(numbers))))";

const COMPUTING: &str = r"
import hashlib
def work():
    sum = b''
    for i in range(20000): sum = hashlib.sha256(sum + b'%d' % i).digest()
    return sum.hex()
first = work()
print('begun', flush=True)
while goes_on(): assert work() == first
print(first)";

const THREADS: &str = r"
import queue, select, socket, threading, time
a, b = socket.socketpair()
r, w = os.pipe()
c = os.eventfd(0)
q = queue.Queue()
totals = {}
def pipe():
    n = 0
    while (word := os.read(r, 4)) != b'stop': n += len(word)
    totals['pipe'] = n // 4
def echo():
    while word := b.recv(100): b.send(word)
def counter():
    e = select.epoll(); e.register(c, select.EPOLLIN); n = 0
    while n < 1 << 40: e.poll(); n += os.eventfd_read(c)
    totals['counter'] = n - (1 << 40)
def queued():
    n = 0
    while (word := q.get()) is not None: n += word
    totals['queue'] = n
all = [threading.Thread(target=each) for each in (pipe, echo, counter, queued)]
for one in all: one.start()
print('begun', flush=True)
i = 0
while not i or goes_on():
    os.write(w, b'word'); os.eventfd_write(c, 1); q.put(1)
    word = b'%d' % i; a.send(word); assert a.recv(100) == word
    i += 1; time.sleep(0.002)
os.write(w, b'stop'); os.eventfd_write(c, 1 << 40); q.put(None); a.close()
for one in all: one.join()
print(i > 0, [(name, total == i) for name, total in sorted(totals.items())])";

const WAITING: &str = r"
import signal, time
hits = []
signal.signal(signal.SIGALRM, lambda *_: hits.append(1))
print('begun', flush=True)
while goes_on():
    signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGALRM]); hits.clear()
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    begun = time.monotonic(); time.sleep(0.05); assert time.monotonic() - begun >= 0.05
    # The timer goes on when its signal, which is pending, has been taken.
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGALRM])
    while len(hits) < 3: time.sleep(0.001)
    signal.setitimer(signal.ITIMER_REAL, 0)
print('ended')";

const CHILDREN: &str = r"
import signal, time
def compute():
    begun = time.process_time()
    while time.process_time() - begun < 0.05: pass
def child():
    r, w = os.pipe(); pid = os.fork()
    if pid: os.close(w); os.read(r, 1); os.close(r); return pid
    os.close(r); compute(); os.close(w); signal.pause()
children = [child() for _ in range(8)]
print('begun', flush=True)
while goes_on(): time.sleep(0.001)
for pid in children:
    os.kill(pid, signal.SIGKILL); _, status, used = os.wait4(pid, 0)
    print(status, used.ru_utime + used.ru_stime >= 0.05)";

const FILES: &str = r"
import time
f = open('f', 'w+'); again = os.dup(f.fileno()); own = open('program.py')
print('begun', flush=True)
i = 0
while goes_on(): f.write(f'{i}\n'); f.flush(); i += 1; time.sleep(0.001)
os.write(again, b'end\n'); f.seek(0); lines = f.read().split(); os.remove('f')
print(lines == [str(n) for n in range(i)] + ['end'], own.read().startswith('import os'))";

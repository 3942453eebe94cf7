//! Moves running processes from home to a node and back, transparently to their parents.

use afield_e2e::{Case, cases, script};

/// Defines the shell function `go PID PLACE…`, which migrates a process. The process visits each `PLACE`,
/// either `node` or `home`, in turn. Afterwards, `go` creates the file `enough` to tell the test program to
/// finish. In the native reference run, nothing is migrated.
const GO: &str = r#"
case $AF in *--on*) far=${AF#*--on }; far=${far%% *};; *) far=embedded;; esac
go() {
    pid=$1; shift
    [ -z "$AF" ] || for to; do
        [ $to = home ] || to=$far
        "${AF%% run*}" move $pid $to > moved 2>&1 || cat moved
    done
    rm -f moved; : > enough
}
"#;

/// Builds a test case that starts `command`, waits for its first output, and migrates it to each machine in
/// `places`. The case prints the command's exit status and output.
fn moved(command: &str, places: &str) -> Case {
    Case::home_bash(&format!(
        "{GO}{command} > out & p=$!; await test -s out; go $p {places}; wait $p; echo $?; cat out"
    ))
    .file("shell.sh", SHELL)
    .file("threads.py", THREADS)
    .file("directories.py", DIRECTORIES)
}

cases! {
    /// Migrates a shell from home to a node. The shell has a signal handler, and starts children both before
    /// and after the move.
    shell [everywhere]: moved("bash shell.sh", "node");
    /// A shell moves home while its child stays on the node.
    shell_comes_home: moved("$AF bash shell.sh", "home");
    /// Migrates a process from home to a node and back. Its threads communicate through pipes, sockets and
    /// `epoll`, and it has open files and a timed wait.
    threads [everywhere]: moved("python3 threads.py", "node home").tools(&["python3"]);
    /// A partly read directory and `dir_fd`-relative calls survive a move to the node and back.
    directories: moved("python3 directories.py", "node").tools(&["python3"]);
    directories_come_back [everywhere]: moved("python3 directories.py", "node home").tools(&["python3"]);
    /// A guest that mounts a file system migrates home instead of failing.
    mounting: Case::guest(script!("in_place/mounting.sh")).tools(&["unshare"]).comes_home();
    /// So does one that creates a child in new namespaces.
    clone_with_namespaces: Case::program("namespaces").arguments(&["clone"]).comes_home();
    clone3_with_namespaces: Case::program("namespaces").arguments(&["clone3"]).comes_home();
    clone3_with_namespaces_in_a_thread: Case::program("namespaces").arguments(&["clone3", "thread"]).comes_home();
    bubblewrap: Case::guest("bwrap --unshare-all --ro-bind / / --tmpfs /mnt sh -c 'echo $$ > /mnt/f; cat /mnt/f'")
        .tools(&["bwrap"])
        .comes_home();
}

const SHELL: &str = r#"
trap 'echo terminated; exit 3' TERM
(until [ -e enough ]; do sleep 0.05; done; exit 7) & child=$!
echo begun
until [ -e enough ]; do sleep 0.05; done
wait $child; echo child $?
[ -e /proc/$$/cwd/shell.sh ] && echo here; (exit 5); echo $?
kill $$; sleep 5"#;

const THREADS: &str = r"
import os, select, socket, threading, time
r, w = os.pipe(); a, b = socket.socketpair(); watches = select.epoll(); watches.register(b, select.EPOLLIN)
kept = open('kept', 'w+'); got = [0, 0]
def reads():
    while os.read(r, 1) != b'.': got[0] += 1
def watched():
    while watches.poll() and (word := b.recv(1)) != b'.': got[1] += 1
threads = [threading.Thread(target=each) for each in (reads, watched)]
for each in threads: each.start()
print('begun', flush=True)
sent = 0
while not os.path.exists('enough'): os.write(w, b'x'); a.send(b'x'); sent += 1; time.sleep(0.01)
begun = time.monotonic(); time.sleep(0.05); assert time.monotonic() - begun >= 0.05
os.write(w, b'.'); a.send(b'.')
for each in threads: each.join()
kept.write('end'); kept.seek(0); print([sent == count for count in got], kept.read(), threading.active_count())";

const DIRECTORIES: &str = r"
import os, time
os.mkdir('d')
for i in range(3000): open(f'd/{i}', 'w').close()
directory = os.open('d', os.O_RDONLY | os.O_DIRECTORY); entries = os.scandir('d')
names = [next(entries).name for _ in range(10)]
print('begun', flush=True)
while not os.path.exists('enough'): time.sleep(0.05)
names += [entry.name for entry in entries]
print(len(names), len(set(names)))
os.close(os.open('new', os.O_CREAT | os.O_EXCL, dir_fd=directory)); os.unlink('0', dir_fd=directory)
print(os.path.exists('d/new'), len(os.listdir(directory)))";

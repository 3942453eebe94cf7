//! Tests `afield run --spread` with programs that share memory, with build servers, and with `time`.

use afield_e2e::script;

use crate::common::two_nodes::check;

#[test]
fn sharers_come_home_and_are_remembered() {
    let script = r#"cp $(which rendezvous) worker
        spread worker 'for kind in file posix memfd sysv; do sent worker rendezvous $kind; done'
        before=$(starts worker)
        spread worker,true 'sent true /bin/true; for kind in file posix memfd sysv; do rendezvous $kind; done'
        [ $(starts worker) = $before ]"#;
    check(
        &[],
        script,
        &"file 3000000\nposix 3000000\nmemfd 3000000\nsysv 3000000\n".repeat(2),
    );
}

#[test]
fn a_mapping_that_becomes_writable_later_is_shared() {
    let script = "cp $(which rendezvous) worker; spread worker 'sent worker rendezvous mprotect'";
    check(&[], script, "mprotect 3000000\n");
}

/// The reader makes no system call that could update its mapping.
#[test]
fn a_reader_comes_home_only_while_its_file_has_a_writer() {
    let script = r#"ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker; cat > reader.py <<'END'
import mmap, os
flag = mmap.mmap(os.open('flag', os.O_RDONLY), 1, prot=mmap.PROT_READ)
print(flag[0], flush=True)
while not flag[0]: pass
END
        cat > writer.py <<'END'
import mmap, os, subprocess
flag = mmap.mmap(os.open('flag', os.O_RDWR), 1)
flag[0] = 0
with subprocess.Popen(['./worker', 'reader.py'], stdout=subprocess.PIPE) as reader:
    flag[0] = int(reader.stdout.readline()) + 1
print(reader.returncode)
END
        echo > flag
        returns() { afield log | grep -c 'shared memory is possible only there' || :; }
        spread worker 'sent worker ./parent writer.py'; returns
        spread worker 'sent worker ./worker reader.py'; returns"#;
    check(&["python3"], script, "0\n1\n1\n1\n");
}

/// Defines `late HOW`, which starts a reader on a node and then lets `store.py` change its mapping.
const LATE_WRITER: &str = r#"ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker; cat > reader.py <<'END'
import ctypes, os, sys
libc = ctypes.CDLL(None)
libc.mmap.restype = ctypes.POINTER(ctypes.c_int)
file = os.open('flag', os.O_RDONLY)
flag = libc.mmap(None, 4, 1, 1, file, None)
os.close(file)
if sys.argv[1] == 'immovable':
    os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
    # The report must not depend on the program's first process.
    if os.fork(): os._exit(0)
print(flag[0], os.getpid(), flush=True)
while not flag[0]:
    # `FUTEX_WAIT`, which only a process on the same kernel can end.
    if sys.argv[1] == 'futex': libc.syscall({'x86_64': 202, 'aarch64': 98}[os.uname().machine], flag, 0, 0, None)
print(flag[0])
END
    cat > store.py <<'END'
import ctypes, mmap, os, sys, time
flag = ctypes.c_int.from_buffer(mmap.mmap(os.open('flag', os.O_RDWR), 4))
while sys.argv[1] == 'immovable' and 'late' not in open('errors').read(): time.sleep(0.05)
flag.value = 7
ctypes.CDLL(None).syscall({'x86_64': 202, 'aarch64': 98}[os.uname().machine], ctypes.byref(flag), 1, 1)
if sys.argv[1] == 'futex': print(input())
END
    late() {
        rm -f flag; truncate -s 4 flag
        ./worker reader.py $1 | {
            read value pid
            afield ps | grep -w $pid >&2 || echo late >> errors
            ./parent store.py $1; cat
        }
    }
    export -f late
"#;

#[test]
fn a_reader_follows_a_writer_that_starts_later() {
    let script = r#"for how in futex brief; do spread worker "sent worker late $how" rm,truncate,cat; done"#;
    check(&["python3"], &format!("{LATE_WRITER}{script}"), "7\n7\n");
}

/// The reader runs long enough to be checked for writers twice.
#[test]
fn a_reader_without_a_writer_stays_on_its_node() {
    let script = r#"ln -s /usr/bin/python3 worker; cat > reader.py <<'END'
import mmap, os, time
text = mmap.mmap(os.open('reader.py', os.O_RDONLY), 6, prot=mmap.PROT_READ)
time.sleep(3.5)
print(text[:].decode())
END
        spread worker,true 'sent true /bin/true; sent worker ./worker reader.py'
        afield log | grep -c 'share.* memory' || :"#;
    check(&["python3"], script, "import\n0\n");
}

#[test]
fn a_reader_that_cannot_follow_its_writer_is_reported() {
    let script = r#"try() { : > errors; late immovable; }; export -f try
        spread worker 'sent worker try' rm,truncate,cat 2>> errors
        grep -c 'cannot come home, so it may see stores to .*/flag late.*removed' errors"#;
    check(&["python3"], &format!("{LATE_WRITER}{script}"), "7\n1\n");
}

/// Sends more sharers than the nodes have CPUs. Each comes home and keeps running there.
#[test]
fn a_program_that_comes_home_frees_its_node() {
    let script = r#"cat > hold.py <<'END'
import mmap, os
page = mmap.mmap(os.open('hold.py', os.O_RDWR), 1)
print(flush=True)
os.close(1)
os.read(0, 1)
END
        hold() { { ./$1 hold.py < end & } | grep -c ^; }; export -f hold
        names=$(seq -s, -f worker%g $((2 * $(nproc) + 1)))
        for name in ${names//,/ }; do ln -s /usr/bin/python3 $name; done
        mkfifo end; exec 3<> end
        spread $names "for name in {$names}; do sent \$name hold \$name; done" 3>&- > counts
        uniq counts"#;
    check(&["python3"], script, "1\n");
}

#[test]
fn a_memfd_is_passed_at_home_unless_it_is_sealed() {
    let script = r#"ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker; cat > sender.py <<'END'
import fcntl, mmap, os, socket, sys
kind, file = sys.argv[0], os.memfd_create('flag', os.MFD_ALLOW_SEALING)
os.write(file, b'\1')
if kind == 'sealed':
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE)
else:
    flag = mmap.mmap(file, 1)
if kind == 'immovable':
    # A process cannot move while it has a removed directory open.
    os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
socket.send_fds(socket.socket(fileno=0), [b'.'], [file])
if kind == 'plain':
    while flag[0] != 2: pass
    flag[0] = 3
    while flag[0] != 4: pass
END
        cat > receiver.py <<'END'
import mmap, os, socket, subprocess, sys
kind, (ours, theirs) = sys.argv[1], socket.socketpair()
with subprocess.Popen(['./worker', kind], stdin=theirs) as sender:
    [file] = socket.recv_fds(ours, 1, 1)[1]
    if kind == 'plain':
        flag = mmap.mmap(file, 1)
        flag[0] = 2
        while flag[0] != 3: pass
        flag[0] = 4
print(kind, sender.returncode, os.pread(file, 1, 0)[0])
END
        for kind in sealed immovable plain; do
            cp sender.py $kind
            spread worker "sent worker ./parent receiver.py $kind" 2> errors
            echo $(afield log | grep -c 'shared memory is possible only there') $(grep -c 'not atomic' errors)
        done"#;
    check(
        &["python3"],
        script,
        "sealed 0 1\n0 0\nimmovable 0 1\n0 1\nplain 0 4\n1 0\n",
    );
}

#[test]
fn a_sharer_that_cannot_return_is_reported_and_tried_again() {
    let script = r#"ln -s /usr/bin/python3 parent; cat > three.py <<'END'
import mmap, os
from _multiprocessing import SemLock, sem_unlink
name, (reader, writer) = f'/three{os.getpid()}', os.pipe()
def start():
    if child := os.fork(): return child
    releases = os.read(reader, 1) == b'+'
    done = SemLock._rebuild(0, 1, 1, name)
    if releases: done.release()
    os._exit(0)
children = start(), start()
done = SemLock(1, 0, 1, name, False)
# With another size, it is ordinary shared memory, which moves with its users.
os.truncate('/dev/shm/sem.' + done.name[1:], 64)
with open('started', 'w') as started: print(*children, os.getpid(), file=started)
open('moved').read()
os.mkdir('gone'); obstacle = os.open('gone', 0); os.rmdir('gone')
os.write(writer, b'.')
print(os.wait()[1])
# Its own request to come home fails too.
mmap.mmap(os.open('three.py', os.O_RDWR), 1).close()
os.close(obstacle)
os.write(writer, b'+')
print(done.acquire(), os.wait()[1])
sem_unlink(name)
END
        mkfifo started moved
        spread nothing './parent three.py | grep .' 2> errors &
        read first second parent < started
        { afield move $first node; afield move $second node; afield move $parent node2; } > /dev/null
        : > moved; wait $!
        grep -c "process $parent cannot come home, so its shared memory is not atomic.*removed" errors"#;
    check(&["python3"], script, "0\nTrue 0\n1\n");
}

#[test]
fn verbose_says_why_a_moved_process_cannot_come_home() {
    let script = r#"cat > moved.py <<'END'
import mmap, os, subprocess
subprocess.run(['afield', 'move', str(os.getpid()), 'node'], stdout=2, check=True)
os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
mmap.mmap(os.open('moved.py', os.O_RDWR), 1)
END
        afield run -v --spread /usr/bin/python3 moved.py 2>&1 | grep -c 'cannot come home for shared memory: .*removed'"#;
    check(&["python3"], script, "1\n");
}

#[test]
fn a_moved_parent_returns_when_its_child_opens_its_semaphore() {
    let script = r#"ln -s /usr/bin/python3 parent; cat > pair.py <<'END'
import os, sys
from _multiprocessing import SemLock, sem_unlink
name, (reader, writer) = f'/pair{os.getpid()}', os.pipe()
if (child := os.fork()) == 0:
    os.read(reader, 1)
    SemLock._rebuild(0, 1, 1, name).release()
    os._exit(0)
done = SemLock(1, 0, 1, name, False)
# With another size, it is ordinary shared memory, which moves with its users.
os.truncate('/dev/shm/sem.' + done.name[1:], 64)
with open('started', 'w') as started: print(os.getpid(), child, file=started)
if 'fork' in open('moved').read():
    first = os.getpid()
    if os.fork(): os._exit(0)
    while os.getppid() == first: pass
os.write(writer, b'.')
print(done.acquire())
sem_unlink(name)
END
        mkfifo started moved
        try() {
            spread nothing './parent pair.py | grep .' &
            read parent child < started
            for move in $1; do name=${move%:*}; afield move ${!name} ${move#*:} > /dev/null; done
            echo $2 > moved; wait $!
        }
        try parent:node
        try 'parent:node child:node2'
        try 'child:node parent:node2'
        try 'child:node parent:node2' fork"#;
    check(&["python3"], script, &"True\n".repeat(4));
}

/// Overloads home with programs that map shared memory, until rebalancing has tried to move one of them.
#[test]
#[ignore = "long run"]
fn rebalancing_leaves_reachable_memory_at_home() {
    let script = r#"cat > busy.py <<'END'
import mmap, multiprocessing, os, sys
if sys.argv[1] == 'descriptor':
    shared = multiprocessing.RawValue('i')
elif sys.argv[1] == 'reader':
    writer, shared = open('busy.py', 'a'), mmap.mmap(os.open('busy.py', os.O_RDONLY), 1, prot=mmap.PROT_READ)
else:
    # Only another member of the group maps the semaphore.
    page = mmap.mmap(-1, 1)
    shared = multiprocessing.Lock()
    if sys.argv[1] == 'name' and os.fork() == 0:
        import _multiprocessing, time
        named = _multiprocessing.SemLock(1, 1, 1, f'/busy{os.getpid()}', False)
        # With another size, it is ordinary shared memory, which moves with its users.
        os.truncate('/dev/shm/sem.' + named.name[1:], 64)
        while not os.path.exists('stop'): time.sleep(0.1)
        _multiprocessing.sem_unlink(named.name)
        os._exit(0)
while not os.path.exists('stop'): sum(range(1000000))
if sys.argv[1] == 'name': os.wait()
END
        outcomes() { afield log | grep -oE 'not moved: other processes may share|from home$' || :; }
        # The nodes are on this machine, so home must leave a CPU idle for them.
        count=$((2 * $(nproc) + 1))
        taskset -cp $(taskset -cp $$ | grep -o '[0-9]*$') $$ > /dev/null
        for kind in descriptor name reader unlinked; do
            # A program without a history has time to map its memory before it may move.
            ln -s /usr/bin/python3 $kind
            before=$(outcomes | wc -l)
            spread nothing "for i in \$(seq $count); do ./$kind busy.py $kind & done; wait" | cat &
            until outcomes | sed -n $((before + 1))p | grep .; do sleep 0.2; done
            touch stop; wait $!; rm stop
        done"#;
    let stays = "not moved: other processes may share\n";
    check(
        &["python3", "taskset"],
        script,
        &format!("{stays}{stays}{stays}from home\n"),
    );
}

#[test]
fn a_preloaded_library_is_not_held_against_the_program() {
    let script = r#"cp $(which rendezvous) worker
        spread worker 'sent worker env LD_PRELOAD=libm.so.6 rendezvous sysv'
        spread worker 'sent worker rendezvous sysv'"#;
    check(&[], script, &"sysv 3000000\n".repeat(2));
}

/// Runs a Python worker pool under `--spread`, first with its parent process at home and then with the parent
/// on a node too. `method` is a `multiprocessing` start method, or `joblib`.
fn python(method: &str) {
    const SETUP: &str = r#"ln -s /usr/bin/python3 parent; cat > pool.py <<'END'
import multiprocessing, sys
sys.executable = '/usr/bin/python3'
def total(n): return sum(range(n))
if __name__ == '__main__':
    if sys.argv[1] == 'joblib':
        import joblib
        print(sum(joblib.Parallel(2)(joblib.delayed(total)(50000) for _ in range(40))))
    else:
        with multiprocessing.get_context(sys.argv[1]).Pool(2) as pool: print(sum(pool.map(total, [50000] * 40, 1)))
END
"#;
    // Workers start at home, so only the parent can be sent.
    let script = format!(
        "{SETUP}spread python3 './parent pool.py {method}; sent pool.py /usr/bin/python3 pool.py {method}'"
    );
    check(&["python3"], &script, &"49999000000\n".repeat(2));
}

#[test]
fn python_fork() {
    python("fork");
}

#[test]
fn python_spawn() {
    python("spawn");
}

#[test]
fn python_forkserver() {
    python("forkserver");
}

#[test]
#[ignore = "long run"]
fn joblib() {
    python("joblib");
}

#[test]
#[ignore = "long run"]
fn mpirun() {
    let script = r#"cat > rank.c <<'END'
#include <mpi.h>
#include <stdio.h>
int main(void) {
    int rank, sum = 1;
    MPI_Init(NULL, NULL);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    for (int i = 0; i < 20; i++) MPI_Allreduce(MPI_IN_PLACE, &sum, 1, MPI_INT, MPI_SUM, MPI_COMM_WORLD);
    if (rank == 0) printf("%d\n", sum);
    return MPI_Finalize();
}
END
        mpicc rank.c -o rank
        spread rank 'sent rank env TMPDIR=$PWD mpirun --oversubscribe -n 2 ./rank' mpirun
        spread mpirun 'sent mpirun env TMPDIR=$PWD mpirun --oversubscribe -n 2 ./rank'"#;
    check(&["mpirun", "mpicc"], script, &"1048576\n".repeat(2));
}

#[test]
fn fakeroot() {
    let script = r#"echo 'touch f; chown 12:34 f; stat -c %u/%g f' > script
        spread true,chown,stat 'sent true /bin/true; fakeroot sh script' fakeroot
        spread fakeroot 'sent fakeroot fakeroot sh script'"#;
    check(&["fakeroot"], script, &"12/34\n".repeat(2));
}

#[test]
#[ignore = "long run"]
fn dpkg_buildpackage() {
    let script = script!("spread_safely/dpkg_buildpackage.sh");
    check(&["dpkg-buildpackage", "fakeroot", "gcc"], script, "12/34\n");
}

#[test]
fn a_build_server_serves_later_jobs() {
    let script = r#"export SCCACHE_DIR=$PWD/cache SCCACHE_CONF=$PWD/none SCCACHE_RECACHE=1
        echo 'int a;' > a.c
        # The client of sccache 0.4 starts the server before it binds the socket that the server reports to,
        # and times out if the server is faster. So start the server directly.
        start() { SCCACHE_START_SERVER=1 sccache >&2; until ss -Hltn sport = 4226 | grep . >&2; do sleep 0.02; done; }
        export -f start
        AFIELD_STAY=ss,grep,sleep afield run --spread bash -ec start
        for build in 1 2 3; do
            spread cc1 'sent cc1 sccache gcc -c a.c' 2>&1; rm a.o
            sccache gcc -c a.c; rm a.o
        done
        stop() { sccache --stop-server >&2; while ss -Hltn sport = 4226 | grep -q .; do sleep 0.02; done; }
        stop; start
        spread cc1 'sccache gcc -c a.c; sccache gcc -c a.c' 2>&1 | grep -c 'started outside.*sccache --stop-server'
        stop"#;
    check(&["sccache", "gcc", "ss"], script, "1\n");
}

/// `time` includes the CPU time and memory used on nodes. The program runs until it has used a fixed CPU
/// time, so the expected values hold on any machine.
#[test]
fn time_includes_usage_on_nodes() {
    let script = r#"cat > burn.py <<'END'
import time
memory = b'x' * (100 << 20)
while time.process_time() < 0.5: pass
END
        gnu() { /usr/bin/time -f '%U %S %M' "$@" 2>&1 | awk '{ print "wait4", ($1 + $2 > 0.45), ($3 > 100000) }'; }
        keyword() { TIMEFORMAT='%U %S'; { time "$@"; time /bin/true; } 2>&1 | awk '{ print "getrusage", NR, ($1 + $2 > 0.45) }'; }
        export -f gnu keyword
        spread python3 'for how in gnu keyword; do
            sent python3 $how /usr/bin/python3 burn.py; sent python3 $how bash -c "(/usr/bin/python3 burn.py; :); :"
        done'"#;
    check(
        &["time", "python3"],
        script,
        &("wait4 1 1\n".repeat(2) + &"getrusage 1 1\ngetrusage 2 0\n".repeat(2)),
    );
}

/// `time` counts the CPU time used before a migration exactly once. The upper bound is relative to the
/// program's own CPU clock, with a margin for the CPU time of its deputy.
#[test]
fn time_includes_usage_before_a_move() {
    let script = script!("spread_safely/time_includes_usage_before_a_move.sh");
    check(&["time", "python3"], script, "1 1\n1 1\n");
}

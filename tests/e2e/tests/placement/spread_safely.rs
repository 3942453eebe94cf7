//! Tests `afield run --spread` with programs that share memory, with build servers, and with `time`.

use afield_e2e::{script, variants, write_files};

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
    let script = concat!(
        write_files!("spread_safely/", "reader.py", "writer.py"),
        "
        ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker
        echo > flag
        returns() { afield log | grep -c 'shared memory is possible only there' || :; }
        spread worker 'sent worker ./parent writer.py'; returns
        spread worker 'sent worker ./worker reader.py'; returns"
    );
    check(&["python3"], script, "0\n1\n1\n1\n");
}

/// Defines `late HOW`, which starts a reader on a node and then lets `store.py` change its mapping.
const LATE_WRITER: &str = concat!(
    write_files!("spread_safely/", "early_reader.py", "store.py"),
    "
    ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker
    late() {
        rm -f flag; truncate -s 4 flag
        ./worker early_reader.py $1 | {
            read value pid
            afield ps | grep -w $pid >&2 || echo late >> errors
            ./parent store.py $1; cat
        }
    }
    export -f late
"
);

fn start_writer_late(how: &str) {
    let script = format!("{LATE_WRITER}spread worker 'sent worker late {how}' rm,truncate,cat");
    check(&["python3"], &script, "7\n");
}

variants! {
    a_reader_follows_a_writer_that_starts_later {
        futex: start_writer_late("futex");
        brief: start_writer_late("brief");
    }
}

/// The reader runs long enough to be checked for writers twice.
#[test]
fn a_reader_without_a_writer_stays_on_its_node() {
    let script = concat!(
        write_files!("spread_safely/", "lone_reader.py"),
        "
        export AFIELD_TEST_SHORT_TIMERS=search-for-writers
        ln -s /usr/bin/python3 worker
        spread worker,true 'sent true /bin/true; sent worker ./worker lone_reader.py'
        afield log | grep -c 'share.* memory' || :"
    );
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
    let script = concat!(
        write_files!("spread_safely/", "hold.py"),
        r#"
        hold() { { ./$1 hold.py < end & } | grep -c ^; }; export -f hold
        names=$(seq -s, -f worker%g $((2 * $(nproc) + 1)))
        for name in ${names//,/ }; do ln -s /usr/bin/python3 $name; done
        mkfifo end; exec 3<> end
        spread $names "for name in {$names}; do sent \$name hold \$name; done" 3>&- > counts
        uniq counts"#
    );
    check(&["python3"], script, "1\n");
}

/// Passes a memfd from a worker to its parent, which prints the worker's status and the file's byte.
fn pass_memfd(kind: &str, byte: u8, returns: u32, warnings: u32) {
    let script = format!(
        "{}ln -s /usr/bin/python3 parent; ln -s /usr/bin/python3 worker; cp sender.py {kind}
        spread worker 'sent worker ./parent receiver.py {kind}' 2> errors
        echo returns $(afield log | grep -c 'shared memory is possible only there')
        echo warnings $(grep -c 'not atomic' errors)",
        write_files!("spread_safely/", "sender.py", "receiver.py")
    );
    let expected = format!("{kind} 0 {byte}\nreturns {returns}\nwarnings {warnings}\n");
    check(&["python3"], &script, &expected);
}

variants! {
    a_memfd_is_passed_at_home_unless_it_is_sealed {
        sealed: pass_memfd("sealed", 1, 0, 0);
        immovable: pass_memfd("immovable", 1, 0, 1);
        plain: pass_memfd("plain", 4, 1, 0);
    }
}

#[test]
fn a_sharer_that_cannot_return_is_reported_and_tried_again() {
    let script = concat!(
        write_files!("spread_safely/", "three.py"),
        r#"
        ln -s /usr/bin/python3 parent
        mkfifo started moved
        spread nothing './parent three.py | grep .' 2> errors &
        read first second parent < started
        { afield move $first node; afield move $second node; afield move $parent node2; } > /dev/null
        : > moved; wait $!
        grep -c "process $parent cannot come home, so its shared memory is not atomic.*removed" errors"#
    );
    check(&["python3"], script, "0\nTrue 0\n1\n");
}

#[test]
fn verbose_says_why_a_moved_process_cannot_come_home() {
    let script = concat!(
        write_files!("spread_safely/", "moved.py"),
        "afield run -v --spread /usr/bin/python3 moved.py 2>&1 | grep -c 'cannot come home for shared memory: .*removed'"
    );
    check(&["python3"], script, "1\n");
}

/// Makes `moves`, each `PROCESS:NODE`, and then sends `order` to the parent.
fn open_semaphore_after(moves: &str, order: &str) {
    let script = format!(
        "{}ln -s /usr/bin/python3 parent; mkfifo started moved
        spread nothing './parent pair.py | grep .' &
        read parent child < started
        for move in {moves}; do name=${{move%:*}}; afield move ${{!name}} ${{move#*:}} > /dev/null; done
        echo {order} > moved; wait $!",
        write_files!("spread_safely/", "pair.py")
    );
    check(&["python3"], &script, "True\n");
}

variants! {
    a_moved_parent_returns_when_its_child_opens_its_semaphore {
        child_at_home: open_semaphore_after("parent:node", "");
        parent_moves_first: open_semaphore_after("parent:node child:node2", "");
        child_moves_first: open_semaphore_after("child:node parent:node2", "");
        parent_forks: open_semaphore_after("child:node parent:node2", "fork");
    }
}

/// Overloads home with programs that map shared memory, until rebalancing has tried to move one of them.
#[test]
#[ignore = "long run"]
fn rebalancing_leaves_reachable_memory_at_home() {
    let script = concat!(
        write_files!("spread_safely/", "busy.py"),
        r#"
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
        done"#
    );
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
    const SETUP: &str = concat!(
        write_files!("spread_safely/", "pool.py"),
        "ln -s /usr/bin/python3 parent; "
    );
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
    let script = concat!(
        write_files!("spread_safely/", "rank.c"),
        "
        mpicc rank.c -o rank
        spread rank 'sent rank env TMPDIR=$PWD mpirun --oversubscribe -n 2 ./rank' mpirun
        spread mpirun 'sent mpirun env TMPDIR=$PWD mpirun --oversubscribe -n 2 ./rank'"
    );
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
        stop() { sccache --stop-server >&2; await not eval 'ss -Hltn sport = 4226 | grep -q .'; }
        stop; start
        spread cc1 'sccache gcc -c a.c; sccache gcc -c a.c' 2>&1 | grep -c 'started outside.*sccache --stop-server'
        stop"#;
    check(&["sccache", "gcc", "ss"], script, "1\n");
}

fn timed(how: &str, expected: &str) {
    let (program, script) = (
        write_files!("spread_safely/", "burn.py"),
        script!("spread_safely/timed.sh"),
    );
    check(
        &["time", "python3"],
        &format!("{program}how={how}\n{script}"),
        &expected.repeat(2),
    );
}

variants! {
    /// `time` includes the CPU time and memory used on nodes. The program runs until it has used a fixed CPU
    /// time, so the expected values hold on any machine.
    time_includes_usage_on_nodes {
        wait4: timed("gnu", "cpu 1 memory 1\n");
        getrusage: timed("keyword", "cpu 1\nnext 0\n");
    }
}

/// `time` counts the CPU time used before a migration exactly once. The upper bound is relative to the
/// program's own CPU clock, with a margin for the CPU time of its deputy.
#[test]
fn time_includes_usage_before_a_move() {
    let script = script!("spread_safely/time_includes_usage_before_a_move.sh");
    check(&["time", "python3"], script, "1 1\n1 1\n");
}

//! What builds cost a node, in bytes fetched, FUSE requests and memory.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, write_files};

/// Shell prelude for this file's test scripts. It expects the node daemon's pid in `$1`, followed by the
/// `afield run` command that starts a job on that node.
const PRELUDE: &str = r#"
node=$1 afield=$2 prefix=("${@:2}")
export AFIELD_FILES_CACHE=true
there() { "${prefix[@]}" "$@"; }
sent() { $afield ps --links --json | grep -Po '"bytes_out": \K\d+'; }
fetches_little() { local before=$(sent); there sh -ec "$1"; (($(sent) - before < 500000)); }
session() { cat /proc/$node/task/*/children | tr -d ' '; }
new_session() { $afield agent stop; await not eval '[ "$(session)" ]'; there true; }
# Sums a field of `io` or `status` over the session's threads of one name.
count() {
    local threads=$(grep -slE "^$1( [0-9]+)?$" /proc/$(session)/task/*/comm | sed 's/comm$//')
    for thread in $threads; do $AS_NODE cat $thread/{io,status}; done | awk -v field=$2: '$1 == field { sum += $2 } END { print sum }'
}
replies() { count files syscw; }
wakeups() { count "$1" voluntary_ctxt_switches; }
there true
set -x
"#;

fn check(script: &str) {
    check_in(Mode::TCP, script);
}

fn check_in(mode: Mode, script: &str) {
    let mut arena = Arena::with_node(mode);
    let node = arena.node_pid().expect("the node was started").to_string();
    let script = format!("{PRELUDE}{script}");
    let mut job = Job::new(Duration::from_mins(3)).with_arguments(["bash", "-euc", &script, "test", &node]);
    job.arguments.extend(arena.prefix());
    arena.run(&job).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn written_files_are_not_fetched() {
    check(
        r"
# The programs' own files are not counted.
there sh -ec 'head -c 1 /dev/zero | tee x | md5sum >sum; mv x y; ln y z; md5sum <z | cmp - sum'
fetches_little 'head -c 6000000 /dev/urandom | tee a | md5sum >sum; mv a b; ln b c; md5sum <c | cmp - sum'
mv c d; cp d e
fetches_little 'md5sum <d | cmp - sum; md5sum <e | cmp - sum'
fetches_little 'printf changed | dd of=e bs=1 seek=70000 conv=notrunc; md5sum <e >sum'
md5sum <e | cmp - sum
there sh -c 'head -c 2000000 /dev/urandom >e'
new_session
fetches_little 'md5sum <e >sum'
md5sum <e | cmp - sum
",
    );
}

#[test]
fn files_rebuilt_at_home_are_not_fetched() {
    check(
        r"
head -c 6000000 /dev/urandom >a; md5sum <a >sum
there md5sum a
cp a b; mv b a
fetches_little 'md5sum <a | cmp - sum'
new_session
fetches_little 'md5sum <a | cmp - sum'
",
    );
}

/// A node does not fetch data from home that its guest has just written.
///
/// Like a linker, the guest fills a sparse file through a mapping and reads it back. The guest must still see
/// a later change made at home.
#[test]
fn open_output_files_are_not_fetched() {
    check(concat!(
        write_files!("node_costs/", "link.py"),
        "
there /usr/bin/python3 -Sc 'import mmap, os'
mkfifo gate done
(: >gate; printf home 1<>out; : >done) &
fetches_little '/usr/bin/python3 -S link.py'
"
    ));
}

/// The zeros in a linker's output look unchanged in a new file, which leaves many small ranges to send home. The first
/// half of this output resembles a symbol table. The second has fewer ranges, which are sent exactly.
#[test]
fn a_linkers_mapped_output_takes_few_frames() {
    check(concat!(
        write_files!("node_costs/", "out.c"),
        r#"
cc -o ld.test out.c
frames() { $afield ps --links --json | grep -Po '"frames_in": \K\d+'; }
before=$(frames)
there ./ld.test remote
(($(frames) - before < 1000))
./ld.test native
cmp native remote
"#
    ));
}

/// cargo keeps a lock file open for reading and writing. Requests must wait for writeback only while a file is mapped.
#[test]
fn requests_are_not_held_after_a_mapping_has_ended() {
    check(concat!(
        write_files!("node_costs/", "mapping.py"),
        "
there /usr/bin/python3 -S mapping.py closed
(($(wakeups mapped) + 0 == 0))
there /usr/bin/python3 -S mapping.py open
(($(wakeups mapped) > 0))
"
    ));
}

/// `go build` has a thread waiting for each compiler, and the compilers signal themselves. A signal must not make the tracer
/// examine all those threads.
#[test]
fn signals_cost_the_tracer_nothing_per_waiting_thread() {
    check(concat!(
        write_files!("node_costs/", "signals.py"),
        "
now_ms() { date +%s%3N; }
start=$(now_ms) reads=$(count tracer syscr)
there /usr/bin/python3 -S signals.py
# Polling makes at most 20 reads per millisecond.
(($(count tracer syscr) - reads < 2000 * 10 + 20 * ($(now_ms) - start)))
"
    ));
}

/// Running `strace -f` on the agent must not make a guest's program run at home too.
///
/// The daemon normally executes the program in a child that it keeps stopped with ptrace. This makes writes
/// to the executable fail with `ETXTBSY` while the guest runs. Under `strace -f` the daemon cannot trace the
/// child, so the child must skip the `execve`.
#[test]
fn a_traced_agent_does_not_run_the_program_at_home() {
    check(
        r#"
agent=$($afield agent status --json | grep -m1 -Po '"pid": \K\d+')
strace -f -e trace=ptrace,execve -o trace -p $agent 2>said &
await grep -qs attached said
await grep -q EPERM trace | there cat
kill $!; wait $! || true
[ $(grep -c execve trace) = 0 ]
"#,
    );
}

/// A compiler reads a cached header file with only `OPEN`, `FLUSH` and `RELEASE`. The node's FUSE
/// server makes one write system call per reply, so the test counts those writes.
#[test]
fn a_cached_header_takes_three_requests() {
    check(
        r#"
for i in {1..300}; do echo "int v$i;" >$i.h; printf '#include "%s.h"\n' $i; done >many.c; : >none.c
cost() { there gcc -S $1; there gcc -S $1; local before=$(replies); there gcc -S $1; echo $(($(replies) - before)); }
extra=$(($(cost many.c) - $(cost none.c)))
((750 < extra && extra < 1050))
"#,
    );
}

/// clang reads this link for each header. It takes one request, and none of the threads that all guests share.
#[test]
fn a_descriptors_link_takes_one_request() {
    check(
        concat!(write_files!("node_costs/", "links.py"), "
mkfifo fifo
compare() { there /usr/bin/python3 -S links.py $1 <links.py >out; /usr/bin/python3 -S links.py 1 <links.py | diff - out; }
compare 1
requests=$(replies) stops=$(wakeups tracer) tasks=$(wakeups memory)
compare 1000
(($(replies) - requests < 1300 && $(wakeups tracer) - stops < 100 && $(wakeups memory) - tasks < 100))
"),
    );
}

/// pytest redirects its output around each test. That needs none of the threads that all guests share.
#[test]
fn redirections_are_served_by_the_readers() {
    check(
        r#"
[ "$(there sh -c 'for _ in $(seq 500); do : >/dev/null; done; echo open')" = open ]
(($(wakeups closing) + 0 < 100))
"#,
    );
}

/// Requests that block at home, here on leases, do not keep it from serving others.
#[test]
fn blocked_requests_do_not_stall_the_session() {
    check(concat!(
        write_files!("node_costs/", "leases.py"),
        r#"
touch leased{0..9}
/usr/bin/python3 -S leases.py "${prefix[@]}"
"#
    ));
}

/// A compiler's record locks are released when it closes the file.
#[test]
fn a_compiler_releases_record_locks_on_close() {
    check(concat!(
        write_files!("node_costs/", "lock.c"),
        "
gcc lock.c -o cc1; echo | tee a b
./cc1 a b
there ./cc1 a b
"
    ));
}

/// The node process that serves a home does not leak memory for finished jobs. Each job inherits 100 open
/// files, so that a leak is measurable after a few jobs.
#[test]
fn finished_jobs_do_not_grow_the_session() {
    check(
        r"
: >input; for i in {1..100}; do exec {fd}<input; done
size_after() { for i in $(seq $1); do there true; done; awk '/RssAnon/ { print $2 }' /proc/$(session)/status; }
before=$(size_after 10)
(($(size_after 30) - before < 500))
",
    );
}

/// A guest whose `stat` results must be translated gets nearly all of them from the node's caches, and they are right.
#[test]
fn translated_stat_calls_need_no_stop() {
    check(concat!(
        write_files!("node_costs/", "stat_calls.py"),
        r#"
mkdir -p d/e; echo x >d/f; ln d/f d/g; ln -s f d/l; ln -s e d/m; mkfifo d/p
ln -s $PWD/d/m d/a; ln -s ../l d/e/u; ln -s o d/o; ln -s none d/n; ln -s f/ d/s; touch -h -a -d tomorrow d/* d/e/u
hits() { $afield explain --shortcuts | awk '$1 == "stat-calls" { print $2 }'; }
portable() { $afield run --portable "${prefix[@]:2}" "$@"; }
compare() { equal "$(portable /usr/bin/python3 -S stat_calls.py)" "$(/usr/bin/python3 -S stat_calls.py)"; }
compare
(($(hits) > 3000))
echo more >>d/f; mv d/e d/none; chmod 700 d
compare
portable sh -c 'for n in 1 2 3 4 5 6; do /usr/bin/python3 -S stat_calls.py >out$n & done; wait'
for n in {1..6}; do head -18 out$n | diff - <(/usr/bin/python3 -S stat_calls.py | sed -n 1,18p); done
portable stat -c '%n %d %i %a %s %u %y %w' d/{f,g,l,none}{,} | diff - <(stat -c '%n %d %i %a %s %u %y %w' d/{f,g,l,none}{,})
"#
    ));
}

/// A guest's start does not wait for another whose `execve` waits for home.
#[test]
fn guests_start_at_the_same_time() {
    check(concat!(
        write_files!("node_costs/", "slow_start.py"),
        r#"
cp /bin/true slow
/usr/bin/python3 -S slow_start.py "${prefix[@]}"
"#
    ));
}

/// The node must keep seeing the descriptors of a guest that cannot move home.
#[test]
fn a_guest_that_stays_dumpable_is_reported() {
    check(concat!(
        write_files!("node_costs/", "not_dumpable.py"),
        r#"
$afield run --stay "${prefix[@]:2}" /usr/bin/python3 -S not_dumpable.py 2>said
grep PR_SET_DUMPABLE said
"#
    ));
}

/// Without subordinate ids, a contained job stops at each `stat` of a system file. That must not involve a thread which all jobs share.
#[test]
fn correcting_owners_wakes_only_a_reader() {
    require(&["python3"]);
    check_in(
        Mode::TCP_NO_SUBIDS,
        r#"
there() { $afield run --on node --contain "$@"; }
stats() { there python3 -Sc "import os; assert all(os.stat('/etc/passwd').st_uid == 0 for _ in range($1))"; }
new_session
stats 1
workers=$(wakeups 'member stops') tracer=$(wakeups tracer) start=$(date +%s%3N)
stats 4000
((workers > 0 && $(wakeups 'member stops') - workers < 1000))
# The tracer polls meanwhile.
(($(wakeups tracer) - tracer < 500 + ($(date +%s%3N) - start) / 2))
"#,
    );
}

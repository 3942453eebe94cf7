//! Silent network partitions between home and the node.

use std::time::{Duration, Instant};

use afield_e2e::{Arena, Job, Mode, Process, Running, modes};
use rustix::process::{Pid, Signal, kill_process};

modes! {
    heals in calls_wait_until_partition_heals [remote];
    lasts in long_partition_ends_both_sides [remote];
}

/// Timeout for either side to detect a partition or its end.
const NOTICED_MAX: Duration = Duration::from_secs(20);
const SECOND: Duration = Duration::from_secs(1);

/// A script in which one guest spins while another appends a counter to a file at home.
const COUNT: &str = "(while :; do :; done) & busy=$!; trap 'kill $busy; exit 5' TERM; i=0; \
     while :; do i=$((i+1)); echo $i >> counted; done";

/// During a partition, a guest computes on, and one that needs home resumes exactly where it was.
fn heals(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.set_grace("60");
    arena.start_node();
    let job = arena.start(&arena.afield_script(COUNT));
    let counted = arena.work().join("counted");
    let until = Instant::now() + NOTICED_MAX;
    while std::fs::metadata(&counted).map_or(0, |file| file.len()) < 100 {
        assert!(Instant::now() < until, "{}", arena.watch().describe());
        std::thread::sleep(SECOND / 100);
    }
    let guests: Vec<_> = arena
        .watch()
        .all()
        .into_iter()
        .filter(Process::is_guest)
        .collect();
    assert_eq!(guests.len(), 2, "{guests:?}");
    let done = || {
        let bytes = std::fs::metadata(&counted).expect("it was there").len();
        (guests[0].ticks(), guests[1].ticks(), bytes)
    };

    arena.set_network_up(false);
    let until = Instant::now() + NOTICED_MAX;
    while !arena
        .run(&arena.afield(&["agent", "status"]))
        .output()
        .contains("no contact for")
    {
        assert!(Instant::now() < until, "the partition is not noticed");
        std::thread::sleep(SECOND / 2);
    }
    let before = done();
    while done() == before {
        assert!(Instant::now() < until, "no guest computes");
        std::thread::sleep(SECOND / 100);
    }

    arena.set_network_up(true);
    let until = Instant::now() + NOTICED_MAX;
    loop {
        let now = done();
        if now.0 + now.1 > before.0 + before.1 && now.2 > before.2 {
            break;
        }
        assert!(
            Instant::now() < until,
            "guests do not resume: {before:?}, {now:?}\n{}",
            arena.watch().describe()
        );
        std::thread::sleep(SECOND / 100);
    }
    let pid = Pid::from_raw(job.pid()).expect("a child's");
    kill_process(pid, Signal::TERM).expect("it has not been waited for");
    job.wait().expect_exit(5);
    let text = std::fs::read_to_string(&counted).expect("it was there");
    let in_turn = text
        .lines()
        .enumerate()
        .all(|(index, line)| line == (index + 1).to_string());
    assert!(in_turn, "something was lost, or done twice: {text}");
    arena.expect_clean();
}

/// A program that holds a `flock` and a record lock, and appends the same records to two files alternately.
const HOLD: &str = r#"
import fcntl, os
flocked = open("flocked", "w"); fcntl.flock(flocked, fcntl.LOCK_EX)
recorded = open("recorded", "w"); fcntl.lockf(recorded, fcntl.LOCK_EX)
first, second = (os.open(name, os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o644) for name in ("first", "second"))
print("ready", flush=True)
while True:
    for file in (first, second): os.write(file, b"x" * 4096)
"#;

/// A program that waits for a file lock, then prints the sizes of the two files that the previous holder
/// appended to.
const WAIT: &str = r#"
import fcntl, os, sys
lock = open(sys.argv[1], "r+"); print("waits", flush=True)
getattr(fcntl, sys.argv[2])(lock, fcntl.LOCK_EX)
print("got", *(os.stat(name).st_size for name in ("first", "second")), flush=True)
"#;

const RECORD_BYTES: u64 = 4096;

/// Starts a process at home that waits for a lock.
fn waiter(arena: &Arena, arguments: [&str; 2]) -> Running {
    let mut job = Job::new(Duration::from_mins(1));
    job.arguments = ["python3", "-c", WAIT]
        .iter()
        .chain(&arguments)
        .map(Into::into)
        .collect();
    let mut running = arena.start(&job);
    running.until_output("waits");
    running
}

/// Home and the node both give up when a network partition outlasts the reconnection timeout. This releases
/// the guest's file locks. The next lock holder must see all of the guest's writes; none may arrive later.
fn lasts(mode: Mode) {
    let mut arena = Arena::new(mode);
    let grace = 2 * SECOND;
    arena.set_grace("2");
    arena.start_node();
    let script = format!("exec python3 -c '{HOLD}'");
    let mut job = arena.start(&arena.afield_script(&script));
    job.until_output("ready");
    let waiters = [["flocked", "flock"], ["recorded", "lockf"]].map(|lock| waiter(&arena, lock));
    let sizes = || {
        ["first", "second"].map(|name| {
            std::fs::metadata(arena.work().join(name))
                .expect("made before")
                .len()
        })
    };

    arena.set_network_up(false);
    let began = Instant::now();
    let output = waiters.map(|mut waiter| {
        waiter.until_output("got");
        assert!(
            began.elapsed() >= grace,
            "a lock was given away before the grace time was over"
        );
        let outcome = waiter.wait();
        outcome.expect_exit(0);
        outcome.output()
    });
    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("is gone: no connection for 2 s: "), "{message}");
    let node = arena.node_pid();
    let left = arena.watch().until_none(NOTICED_MAX, |process| {
        process.is_guest() || process.is_init() || Some(process.parent) == node
    });
    assert!(left.is_empty(), "left on the node: {left:?}");

    arena.set_network_up(true);
    arena.run(&arena.afield_script("exit 7")).expect_exit(7);
    let [first, second] = sizes();
    for output in output {
        assert!(
            output.ends_with(&format!("got {first} {second}\n")),
            "{output}, and in the end {first} {second}"
        );
    }
    assert!(first % RECORD_BYTES == 0 && (first == second || first == second + RECORD_BYTES));
    arena.expect_clean();
}

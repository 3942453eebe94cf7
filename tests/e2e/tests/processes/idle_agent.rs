//! Tests that the agent does no work for sleeping guests, or for the system files that native programs open.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use afield_e2e::{Arena, Backoff, Job, Mode, Running};

const GUESTS: u64 = 20;

/// Starts a job that stays on the node, and waits until its `script` has run.
fn start(arena: &Arena, script: &str) -> Running {
    let mut job = Job::new(Duration::from_mins(1));
    job.arguments = arena.prefix();
    job.arguments.insert(2, "--stay".into());
    job.environment
        .push(("AFIELD_LOG".into(), "warn,afield_streams::searches=debug".into()));
    let script = format!("{script}; echo ready; exec sleep 60");
    job.arguments.extend(["sh", "-c", &script].map(Into::into));

    let mut running = arena.start(&job);
    running.until_output("ready");
    running
}

fn with_node(test: fn(&Arena)) {
    let mut arena = Arena::undisturbed(Mode::TCP);
    arena.start_node();
    test(&arena);
}

/// Returns the directory of the session's event loop in `/proc`.
fn event_loop(arena: &Arena) -> String {
    let agent = arena.agent().expect("the agent").pid;
    fs::read_dir(format!("/proc/{agent}/task"))
        .expect("the agent's threads")
        .flatten()
        .map(|entry| entry.path().display().to_string())
        .find(|path| fs::read(format!("{path}/comm")).is_ok_and(|name| name == b"event loop\n"))
        .expect("the event loop")
}

fn field(path: &str, name: &str) -> u64 {
    let text = fs::read_to_string(path).expect("a file in /proc");
    let value = text.lines().find_map(|line| line.strip_prefix(name));
    value.and_then(|value| value.trim().parse().ok()).expect(name)
}

#[test]
fn sleeping_deputies_are_not_read() {
    with_node(|arena| {
        let _job = start(arena, &format!("for n in $(seq {GUESTS}); do sleep 60 & done; :"));
        let thread = event_loop(arena);

        // Once the guests have started, three timeouts of the event loop pass with fewer reads than deputies.
        let wakeups = || field(&format!("{thread}/status"), "voluntary_ctxt_switches:");
        let reads = || field(&format!("{thread}/io"), "syscr:");
        let reads_in_rounds = |_| {
            let (first, before, mut backoff) = (wakeups(), reads(), Backoff::new());
            std::thread::sleep(Duration::from_millis(300));
            while wakeups() < first + 3 {
                backoff.pause();
            }
            reads() - before
        };
        assert!((0..50).map(reads_in_rounds).any(|reads| reads < GUESTS));
    });
}

#[test]
fn among_many_guests_only_a_busy_pipe_starts_a_search() {
    with_node(|arena| {
        let _job = start(arena, "for n in $(seq 48); do sleep 60 & done; :");
        let pipe_to = |input: &str, script: &str| {
            let mut job = arena.bash(&format!("{input} | \"$@\""));
            job.arguments.push("bash".into());
            job.arguments.extend(arena.prefix());
            job.arguments.extend(["sh", "-c", script].map(Into::into));
            arena.run(&job).expect_exit(0);
        };

        // A search reads the descriptors of every deputy.
        (0..4).for_each(|_| pipe_to("echo", "read line"));
        pipe_to("seq 20", "while read line; do :; done");

        let searches = arena.output("await grep -o 'searching for .*' $AFIELD_RUNTIME_DIR/agent.log");
        assert_eq!(searches, "searching for the readers of 1 pipes\n");
    });
}

#[test]
fn opens_are_watched_only_for_own_files() {
    with_node(|arena| {
        arena.prepare("echo text > own");
        let _job = start(arena, "cat own");
        // The agent's main thread has its own table of descriptors.
        let descriptors = fs::read_dir(event_loop(arena) + "/fdinfo").expect("the agent's descriptors");
        let marks: String = descriptors
            .flatten()
            .flat_map(|entry| fs::read_to_string(entry.path()))
            .collect();

        // Both fanotify and inotify show `ino:HEX ... mask:HEX`.
        let watches_opens = |path: &std::path::Path| {
            let inode = format!(" ino:{:x} ", fs::metadata(path).expect("the file").ino());
            let mark = marks
                .lines()
                .find(|line| line.contains(&inode) && line.contains("notify "))
                .expect("a mark");
            let mask = mark.split(' ').find_map(|word| word.strip_prefix("mask:"));
            u64::from_str_radix(mask.expect("a mask"), 16).expect("a number") & libc::FAN_OPEN != 0
        };
        assert!(watches_opens(&arena.work().join("own")));
        assert!(!watches_opens("/bin/cat".as_ref()));
    });
}

//! Tests that a contained job waits for its locks, and not for the calls with which cargo and SQLite surround them.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require};
use serde_json::Value;

/// Number of times that a test repeats its calls.
const TURNS: u64 = 12;

/// Repeats a line of Python in a contained job, and returns its round trips by cause and operation.
fn explain(options: &[&str], calls: &str) -> Value {
    require(&["python3"]);
    let mut arena = Arena::undisturbed(Mode::TCP);
    arena.start_node();
    // The figures of `statfs` last for a round trip.
    arena.start_delay(Duration::from_millis(25));
    arena.prepare("echo data > data; touch guard");

    let run = |calls: &str| {
        let script = format!("import os; from fcntl import *\nfor _ in range({TURNS}): {calls}");
        let mut job = Job::new(Duration::from_mins(1));
        job.arguments = arena.prefix();
        job.arguments
            .splice(2..2, ["--contain"].iter().chain(options).map(Into::into));
        job.arguments
            .extend(["/usr/bin/python3", "-Sc", &script].map(Into::into));
        let running = arena.start(&job);
        let pid = running.pid().to_string();
        running.wait().expect_exit(0);
        pid
    };
    // The first job fetches Python.
    run("pass");
    let pid = run(calls);

    let causes = arena.json(&["explain", "--json", &pid])["all"]["causes"].take();
    arena.expect_clean();
    causes
}

fn trips(causes: &Value, cause: &str, operation: &str) -> u64 {
    causes[cause]["operations"][operation]["trips"]
        .as_u64()
        .unwrap_or(0)
}

#[test]
fn statfs_comes_with_an_open_or_a_lock() {
    // With `--own`, each open also asks for its directory.
    for options in [&[][..], &["--own", "elsewhere"]] {
        let causes = explain(
            options,
            "f = os.open('guard', os.O_RDWR); os.statvfs('guard'); flock(f, LOCK_EX); os.statvfs('data'); os.close(f)",
        );
        // The first call for each file always waits.
        assert!(
            (2..TURNS).contains(&trips(&causes, "miss", "statfs")),
            "{causes:#}"
        );
    }
}

#[test]
fn a_locked_file_is_not_opened_again() {
    let lock = |name| format!("f = os.open('{name}', os.O_RDONLY); flock(f, LOCK_SH); os.close(f)");
    let causes = explain(&[], &format!("{}; {}", lock("data"), lock("guard")));
    assert!(trips(&causes, "miss", "open") < TURNS, "{causes:#}");
}

#[test]
fn a_downgrade_and_a_close_do_not_wait() {
    let causes = explain(
        &[],
        "f = os.open('data', os.O_RDWR); lockf(f, LOCK_EX); lockf(f, LOCK_SH); os.close(f)",
    );
    let waits = ["lock", "close"].map(|operation| trips(&causes, "change", operation));
    assert_eq!(waits, [TURNS, 0], "{causes:#}");
}

//! A tree of files for jobs to unpack and change, and the round trips that this costs.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::path::PathBuf;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Outcome, Process, require};
use serde_json::Value;

/// Number of regular files that `TREE` creates.
pub const FILES: u64 = 120;

/// Creates the tree `src`, whose contents do not compress, and an archive of it.
pub const TREE: &str = r#"mkdir -p src/a/b src/c
    perl -e 'srand 1; for $d (qw(a a/b c)) { for (1..40) {
        open F, ">src/$d/f$_"; print F pack "N*", map { rand 2**32 } 1..100 * $_ } }'
    ln -s f1 src/c/link; chmod 400 src/c/f2; chmod 751 src/c/f3 src/a/b
    find src -exec touch -h -d @1500000000 {} +; tar --sort=name -cf src.tar src"#;

/// The timers that a stall would end. A job would then wait for home, or its changes would count as late.
const DEFERRAL_TIMERS: &str = "space-leases,write-leases,link-sources,unconfirmed-changes,late-changes,away";

/// Starts a node, and creates [`TREE`] and the FIFO `go`.
pub fn arena() -> Arena {
    require(&["git", "perl", "python3", "unzip"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("30");
    arena.lengthen_timers(DEFERRAL_TIMERS);
    arena.start_node();
    arena.prepare(TREE);
    arena.prepare("mkfifo go; ln -s /bin/sh cc");
    arena
}

/// Builds a job that runs `script` on the node, with these options of `afield run`.
pub fn job(arena: &Arena, options: &str, script: &str) -> Job {
    let mut job = arena.afield_script(script);
    // With the option `cc`, the shell has the name of a build step.
    if options.starts_with("cc") {
        let shell = job.arguments.len() - 3;
        job.arguments[shell] = "./cc".into();
    }
    let options = options.split_whitespace().filter(|option| *option != "cc");
    job.arguments
        .splice(2..2, options.chain(["--stay"]).map(Into::into));
    job
}

/// Runs a script on the node, and returns its round trips to home in the categories `causes` of the `afield
/// explain` report, and all categories.
pub fn trips(arena: &Arena, (options, script): (&str, &str), causes: &[&str]) -> (u64, Value) {
    let mut running = arena.start(&job(
        arena,
        options,
        &format!("{script} && echo done && read x < go"),
    ));
    running.until_output("done\n");
    let all = &arena.json(&["explain", "--json", &running.pid().to_string()])["all"]["causes"];
    arena.prepare("echo > go");
    running.wait().expect_exit(0);
    let trips: u64 = causes
        .iter()
        .map(|cause| all[cause]["trips"].as_u64().expect("a count"))
        .sum();
    (trips, all.clone())
}

pub fn expect_trips(arena: &Arena, job: (&str, &str), causes: &[&str], trips_max: u64) {
    let (trips, all) = trips(arena, job, causes);
    assert!(trips <= trips_max, "{job:?}: {all:#}");
}

/// Runs `deferred_failure` as `job`. While the agent is stopped, runs the script `interference` at home, and lets the
/// guest create a file. So the node reports success before it learns of the conflict.
pub fn race(arena: &Arena, job: &Job, interference: &str) -> Outcome {
    let outcome = overlap(arena, job, (interference, ""));
    assert_eq!(outcome.output(), "");
    arena.prepare("test -e original");
    outcome
}

/// Like [`race`], for a job that may succeed. The scripts run `before` and `after` the node has answered the creation.
pub fn overlap(arena: &Arena, job: &Job, (before, after): (&str, &str)) -> Outcome {
    arena.prepare("chmod -f u+w d || :; rm -rf d raced; echo datum > original");
    let running = arena.start(job);
    let pipe = |guest: &Process, number: u32| PathBuf::from(format!("/proc/{}/fd/{number}", guest.pid));
    let is_ready = |process: &Process| {
        process.is_guest() && process.comm != "sh" && process.comm != "afield" && pipe(process, 11).exists()
    };
    let guest = arena
        .watch()
        .until_some(Duration::from_mins(1), is_ready)
        .expect("the program starts");
    let agent = arena.agent().expect("a job is running");
    let mut to_guest = File::options().write(true).open(pipe(&guest, 10)).unwrap();
    let mut from_guest = File::open(pipe(&guest, 11)).unwrap();
    to_guest.write_all(b".").unwrap();
    from_guest
        .read_exact(&mut [0; 2])
        .expect("the first file is created");

    agent.stop();
    arena.prepare(&format!(": > raced; {before}"));
    to_guest.write_all(b".").unwrap();
    from_guest
        .read_exact(&mut [0])
        .expect("the creation does not wait for home");
    if !after.is_empty() {
        arena.prepare(after);
    }
    agent.resume();

    let outcome = running.wait();
    assert!(
        arena
            .watch()
            .until_none(Duration::from_mins(1), Process::is_guest)
            .is_empty()
    );
    outcome
}

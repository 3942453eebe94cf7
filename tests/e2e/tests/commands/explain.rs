//! `afield explain` and `afield ps` count the round trips of a program that makes a known number of them.

use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Job, Mode, Place, Running, modes};
use serde_json::Value;

modes! {
    by_cause in round_trips_are_counted;
    unknown in others_are_not_explained;
    shortcuts [unprivileged]: shortcuts_are_counted_unless_they_are_off;
}

/// How many times the test program `trips` repeats an operation in each of its steps. Must match the value in
/// that program.
const COUNT: u64 = 20;

fn trips(explained: &Value, whose: &str, cause: &str, operation: &str) -> u64 {
    explained[whose]["causes"][cause]["operations"][operation]["trips"]
        .as_u64()
        .unwrap_or(0)
}

/// A running test program that waits before each of its steps, so that the test can count round trips per
/// step.
struct Stepped {
    job: Running,
    go: File,
    last: Value,
}

impl Stepped {
    /// Starts the test program `trips` on the node. `keeps` enables the node's file cache.
    fn start(arena: &Arena, keeps: bool) -> Self {
        arena.prepare("mkfifo go; for i in $(seq 0 19); do echo $i > old$i; done");
        arena.install_program("trips");
        let mut job = Job::new(Duration::from_mins(1));
        job.arguments = arena.prefix();
        // Without `--stay` the job would move home, since it only waits for round trips.
        job.arguments.insert(2, "--stay".into());
        job.arguments.push(arena.bin().join("trips").into());
        job.environment
            .push(("AFIELD_FILES_CACHE".into(), keeps.to_string().into()));
        let go = File::options()
            .read(true)
            .write(true)
            .open(arena.work().join("go"));
        let mut job = arena.start(&job);
        job.until_output("ready\n");
        let last = arena.explain(job.pid());
        Self {
            job,
            go: go.expect("just made"),
            last,
        }
    }

    /// Lets the test program run one step, and counts that step's round trips.
    ///
    /// Each entry of `what` selects a counter from `afield explain --json` by scope (`process` or `all`),
    /// cause and operation. Returns the increase of each counter.
    fn step<const N: usize>(&mut self, arena: &Arena, done: &str, what: [[&str; 3]; N]) -> [u64; N] {
        self.go.write_all(b"x").expect("the FIFO is open");
        self.job.until_output(&format!("{done}\n"));
        let now = arena.explain(self.job.pid());
        let before = std::mem::replace(&mut self.last, now);
        what.map(|[whose, cause, operation]| {
            trips(&self.last, whose, cause, operation) - trips(&before, whose, cause, operation)
        })
    }
}

fn by_cause(mode: Mode) {
    count(mode, false);
    count(mode, true);
}

fn count(mode: Mode, keeps: bool) {
    let mut arena = Arena::with_node(mode);
    let mut job = Stepped::start(&arena, keeps);
    let made = job.step(&arena, "made", [["process", "change", "mkdir"]]);
    assert_eq!(made, [COUNT]);
    let renamed = job.step(
        &arena,
        "renamed",
        [["process", "change", "rename"], ["all", "change", "rename"]],
    );
    assert_eq!(renamed, [COUNT; 2]);
    let paths = job.last["paths"].as_array().expect("an array");
    let in_work =
        |line: &&Value| Path::new(line["path"].as_str().expect("a path")).parent() == Some(&*arena.work());
    let by_path = paths.iter().filter(in_work);
    let renames = by_path.filter_map(|line| line["operations"]["rename"].as_u64());
    assert_eq!(renames.sum::<u64>(), COUNT, "{paths:#?}");
    assert_eq!(
        job.step(&arena, "called", [["process", "home_call", "getpriority"]]),
        [COUNT]
    );
    let lookups = [
        ["process", "miss", "lookup"],
        ["process", "revalidation", "lookup"],
    ];
    let [missed, revalidated] = job.step(&arena, "seen", lookups);
    assert_eq!(revalidated, 0);
    // A remote node may already have had the whole directory prefetched.
    let is_reported = keeps && mode.place == Place::Tcp;
    assert!(missed == COUNT || is_reported && missed < COUNT, "{missed}");
    let again = if keeps { 0 } else { COUNT };
    assert_eq!(job.step(&arena, "seen again", lookups), [0, again]);
    let locked = job.step(
        &arena,
        "locked",
        [["process", "change", "create"], ["process", "change", "lock"]],
    );
    assert_eq!(locked, [COUNT; 2]);
    let born = job.step(
        &arena,
        "born",
        [
            ["process", "change", "mkdir"],
            ["all", "change", "mkdir"],
            ["process", "home_call", "fork"],
        ],
    );
    assert_eq!(born, [0, COUNT, 1]);
    assert_eq!(job.last["processes"], 2);

    let pid = job.job.pid();
    let listed = arena.json(&["ps", "--json"]);
    let changes = &job.last["process"]["causes"]["change"]["trips"];
    assert_eq!(&listed[0]["round_trips"]["change"], changes, "{listed:#}");

    let table = arena.run(&arena.afield(&["explain", &pid.to_string()]));
    table.expect_exit(0);
    let table = table.output();
    assert!(
        table.contains("synchronous change") && table.contains("mkdir"),
        "{table}"
    );

    job.go.write_all(b"x").expect("the FIFO is open");
    job.job.wait().expect_exit(0);
    // The statistics remain available after the job has exited.
    arena.wait_for_orphans();
    let ended = arena.explain(pid);
    assert_eq!(
        (&ended["ended"], &ended["process"]),
        (&Value::Bool(true), &Value::Null)
    );
    assert_eq!(trips(&ended, "all", "change", "mkdir"), 2 * COUNT);
    arena.expect_clean();
}

fn unknown(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    for _ in 0..2 {
        let outcome = arena.run(&arena.afield(&["explain", "1"]));
        outcome.expect_exit(125);
        assert!(
            outcome.message().contains("process 1 is not on a node"),
            "{}",
            outcome.message()
        );
        // Start an agent, so that the second iteration has one.
        arena.run(&arena.afield_script("true")).expect_exit(0);
    }
    arena.expect_clean();
}

mod on_a_long_link {
    use super::*;

    #[test]
    fn tcp() {
        let mode = Mode::TCP;
        super::delayed(mode);
    }
}

/// The measured round-trip time includes the link's added latency.
fn delayed(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    arena.start_delay(Duration::from_millis(20));
    let mut job = Stepped::start(&arena, true);
    let made = job.step(&arena, "made", [["process", "change", "mkdir"]]);
    assert_eq!(made, [COUNT]);
    let pid = job.job.pid();
    // Wait for the first measurement.
    let deadline = Instant::now() + Duration::from_secs(20);
    let measured = loop {
        match arena.explain(pid)["rtt_seconds"].as_f64() {
            None => {
                assert!(Instant::now() < deadline, "no round trip is measured");
                std::thread::sleep(Duration::from_millis(20));
            }
            Some(seconds) => break seconds,
        }
    };
    assert!(measured >= 0.04, "{measured} s");
    drop(job.go);
    job.job.wait().expect_exit(1);
    arena.expect_clean();
}

fn shortcuts_are_counted_unless_they_are_off(mode: Mode) {
    let arena = Arena::with_node(mode);
    let run = |arguments: &[&str]| {
        let mut job = arena.afield(arguments);
        job.environment
            .push(("AFIELD_FILES_SHORTCUTS_OFF".into(), "write-behind".into()));
        arena.run(&job).output()
    };
    let script = "for n in 1 2 3; do head -c 1 /usr/bin/env >> copy; done; wc -c < copy";
    assert_eq!(run(&["run", "sh", "-c", script]), "3\n");

    let all: Value = serde_json::from_str(&run(&["explain", "--shortcuts", "--json"])).unwrap();
    let state = |name: &str| {
        let shortcut = all
            .as_array()
            .unwrap()
            .iter()
            .find(|shortcut| shortcut["name"] == name)
            .unwrap();
        let hits = shortcut["hits"].as_object().unwrap().values();
        (
            shortcut["off"] == true,
            hits.map(|count| count.as_u64().unwrap()).sum::<u64>() > 0,
        )
    };
    assert_eq!(state("write-behind"), (true, false));
    assert_eq!([state("cached-opens"), state("no-flush")], [(false, true); 2]);
}

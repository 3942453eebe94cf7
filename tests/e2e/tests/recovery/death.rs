//! Killing any afield process at any time leaves nothing behind, and the survivors report what happened.

use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Ended, Mode, Process, Random, modes, require, until};
use afield_e2e::{rounds, samples::PROJECT};
use rustix::fs::{FlockOperation, flock};
use serde_json::json;

use crate::common::outage::kill_and_wait;

modes! {
    kills in kills_at_random;
    kill_during_startup in guest_killed_as_it_begins;
    start_during_teardown in jobs_during_sandbox_teardown;
    node_loss_message in session_killed_under_children [basic];
    stops in agent_stopped_after_a_job;
    is_unlisted in a_job_that_has_exited_is_not_listed;
    succeeds in agent_starts_while_another_exits;
    forks in session_ends_during_a_fork [remote];
    starts in job_killed_while_it_starts;
    exits in job_killed_while_it_exits;
    changes in session_killed_while_files_change;
}

/// Size of the file that guests read in a loop.
const FILE_BYTES: u64 = 4 << 20;

/// The kind of process to kill.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Deputy,
    Guest,
    Init,
    /// The node's helper process that revalidates cached files.
    Revalidator,
    Agent,
    Node,
    Session,
    /// The node's `afield-sandbox` process. It tears down the guests' sandbox after the process that traces the
    /// guests has died.
    Stage,
}

const PARTS: [Part; 8] = [
    Part::Deputy,
    Part::Guest,
    Part::Init,
    Part::Revalidator,
    Part::Agent,
    Part::Node,
    Part::Session,
    Part::Stage,
];

impl Part {
    fn of(process: &Process, job: i32) -> Option<Self> {
        if process.is_init() {
            Some(Self::Init)
        } else if process.is_revalidator() {
            Some(Self::Revalidator)
        } else if process.is_guest() {
            Some(Self::Guest)
        } else if !process.is_afield() {
            None
        } else if process.comm == "afield-sandbox" {
            Some(Self::Stage)
        } else if process.session == job {
            Some(Self::Deputy)
        } else if process.command_line.contains(" agent") {
            Some(Self::Agent)
        } else if process.command_line.contains(" --listen") && process.parent == std::process::id() as i32 {
            Some(Self::Node)
        } else {
            Some(Self::Session)
        }
    }
}

/// Waits for a process of this kind to exist, then kills it.
fn kill_part(arena: &Arena, part: Part, job: i32) {
    let until = Instant::now() + Duration::from_secs(10);
    loop {
        let processes = arena.watch().all();
        if let Some(victim) = processes
            .iter()
            .find(|process| Part::of(process, job) == Some(part))
        {
            return victim.kill();
        }
        assert!(Instant::now() < until, "no {part:?}: {processes:?}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// A job that starts while the node's sandbox for guests is being torn down gets a new sandbox.
fn start_during_teardown(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    for round in 0..rounds(4, 20) {
        arena.run(&arena.afield_script("exit 3")).expect_exit(3);
        kill_part(&arena, if round % 2 == 0 { Part::Init } else { Part::Session }, 0);
        let again = arena.run(&arena.afield_script("exit 9"));
        assert_eq!(again.ended, Ended::Exit(9), "round {round}: {}", again.message());
    }
    arena.expect_clean();
}

/// A job reports that its node is gone when the node process serving it is killed. The deputy must print this
/// message even if it first sees its own children exit.
fn node_loss_message(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    for round in 0..rounds(4, 20) {
        let mut job = arena
            .start(&arena.afield_script("for i in 1 2 3 4 5 6 7 8; do sleep 1000 & done; echo ready; wait"));
        job.until_output("ready");
        kill_part(&arena, Part::Session, job.pid());
        let outcome = job.wait();
        outcome.expect_exit(125);
        assert!(
            outcome.message().contains("is gone: "),
            "round {round}: {}",
            outcome.message()
        );
    }
    arena.expect_clean();
}

/// Killing afield's process on the node during a cache invalidation does not hang the job. To make that
/// process block in invalidations, home keeps writing to a file that guests are reading.
fn changes(mode: Mode) {
    let mut random = Random::seeded(&format!("changes {mode:?}"));
    let mut arena = Arena::with_node(mode);
    let file = arena.work().join("file");
    std::fs::write(&file, vec![1; FILE_BYTES as usize]).expect("there is free capacity");
    for round in 0..rounds(2, 12) {
        let mut job = arena.start(&arena.afield_script(
            "look() { while :; do cat file > /dev/null; done; }; cat file | wc -c; look & look",
        ));
        job.until_output(&format!("{FILE_BYTES}\n"));
        let until = Instant::now() + Duration::from_micros(100_000 + random.below(200_000));
        while Instant::now() < until {
            let open = std::fs::File::options().write(true).open(&file);
            let written = open.and_then(|open| open.write_at(b"x", random.below(FILE_BYTES)));
            assert!(written.is_ok(), "{written:?}");
            std::thread::sleep(Duration::from_micros(random.below(1000)));
        }
        kill_part(&arena, Part::Session, job.pid());
        let outcome = job.wait();
        assert_eq!(
            outcome.ended,
            Ended::Exit(125),
            "round {round}: {}",
            outcome.message()
        );
    }
    arena.expect_clean();
}

/// `afield agent stop` succeeds right after a job ends, even if one of the job's processes is still exiting.
fn stops(mode: Mode) {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();

    let exit = arena.hold("deputy-exit");
    let job = arena.start(&arena.afield_script("exit 4"));
    arena.until_held(&exit);
    let wait = arena.hold("agent-stop");
    let stop = arena.start(&arena.afield(&["agent", "stop"]));
    arena.until_held(&wait);

    arena.release(exit);
    job.wait().expect_exit(4);
    arena.release(wait);
    stop.wait().expect_exit(0);
    assert!(arena.agent().is_none());
    arena.expect_clean();
}

fn is_unlisted(mode: Mode) {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();
    let removal = arena.hold("agent-remove");
    arena.run(&arena.afield_script("exit 4")).expect_exit(4);
    arena.until_held(&removal);

    let wait = arena.hold("agent-await-removal");
    let ps = arena.start(&arena.afield(&["ps", "--json"]));
    arena.until_held(&wait);
    arena.release(removal);
    until("the removal", || {
        (arena.json(&["ps", "--json"]) == json!([])).then_some(())
    });
    arena.release(wait);

    assert_eq!(ps.wait().output(), "[]\n");
    arena.expect_clean();
}

/// An agent that is killed closes its socket before it loses its lock.
fn succeeds(mode: Mode) {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();
    arena.run(&arena.afield_script("exit 4")).expect_exit(4);
    let lock = std::fs::File::open(arena.runtime().join("agent.lock")).unwrap();
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    flock(&lock, FlockOperation::LockExclusive).unwrap();

    let refusal = arena.hold("agent-lock");
    let job = arena.start(&arena.afield_script("exit 5"));
    arena.until_held(&refusal);
    flock(&lock, FlockOperation::Unlock).unwrap();
    arena.release(refusal);

    job.wait().expect_exit(5);
    arena.expect_clean();
}

/// The agent must not keep the job's output open for a child that never joins.
fn forks(mode: Mode) {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();
    arena.prepare("mkfifo gate");
    let mut job = arena.start(&arena.afield_script("echo begun; read line <gate; sleep 1000; exit"));
    job.until_output("begun");

    let fork = arena.hold("agent-fork");
    arena.prepare("echo >gate");
    arena.until_held(&fork);
    let key = arena.fingerprint(arena.afield(&[]));
    arena
        .run(&arena.afield_at_node(&["trust", "revoke", &key]))
        .expect_exit(0);
    let node = arena.node_pid().unwrap();
    until("the session's end", || {
        arena
            .watch()
            .all()
            .iter()
            .all(|process| process.parent != node)
            .then_some(())
    });
    arena.release(fork);

    job.wait().expect_exit(125);
    arena.expect_clean();
}

/// Killing a deputy at any step of its job's start leaves no guest behind.
fn starts(mode: Mode) {
    let points = [
        "agent-start",
        "session-spawn",
        "session-seize",
        "session-execute",
        "deputy-start",
    ];
    kill_deputy_at(mode, &points, "exec sleep 1000");
}

/// Killing a deputy at any step of its job's exit loses none of the job's writes.
fn exits(mode: Mode) {
    let points = ["session-exit", "agent-exit", "deputy-exit"];
    assert_eq!(
        kill_deputy_at(mode, &points, "echo line >> log"),
        "line\n".repeat(points.len())
    );
}

/// Runs `script` once for each point, and returns the contents of the file `log`.
fn kill_deputy_at(mode: Mode, points: &[&'static str], script: &str) -> String {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();
    arena.prepare(": > log");

    for point in points {
        eprintln!("at {point}");
        let hold = arena.hold(point);
        let job = arena.start(&arena.afield_script(script));
        arena.until_held(&hold);
        Process::read(job.pid()).expect("the deputy lives").kill();
        until("the deputy's end", || {
            Process::read(job.pid()).is_none().then_some(())
        });
        arena.release(hold);
        job.wait().expect_signal(libc::SIGKILL);

        // If the killed job's guest is started late, this job is ordered after it.
        arena.run(&arena.afield_script("exit 3")).expect_exit(3);
        let left = arena
            .watch()
            .until_none(Duration::from_secs(20), Process::is_guest);
        assert!(left.is_empty(), "{left:?}");
        arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    }

    arena.expect_clean();
    std::fs::read_to_string(arena.work().join("log")).unwrap()
}

/// A job whose guest is killed before its `execve` fails with a message. After that, it dies of the signal.
fn kill_during_startup(mode: Mode) {
    let mut arena = Arena::with_pause_points(mode);
    arena.start_node();

    for point in ["session-seize", "session-execute", "deputy-start"] {
        eprintln!("at {point}");
        let hold = arena.hold(point);
        let job = arena.start(&arena.afield_script("exec sleep 1000"));
        arena.until_held(&hold);
        let is_guest = |process: &Process| process.inner_pid == Some(job.pid());
        arena
            .watch()
            .all()
            .into_iter()
            .find(is_guest)
            .expect("a guest")
            .kill();
        arena.release(hold);

        match point {
            "deputy-start" => job.wait().expect_signal(libc::SIGKILL),
            _ => job.wait().expect_refusal(&[]),
        }
    }
    arena.expect_clean();
}

/// Kills a randomly chosen afield process or guest during a build. In the long run, the
/// variants of this test make more than fifty kills in total.
fn kills(mode: Mode) {
    require(&["make", "cc"]);
    let name = format!("kills {mode:?}");
    let mut random = Random::seeded(&name);
    let mut hits = std::collections::BTreeMap::new();
    for round in 0..rounds(3, 13) {
        let part = one_kill(mode, &mut random, round);
        *hits.entry(format!("{part:?}")).or_insert(0) += 1;
    }
    println!("{name}: {hits:?}");
}

fn one_kill(mode: Mode, random: &mut Random, round: usize) -> Option<Part> {
    let mut arena = Arena::with_node(mode);
    arena.prepare(PROJECT);
    // A killed compiler leaves temporary files; keep them out of the leftover check.
    let job = arena.start(&arena.afield_script("export TMPDIR=$PWD/p; exec make -s -j2 -C p"));
    let job_pid = job.pid();
    // This sleep picks a random moment; it does not wait for a condition.
    let moment = Duration::from_micros(random.below(700_000));
    let until = Instant::now() + moment;
    while Instant::now() < until {
        std::thread::sleep(Duration::from_millis(1));
    }
    let processes = arena.watch().all();
    let of_part = |part: Part| -> Vec<&Process> {
        processes
            .iter()
            .filter(|process| Part::of(process, job_pid) == Some(part))
            .collect()
    };
    let parts: Vec<Part> = PARTS
        .into_iter()
        .filter(|part| !of_part(*part).is_empty())
        .collect();
    let part = random.choose(&parts).copied();
    let victim = part.and_then(|part| random.choose(&of_part(part)).map(|process| (*process).clone()));
    match &victim {
        Some(agent) if part == Some(Part::Agent) => kill_and_wait(agent),
        Some(victim) => victim.kill(),
        None => {}
    }
    let what = format!("round {round}: {part:?} killed after {moment:?}: {victim:?}");

    let outcome = job.wait();
    assert!(
        outcome.problems.is_empty(),
        "{what}\n{}\n{}",
        outcome.message(),
        outcome.problems.join("\n")
    );
    let is_done = outcome.ended == Ended::Exit(0);
    let killed = Ended::Signal {
        number: 9,
        core: false,
    };
    let is_root = victim
        .as_ref()
        .is_some_and(|victim| victim.pid == job_pid || victim.inner_pid == Some(job_pid));
    let is_expected = match part {
        // A guest killed before `execve` is reported as a failure to start.
        Some(Part::Guest) if is_root && outcome.ended == Ended::Exit(125) => {
            outcome.message().contains("afield: ")
        }
        Some(Part::Deputy | Part::Guest) if is_root => outcome.ended == killed,
        // For example a compiler, in which case make fails.
        Some(Part::Deputy | Part::Guest) => matches!(outcome.ended, Ended::Exit(_)),
        Some(Part::Init | Part::Revalidator) => outcome.ended == killed || outcome.ended == Ended::Exit(125),
        Some(Part::Agent | Part::Node | Part::Session) => {
            outcome.ended == Ended::Exit(125) && outcome.message().contains("afield: ")
        }
        // The stage process is not needed until the session ends, so the build must succeed.
        Some(Part::Stage) => false,
        None => true,
    };
    let message = outcome.message();
    assert!(is_expected || is_done, "{what}\n{}\n{message}", outcome.ended);

    // The surviving processes must still be usable.
    if part != Some(Part::Node) {
        let again = arena.run(&arena.afield_script("exit 9"));
        assert_eq!(
            again.ended,
            Ended::Exit(9),
            "{what}, and then: {}\n{}",
            again.message(),
            again.problems.join("\n")
        );
    }
    // Children of a killed make finish by themselves, as they do natively.
    arena.wait_for_orphans();
    let left = arena.finish();
    assert!(left.is_empty(), "{what}\n{}", left.join("\n"));
    part
}

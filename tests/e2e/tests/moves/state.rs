//! Tests migration of each kind of process state listed in `docs/reference/state.md`: to a node, between
//! nodes and back home. Each test function in `programs/state_AREA.c` sets up one kind of state and prints it
//! after the move.
//!
//! The move must succeed or be refused as documented, and in both cases the function must print what it
//! prints natively. `AFIELD_E2E_ROWS=A,B` selects the functions whose names contain one of these words.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use afield_abi::state::{AREAS, Outcome, Route, Row, markdown};
use afield_e2e::{Arena, Backoff, Ended, Job, Mode, Running, modes, rounds, variants, write_files};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::two_nodes;

/// Exit status with which a test program reports an unsupported feature. The program exits this way when a
/// call in its `OPTIONAL` macro fails.
const UNSUPPORTED: Ended = Ended::Exit(77);
/// Exit status of a test program when a required call (wrapped in `MUST`) fails.
const SETUP_FAILED: Ended = Ended::Exit(99);
const PROBE_TIME_MAX: Duration = Duration::from_mins(1);

modes! {
    process [every_account]: |mode| check_area(mode, "process", "state_process");
    memory [every_account]: |mode| check_area(mode, "memory", "state_memory");
    shared [every_account]: |mode| check_area(mode, "shared", "state_shared");
    descriptors [every_account]: |mode| check_area(mode, "descriptors", "state_descriptors");
}
const _: () = assert!(AREAS.len() == 4, "each area needs an entry above");

#[test]
fn documentation_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/state.md");
    if std::env::var_os("AFIELD_E2E_UPDATE").is_some() {
        std::fs::write(path, markdown()).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == markdown(),
        "docs/reference/state.md differs from the table: run this test with AFIELD_E2E_UPDATE=1"
    );
}

fn row_name(probe: &str) -> &str {
    probe.split_once("__").map_or(probe, |(row, _)| row)
}

/// Runs the migration tests for one category of process state.
///
/// In the short run, root runs only the probes that need privileges, and a user without subordinate ids runs
/// every eighth of the others.
fn check_area(mode: Mode, area: &str, program: &'static str) {
    let rows = AREAS.iter().find(|known| known.name == area).unwrap().rows;
    let mut arena = Arena::new(mode);
    arena.install_program(program);
    let mut job = Job::new(PROBE_TIME_MAX);
    job.arguments.push(arena.bin().join(program).into());
    let list = arena.run(&job).output();
    let mut probes: Vec<_> = list.lines().filter_map(|line| line.split_once(' ')).collect();
    let probed: BTreeSet<_> = probes.iter().map(|(name, _)| row_name(name)).collect();
    let listed: BTreeSet<_> = rows.iter().map(|row| row.name).collect();
    let unmatched: Vec<_> = listed.symmetric_difference(&probed).collect();
    assert!(
        unmatched.is_empty(),
        "rows without a probe, or probes without a row: {unmatched:?}"
    );

    let selection = std::env::var("AFIELD_E2E_ROWS").unwrap_or_default();
    probes.retain(|(name, _)| selection.split(',').any(|word| name.contains(word)));
    probes.retain(|&(_, needs)| {
        if mode.is_root() {
            rounds(needs == "root", true)
        } else {
            needs != "root"
        }
    });
    let step = if mode == Mode::TCP_NO_SUBIDS {
        rounds(8, 1)
    } else {
        1
    };

    arena.start_node();
    arena.start_more_nodes(1);
    let mut failures = Vec::new();
    for (name, _) in probes.into_iter().step_by(step) {
        let row = rows.iter().find(|row| row.name == row_name(name)).unwrap();
        let mut job = job.clone();
        job.arguments.push(name.into());
        let native = run(&arena, job.clone(), None);
        if native.ended == UNSUPPORTED {
            eprintln!("{name} is skipped on this machine: {}", native.output);
            continue;
        }
        if native.ended != Ended::Exit(0) || native.output.is_empty() {
            failures.push(format!("{name} natively: {}\n{}", native.ended, native.output));
            continue;
        }
        for route in Route::ALL {
            if let Err(why) = check_route(&arena, &job, row, route, &native) {
                failures.push(format!("{name}, {route:?}: {why}"));
            }
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
    arena.expect_clean();
}

fn check_route(arena: &Arena, job: &Job, row: &Row, route: Route, native: &Trial) -> Result<(), String> {
    let expected = row.outcome(route);
    if (route, expected) == (Route::HomeToNode, Outcome::Impossible) {
        // The probe runs natively, but what it sets up there is not this row's state.
        return Ok(());
    }
    let Trial { moved, output, ended } = run(arena, job.clone(), Some(route));
    match (expected, &moved) {
        (Outcome::Impossible, None) if [SETUP_FAILED, UNSUPPORTED].contains(&ended) => return Ok(()),
        (Outcome::Carried, Some(Ok(()))) => {}
        (Outcome::Reset, Some(Ok(()))) if ended == native.ended => return Ok(()),
        // The second text is that of a refusal that was retried until the time ran out.
        (Outcome::Refused, Some(Err(why))) if why.contains(row.what) && !why.contains("gave up after") => {}
        _ => return Err(format!("expected {expected:?}, got {moved:?}; {ended}\n{output}")),
    }
    match (ended, &output) == (native.ended, &native.output) {
        true => Ok(()),
        false => Err(format!("{ended}\n{output}--- natively:\n{}", native.output)),
    }
}

/// The result of one run of a program that checks whether a kind of process state survives migration.
struct Trial {
    /// The result of `afield move`, if it was run.
    moved: Option<Result<(), String>>,
    output: String,
    ended: Ended,
}

/// Runs a test program and migrates it in the direction `route`, or runs it natively if that is `None`.
fn run(arena: &Arena, mut job: Job, route: Option<Route>) -> Trial {
    if matches!(route, Some(Route::NodeToNode | Route::NodeToHome)) {
        let mut prefix = arena.afield(&["run", "--on", &arena.node_address()]);
        let probe = job.arguments[1].to_string_lossy();
        if !probe.ends_with("_at_home") {
            prefix.arguments.push("--stay".into());
        }
        if probe.ends_with("__portable") {
            prefix.arguments.push("--portable".into());
        }
        if probe.ends_with("__periodic") {
            prefix.arguments.push("--checkpoint-every=1h".into());
        }
        prefix.arguments.push("--".into());
        job.arguments.splice(..0, prefix.arguments);
    }
    let running = arena.start(&job);
    let moved = await_request(&running).and_then(|(target, requester)| {
        let moved = route.map(|route| {
            let place = if route == Route::NodeToHome {
                "home"
            } else {
                "node2"
            };
            let mut command = arena.afield(&["move", &target, place]);
            command.timeout = PROBE_TIME_MAX;
            let outcome = arena.run(&command);
            match outcome.ended {
                Ended::Exit(0) => Ok(()),
                _ => Err(outcome.message()),
            }
        });
        // If the move has killed the probe, its exit status shows that.
        let _ = kill_process(requester, Signal::POWER);
        moved
    });
    let outcome = running.wait();
    let printed = outcome.output();
    let observed: String = printed
        .split_inclusive('\n')
        .filter(|line| !line.starts_with('@'))
        .collect();
    Trial {
        moved,
        output: observed + &outcome.message() + &outcome.problems.join("\n"),
        ended: outcome.ended,
    }
}

/// Waits for the test program to print its `@move` line. Returns the pid to migrate and the pid to signal
/// afterwards.
fn await_request(running: &Running) -> Option<(String, Pid)> {
    let deadline = Instant::now() + PROBE_TIME_MAX;
    let mut pace = Backoff::new();
    while running.is_alive() && Instant::now() < deadline {
        let output = running.output_so_far();
        let output = String::from_utf8_lossy(&output);
        let request = output
            .split_once("@move ")
            .and_then(|(_, rest)| rest.split_once('\n'));
        if let Some((line, _)) = request {
            let (target, requester) = line.split_once(' ')?;
            return Some((target.to_owned(), Pid::from_raw(requester.parse().ok()?)?));
        }
        pace.pause();
    }
    None
}

#[test]
fn queued_descriptors_leave_home_only_if_they_work_on_a_node() {
    let script = concat!(write_files!("state/", "queued.py"), "/usr/bin/python3 queued.py");
    two_nodes::check(&["python3"], script, "refused\n1\nmoved\ntext. 5\n");
}

fn move_busy_server(socket_type: &str) {
    let program = write_files!("state/", "busy_server.py");
    let script = format!("{program}/usr/bin/python3 busy_server.py {socket_type}");
    two_nodes::check(&["python3"], &script, "1 2 3 4\n");
}

variants! {
    /// A server such as tmux collects messages and connections with descriptors while it is stopped for a move.
    queued_descriptors_of_a_busy_server_do_not_prevent_a_move {
        stream: move_busy_server("STREAM");
        dgram: move_busy_server("DGRAM");
        seqpacket: move_busy_server("SEQPACKET");
    }
}

#[test]
fn a_received_descriptor_that_works_only_at_home_is_reported_once() {
    let script = concat!(
        write_files!("state/", "pending.py"),
        "/usr/bin/python3 pending.py 2> errors; grep -c 'has received an epoll instance from home' errors"
    );
    two_nodes::check(&["python3"], script, "0\n1\n");
}

#[test]
fn a_descriptor_that_cannot_be_executed_is_reported() {
    let script = r#"afield run --on node env /dev/fd/3 works 3< /bin/echo
        afield run --stay --on node env /dev/fd/3 3< /bin/echo 2> errors || echo $?
        grep -c 'cannot come home to execute a descriptor' errors"#;
    two_nodes::check(&[], script, "works\n126\n1\n");
}

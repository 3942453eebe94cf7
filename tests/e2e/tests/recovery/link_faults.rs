//! Tests faults on the link between home and a node: cuts, stalls, half-open connections, corruption and
//! changes of home's address.
//!
//! Jobs must continue once the link is restored. If reconnecting is impossible, both ends must give up and
//! leave nothing behind.

use std::time::{Duration, Instant};

use afield_e2e::samples::PROJECT;
use afield_e2e::{Arena, Case, Ended, Mode, Pair, Process, Session, check_with, modes, script, until};

const CUTS: &[&str] = &["cut"];
const DAMAGED: &[&str] = &["damage"];
const ALL: &[&str] = &["cut", "stall", "hole"];

modes! {
    build [long_remote];
    build_stalled [long_remote];
    sqlite [remote];
    session [remote];
    transfer [remote];
    tampered [remote];
    half_open [long_remote];
    grace_over [remote];
    refused_after [long_remote];
}

fn disturb(faults: &'static [&'static str]) -> impl FnOnce(&mut Arena) {
    move |arena| {
        // The node reads its reconnection timeout at startup, and a link uses the shorter of the two sides'.
        assert_eq!(arena.stop_node(), [""; 0]);
        arena.set_grace("60");
        arena.start_node();
        arena.start_relay(faults);
    }
}

/// Checks that the link between home and the node has reconnected at least once. Otherwise a test of link
/// faults proves nothing, and this returns a failure message.
fn resumed(arena: &Arena) -> Vec<String> {
    let listed = arena.run(&arena.afield(&["ps", "--links", "--json"]));
    let text = String::from_utf8_lossy(&listed.stdout).into_owned();
    let count = |line: &str| -> Option<u64> {
        line.trim()
            .trim_end_matches(',')
            .strip_prefix("\"resumes\": ")?
            .parse()
            .ok()
    };
    match text.lines().find_map(count) {
        Some(1..) => Vec::new(),
        _ => vec![format!("no connection was replaced: {text}")],
    }
}

fn check(name: &str, case: Case, mode: Mode, faults: &'static [&'static str]) {
    check_with(name, &case, mode, disturb(faults), resumed);
}

/// A parallel build, with its forks, execs, small files and jobserver pipes, succeeds while the link is
/// repeatedly cut.
fn build(mode: Mode) {
    let case = Case::guest(
        "export TMPDIR=$PWD/p; make -s -j2 -C p; echo $?; p/program; make -C p; md5sum p/program; rm -rf p",
    )
    .setup(PROJECT)
    .tools(&["make", "cc"])
    .seconds(240);
    check("build", case, mode, CUTS);
}

fn build_stalled(mode: Mode) {
    let case = Case::guest("export TMPDIR=$PWD/p; make -s -j2 -C p; echo $?; p/program; rm -rf p")
        .setup(PROJECT)
        .tools(&["make", "cc"])
        .seconds(240);
    check("build_stalled", case, mode, ALL);
}

/// SQLite, which relies on locks and on ordered, synchronous writes, works despite link faults.
fn sqlite(mode: Mode) {
    let case = Case::guest(script!("link_faults/sqlite.sh"))
        .tools(&["sqlite3"])
        .seconds(240);
    check("sqlite", case, mode, ALL);
}

/// Large transfers between home and a guest, in both directions, neither lose nor duplicate data while the
/// link is repeatedly cut.
fn transfer(mode: Mode) {
    let case = Case::guest(script!("link_faults/transfer.sh"))
        .stdin((0..1_000_000u32).map(|number| number as u8).collect::<Vec<_>>())
        .seconds(240);
    check("transfer", case, mode, CUTS);
}

/// Replayed or modified bytes break only the current connection; the link reconnects and the job is
/// unaffected.
fn tampered(mode: Mode) {
    let case = Case::guest(
        "for i in 1 2 3 4 5 6 7 8; do seq $i 100000 > numbers; md5sum numbers; sort -rn numbers | md5sum; done; rm numbers",
    )
    .seconds(120);
    check("tampered", case, mode, DAMAGED);
}

/// afield detects a connection that silently drops traffic, whether the link is idle or busy. The test drops
/// traffic to the node, from the node, and in both directions, as a NAT does after losing its mapping.
fn half_open(mode: Mode) {
    const FAULTS: [(&str, &[&str]); 3] = [("deaf", &["deaf"]), ("mute", &["mute"]), ("silent", &["silent"])];
    let scripts = [
        "echo begun; sleep 3; echo slept; for i in 1 2 3 4 5; do echo $i >> f; sleep 2; done; cat f; rm f",
        "for i in $(seq 12); do echo $i >> f; seq $i 20000 | md5sum; sleep 0.2; done; cat f; rm f",
    ];
    // Run the cases in parallel, since they mostly sleep.
    std::thread::scope(|scope| {
        for (fault, faults) in FAULTS {
            for (script, kind) in scripts.into_iter().zip(["idle", "busy"]) {
                let name = format!("{fault}_{kind}");
                scope.spawn(move || check(&name, Case::guest(script).seconds(120), mode, faults));
            }
        }
    });
}

/// An interactive shell with job control behaves as it does natively while the link is repeatedly cut.
fn session(mode: Mode) {
    let pair = Pair::open_with(mode, &Session::bash(), &["bash"], disturb(CUTS));
    for round in 0..6 {
        pair.line(
            &format!("echo round $(({round}+10))"),
            &format!("round {}", round + 10),
        );
        pair.line("echo reading $((1)); cat", "reading 1");
        pair.keys("some text\r");
        pair.until("some text\nsome text");
        pair.keys("\x1a");
        pair.until("Stopped                 cat\n$");
        pair.line("fg", "fg\ncat");
        pair.keys("\x04");
        // The awaited text must not already be on the screen.
        pair.line(
            &format!("clear; echo status $? of $(({round}+20))"),
            &format!("status 0 of {}\n$", round + 20),
        );
    }
    pair.line("exit 7", "exit");
    assert_eq!(pair.end(), Ended::Exit(7));
}

/// The node becomes permanently unreachable. After the reconnection timeout, the job fails with an error at
/// home and the node cleans up.
fn grace_over(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.set_grace("3");
    arena.start_node();
    arena.start_relay(&[]);
    let mut job = arena.start(&arena.afield_script("echo ready; while :; do :; done"));
    job.until_output("ready");
    let began = Instant::now();
    arena.stop_relay();
    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("is gone: no connection for 3 s: cannot reach node"),
        "{message}"
    );
    assert!(began.elapsed() >= Duration::from_secs(3));
    let node = arena.node_pid();
    let is_left = |process: &Process| process.is_guest() || process.is_init() || Some(process.parent) == node;
    until("an empty node", || {
        (!arena.watch().all().iter().any(is_left)).then_some(())
    });
    arena.expect_clean();
}

/// A job fails promptly when its node's daemon restarts. The new daemon rejects home's attempt to reconnect,
/// so home does not wait for the reconnection timeout.
fn refused_after(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.set_grace("60");
    arena.start_node();
    arena.start_relay(&[]);
    let mut job = arena.start(&arena.afield_script("echo ready; exec sleep 1000"));
    job.until_output("ready");
    let began = Instant::now();
    arena.restart_node();
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("is gone: its session has ended"),
        "{}",
        outcome.message()
    );
    assert!(began.elapsed() < Duration::from_secs(20));
    arena.expect_clean();
}

//! Tests faults during migration. A process must always exist on exactly one machine, and must continue at
//! the source unless the target has received all of its state.

use afield_e2e::{Arena, Ended, Mode, Process, until};

/// A program that prints a counter and finally verifies its memory.
const PROGRAM: &str = "
import hashlib, os, time
page = os.urandom(4096)
memory = bytearray(page * 10000)
for i in range(200):
    memory[i * 4096:i * 4096 + 4] = bytes(4)
    print(i, flush=True)
    if not os.path.exists('moved'): time.sleep(0.01)
while not os.path.exists('moved'): time.sleep(0.01)
for i in range(200): memory[i * 4096:i * 4096 + 4] = page[:4]
print('same' if memory == page * 10000 else 'other', flush=True)
os._exit(7)
";

/// The pause points at which a fault strikes: before the pre-copy, during the pause, and after the commit.
const POINTS: [&str; 3] = ["session-spawn", "agent-move-copy", COMMITTED];
const COMMITTED: &str = "agent-move-run";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    TargetKilled,
    SourceKilled,
    CableCut,
    MemoryRefused,
}

#[test]
fn target_killed() {
    POINTS
        .into_iter()
        .for_each(|point| move_with(Fault::TargetKilled, point));
}

#[test]
fn source_killed() {
    POINTS
        .into_iter()
        .for_each(|point| move_with(Fault::SourceKilled, point));
}

#[test]
fn cable_cut() {
    let points = POINTS.into_iter().chain(["agent-move-commit"]);
    points.for_each(|point| move_with(Fault::CableCut, point));
}

#[test]
fn memory_refused() {
    move_with(Fault::MemoryRefused, "session-spawn");
}

/// Moves a process between two nodes, and injects `fault` at a pause point.
fn move_with(fault: Fault, point: &'static str) {
    let mut arena = Arena::with_pause_points(Mode::TCP);
    if fault == Fault::CableCut {
        arena.set_grace("600");
    }
    arena.start_node();
    if fault == Fault::CableCut {
        arena.start_relay(&[]);
    }
    arena.start_more_nodes(1);
    if fault == Fault::MemoryRefused {
        let home = arena.fingerprint(arena.afield(&[]));
        arena.admit(&format!("memory=20M,priority=normal {home}\n"));
    }
    let mut job = arena.start(&arena.afield(&["run", "--on", "node2", "--", "python3", "-c", PROGRAM]));
    job.until_output("9\n");
    let pid = job.pid().to_string();

    let hold = arena.hold(point);
    let moving = arena.start(&arena.afield(&["move", &pid, "node"]));
    arena.until_held(&hold);
    let nodes = arena.node_pids();
    match fault {
        Fault::TargetKilled => kill_node(&arena, nodes[0]),
        Fault::SourceKilled => kill_node(&arena, nodes[1]),
        Fault::CableCut => arena.stop_relay(),
        Fault::MemoryRefused => {}
    }
    arena.release(hold);
    if fault == Fault::CableCut {
        arena.start_relay(&[]);
    }

    let moved = moving.wait();
    arena.write("moved", "");
    let outcome = job.wait();
    let output = String::from_utf8_lossy(&outcome.stdout);
    let what = format!(
        "at {point}; {}: {}; job {}: {}",
        moved.ended,
        moved.message(),
        outcome.ended,
        outcome.message()
    );
    // Each number must appear exactly once, whatever the fault.
    let numbers: Vec<usize> = output.lines().map_while(|line| line.parse().ok()).collect();
    assert!(numbers.iter().copied().eq(0..numbers.len()), "{what}\n{output}");

    let (has_moved, is_lost) = match fault {
        Fault::TargetKilled => (point == COMMITTED, point == COMMITTED),
        Fault::SourceKilled => (point == COMMITTED, point != COMMITTED),
        // The move may give up on a target that is silent for long.
        Fault::CableCut => (moved.ended == Ended::Exit(0), false),
        Fault::MemoryRefused => (false, false),
    };
    assert_eq!(moved.ended == Ended::Exit(0), has_moved, "{what}");
    assert_eq!(
        outcome.ended,
        Ended::Exit(if is_lost { 125 } else { 7 }),
        "{what}"
    );
    assert!(is_lost || output.ends_with("199\nsame\n"), "{what}\n{output}");
    arena.expect_clean();
}

/// Kills a node's daemon, and waits until its session and guests have ended with it.
fn kill_node(arena: &Arena, daemon: i32) {
    let mut processes = arena.watch().all();
    processes.retain(|process| process.is_below(daemon));

    Process::read(daemon).expect("the node runs").kill();
    let is_gone = |process: &Process| Process::read(process.pid).is_none();
    until("the node's end", || processes.iter().all(is_gone).then_some(()));
}

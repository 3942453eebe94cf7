//! Tests faults during migration. A process must always exist on exactly one machine, and must continue at
//! the source unless the target has received all of its state.

use std::time::Duration;

use afield_e2e::{Arena, Ended, Mode, Random, rounds};
use rustix::process::{Pid, Signal, kill_process};

/// A program that prints a counter and finally verifies its memory.
const PROGRAM: &str = "
import hashlib, os, time
page = os.urandom(4096)
memory = bytearray(page * 10000)
for i in range(200):
    memory[i * 4096:i * 4096 + 4] = bytes(4)
    print(i, flush=True)
    time.sleep(0.01)
for i in range(200): memory[i * 4096:i * 4096 + 4] = page[:4]
print('same' if memory == page * 10000 else 'other', flush=True)
os._exit(7)
";

/// Upper bound on the duration of a migration on a busy machine. Faults are injected after a random delay of
/// up to this long.
const MOVE_MS: u64 = 400;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    TargetKilled,
    SourceKilled,
    CableCut,
    MemoryRefused,
}

#[test]
fn target_killed() {
    check("target_killed", Fault::TargetKilled);
}

#[test]
fn source_killed() {
    check("source_killed", Fault::SourceKilled);
}

#[test]
fn cable_cut() {
    check("cable_cut", Fault::CableCut);
}

#[test]
fn memory_refused() {
    check("memory_refused", Fault::MemoryRefused);
}

fn check(name: &str, fault: Fault) {
    let mode = Mode::TCP;
    let mut random = Random::seeded(name);
    for round in 0..rounds(1, 50) {
        let moment = Duration::from_millis(random.below(MOVE_MS));
        move_with(
            mode,
            fault,
            moment,
            &format!("round {round}, {fault:?} after {moment:?}"),
        );
    }
}

/// Migrates a process between two nodes and injects `fault`. `moment` is the delay from the start of the
/// migration to the fault.
fn move_with(mode: Mode, fault: Fault, moment: Duration, what: &str) {
    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(1);
    if fault == Fault::MemoryRefused {
        let home = arena.fingerprint(arena.afield(&[]));
        arena.admit(&format!("memory=20M,priority=normal {home}\n"));
    }
    let mut job = arena.start(&arena.afield(&["run", "--on", "node2", "--", "python3", "-c", PROGRAM]));
    job.until_output("9\n");
    let pid = job.pid().to_string();
    let moving = arena.start(&arena.afield(&["move", &pid, &arena.node_address()]));
    let kill = |node: i32| {
        let _ = kill_process(Pid::from_raw(node).expect("a pid"), Signal::KILL);
    };
    std::thread::sleep(moment);
    let nodes = arena.node_pids();
    match fault {
        Fault::TargetKilled => kill(nodes[0]),
        Fault::SourceKilled => kill(nodes[1]),
        Fault::CableCut => {
            arena.set_network_up(false);
            std::thread::sleep(Duration::from_millis(500));
            arena.set_network_up(true);
        }
        Fault::MemoryRefused => {}
    }
    let moved = moving.wait();
    let outcome = job.wait();
    let output = String::from_utf8_lossy(&outcome.stdout);
    let what = format!(
        "{what}; {}: {}; job {}: {}",
        moved.ended,
        moved.message(),
        outcome.ended,
        outcome.message()
    );
    // Each number must appear exactly once, whatever the fault.
    let numbers: Vec<usize> = output.lines().map_while(|line| line.parse().ok()).collect();
    assert!(numbers.iter().copied().eq(0..numbers.len()), "{what}\n{output}");
    let has_moved = moved.ended == Ended::Exit(0);
    let is_lost = match fault {
        Fault::TargetKilled => has_moved,
        Fault::SourceKilled => !has_moved,
        Fault::CableCut | Fault::MemoryRefused => false,
    };
    if is_lost {
        // The job may have finished before the fault.
        assert!(
            [Ended::Exit(125), Ended::Exit(7)].contains(&outcome.ended),
            "{what}"
        );
    } else {
        assert_eq!(outcome.ended, Ended::Exit(7), "{what}");
        assert!(output.ends_with("199\nsame\n"), "{what}\n{output}");
    }
    assert!(fault != Fault::MemoryRefused || !has_moved, "{what}");
    arena.expect_clean();
}

//! Tests homes and nodes that have a trusted key but misbehave after the handshake. The misbehaving peer is
//! disconnected with an error, and other peers are unaffected.

mod homes;
mod nodes;
mod raw;

use std::time::{Duration, Instant};

use afield_e2e::{Arena, Mode, Running, free_address, script};
use afield_link::secure::Identity;

/// Homes and nodes in these tests communicate over loopback.
const EMBEDDED: Mode = Mode::EMBEDDED;

/// How long these tests wait for home or a node to react before failing.
const BOUND: Duration = Duration::from_secs(20);

fn soon() -> Instant {
    Instant::now() + BOUND
}

/// A test fixture: a node that runs a job for a well-behaved home. Misbehaving peers must not affect that
/// job.
struct Scene {
    arena: Arena,
    address: String,
    job: Running,
    steps: usize,
}

impl Scene {
    fn new() -> Self {
        Self::in_arena(Arena::new(EMBEDDED))
    }

    fn in_arena(mut arena: Arena) -> Self {
        arena.set_grace("60");
        let address = free_address();
        arena.start_node_at(&address);
        let script = script!("hostile_links/new.sh");
        let mut job = arena.start(&arena.afield(&["run", "--on", &address, "sh", "-c", script]));
        job.until_output("ready");
        Self {
            arena,
            address,
            job,
            steps: 0,
        }
    }

    /// Asserts that the well-behaved home's job on the node still makes progress, despite the test's
    /// misbehaving peers.
    fn step(&mut self) {
        let step = self.steps;
        self.steps += 1;
        std::fs::write(self.arena.work().join(format!("go{step}")), "").unwrap();
        self.job.until_output(&format!("went {step}\n"));
    }

    fn end(mut self) {
        self.step();
        std::fs::write(self.arena.work().join("over"), "").unwrap();
        let outcome = self.job.wait();
        outcome.expect_exit(6);
        let steps: String = (0..self.steps).map(|step| format!("went {step}\n")).collect();
        assert_eq!(outcome.output(), format!("ready\n{steps}"));
        self.arena.expect_clean();
    }

    /// Creates a key pair and authorizes it on the node, alongside the real home's key.
    fn admitted(&self) -> Identity {
        let identity = Identity::ephemeral().unwrap();
        let home = self.arena.fingerprint(self.arena.afield(&[]));
        self.arena.admit(&format!(
            "priority=normal {home}\npriority=normal {}\n",
            identity.fingerprint()
        ));
        identity
    }

    /// Returns the pids of the node daemon's children. Each child serves one connected home.
    fn sessions(&self) -> Vec<i32> {
        let node = self.arena.node_pid().unwrap();
        let processes = self.arena.watch().all().into_iter();
        processes
            .filter(|process| process.parent == node)
            .map(|process| process.pid)
            .collect()
    }
}

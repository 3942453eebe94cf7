//! Buffered writes, and the drains of killed processes. Each process holds a lock for all its life.

use std::collections::BTreeSet;
use std::time::Duration;

use afield_life::drain::{Check, STALL_TIME_MAX, Step};
use afield_life::home::{Event, NodeId};

use crate::node::{Order, Report};
use crate::world::{ACTORS, DISK, Disturbance, World};

/// A shorter outage is a routine reconnection.
const DOWN_MAX: Duration = Duration::from_secs(2);

/// The time that one frame takes on a slow link.
const FRAME_TIME: Duration = Duration::from_secs(1);

/// The state of one process's writes and its lock.
#[derive(Debug, Default)]
pub struct Ledger {
    /// The writes that have succeeded for the program, and that home has neither applied nor saved.
    undelivered: BTreeSet<(NodeId, u64)>,
    arrived: u64,
    pub draining_on: Option<NodeId>,
    pub is_impatient: bool,
    is_fenced: bool,
    is_released: bool,
}

impl World {
    pub fn write(&mut self, node: NodeId, pid: usize) {
        let write = self.new_id();
        self.processes[pid].ledger.undelivered.insert((node, write));
        self.node(node).unconfirmed.insert(write);
        self.node(node).reports.push_back((pid, Report::Write(write)));
    }

    /// Saves the write of a fenced guest, and begins to execute any other.
    pub fn receive_write(&mut self, node: NodeId, pid: usize, write: u64) {
        let ledger = &mut self.processes[pid].ledger;
        ledger.arrived += 1;
        match ledger.is_fenced {
            true => self.confirm(node, pid, write),
            false => self.node(node).executing = Some((pid, write)),
        }
    }

    pub fn finish_write(&mut self, node: NodeId) {
        if let Some((pid, write)) = self.node(node).executing.take() {
            assert!(
                !self.processes[pid].ledger.is_released,
                "{pid} changes a file after the release of its lock"
            );
            self.confirm(node, pid, write);
        }
    }

    fn confirm(&mut self, node: NodeId, pid: usize, write: u64) {
        self.processes[pid].ledger.undelivered.remove(&(node, write));
        self.send(node, pid, Order::Forget(write));
    }

    pub fn begin_drain(&mut self, node: NodeId, pid: usize) {
        if self.apply(node, pid, Event::Killed(node)) {
            self.processes[pid].ledger.draining_on = Some(node);
            if self.processes[pid].ledger.is_impatient {
                self.apply(node, pid, Event::Abandoned);
            }
        }
    }

    /// One step of the thread that checks drains. It can find a dead deputy before the reader of its channel does.
    pub fn check_drain(&mut self, pid: usize) {
        let (process, now) = (&self.processes[pid], self.now);
        let Some(node) = process.ledger.draining_on else {
            if process.is_dead
                && !process.ledger.is_released
                && let Some(node) = self.owner(pid).filter(|node| !self.node(*node).is_over)
            {
                self.begin_drain(node, pid);
            }
            return;
        };

        let session = &self.sessions[node as usize];
        let mut check = Check {
            now,
            is_reachable: session.silent_since.is_none_or(|since| now - since < DOWN_MAX),
            frames: session.frames,
            changes: process.ledger.arrived,
            is_changing: session.executing.is_some_and(|(writer, _)| writer == pid),
            awaits_relatives: false,
        };
        let may_refuse = !check.is_reachable || process.ledger.is_impatient || session.has_crashed;
        (self.fault)(&mut check);
        let Some(step) = self.life(pid).and_then(|life| life.check_drain(check)) else {
            return;
        };

        self.log
            .push(format!("session {node}, process {pid}: -> {step:?}"));
        let ledger = &mut self.processes[pid].ledger;
        match step {
            Step::Fence { .. } => {
                assert!(
                    may_refuse || ledger.undelivered.is_empty(),
                    "the writes of {pid} are refused although they are arriving"
                );
                ledger.is_fenced = true;
            }
            Step::Release { .. } => self.release(node, pid),
        }
    }

    pub fn release(&mut self, node: NodeId, pid: usize) {
        self.check_kept(pid);

        let is_over = self.node(node).is_over;
        let ledger = &mut self.processes[pid].ledger;
        assert!(
            ledger.undelivered.is_empty() || ledger.is_fenced || is_over,
            "the lock of {pid} is released before its writes"
        );
        (ledger.is_released, ledger.draining_on) = (true, None);
    }

    pub fn check_kept(&self, pid: usize) {
        for (node, write) in &self.processes[pid].ledger.undelivered {
            assert!(
                self.sessions[*node as usize].unconfirmed.contains(write),
                "a write of {pid} is neither applied nor kept"
            );
        }
    }

    pub fn check_writes_at_rest(&self, pid: usize) {
        let ledger = &self.processes[pid].ledger;
        assert!(
            ledger.draining_on.is_none(),
            "the lock of the dead {pid} stays held"
        );
        for (node, _) in &ledger.undelivered {
            assert!(
                self.sessions[*node as usize].has_crashed,
                "a write of {pid} never arrives"
            );
        }
    }

    /// Kills a guest behind a backlog that can outlast [`STALL_TIME_MAX`], while another job keeps the link busy.
    pub fn kill_on_slow_link(&mut self, node: NodeId, pid: usize) {
        let stall_frames = STALL_TIME_MAX.div_duration_f32(FRAME_TIME) as usize;
        let [others, writes, mut stores] = [(); 3].map(|()| self.random.usize(..stall_frames * 3 / 2));
        let rounds_max = 3 * (others + writes + stores + stall_frames);
        self.node(node)
            .reports
            .extend((0..others).map(|_| (pid, Report::Other)));
        (0..writes).for_each(|_| self.write(node, pid));

        let never_exits = self.random.u8(..4) == 0;
        self.disturb(Disturbance::KillDeputy, node, pid);
        for _ in 0..rounds_max {
            self.now += FRAME_TIME;
            // An exiting process writes its mapped pages back, at the pace of the link.
            match (self.node(node).reports.is_empty(), stores) {
                (false, _) => {}
                (true, 0) => self.node(node).reports.push_back((pid, Report::Other)),
                (true, _) => {
                    stores -= 1;
                    self.write(node, pid);
                }
            }
            self.node(node).is_stuck = never_exits || stores > 0;

            match self.random.u16(..400) {
                0 => return self.disturb(Disturbance::RestartHome, node, pid),
                1..4 => self.disturb(Disturbance::Days, node, pid),
                4..12 => self.disturb(Disturbance::Outage, node, pid),
                12..160 => {}
                _ => self.node(node).silent_since = None,
            }
            // Home's disk may be on the same network.
            let is_down = self.node(node).silent_since.is_some();
            for actor in (0..ACTORS).rev().filter(|actor| !is_down || *actor != DISK) {
                self.act(actor, node, pid);
            }

            if self.processes[pid].ledger.is_released {
                self.node(node).is_stuck = false;
                return;
            }
        }
        panic!("the drain of {pid} does not end");
    }
}

//! Statistics of processes that have migrated home, for `afield explain`.

use std::collections::HashMap;

use afield_home_sys::proc::start_time;
use afield_linux::Pid;
use afield_proto::reports::{Explained, Moved};
use afield_sync::Mutex;

/// Maximum number of processes whose statistics are kept after they have migrated home.
const PROCESSES_MAX: usize = 256;

/// The processes that have migrated home and run there, by pid.
#[derive(Debug, Default)]
pub struct Returned(Mutex<HashMap<Pid, Process>>);

#[derive(Debug)]
struct Process {
    /// The process's start time, used to detect pid reuse.
    started: Option<u64>,
    explained: Explained,
    /// Whether the process is still migrating home. If the migration fails, this entry is removed.
    is_expected: bool,
}

impl Process {
    /// Returns whether the recorded process still exists as `pid`. Compares start times to detect pid reuse.
    fn is_there(&self, pid: Pid) -> bool {
        self.started.is_some() && self.started == start_time(pid)
    }
}

impl Returned {
    /// Saves the `afield explain` statistics of processes that are about to migrate home. The statistics
    /// would otherwise be lost when the processes leave their node. Dropping the returned guard removes the
    /// entries of processes that have not arrived.
    pub fn expect(&self, coming: &[Option<Explained>]) -> Expected<'_> {
        let coming = coming.iter().flatten();
        let pids = coming.clone().map(|explained| explained.pid).collect();
        coming.cloned().for_each(|explained| self.insert(explained, true));
        Expected { returned: self, pids }
    }

    /// Stores the `afield explain` statistics of a process that now runs at home.
    pub fn add(&self, explained: Explained) {
        self.insert(explained, false);
    }

    fn insert(&self, explained: Explained, is_expected: bool) {
        let mut all = self.0.lock();
        if all.len() >= PROCESSES_MAX {
            all.retain(|pid, process| process.is_there(*pid));
        }
        if all.len() < PROCESSES_MAX {
            let started = start_time(explained.pid);
            let process = Process {
                started,
                explained,
                is_expected,
            };
            all.insert(process.explained.pid, process);
        }
    }

    /// Returns the `afield explain` statistics of process `pid`, if it has migrated home and still runs
    /// there.
    pub fn explain(&self, pid: Pid) -> Option<Explained> {
        let all = self.0.lock();
        let process = all.get(&pid).filter(|process| process.is_there(pid))?;
        Some(process.explained.clone())
    }

    /// Returns the pids of the processes that have migrated home and still exist.
    pub fn pids(&self) -> Vec<Pid> {
        let all = self.0.lock();
        let there = all.iter().filter(|(pid, process)| process.is_there(**pid));
        there.map(|(pid, _)| *pid).collect()
    }

    /// Removes the statistics of a process that had migrated home and now leaves for a node again. Returns
    /// the number of its migrations, and the most recent ones.
    pub fn take(&self, pid: Pid) -> (u32, Vec<Moved>) {
        let known = self.explain(pid);
        self.0.lock().remove(&pid);
        known.map(|explained| explained.moves).unwrap_or_default()
    }
}

/// A guard for the `afield explain` statistics saved for processes about to migrate home. Dropping the guard
/// discards the statistics of each process that has not arrived.
#[derive(Debug)]
pub struct Expected<'a> {
    returned: &'a Returned,
    pids: Vec<Pid>,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        let mut all = self.returned.0.lock();
        all.retain(|pid, process| !process.is_expected || !self.pids.contains(pid));
    }
}

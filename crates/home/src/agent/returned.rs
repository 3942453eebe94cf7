//! Processes at home that have been afield, for `afield explain`.

use std::collections::{HashMap, VecDeque};
use std::sync::Mutex;

use super::explain::Explained;
use super::lock;
use super::migration::Moved;
use crate::proc::start_of;

/// Most that are remembered.
const PROCESSES_MAX: usize = 256;

/// Those that have come home and run there.
#[derive(Debug, Default)]
pub struct Returned(Mutex<HashMap<u32, Process>>);

#[derive(Debug)]
struct Process {
    /// When it was started: its pid may be another one's later.
    started: Option<u64>,
    explained: Explained,
    /// It is still to come.
    is_expected: bool,
}

impl Process {
    /// Whether it is still there, and has this pid.
    fn is_there(&self, pid: u32) -> bool {
        self.started.is_some() && self.started == start_of(pid)
    }
}

impl Returned {
    /// These are about to come home. They are known here before their session forgets them, and forgotten if they have not come when the result is dropped.
    pub fn expect(&self, coming: &[Option<Explained>]) -> Expected<'_> {
        let coming = coming.iter().flatten();
        let pids = coming.clone().map(|explained| explained.pid).collect();
        coming.cloned().for_each(|explained| self.insert(explained, true));
        Expected { returned: self, pids }
    }

    /// One has come home.
    pub fn add(&self, explained: Explained) {
        self.insert(explained, false);
    }

    fn insert(&self, explained: Explained, is_expected: bool) {
        let mut all = lock(&self.0);
        if all.len() >= PROCESSES_MAX {
            all.retain(|pid, process| process.is_there(*pid));
        }
        if all.len() < PROCESSES_MAX {
            let started = start_of(explained.pid);
            let process = Process {
                started,
                explained,
                is_expected,
            };
            all.insert(process.explained.pid, process);
        }
    }

    /// What is known of one that is still at home.
    pub fn explain(&self, pid: u32) -> Option<Explained> {
        let all = lock(&self.0);
        let process = all.get(&pid).filter(|process| process.is_there(pid))?;
        Some(process.explained.clone())
    }

    /// All that are still there.
    pub fn pids(&self) -> Vec<u32> {
        let all = lock(&self.0);
        let there = all.iter().filter(|(pid, process)| process.is_there(**pid));
        there.map(|(pid, _)| *pid).collect()
    }

    /// It goes to a node again: where it has been, the last time last, and how often it was moved.
    pub fn take(&self, pid: u32) -> (VecDeque<Moved>, u32) {
        let known = self.explain(pid);
        lock(&self.0).remove(&pid);
        known.map_or_else(Default::default, |explained| {
            let (count, last) = explained.moves;
            (last.into(), count)
        })
    }
}

/// Processes that are about to come home.
#[derive(Debug)]
pub struct Expected<'a> {
    returned: &'a Returned,
    pids: Vec<u32>,
}

impl Drop for Expected<'_> {
    fn drop(&mut self) {
        let mut all = lock(&self.returned.0);
        all.retain(|pid, process| !process.is_expected || !self.pids.contains(pid));
    }
}

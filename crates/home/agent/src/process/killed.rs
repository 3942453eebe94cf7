//! Remembers killed deputies until the node reports their guests' final resource usage.

use std::collections::HashMap;

use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_sync::Mutex;

use super::deputies::DeputyEntry;

/// Maximum number of killed deputies remembered until the node reports their guests' resource usage.
const KILLED_MAX: usize = 1024;

#[derive(Debug)]
pub struct Killed {
    pub parent: Pid,
    /// The resource usage of the children that its guest had reaped.
    pub children: Usage,
}

/// The killed deputies whose guests' resource usage the node has yet to report. When a report arrives, home
/// uses this table to charge the usage to the guest's parent.
#[derive(Debug, Default)]
pub struct KilledDeputies(Mutex<HashMap<Pid, Killed>>);

impl KilledDeputies {
    /// Remembers a killed deputy until the node reports its guest's resource usage. Saves the parent's pid
    /// and the usage of the guest's reaped children. Does nothing if the deputy was asked to exit, or if its
    /// parent is not a deputy.
    pub fn record(&self, entry: &DeputyEntry) {
        let status = entry.status.lock();
        if let Some(parent) = entry.parent.filter(|_| !entry.phase().is_ending()) {
            let mut killed = self.0.lock();
            // Only the records of guests that never reached the node accumulate.
            if killed.len() >= KILLED_MAX {
                killed.clear();
            }
            killed.insert(
                entry.pid,
                Killed {
                    parent,
                    children: status.usage.children,
                },
            );
        }
    }

    pub fn contains(&self, pid: Pid) -> bool {
        self.0.lock().contains_key(&pid)
    }

    /// Removes and returns the record of the killed deputy `pid`.
    pub fn take(&self, pid: Pid) -> Option<Killed> {
        self.0.lock().remove(&pid)
    }
}

//! Gives the deputy's nice value to the members for which its pid stands. As for any guest, the node's own priority is the limit.

use std::io;

use afield_guests::sys::process::set_priority;
use afield_linux::Pid;

use super::members;
use super::processes::Processes;

pub(super) struct Priority {
    first: Pid,
    nice: i8,
}

impl Priority {
    /// Call before the `first` process executes its program, so that all members inherit the value.
    pub fn new(first: Pid, nice: i8) -> Self {
        apply(first, nice);
        Self { first, nice }
    }

    /// Follows a `renice` at home. Home also reports the initial value, which the program may have changed by then.
    pub fn follow(&mut self, nice: i8, processes: &Processes) -> io::Result<()> {
        if std::mem::replace(&mut self.nice, nice) == nice {
            return Ok(());
        }

        if processes.are_leftovers {
            members::list()?.into_iter().for_each(|pid| apply(pid, nice));
        } else if processes.status.is_none() {
            apply(self.first, nice);
        }
        Ok(())
    }
}

fn apply(process: Pid, nice: i8) {
    // It may have ended, and the node's user may not be permitted to lower a nice value.
    let _ = set_priority(process, nice);
}

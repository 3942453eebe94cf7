//! Finds a job's members: all processes of its own pid namespace, or init's descendants in a [shared one](crate::container).

use std::collections::HashSet;
use std::io;

use afield_linux::proc::ProcessTree;
use afield_linux::{Pid, proc};

use crate::sys::kill;

/// The target of `kill` that stands for all other processes.
pub(super) const ALL: i32 = -1;
/// How often the search for new children is repeated while a job is being stopped.
const ROUNDS_MAX: usize = 100;

fn has_own_namespace() -> bool {
    Pid::current() == Pid::INIT
}

/// Lists the members other than init, so that parents usually precede their children.
pub(super) fn list() -> io::Result<Vec<Pid>> {
    let init = Pid::current();
    let mut members = match has_own_namespace() {
        true => proc::processes()?,
        false => ProcessTree::snapshot()?.descendants(&[init], |_| true),
    };
    members.retain(|pid| *pid != init);
    Ok(members)
}

/// Signals the members other than init. In a shared namespace, only `SIGSTOP` also reaches a child that is created meanwhile: any other
/// signal's handler may be what creates it.
pub(super) fn signal(signal: i32) -> io::Result<()> {
    if has_own_namespace() {
        return kill(ALL, signal);
    }

    let mut signalled = HashSet::new();
    for _ in 0..ROUNDS_MAX {
        let mut new = list()?;
        new.retain(|pid| signalled.insert(*pid));
        new.iter().try_for_each(|pid| kill(pid.as_raw(), signal))?;
        if new.is_empty() || signal != libc::SIGSTOP {
            break;
        }
    }
    Ok(())
}

//! Kills one job of a container, and leaves the others.
//!
//! The session attributes a file request by the caller's ancestors, and a dying process still makes such requests. The job's init is
//! therefore only stopped at first, and killed last. Any member that has escaped until then becomes a child of the container's init,
//! which has no other children.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use afield_guests::contained::Channel;
use afield_guests::sys::process::state;
use afield_linux::proc::ProcessTree;
use afield_linux::{Pid, proc};
use rustix::process::{WaitOptions, wait};

use super::{FromJob, ToJob};
use crate::is_readable;
use crate::sys::kill;

pub(super) struct Job {
    ticket: Channel<ToJob, FromJob>,
    /// Its pid and a pidfd, from when it has joined until it has exited.
    init: Option<(Pid, OwnedFd)>,
    is_ending: bool,
}

impl Job {
    pub fn new(ticket: Channel<ToJob, FromJob>) -> Self {
        Self {
            ticket,
            init: None,
            is_ending: false,
        }
    }

    /// Lists the descriptors that become readable when [`poll`](Self::poll) has work.
    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        let ticket = (!self.is_ending).then(|| self.ticket.as_fd());
        ticket
            .into_iter()
            .chain(self.init.as_ref().map(|(_, init)| init.as_fd()))
    }

    /// Returns whether [`poll`](Self::poll) must also be called at intervals.
    pub fn is_ending(&self) -> bool {
        self.is_ending
    }

    pub fn has_lost_init(&self) -> bool {
        self.is_ending && self.init.is_none()
    }

    /// Takes the next step without blocking. Calls `release` if the job has vacated the container.
    pub fn poll(&mut self, release: impl FnOnce()) -> io::Result<()> {
        if !self.is_ending && is_readable(&self.ticket, Duration::ZERO)? {
            match self.ticket.receive_with() {
                Ok((FromJob::Joined(pid), received)) => {
                    self.init = received.descriptor.map(|init| (pid, init));
                    if self.init.is_none() {
                        self.is_ending = true;
                        kill(pid.as_raw(), libc::SIGKILL)?;
                    }
                }
                Ok((FromJob::Vacated, _confirmation)) => release(),
                Err(_) => self.is_ending = true,
            }
        }

        match &self.init {
            Some((_, init)) if is_readable(init, Duration::ZERO)? => {
                (self.init, self.is_ending) = (None, true)
            }
            Some((pid, _)) if self.is_ending => kill_tree(*pid)?,
            _ => {}
        }
        Ok(())
    }
}

/// Kills the descendants of `init`, and `init` itself if they have finished dying.
fn kill_tree(init: Pid) -> io::Result<()> {
    // It would report the first process's death as the job's result.
    kill(init.as_raw(), libc::SIGSTOP)?;

    let mut members = ProcessTree::snapshot()?.descendants(&[init], |_| true);
    members.retain(|pid| *pid != init);
    members
        .iter()
        .try_for_each(|pid| kill(pid.as_raw(), libc::SIGKILL))?;

    // A thread in any other state has exited, or waits for its tracer, which may be init.
    let mut threads = members.iter().flat_map(proc::threads).flatten();
    if threads.any(|tid| matches!(state(tid), Some(b'R' | b'S' | b'D'))) {
        return Ok(());
    }
    kill(init.as_raw(), libc::SIGKILL)
}

/// Kills and reaps the caller's children. Returns whether none is left.
pub(super) fn kill_orphans() -> io::Result<bool> {
    let options = WaitOptions::NOHANG | WaitOptions::from_bits_retain(libc::__WALL as u32);
    loop {
        match wait(options) {
            Ok(Some(_)) => {}
            Ok(None) => break,
            Err(rustix::io::Errno::CHILD) => return Ok(true),
            Err(errno) => return Err(errno.into()),
        }
    }

    let orphans = ProcessTree::snapshot()?.descendants(&[Pid::INIT], |_| true);
    for pid in orphans.into_iter().filter(|pid| *pid != Pid::INIT) {
        kill(pid.as_raw(), libc::SIGKILL)?;
    }
    Ok(false)
}

//! Asks whether a process exists at home.

use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;

use afield_guests::contained::Channel;
use afield_linux::{Errno, Pid};
use rustix::event::PollFlags;
use rustix::process::test_kill_process;

use super::tasks::{Task, Tasks};
use crate::messages::Outcome;

pub(super) struct Prober {
    pub pid: Pid,
    pub init: Channel<Outcome, ()>,
}

impl Task for Prober {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        Vec::new()
    }

    fn step(&mut self, _: &[PollFlags], _: &Arc<Tasks>) -> io::Result<bool> {
        let pid = self.pid.to_rustix().ok_or(Errno::ESRCH);
        let outcome = pid.and_then(|pid| Ok(test_kill_process(pid)?));
        self.init.send(&outcome).map(|()| false)
    }
}

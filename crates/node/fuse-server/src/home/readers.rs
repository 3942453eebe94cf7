//! Notices the end of the processes that may have built from a file's old version.
//!
//! Home gives such a file the present time, so that the next build has the edit. That must follow the last output, which any process that
//! was running may cause: the compiler that has read the file may be gone, while its driver has yet to start the assembler. So home does it
//! again whenever one of them has ended.

use std::os::fd::OwnedFd;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_linux::Pid;
use afield_linux::proc::ProcessTree;
use afield_sync::{Mutex, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{PidfdFlags, pidfd_open};

/// Maximum number of processes that are followed. Those that are left out are descendants of the others, and usually end first.
const READERS_MAX: usize = 128;

#[derive(Debug, Default)]
pub(super) struct Readers {
    has_any: AtomicBool,
    processes: Mutex<Vec<OwnedFd>, rank::FuseTable>,
}

impl Readers {
    /// Follows the processes that are now in the sandbox.
    pub fn follow(&self) {
        let all = ProcessTree::LIVE.descendants(&[Pid::current()], |_| true);
        // A process that is gone has ended before the report that follows.
        let open = |pid: &Pid| pidfd_open(pid.to_rustix()?, PidfdFlags::empty()).ok();
        *self.processes.lock() = all.iter().skip(1).filter_map(open).take(READERS_MAX).collect();
        self.has_any.store(true, Ordering::Release);
    }

    pub fn has_any(&self) -> bool {
        self.has_any.load(Ordering::Acquire)
    }

    /// Returns whether one has ended since the last call.
    pub fn take_ended(&self) -> bool {
        let mut processes = self.processes.lock();
        let mut polls = Vec::from_iter(processes.iter().map(|it| PollFd::new(it, PollFlags::IN)));
        if let Err(errno) = poll(&mut polls, Some(&Timespec::default())) {
            tracing::debug!("cannot tell yet whether a reader has ended: {errno}");
        }

        let mut have_ended = Vec::from_iter(polls.iter().map(|it| !it.revents().is_empty())).into_iter();
        let count = processes.len();
        processes.retain(|_| have_ended.next() != Some(true));
        processes.len() < count
    }

    pub fn clear(&self) {
        self.processes.lock().clear();
        self.has_any.store(false, Ordering::Release);
    }
}

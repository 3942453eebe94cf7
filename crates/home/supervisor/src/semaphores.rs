//! Holds a descriptor of each POSIX semaphore that the job opens.
//!
//! A process can leave its semaphores [at home](afield_abi::semaphore) only if its deputy can map them. Python
//! unlinks a semaphore as soon as it has created it, and without privilege a mapping yields no descriptor.
//!
//! Only semaphores from glibc's `sem_open` are held. At [`HELD_MAX`], those that no process maps are dropped, and then the
//! oldest, until a quarter of the list is free.

use std::collections::{BTreeSet, VecDeque};
use std::io;
use std::os::fd::OwnedFd;

use afield_abi::semaphore::PATH_PREFIX;
use afield_linux::Pid;
use afield_linux::proc::{self, Census};
use rustix::fs::OFlags;

/// Maximum number of descriptors. The users of a semaphore that is dropped from the list stay at home.
const HELD_MAX: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct Semaphores {
    /// Inode numbers and `O_PATH` descriptors, oldest first. The agent finds the descriptors in `/proc`.
    held: VecDeque<(u64, OwnedFd)>,
}

impl Semaphores {
    /// Handles a thread's `mmap` of `descriptor`, which may be a semaphore.
    pub(crate) fn handle_mapping(&mut self, thread: Pid, descriptor: u32) -> io::Result<()> {
        let link = format!("{thread}/fd/{descriptor}");
        if !proc::link(&link)?.starts_with(PATH_PREFIX) {
            return Ok(());
        }

        let file = proc::open(&link, OFlags::PATH)?;
        let inode = rustix::fs::fstat(&file)?.st_ino;
        if self.held.iter().all(|(known, _)| *known != inode) {
            self.make_room();
            self.held.push_back((inode, file.into()));
        }
        Ok(())
    }

    fn make_room(&mut self) {
        if self.held.len() < HELD_MAX {
            return;
        }

        let used: BTreeSet<u64> = spread_processes()
            .flat_map(mapped_by)
            .map(|(inode, _)| inode)
            .collect();
        self.held.retain(|(inode, _)| used.contains(inode));
        // The search is too slow to repeat for each new semaphore.
        self.held
            .drain(..self.held.len().saturating_sub(HELD_MAX * 3 / 4));
    }
}

/// Lists the processes of all spread jobs, including deputies.
pub(crate) fn spread_processes() -> impl Iterator<Item = Pid> {
    let all = proc::processes().into_iter().flatten();
    all.filter(|&pid| proc::has_added_filter(pid))
}

/// Returns the inode numbers and addresses of a process's semaphores.
pub(crate) fn mapped_by(pid: Pid) -> Vec<(u64, u64)> {
    let found = Census::mappings(pid, |entry| {
        entry
            .name
            .starts_with(PATH_PREFIX)
            .then_some((entry.inode, entry.range.start))
    });
    // A user that is missed stays at home, and is never terminated.
    found
        .inspect_err(|error| tracing::debug!("mappings of process {pid}: {error}"))
        .unwrap_or_default()
}

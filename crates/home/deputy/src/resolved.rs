//! The descriptors that the agent has opened for the path arguments of a guest's calls.

use std::collections::HashMap;
use std::os::fd::OwnedFd;

use afield_sync::{Mutex, rank};

use crate::high_fds::move_to_high_fd;

/// A path argument of a guest's system call, resolved to an `O_PATH` descriptor. If the call creates a file,
/// this holds the parent directory's descriptor and the new name.
pub(crate) type ResolvedPath = (OwnedFd, Option<Vec<u8>>);

/// `O_PATH` descriptors for the path arguments of the guest's unanswered system calls, by request id. The
/// agent opened the descriptors after checking the job's access rules.
#[derive(Debug, Default)]
pub(crate) struct ResolvedPaths(Mutex<HashMap<u64, Vec<ResolvedPath>>, rank::DeputyEvents>);

impl ResolvedPaths {
    pub(crate) fn add(&self, id: u64, file: OwnedFd, name: Option<Vec<u8>>) {
        self.0
            .lock()
            .entry(id)
            .or_default()
            .push((move_to_high_fd(file), name));
    }

    /// Calls `inspect` with the paths of request `id`, in the order in which they were added.
    pub(crate) fn with<T>(&self, id: u64, inspect: impl FnOnce(&[ResolvedPath]) -> T) -> T {
        inspect(self.0.lock().get(&id).map_or(&[][..], Vec::as_slice))
    }

    pub(crate) fn release(&self, id: u64) {
        self.0.lock().remove(&id);
    }
}

//! The errors of failed writes that guests have yet to receive.

use std::collections::HashMap;

use afield_linux::{Errno, Pid};
use afield_sync::Mutex;

/// Maximum number of errors that wait for delivery in one session. Any further one ends its job at once.
const UNDELIVERED_MAX: usize = 4096;

/// How the node refers to a written file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Target {
    /// A file that a guest has opened by name.
    Inode(u64),
    /// An inherited file, which the deputy holds.
    Handle(u64),
}

/// The errno and message of each error, by writer and file.
#[derive(Debug, Default)]
pub(crate) struct WriteErrors {
    undelivered: Mutex<HashMap<(Pid, Target), (Errno, String)>>,
}

impl WriteErrors {
    /// Stores an error, and returns whether it is the writer's first for that file. Returns `None` if there is no room.
    pub fn store(&self, pid: Pid, target: Target, errno: Errno, text: &str) -> Option<bool> {
        let mut all = self.undelivered.lock();
        (all.len() < UNDELIVERED_MAX).then(|| all.insert((pid, target), (errno, text.to_owned())).is_none())
    }

    /// Removes the error of a file that guest `pid` closes, and returns its message.
    pub fn take(&self, pid: Pid, target: Target) -> Option<String> {
        self.undelivered
            .lock()
            .remove(&(pid, target))
            .map(|(_, text)| text)
    }

    /// Returns the errno with which a synchronous write or `fsync` must fail. An `fsync` also covers the writes of
    /// other processes.
    pub fn deliver(&self, pid: Pid, target: Target, is_fsync: bool) -> Option<Errno> {
        let mut all = self.undelivered.lock();
        let own = all.remove(&(pid, target)).map(|(errno, _)| errno);
        own.or_else(|| {
            all.iter()
                .find_map(|((_, file), (errno, _))| (is_fsync && *file == target).then_some(*errno))
        })
    }

    /// Returns the message of an error that guest `pid` has yet to receive.
    pub fn undelivered(&self, pid: Pid) -> Option<String> {
        self.undelivered
            .lock()
            .iter()
            .find_map(|((writer, _), (_, text))| (*writer == pid).then(|| text.clone()))
    }

    pub fn forget(&self, pid: Pid) {
        self.undelivered.lock().retain(|(writer, _), _| *writer != pid);
    }
}

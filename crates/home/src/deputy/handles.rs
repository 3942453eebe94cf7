//! The home objects that a guest has open, by handle.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use afield_abi::sockets::is_told_once;
use rustix::fs::{FileType, OFlags};
use serde::{Deserialize, Serialize};

use crate::proc;
use crate::sys::process;

/// What an open file is, as far as operations on it differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sort {
    /// Has an offset; reading it does not wait for anybody.
    Regular,
    /// A pipe or socket: can be tried without waiting.
    Stream,
    /// Job control applies.
    Terminal,
    /// A device of another kind.
    Other,
}

/// An open home object.
#[derive(Debug, Clone)]
pub struct Handle {
    /// Kept open by operations in progress.
    pub file: Arc<OwnedFd>,
    /// What it is.
    pub sort: Sort,
    /// The guest has made it, so that only guests have it.
    pub own: bool,
    /// Why a connection has failed, which the kernel has told and the guest has not been.
    untold: Arc<AtomicI32>,
}

impl Handle {
    /// Looks at the file.
    pub fn new(file: OwnedFd) -> Self {
        let sort = match rustix::fs::fstat(&file) {
            Ok(status) => match FileType::from_raw_mode(status.st_mode) {
                FileType::RegularFile => Sort::Regular,
                FileType::Fifo | FileType::Socket => Sort::Stream,
                FileType::CharacterDevice if rustix::termios::isatty(&file) => Sort::Terminal,
                _ => Sort::Other,
            },
            Err(_) => Sort::Other,
        };
        Self {
            file: Arc::new(file),
            sort,
            own: false,
            untold: Arc::default(),
        }
    }

    /// Whether it is a pipe, terminal or regular file that may be written, or a pipe to read that has no name by which others could open it.
    pub fn is_told_ahead(&self) -> bool {
        let is_nameless = || {
            let name = proc::link(&format!("self/fd/{}", self.file.as_raw_fd()));
            name.is_ok_and(|name| name.starts_with(b"pipe:["))
        };
        self.sort != Sort::Other && (self.is_written() || self.sort == Sort::Stream && is_nameless())
    }

    /// Whether it is no connection, and may be written.
    pub fn is_written(&self) -> bool {
        let flags = rustix::fs::fcntl_getfl(&self.file);
        !is_socket(self.file.as_fd()) && flags.is_ok_and(|flags| flags & OFlags::RWMODE != OFlags::RDONLY)
    }

    /// A call has failed after a part of it was done, of which its caller is told. If the kernel says why only once, the next one hears it.
    pub fn keep_failure(&self, errno: i32) {
        if is_told_once(errno) {
            self.untold.store(errno, Ordering::SeqCst);
        }
    }

    /// What nobody has been told.
    pub fn take_failure(&self) -> Option<i32> {
        Some(self.untold.swap(0, Ordering::SeqCst)).filter(|errno| *errno != 0)
    }
}

/// Whether it is an open file of a socket.
pub fn is_socket(file: BorrowedFd<'_>) -> bool {
    rustix::net::sockopt::socket_type(file).is_ok()
}

fn identity(file: BorrowedFd<'_>) -> rustix::io::Result<(u64, u64)> {
    rustix::fs::fstat(file).map(|status| (status.st_dev, status.st_ino))
}

/// Handles to open files.
#[derive(Debug, Default)]
pub struct Handles {
    open: HashMap<u64, Handle>,
    /// Unused descriptors that stay open, because closing one would release the record locks on its file.
    pinned: Vec<Arc<OwnedFd>>,
}

impl Handles {
    /// The object, if it is open.
    pub fn get(&self, handle: u64) -> Option<Handle> {
        self.open.get(&handle).cloned()
    }

    /// Adds an object that others may have.
    pub fn insert(&mut self, handle: u64, file: OwnedFd) {
        self.open.insert(handle, Handle::new(file));
    }

    /// Adds an object that a guest has just made.
    pub fn insert_own(&mut self, handle: u64, file: OwnedFd) {
        let object = Handle {
            own: true,
            ..Handle::new(file)
        };
        self.open.insert(handle, object);
    }

    /// Closes an object as soon as no operation on it is in progress.
    pub fn remove(&mut self, handle: u64) -> Option<Handle> {
        let removed = self.open.remove(&handle)?;
        self.pinned
            .retain(|file| identity(file.as_fd()) != identity(removed.file.as_fd()));
        Some(removed)
    }

    /// Keeps a descriptor open until an object of the same regular file is closed. Without such an object it is closed now.
    pub fn pin(&mut self, file: Arc<OwnedFd>) {
        if self.has_file(file.as_fd()) {
            self.pinned.push(file);
        }
    }

    /// All descriptors of regular files, including the pinned ones.
    pub fn regular_files(&self) -> impl Iterator<Item = &Arc<OwnedFd>> {
        let regular = self.open.values().filter(|object| object.sort == Sort::Regular);
        regular.map(|object| &object.file).chain(&self.pinned)
    }

    /// Has another descriptor of the same open file stand for an object. Gives the former.
    pub fn replace(&mut self, handle: u64, file: OwnedFd) -> Option<Arc<OwnedFd>> {
        let object = self.open.get_mut(&handle)?;
        Some(std::mem::replace(&mut object.file, Arc::new(file)))
    }

    /// All that are open.
    pub fn all(&self) -> Vec<(u64, Handle)> {
        self.open
            .iter()
            .map(|(&number, handle)| (number, handle.clone()))
            .collect()
    }

    /// Whether one of them is an open file of the same regular file.
    pub fn has_file(&self, file: BorrowedFd<'_>) -> bool {
        let mut regular = self.open.values().filter(|object| object.sort == Sort::Regular);
        regular.any(|object| identity(object.file.as_fd()) == identity(file))
    }

    /// How many there are.
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Numbers of the open files, ascending.
    pub fn numbers(&self) -> Vec<RawFd> {
        let mut numbers: Vec<_> = self.open.values().map(|handle| handle.file.as_raw_fd()).collect();
        numbers.sort_unstable();
        numbers
    }

    /// What a fork has of it. To be taken before the fork and used in the child only.
    pub fn inventory(&self) -> Vec<(u64, RawFd, Sort, bool)> {
        self.open
            .iter()
            .map(|(&id, handle)| (id, handle.file.as_fd().as_raw_fd(), handle.sort, handle.own))
            .collect()
    }

    /// The same in the child, which owns its copies of the descriptors.
    pub fn from_inventory(inventory: &[(u64, RawFd, Sort, bool)]) -> Self {
        let open = inventory
            .iter()
            .map(|&(id, number, sort, own)| {
                let file = Arc::new(process::adopt(number));
                (
                    id,
                    Handle {
                        file,
                        sort,
                        own,
                        untold: Arc::default(),
                    },
                )
            })
            .collect();
        Self {
            open,
            pinned: Vec::new(),
        }
    }
}

//! The deputy's handle table: the open files that it holds at home on behalf of its guest.

use std::collections::HashMap;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};

use afield_abi::sockets::is_reported_once;
use afield_home_sys::{proc, process};
use afield_linux::Errno;
use rustix::fs::{FileType, OFlags};
use serde::{Deserialize, Serialize};

/// The kind of an open file, which determines how I/O on it is performed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FileKind {
    /// A regular file: it has an offset, and reads never wait for another process.
    Regular,
    /// A pipe or socket, on which I/O can be attempted without blocking.
    Stream,
    /// A terminal, subject to job control.
    Terminal,
    /// Any other file, such as a non-terminal device.
    Other,
}

/// An open file that the deputy holds on behalf of its guest.
#[derive(Debug, Clone)]
pub struct Handle {
    /// The descriptor, shared so that operations in progress keep it open.
    pub file: Arc<OwnedFd>,
    /// The kind of file.
    pub kind: FileKind,
    /// Whether the guest created this open file, in which case only guests have it open.
    pub guest_created: bool,
    /// A connection error that the kernel has reported but the guest has not received yet, or 0.
    pending_error: Arc<AtomicI32>,
}

impl Handle {
    /// Creates an entry for the deputy's table of open files. Detects whether `file` is a regular file, a
    /// pipe or socket, or a terminal.
    pub fn new(file: OwnedFd) -> Self {
        let sort = match rustix::fs::fstat(&file) {
            Ok(status) => match FileType::from_raw_mode(status.st_mode) {
                FileType::RegularFile => FileKind::Regular,
                FileType::Fifo | FileType::Socket => FileKind::Stream,
                FileType::CharacterDevice if rustix::termios::isatty(&file) => FileKind::Terminal,
                _ => FileKind::Other,
            },
            Err(_) => FileKind::Other,
        };
        Self {
            file: Arc::new(file),
            kind: sort,
            guest_created: false,
            pending_error: Arc::default(),
        }
    }

    /// Returns whether the agent may buffer writes or read ahead on this file. Writes can be buffered for
    /// pipes, terminals and regular files. Read-ahead needs an anonymous pipe, since other processes could
    /// open a FIFO by name.
    pub fn is_streamable(&self) -> bool {
        let is_nameless = || {
            let name = proc::link(&format!("self/fd/{}", self.file.as_raw_fd()));
            name.is_ok_and(|name| afield_linux::proc::FileClass::of(&name).is_pipe())
        };
        self.kind != FileKind::Other
            && (self.is_writable_non_socket() || self.kind == FileKind::Stream && is_nameless())
    }

    /// Returns whether the file is open for writing and is not a socket.
    pub fn is_writable_non_socket(&self) -> bool {
        let flags = rustix::fs::fcntl_getfl(&self.file);
        !is_socket(self.file.as_fd()) && flags.is_ok_and(|flags| flags & OFlags::RWMODE != OFlags::RDONLY)
    }

    /// Saves an error that cut a read or write short, so that the guest's next I/O on this file returns the
    /// error. Only errors that the kernel reports just once are saved.
    pub fn save_error(&self, errno: Errno) {
        if is_reported_once(errno) {
            self.pending_error.store(errno.as_raw(), Ordering::SeqCst);
        }
    }

    /// Takes the saved errno that has not yet been reported to the guest.
    pub fn take_error(&self) -> Option<Errno> {
        Some(self.pending_error.swap(0, Ordering::SeqCst))
            .filter(|errno| *errno != 0)
            .map(Errno::from_raw)
    }
}

/// Returns whether `file` is an open socket.
pub fn is_socket(file: BorrowedFd<'_>) -> bool {
    rustix::net::sockopt::socket_type(file).is_ok()
}

fn identity(file: BorrowedFd<'_>) -> rustix::io::Result<(u64, u64)> {
    rustix::fs::fstat(file).map(|status| (status.st_dev, status.st_ino))
}

/// A [`Handle`] as a forked deputy finds it.
#[derive(Debug, Clone, Copy)]
pub struct InheritedHandle {
    pub id: u64,
    pub number: RawFd,
    pub kind: FileKind,
    pub guest_created: bool,
}

/// The open files that a deputy holds for its guest. Each is keyed by its handle, the id by which the node
/// refers to it.
#[derive(Debug, Default)]
pub struct Handles {
    open: HashMap<u64, Handle>,
    /// Unused descriptors that stay open, because closing one would release the record locks on its file.
    pinned: Vec<Arc<OwnedFd>>,
}

impl Handles {
    /// Looks up one of the deputy's open files by its id, `handle`.
    pub fn get(&self, handle: u64) -> Option<Handle> {
        self.open.get(&handle).cloned()
    }

    /// Stores `file` in the deputy's table of open files under the id `handle`. The open file may be shared
    /// with processes that are not guests.
    pub fn insert(&mut self, handle: u64, file: OwnedFd) {
        self.open.insert(handle, Handle::new(file));
    }

    /// Stores `file` in the deputy's table under the id `handle`, marked as guest-created. The mark means
    /// that only guests have this file open.
    pub fn insert_guest_created(&mut self, handle: u64, file: OwnedFd) {
        let object = Handle {
            guest_created: true,
            ..Handle::new(file)
        };
        self.open.insert(handle, object);
    }

    /// Removes the file with id `handle` from the deputy's table, and returns its entry. The file stays open
    /// until operations in progress on it have finished.
    pub fn remove(&mut self, handle: u64) -> Option<Handle> {
        let removed = self.open.remove(&handle)?;
        self.pinned
            .retain(|file| identity(file.as_fd()) != identity(removed.file.as_fd()));
        Some(removed)
    }

    /// Keeps the unused descriptor `file` open, since closing it would release the guest's record locks.
    /// `file` is closed when the guest closes any descriptor of the same regular file. If this table holds no
    /// such descriptor, `file` is closed at once.
    pub fn pin(&mut self, file: Arc<OwnedFd>) {
        if self.has_file(file.as_fd()) {
            self.pinned.push(file);
        }
    }

    /// Returns all descriptors of regular files, including those kept open only to preserve record locks.
    pub fn regular_files(&self) -> impl Iterator<Item = &Arc<OwnedFd>> {
        let regular = self
            .open
            .values()
            .filter(|object| object.kind == FileKind::Regular);
        regular.map(|object| &object.file).chain(&self.pinned)
    }

    pub(crate) fn may_have_locks(&self) -> bool {
        self.regular_files()
            .any(|file| crate::locks::may_have_lock(file.as_raw_fd() as u32))
    }

    /// Replaces the deputy's descriptor for the open file with id `handle`, and returns the old descriptor.
    /// `file` must be a duplicate of the old descriptor.
    pub fn replace(&mut self, handle: u64, file: OwnedFd) -> Option<Arc<OwnedFd>> {
        let object = self.open.get_mut(&handle)?;
        Some(std::mem::replace(&mut object.file, Arc::new(file)))
    }

    /// Returns all files that the deputy holds for its guest, each with its id.
    pub fn all(&self) -> Vec<(u64, Handle)> {
        self.open
            .iter()
            .map(|(&number, handle)| (number, handle.clone()))
            .collect()
    }

    /// Returns whether any of the guest's descriptors in this table refers to `file`. Only regular files are
    /// considered.
    pub fn has_file(&self, file: BorrowedFd<'_>) -> bool {
        let mut regular = self
            .open
            .values()
            .filter(|object| object.kind == FileKind::Regular);
        regular.any(|object| identity(object.file.as_fd()) == identity(file))
    }

    /// Returns the number of open files that the deputy holds for its guest.
    pub fn count(&self) -> usize {
        self.open.len()
    }

    /// Returns the descriptor numbers of all open files in ascending order.
    pub fn numbers(&self) -> Vec<RawFd> {
        let mut numbers: Vec<_> = self.open.values().map(|handle| handle.file.as_raw_fd()).collect();
        numbers.sort_unstable();
        numbers
    }

    /// Lists the deputy's open files, so that a forked child can rebuild this table. Call before the fork,
    /// and use the result only in the child.
    pub fn inventory(&self) -> Vec<InheritedHandle> {
        self.open
            .iter()
            .map(|(&id, handle)| InheritedHandle {
                id,
                number: handle.file.as_fd().as_raw_fd(),
                kind: handle.kind,
                guest_created: handle.guest_created,
            })
            .collect()
    }

    /// Rebuilds a deputy's table of open files in a forked child. Takes ownership of the inherited
    /// descriptors listed in `inventory`.
    pub fn from_inventory(inventory: &[InheritedHandle]) -> Self {
        let open = inventory
            .iter()
            .map(
                |&InheritedHandle {
                     id,
                     number,
                     kind,
                     guest_created,
                 }| {
                    let file = Arc::new(process::adopt(number));
                    (
                        id,
                        Handle {
                            file,
                            kind,
                            guest_created,
                            pending_error: Arc::default(),
                        },
                    )
                },
            )
            .collect();

        Self {
            open,
            ..Self::default()
        }
    }
}

/// Positions a file that was just opened. At the wrong offset, the guest would overwrite other data.
pub(crate) fn set_offset(file: &OwnedFd, offset: i64) -> Result<(), Errno> {
    if offset <= 0 {
        return Ok(());
    }

    match rustix::fs::seek(file, rustix::fs::SeekFrom::Start(offset as u64)) {
        Ok(_) | Err(rustix::io::Errno::SPIPE) => Ok(()),
        Err(errno) => Err(Errno::from(errno)),
    }
}

//! Reaches a watched file through the inode tables of the nodes that cache it.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_abi::fuse::Attributes;

use super::State;
use super::event::Key;
use crate::chain::NameMap;

/// Provides descriptors and attributes for the inodes that one node caches. Home's cache invalidation code
/// uses this interface.
pub trait InodeAccess: Send + Sync {
    /// Calls `inspect` with the inode's cached `O_PATH` descriptor. Returns false if there is none; never opens
    /// a file.
    fn with_descriptor(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool;

    /// Returns an `O_PATH` descriptor of whatever has the inode's last known name, which may be another file.
    fn open_last_name(&self, _inode: u64) -> Option<OwnedFd> {
        None
    }

    /// Calls `inspect` with an already open read-only descriptor of the inode. Returns false if there is none.
    fn with_reader(&self, inode: u64, inspect: &mut dyn FnMut(BorrowedFd<'_>)) -> bool;

    /// Returns a regular file's current attributes, if available without opening anything.
    fn current_attributes(&self, inode: u64) -> Option<Attributes>;

    /// Returns the inode that was last seen as `name` in `directory`, if it is open or a working directory.
    fn open_child(&self, _directory: u64, _name: &[u8]) -> Option<u64> {
        None
    }

    /// Returns a function that converts the file names in a directory's fanotify events into those that
    /// guests see. Returns `None` if guests see all of the directory's names unchanged.
    fn name_map(&self, _directory: u64) -> Option<NameMap> {
        None
    }
}

/// Lets the callback `ask` search for an open descriptor of the file identified by `key`. Returns true as
/// soon as `ask` does.
///
/// Home has an inode table for each node that watches the file. `ask` is called with each table and the
/// file's ID in that table.
pub(super) fn with_descriptor(
    state: &State,
    key: &Key,
    ask: &mut dyn FnMut(&dyn InodeAccess, u64) -> bool,
) -> bool {
    let Some(record) = state.records.get(key) else {
        return false;
    };
    record.watchers.iter().any(|watcher| {
        let listener = state.listeners.get(&watcher.session);
        let table = listener.and_then(|listener| listener.inodes.upgrade());
        table.is_some_and(|table| ask(&*table, watcher.inode))
    })
}

/// Returns an `O_PATH` descriptor of the file that `key` identifies, if it still has the name under which `table`
/// knows it. An inotify watch identifies no file.
pub(super) fn find_by_name(table: &dyn InodeAccess, inode: u64, key: &Key) -> Option<OwnedFd> {
    let file = key
        .inotify_watch()
        .is_none()
        .then(|| table.open_last_name(inode))??;
    key.identifies(file.as_fd()).then_some(file)
}

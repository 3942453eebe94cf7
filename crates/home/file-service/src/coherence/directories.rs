//! Decides whether a node may cache the entries of a watched directory: all guests must be able to search it, and each name must
//! have only one spelling.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::sync::Arc;

use afield_link::invalidation::Change;
use rustix::fs::{Mode, OFlags, StatxFlags};
use rustix::io::Errno;

use super::inode_access::with_descriptor;
use super::listener::notify_watchers;
use super::{Coherence, Mark, Search, State, Subscription};
use crate::files::proc_path;

/// `FS_CASEFOLD_FL`, the inode flag of a directory with case-insensitive lookups.
const CASEFOLD: u32 = 0x4000_0000;

impl Coherence {
    /// Checks again whether all guests may search a directory whose attributes have changed. The answer
    /// determines whether nodes may cache the directory's entries.
    pub(super) fn recheck_search(&self, state: &mut State, mark: &Arc<Mark>) {
        let before = mark.search();
        mark.invalidate_search();
        let doubts = mark.search_generation();
        // Without a descriptor, the next lookup decides.
        let mut search = Search::Unknown;
        with_descriptor(state, &mark.key, &mut |table, inode| {
            table.with_descriptor(inode, &mut |file| search = self.search_of(file))
        });
        mark.set_search(search, doubts);
        if before == Search::All && search != Search::All {
            // Notify even the session that made the change: cached entries are no longer valid for all
            // guests.
            notify_watchers(state, &mark.key, None, |inode| Change::Attributes { inode });
        }
    }

    /// Determines whether all guests have search permission on a directory.
    fn search_of(&self, directory: BorrowedFd<'_>) -> Search {
        let path = proc_path(directory);
        let all = if self.root {
            rustix::fs::statx(directory, c"", rustix::fs::AtFlags::EMPTY_PATH, StatxFlags::MODE)
                .is_ok_and(|stat| stat.stx_mode & 0o111 == 0o111)
                && matches!(
                    rustix::fs::getxattr_query(&*path, c"system.posix_acl_access"),
                    Err(Errno::NODATA | Errno::OPNOTSUPP)
                )
        } else {
            // All guests run as the agent's user.
            let flags = rustix::fs::AtFlags::EACCESS;
            rustix::fs::accessat(rustix::fs::CWD, &*path, rustix::fs::Access::EXEC_OK, flags).is_ok()
        };
        if all { Search::All } else { Search::Some }
    }
}

impl Subscription {
    /// Returns true if all guests have search permission on a watched directory. Only then may the node reuse
    /// one guest's name lookups for other guests. Always false for a case-insensitive directory. `directory`
    /// is an `O_PATH` descriptor.
    pub fn is_searchable_by_all(&self, mark: &Mark, directory: BorrowedFd<'_>) -> bool {
        if mark.case_insensitive {
            return false;
        }
        if self.coherence.root && !self.has_mixed_credentials() {
            return true;
        }
        if mark.search() == Search::Unknown {
            let doubts = mark.search_generation();
            let search = self.coherence.search_of(directory);
            let _state = self.coherence.lock();
            mark.set_search(search, doubts);
        }
        mark.search() == Search::All
    }
}

/// Returns true if a directory is case-insensitive, or if the test fails. Also returns the open directory
/// if it is encrypted.
pub(super) fn folds_case(directory: BorrowedFd<'_>) -> (bool, Option<OwnedFd>) {
    /// `FS_ENCRYPT_FL`.
    const ENCRYPTED: u32 = 0x800;

    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let open = rustix::fs::open(&*proc_path(directory), flags, Mode::empty());
    match open.and_then(|open| Ok((rustix::fs::ioctl_getflags(&open)?.bits(), open))) {
        Ok((flags, open)) => (flags & CASEFOLD != 0, (flags & ENCRYPTED != 0).then_some(open)),
        // The file system has no such flags.
        Err(Errno::NOTTY | Errno::OPNOTSUPP | Errno::INVAL | Errno::NOSYS) => (false, None),
        Err(_) => (true, None),
    }
}

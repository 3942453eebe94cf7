//! Notices that a file has lost a name when it turns up under another.
//!
//! If another process has just made the same `rename`, a node's kernel finds one file under the source and the target. It takes
//! them for hard links and reports success, so both processes have claimed the file. No event announces that on a shared file system,
//! or in a directory that is not cached. The reply to a lookup therefore counts the lost names, and the node repeats such a call.

use std::collections::VecDeque;
use std::ffi::{CStr, CString};

use afield_link::invalidation::Change;
use rustix::io::Errno;

use super::inodes::{Inode, InodeIdentity};
use super::{CachePolicy, Tree};

/// Each lookup tests all of a file's other names. A node's cache loses the older ones instead.
const NAMES_MAX: usize = 4;

/// The names under which a file was found before its latest, each with its directory's inode ID.
#[derive(Debug, Default)]
pub struct OtherNames {
    names: VecDeque<(u64, CString)>,
    lost: u64,
}

impl OtherNames {
    pub(super) fn insert(&mut self, parent: u64, name: CString) {
        self.names.push_back((parent, name));
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &CStr> {
        self.names.iter().map(|(_, name)| &**name)
    }

    pub(super) fn to_vec(&self) -> Vec<(u64, CString)> {
        self.names.iter().cloned().collect()
    }

    pub(super) fn remove(&mut self, place: (u64, &CStr)) {
        self.names.retain(|(parent, name)| (*parent, &**name) != place);
    }
}

/// Invalidates the names that `inode` has lost, and returns how many it has lost so far. Call after finding it.
pub(super) fn check(tree: &Tree, cache: &CachePolicy, inode: &Inode) -> u64 {
    let names = inode.other_names.lock().names.clone();
    for (age, (parent, name)) in names.iter().rev().enumerate() {
        let stat = (tree.descriptor(*parent)).and_then(|it| tree.layers().stat_entry(&it.entry(name)));
        let is_lost = match stat {
            Ok(stat) => InodeIdentity::of(&stat) != inode.identity,
            Err(errno) => matches!(errno, Errno::NOENT | Errno::STALE),
        };
        if !is_lost && age < NAMES_MAX {
            continue;
        }

        let is_shared = tree.inodes.get(*parent).is_ok_and(|it| it.is_shared());
        if let Some(session) = cache.coherence().filter(|_| is_shared) {
            let (directory, name) = (*parent, name.to_bytes());
            session.notify_other(&*tree.inodes, Change::Name { directory, name });
        }
        let mut others = inode.other_names.lock();
        others.remove((*parent, name));
        others.lost += u64::from(is_lost);
    }
    inode.other_names.lock().lost
}

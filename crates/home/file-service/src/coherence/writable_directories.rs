//! Tracks the directories that nodes have cached as writable.
//!
//! Every change to a directory's write permission raises a fanotify event, except setting `FS_IMMUTABLE_FL`
//! with `chattr`. Home therefore polls that flag before each message to the node.

use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_linux::Limit;
use rustix::fs::{AtFlags, StatxAttributes, StatxFlags};

use crate::files::PathDescriptor;

/// Maximum number of directories that one node may cache as writable.
///
/// The limit is small because home must poll each such directory before every message to the node. Without
/// polling, home would miss `chattr +i`, which raises no fanotify event.
const DIRECTORIES_MAX: Limit = Limit::new(4, 1);

/// Minimum time for which a directory keeps its place. An eviction also invalidates the directory's entries, so
/// a program that checks more directories in turn would otherwise lose all of those again and again.
const TENURE_MIN: Duration = Duration::from_secs(30);

/// The directories that one node caches as writable, by inode ID, oldest first.
#[derive(Debug, Default)]
pub struct WritableDirectories(Vec<(u64, Arc<PathDescriptor>, Instant)>);

impl WritableDirectories {
    /// Records that the node caches write permission for a directory, unless the directory is immutable. At
    /// most `DIRECTORIES_MAX` directories are recorded. Beyond that, this evicts the oldest one and returns
    /// its inode ID, or records nothing if that one is recent too.
    pub fn add(&mut self, inode: u64, directory: Arc<PathDescriptor>) -> Option<u64> {
        self.forget(inode);
        let is_full = self.0.len() == DIRECTORIES_MAX.get() && self.0[0].2.elapsed() < TENURE_MIN;
        if is_full || is_immutable(&*directory) {
            return None;
        }
        self.0.push((inode, directory, Instant::now()));
        (self.0.len() > DIRECTORIES_MAX.get()).then(|| self.0.remove(0).0)
    }

    /// Returns true if the node may cache write permission for this directory. The argument `inode` is the
    /// directory's FUSE inode ID.
    pub fn has(&self, inode: u64) -> bool {
        self.0.iter().any(|(known, ..)| *known == inode)
    }

    /// Stops polling the immutable flag of the directory with ID `inode`. Home polls that flag only
    /// while a node caches write permission for the directory.
    pub fn forget(&mut self, inode: u64) {
        self.0.retain(|(known, ..)| *known != inode);
    }

    /// Removes and returns all directories.
    pub fn take_all(&mut self) -> Vec<u64> {
        self.0.drain(..).map(|(inode, ..)| inode).collect()
    }

    /// Removes and returns the directories that have become immutable.
    pub fn take_immutable(&mut self) -> Vec<u64> {
        let closed = self
            .0
            .extract_if(.., |(_, directory, _)| is_immutable(&**directory));
        closed.map(|(inode, ..)| inode).collect()
    }
}

/// Returns true if a directory is immutable or `statx` fails.
fn is_immutable(directory: impl AsFd) -> bool {
    let stat = rustix::fs::statx(directory, c"", AtFlags::EMPTY_PATH, StatxFlags::empty());
    stat.map_or(true, |stat| {
        stat.stx_attributes.contains(StatxAttributes::IMMUTABLE)
    })
}

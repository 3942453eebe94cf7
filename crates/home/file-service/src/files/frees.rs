//! Lets a guest reuse the disk space of a file that it has removed.
//!
//! Home keeps a removed file open until the node's kernel releases and forgets it. That kernel reports both in the background, so
//! the guest's next write can overtake them. Where space is scarce, home executes those reports in order, and repeats a request that
//! has failed for lack of space once they have come. If several requests fail at once, only the first waits.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_sync::Mutex;

use super::inodes::{Inode, PathDescriptor, stat_descriptor};

/// After this time, a removed file is taken to be in use by a guest.
const WAIT_MAX: Duration = Duration::from_secs(3);
const WAIT_INTERVAL: Duration = Duration::from_millis(2);

/// Maximum number of removed files that are remembered. The node has long forgotten earlier ones.
const FILES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Frees {
    is_scarce: AtomicBool,
    removed: Mutex<VecDeque<Weak<PathDescriptor>>>,
}

impl Frees {
    /// Records that a guest has removed a name of `inode` where space is scarce.
    pub(super) fn note(&self, inode: &Inode) {
        self.is_scarce.store(true, Ordering::Release);

        let is_removed = |file: &Arc<_>| stat_descriptor(&**file).is_ok_and(|stat| stat.stx_nlink == 0);
        if let Some(file) = inode.resident().filter(is_removed) {
            let mut removed = self.removed.lock();
            removed.truncate(FILES_MAX - 1);
            removed.push_front(Arc::downgrade(&file));
        }
    }

    /// Returns whether `RELEASE` and `FORGET` must be executed in the order of their arrival.
    pub(super) fn needs_order(&self) -> bool {
        self.is_scarce.load(Ordering::Acquire)
    }

    /// Waits until the removed files are freed. Returns whether there were any.
    pub(super) fn settle(&self) -> bool {
        let (removed, begun) = (std::mem::take(&mut *self.removed.lock()), Instant::now());

        // Freeing blocks takes time, so this thread keeps the last reference, and closes the file itself.
        for file in removed.iter().filter_map(Weak::upgrade) {
            while Arc::strong_count(&file) > 1 && begun.elapsed() < WAIT_MAX {
                std::thread::sleep(WAIT_INTERVAL);
            }
        }
        !removed.is_empty()
    }
}

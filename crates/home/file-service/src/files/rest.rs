//! Closes all descriptors while a node has no guests, so that home's file systems can be unmounted and removed files freed.
//!
//! The node keeps its caches and handles, and the marks keep reporting changes. A descriptor that may not normally be evicted is opened
//! again before the next guest starts. If its name no longer leads to the file, the node's copy is invalidated instead.

use std::sync::{Arc, Weak};

use afield_link::invalidation::Change;

use super::FileService;
use super::inodes::Inode;

/// The files that [`FileService::wake`] has to open again.
#[derive(Debug, Default)]
pub struct ReleasedFiles {
    /// The inodes that the node can use without looking up a name.
    inodes: Vec<Weak<Inode>>,
    /// The IDs of the directories that the node caches as writable.
    writable: Vec<u64>,
}

impl FileService {
    /// Call only while the node has no guests. Returns `None` if it has yet to return a delegation or to close a file.
    pub fn rest(&self) -> Option<ReleasedFiles> {
        let coherence = self.cache.coherence();
        // Other nodes could wait for a delegation.
        if coherence.is_some_and(|it| !it.holder.recall_all()) || !self.open_files.suspend_all() {
            return None;
        }

        Some(self.release())
    }

    /// Like [`rest`](Self::rest) for a node that is out of reach. The files that it has not closed stay open.
    pub fn release(&self) -> ReleasedFiles {
        self.open_files.suspend_all();
        self.deferral.collisions.late.retries.clear();
        ReleasedFiles {
            writable: self.cache.coherence().map(|it| it.rest()).unwrap_or_default(),
            inodes: self.tree.inodes.close_all(),
        }
    }

    /// Closes the descriptors that remain when a session has ended.
    pub fn close(&self) {
        self.names.spares.clear();
        self.deferral.collisions.late.retries.clear();
        self.deferral.sources.take_back(u64::MAX);
        self.release();
    }

    /// Call before the first guest after a [`rest`](Self::rest) or [`release`](Self::release).
    pub fn wake(&self, released: ReleasedFiles) {
        for inode in released.inodes.iter().filter_map(Weak::upgrade) {
            if let Err(errno) = self.tree.descriptor_of(&inode) {
                tracing::debug!(inode.id, "a file has gone during a rest: {errno}");
                self.withdraw(&inode);
            }
        }

        let Some(coherence) = self.cache.coherence() else {
            return;
        };
        for inode in released.writable {
            let directory = self.tree.descriptor(inode);
            if !directory.is_ok_and(|directory| coherence.track_writable(inode, directory)) {
                coherence.notify_other(&*self.tree.inodes, Change::Attributes { inode });
            }
        }
        coherence.wake();
    }

    /// Makes the node drop its handles of `inode`, and look up its other links again.
    fn withdraw(&self, inode: &Arc<Inode>) {
        let Some(coherence) = self.cache.coherence() else {
            return;
        };
        self.cache.invalidate(inode.id);

        let names = inode.other_names.lock().to_vec();
        for (directory, name) in &names {
            let (directory, name) = (*directory, name.to_bytes());
            coherence.notify_other(&*self.tree.inodes, Change::Name { directory, name });
        }
    }
}

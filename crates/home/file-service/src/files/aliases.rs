//! Aliases: temporary names for unlinked files. A migrating process may have such files mapped, and its new
//! node needs a name to open each one.
//!
//! An alias is [`ALIAS_PREFIX`] followed by a FUSE inode ID. It can be looked up in any directory, but
//! appears in no listing.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use afield_link::sharing::ALIAS_PREFIX;
use afield_sync::{Mutex, MutexGuard};

use super::inodes::{Inode, InodeIdentity, Pin};
use super::{CachePolicy, Tree};
use crate::chain::host_file;

/// The unlinked inodes that a node can look up under a temporary name during a move.
#[derive(Debug)]
pub struct Aliases {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    pins: Mutex<Vec<Pin>>,
}

impl Aliases {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            pins: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Pin>> {
        self.pins.lock()
    }

    pub(super) fn find(&self, name: &CStr) -> Option<Arc<Inode>> {
        let id: u64 = name.to_str().ok()?.strip_prefix(ALIAS_PREFIX)?.parse().ok()?;
        self.lock()
            .iter()
            .find(|pin| pin.0.id == id)
            .map(|pin| Arc::clone(&pin.0))
    }

    /// Gives an unlinked file a temporary name, so that the node can look it up. `file` is an `O_PATH`
    /// descriptor. Returns the file's FUSE inode ID; the name is a fixed prefix followed by that ID.
    ///
    /// # Errors
    ///
    /// Fails if `statx` on the file fails.
    pub fn add_alias(&self, file: OwnedFd) -> std::io::Result<u64> {
        let file = self.tree.stored_in(&file).unwrap_or_else(|| host_file(file));
        let inode = self.tree.enter(
            InodeIdentity::of(&self.tree.layers().stat(&file)?),
            file.as_fd(),
            None,
        );
        self.lock().push(inode.pin());
        self.tree.inodes.unlinked(&inode);
        self.tree.inodes.cache_descriptor(&inode, file);
        Ok(inode.id)
    }

    /// Releases the temporary name that one call of [`add_alias`](Self::add_alias) gave to an unlinked file.
    pub fn remove_alias(&self, id: u64) {
        let mut pins = self.lock();
        if let Some(index) = pins.iter().position(|pin| pin.0.id == id) {
            let pin = pins.swap_remove(index);
            drop(pins);
            drop(pin);
            self.cache.forget_inode(id, 1);
        }
    }
}

//! Aliases: temporary names for unlinked files. A migrating process may have such files mapped, and its new
//! node needs a name to open each one.
//!
//! An alias is [`ALIAS_PREFIX`] followed by a FUSE inode ID. It can be looked up in any directory, but
//! appears in no listing.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use afield_link::sharing::ALIAS_PREFIX;

use super::FileService;
use super::inodes::{Identity, Inode, Pin};
use crate::chain::host_file;

/// The unlinked inodes that a node can look up under a temporary name during a migration. Each entry keeps
/// its inode's descriptor open.
#[derive(Debug, Default)]
pub(super) struct Aliases(Mutex<Vec<Pin>>);

impl Aliases {
    fn lock(&self) -> MutexGuard<'_, Vec<Pin>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn find(&self, name: &CStr) -> Option<Arc<Inode>> {
        let id: u64 = name.to_str().ok()?.strip_prefix(ALIAS_PREFIX)?.parse().ok()?;
        self.lock()
            .iter()
            .find(|pin| pin.0.id == id)
            .map(|pin| Arc::clone(&pin.0))
    }
}

impl FileService {
    /// Gives an unlinked file a temporary name, so that the node can look it up. `file` is an `O_PATH`
    /// descriptor. Returns the file's FUSE inode ID; the name is a fixed prefix followed by that ID.
    ///
    /// # Errors
    ///
    /// Fails if `statx` on the file fails.
    pub fn add_alias(&self, file: OwnedFd) -> std::io::Result<u64> {
        let file = self.stored_in(&file).unwrap_or_else(|| host_file(file));
        let node = self.inodes.enter(Identity::of(&self.layers().stat(&file)?), None);
        self.aliases.lock().push(node.pin());
        self.inodes.unlinked(&node);
        self.inodes.cache_descriptor(&node, file);
        Ok(node.id)
    }

    /// Releases the temporary name that one call of [`add_alias`](Self::add_alias) gave to an unlinked file.
    pub fn remove_alias(&self, id: u64) {
        let mut pins = self.aliases.lock();
        if let Some(index) = pins.iter().position(|pin| pin.0.id == id) {
            pins.swap_remove(index);
            drop(pins);
            self.forget_inode(id, 1);
        }
    }

    /// Returns an `O_PATH` descriptor of a regular file that the node is using. `device` is the device number
    /// at home, and `inode_shown` is the inode number as guests see it.
    pub fn find_in_use(&self, device: u64, inode_shown: u64) -> Option<OwnedFd> {
        // The translation is its own inverse.
        let inode = self.inode_shown(device, inode_shown);
        let device = u64::from(rustix::fs::major(device)) << 32 | u64::from(rustix::fs::minor(device));
        let nodes = self.inodes.with_number(device, inode);
        nodes.into_iter().find_map(|id| self.cached_path_descriptor(id))
    }
}

//! Temporary names for removed files, by which the target of a move opens what a process has mapped.
//!
//! An alias is [`ALIAS_PREFIX`] and an inode's id. It is valid in every directory and listed in none.

use std::ffi::CStr;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use afield_link::sharing::ALIAS_PREFIX;

use super::FileService;
use super::inodes::{Identity, Inode, Pin, stat_descriptor};

/// One pin for each alias that has been added and not removed.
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
    /// Adds an alias for an `O_PATH` descriptor and returns the id in its name.
    ///
    /// # Errors
    /// If the file's status cannot be read.
    pub fn add_alias(&self, file: OwnedFd) -> std::io::Result<u64> {
        let node = self.inodes.enter(Identity::of(&stat_descriptor(&file)?), None);
        self.aliases.lock().push(node.pin());
        self.inodes.unlinked(&node);
        self.inodes.cache_descriptor(&node, file);
        Ok(node.id)
    }

    /// Undoes one [`add_alias`](Self::add_alias).
    pub fn remove_alias(&self, id: u64) {
        let mut pins = self.aliases.lock();
        if let Some(index) = pins.iter().position(|pin| pin.0.id == id) {
            pins.swap_remove(index);
            drop(pins);
            self.forget_inode(id, 1);
        }
    }

    /// An `O_PATH` descriptor of a file that is in use, by home's device number and the inode number that guests see.
    pub fn find_in_use(&self, device: u64, inode_shown: u64) -> Option<OwnedFd> {
        // The translation is its own inverse.
        let inode = self.inode_shown(device, inode_shown);
        let device = u64::from(rustix::fs::major(device)) << 32 | u64::from(rustix::fs::minor(device));
        let nodes = self.inodes.with_number(device, inode);
        nodes.into_iter().find_map(|id| self.cached_path_descriptor(id))
    }
}

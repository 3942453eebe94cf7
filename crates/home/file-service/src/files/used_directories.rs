//! Keeps the descriptors of the directories that a node's processes are in or have open. A directory that has moved cannot be
//! reopened by name.

use std::collections::HashMap;
use std::sync::Arc;

use afield_linux::Pid;
use afield_sync::Mutex;
use rustix::io::Errno;

use super::Tree;
use super::inodes::{Inode, Pin};

/// Maximum number of pins: those of a complete report, and as many additions.
const PINS_MAX: usize = 2 * afield_link::control::USED_DIRECTORIES_MAX;

#[derive(Debug)]
pub struct UsedDirectories {
    tree: Arc<Tree>,
    pins: Mutex<HashMap<u64, Pin>>,
}

impl UsedDirectories {
    pub(super) fn new(tree: &Arc<Tree>) -> Self {
        Self {
            tree: Arc::clone(tree),
            pins: Mutex::default(),
        }
    }

    /// Pins `directories`, and releases all others if the list `is_complete`. Returns those that have already moved out of reach.
    pub fn update(&self, directories: &[(u64, Pid)], is_complete: bool) -> Vec<(u64, Pid)> {
        let (mut pins, mut lost) = (HashMap::new(), Vec::new());
        let room = match is_complete {
            true => PINS_MAX,
            false => PINS_MAX.saturating_sub(self.pins.lock().len()),
        };
        for &(id, user) in directories.iter().take(room) {
            let Some(inode) = self.tree.inodes.get(id).ok().filter(|it| it.is_directory()) else {
                continue;
            };
            match self.pin(&inode) {
                Ok(pin) => pins.extend(pin.map(|pin| (id, pin))),
                Err(Errno::STALE) if still_exists(&inode) => lost.push((id, user)),
                Err(errno) => tracing::debug!(id, "cannot open a directory that a guest uses: {errno}"),
            }
        }

        // Dropping a pin takes a lock.
        let mut held = self.pins.lock();
        let released = match is_complete {
            true => Vec::from_iter(std::mem::replace(&mut *held, pins).into_values()),
            false => Vec::from_iter(pins.into_iter().filter_map(|(id, pin)| held.insert(id, pin))),
        };
        drop(held);
        drop(released);
        lost
    }

    /// Returns `None` if the agent cannot spare another descriptor.
    fn pin(&self, inode: &Arc<Inode>) -> Result<Option<Pin>, Errno> {
        if !inode.is_open() && self.tree.inodes.budget.was_near_limit() {
            return Ok(None);
        }

        let pin = inode.pin();
        let descriptor = self.tree.descriptor_of(inode)?;
        self.tree.inodes.restore(inode, &descriptor);
        Ok(Some(pin))
    }
}

/// The removal of a directory without a descriptor ends its mark.
fn still_exists(directory: &Inode) -> bool {
    directory
        .mark()
        .is_some_and(|mark| mark.is_alive() && mark.kernel_file.is_none())
}

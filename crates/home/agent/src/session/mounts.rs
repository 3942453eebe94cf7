//! The mount points of home that a node knows about.

use std::sync::Mutex;

use afield_export::mounts::MountSnapshot;
use afield_home_sys::thread::lock;

/// The mount table as it was last sent to the node.
#[derive(Debug)]
pub struct AnnouncedMounts(Mutex<MountSnapshot>);

impl AnnouncedMounts {
    /// Creates the record of the mounts that the node knows, from the mount table sent in the handshake.
    pub fn new(mounts: MountSnapshot) -> Self {
        Self(Mutex::new(mounts))
    }

    /// Calls `announce` to send home's mounts to the node if they have changed. The lock is held during the
    /// call, so that updates keep their order and no job start overtakes one.
    pub fn update<E>(&self, announce: impl FnOnce(&MountSnapshot) -> Result<(), E>) -> Result<(), E> {
        let mut mounts = lock(&self.0);
        if mounts.poll_changes() {
            announce(&mounts)?;
        }
        Ok(())
    }
}

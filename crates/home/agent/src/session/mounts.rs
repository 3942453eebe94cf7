//! The mount points of home that a node knows about.

use std::sync::Mutex;

use afield_export::mounts::MountSnapshot;
use afield_home_sys::thread::lock;

/// The mount table as it was last sent to the node.
#[derive(Debug)]
pub struct AnnouncedMounts(Mutex<MountSnapshot>);

impl AnnouncedMounts {
    /// Starts with the table that was sent in the handshake.
    pub fn new(mounts: MountSnapshot) -> Self {
        Self(Mutex::new(mounts))
    }

    /// Calls `announce` if home's mounts have changed. The lock is held during the call, so that
    /// announcements keep their order and no job starts ahead of one.
    pub fn update<E>(&self, announce: impl FnOnce(&MountSnapshot) -> Result<(), E>) -> Result<(), E> {
        let mut mounts = lock(&self.0);
        if mounts.poll_changes() {
            announce(&mounts)?;
        }
        Ok(())
    }
}

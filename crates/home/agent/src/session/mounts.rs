//! The mount points of home that a node knows about.

use std::sync::Mutex;

use afield_export::mounts::MountSnapshot;
use afield_home_sys::thread::lock;

/// The mount table as it was last sent to the node.
#[derive(Debug)]
pub struct AnnouncedMounts(Mutex<MountSnapshot>);

impl AnnouncedMounts {
    /// Starts tracking which of home's mounts a node knows about. `mounts` is the mount table that home sent
    /// when it connected.
    pub fn new(mounts: MountSnapshot) -> Self {
        Self(Mutex::new(mounts))
    }

    /// Calls `announce` to send home's mount table to the node, if the table has changed. Other callers block
    /// meanwhile, so updates stay in order and a request to start a job cannot overtake one.
    pub fn update<E>(&self, announce: impl FnOnce(&MountSnapshot) -> Result<(), E>) -> Result<(), E> {
        let mut mounts = lock(&self.0);
        if mounts.poll_changes() {
            announce(&mounts)?;
        }
        Ok(())
    }
}

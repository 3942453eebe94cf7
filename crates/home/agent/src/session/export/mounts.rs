//! Keeps a node informed of home's mount points.

use std::sync::Arc;

use afield_dial::mounts::MountSnapshot;
use afield_file_service::files::FileService;
use afield_sync::{Mutex, rank};

use crate::session::error::SessionError;
use crate::session::link::NodeCalls;

#[derive(Debug)]
pub(crate) struct Mounts {
    /// The mount table that the node has.
    announced: Mutex<MountSnapshot, rank::SessionTask>,
    /// The number of file systems that the node can show as separate devices.
    file_systems: u32,
    files: Arc<FileService>,
}

impl Mounts {
    /// `announced` is the table that the node got in the handshake.
    pub(crate) fn new(announced: MountSnapshot, file_systems: u32, files: &Arc<FileService>) -> Self {
        update(files, &announced, file_systems);
        Self {
            announced: Mutex::new(announced),
            file_systems,
            files: Arc::clone(files),
        }
    }

    /// Sends home's mount points to the node if they have changed.
    pub(crate) fn announce(&self, node: &NodeCalls) -> Result<(), SessionError> {
        // The lock keeps updates in order, and keeps the start of a job from overtaking one.
        let mut mounts = self.announced.lock();
        if mounts.poll_changes() {
            update(&self.files, &mounts, self.file_systems);
            node.mounts(mounts.points())?;
        }
        Ok(())
    }
}

fn update(files: &FileService, mounts: &MountSnapshot, count: u32) {
    let (devices, early) = (mounts.separate_devices(count), mounts.early_mounts(count));
    files.tree.update_mounts(devices, early, mounts.names());
}

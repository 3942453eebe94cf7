//! The files that a deputy holds open for its guest, and their readiness.

use std::os::fd::AsFd;

use afield_link::wire::NODE_HANDLE;
use afield_proto::messages::FromDeputy;
use afield_sync::{Mutex, MutexGuard};

use crate::handles::{Handle, Handles};
use crate::readiness::Readiness;

#[derive(Debug)]
pub(crate) struct OpenFiles {
    handles: Mutex<Handles>,
    pub readiness: Readiness,
}

impl OpenFiles {
    pub fn new(handles: Handles) -> Self {
        Self {
            handles: Mutex::new(handles),
            readiness: Readiness::default(),
        }
    }

    /// Locks the table. The holder must not send to the agent.
    pub fn lock(&self) -> MutexGuard<'_, Handles> {
        self.handles.lock()
    }

    pub fn get(&self, handle: u64) -> Option<Handle> {
        self.lock().get(handle)
    }

    /// Returns whether `handle` is a valid id for a newly opened file. The node chooses the id, which must be
    /// unused and in the node's range.
    pub fn is_valid_new_handle(&self, handle: u64) -> bool {
        handle & NODE_HANDLE != 0 && self.get(handle).is_none()
    }

    /// Stops watching a file and removes it. It stays open until operations in progress have finished.
    pub fn close(&self, handle: u64) -> Option<Handle> {
        let closed = self.lock().remove(handle)?;
        self.readiness.forget(handle, closed.file.as_fd());
        Some(closed)
    }

    /// Dequeues the pending readiness events.
    pub fn take_events(&self) -> Vec<FromDeputy> {
        self.readiness
            .take(|handle| self.get(handle).map(|open| open.file))
    }
}

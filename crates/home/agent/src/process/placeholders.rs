//! Blocks a guest's migration while descriptors from another guest may be in flight to it.
//!
//! Some descriptors exist only on the node. When a guest passes one through a socket at home, an empty memfd
//! travels in its place. A receiver that had left the node would get only the memfd.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_link::message;
use afield_link::migration::Refusal;
use afield_link::wire::{Inherited, WireError};
use afield_linux::Pid;
use afield_linux::proc::Census;

/// Tracks whether sockets at home may hold placeholder descriptors. Some descriptors exist only on the node.
/// When a guest passes one through a socket at home, an empty memfd travels in its place.
#[derive(Debug, Default)]
pub(crate) struct Placeholders {
    were_sent: AtomicBool,
}

impl Placeholders {
    /// Records whether the outgoing socket messages in `data` pass a node-local descriptor. Such a descriptor
    /// stays on the node, and an empty memfd travels through home's socket in its place.
    pub(crate) fn note(&self, data: &[u8]) -> Result<(), WireError> {
        let (_, objects) = message::decode_outgoing(data)?;
        if objects
            .iter()
            .any(|object| matches!(object, Inherited::InFlight(_)))
        {
            self.were_sent.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Refuses to migrate a stopped guest while `SCM_RIGHTS` descriptors are queued in its sockets. One of
    /// them may stand for an object that exists only on the current node, and the kernel does not show which
    /// descriptors are queued.
    ///
    /// The check is skipped if no guest has sent such an object.
    pub(crate) fn check(&self, pid: Pid) -> Result<(), Refusal> {
        if !self.were_sent.load(Ordering::Acquire) {
            return Ok(());
        }
        match has_unreceived_descriptors(pid)? {
            true => Err(Refusal::temporary(
                "descriptors that its node may hold are queued in one of its sockets; it can move when it has received them",
            )),
            false => Ok(()),
        }
    }
}

/// Returns whether any socket of a process has `SCM_RIGHTS` descriptors queued.
pub(crate) fn has_unreceived_descriptors(pid: Pid) -> io::Result<bool> {
    let census = Census::of([(pid, pid)]);
    census
        .doubt(|_| false)
        .map_or(Ok(census.in_transit().is_some()), |doubt| {
            Err(io::Error::other(doubt))
        })
}

//! Descriptors that are on their way from one guest to another, and keep the receiver from moving.
//!
//! The node keeps such a descriptor, and only a stand-in travels through home's socket. Received anywhere else, a stand-in is an empty memory file.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_link::message::{self, Passed};
use afield_link::moving::Refusal;
use afield_link::wire::WireError;

/// Whether stand-ins of a session may wait in sockets.
#[derive(Debug, Default)]
pub(super) struct StandIns {
    were_sent: AtomicBool,
}

impl StandIns {
    /// A guest sends these messages.
    pub(super) fn note(&self, data: &[u8]) -> Result<(), WireError> {
        let (_, objects) = message::decode_outgoing(data)?;
        if objects.iter().any(|object| matches!(object, Passed::InFlight(_))) {
            self.were_sent.store(true, Ordering::Release);
        }
        Ok(())
    }

    /// Refuses to move a stopped guest that may still receive one. The kernel counts the descriptors in a socket, but does not show what they are.
    pub(super) fn check(&self, pid: u32) -> Result<(), Refusal> {
        if !self.were_sent.load(Ordering::Acquire) {
            return Ok(());
        }
        match has_unreceived_descriptors(pid) {
            true => Err(Refusal::temporary(
                "descriptors that its node may hold are queued in one of its sockets; it can move when it has received them",
            )),
            false => Ok(()),
        }
    }
}

/// Whether descriptors wait in a socket of a process.
pub(super) fn has_unreceived_descriptors(pid: u32) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fdinfo")).into_iter().flatten();
    let has_descriptors = |text: String| {
        let count = text.lines().find_map(|line| line.strip_prefix("scm_fds:"));
        count.is_some_and(|count| count.trim() != "0")
    };
    let mut texts = files.filter_map(|file| fs::read_to_string(file.ok()?.path()).ok());
    texts.any(has_descriptors)
}

//! Queues the memory of guests that leave the node, until their migration reads it.

use std::collections::{HashMap, VecDeque};

use afield_link::migration::CHUNKS_IN_FLIGHT_MAX;
use afield_linux::Pid;
use afield_sync::Mutex;

use crate::session::error::SessionError;

/// Memory chunks received from a node and not yet consumed, by pid.
#[derive(Debug, Default)]
pub(crate) struct ReceivedChunks(pub(crate) Mutex<HashMap<Pid, VecDeque<Vec<u8>>>>);

impl ReceivedChunks {
    /// Queues a chunk of the memory of migrating process `pid`, received from its node. Discards the chunk if
    /// the migration was aborted.
    pub(crate) fn push(&self, pid: u64, piece: Vec<u8>) -> Result<(), SessionError> {
        let mut memories = self.0.lock();
        let wanted = u32::try_from(pid)
            .ok()
            .and_then(|pid| memories.get_mut(&Pid::new(pid)));
        match wanted {
            Some(pieces) if pieces.len() >= CHUNKS_IN_FLIGHT_MAX => Err(SessionError::Violation(format!(
                "received more memory of process {pid} than requested"
            ))),
            Some(pieces) => {
                pieces.push_back(piece);
                Ok(())
            }
            None => Ok(()),
        }
    }
}

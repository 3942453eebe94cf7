//! Transfers the memory of migrating processes from and to nodes.
//!
//! Pages are sent in [dedicated frames](Kind::Memory). Small RPCs, ordered with those frames, provide flow
//! control and report errors.

use std::collections::VecDeque;

use afield_link::frame::Kind;
use afield_link::migration::{CHUNKS_IN_FLIGHT_MAX, FRAME_BYTES_MAX};
use afield_linux::Pid;

use super::waiting::{Answer, Waiter};
use super::{MoveError, flatten_reply};
use crate::session::Session;
use crate::session::link::sent_pages::PageSender;

/// Number of frames of a migrating process's memory that home sends to a node before asking for an
/// acknowledgement.
const GROUP: usize = 8;

/// Reads a migrating guest's memory from its source node, chunk by chunk.
pub(super) struct MemoryReader<'a> {
    session: &'a Session,
    pid: Pid,
    /// Outstanding RPCs that each ask the node for a chunk of the guest's memory. The node first sends the
    /// chunk in a separate message, and then replies with the chunk's length.
    pending: VecDeque<Answer<u32>>,
}

impl<'a> MemoryReader<'a> {
    pub(super) fn new(session: &'a Session, pid: Pid) -> Self {
        session.link.memory().0.lock().insert(pid, VecDeque::new());
        Self {
            session,
            pid,
            pending: VecDeque::new(),
        }
    }

    /// Returns the next memory chunk, or `None` after the last.
    pub(super) fn next(&mut self) -> Result<Option<Vec<u8>>, MoveError> {
        let (session, pid) = (self.session, self.pid);
        while self.pending.len() < CHUNKS_IN_FLIGHT_MAX {
            let asked = session.link.node().begin_pages(pid);
            self.pending
                .push_back(asked.map_err(|error| MoveError::link(session.link.name(), error))?);
        }
        let Some(answer) = self.pending.pop_front() else {
            return Ok(None);
        };

        let length = flatten_reply(session.link.name(), answer.wait())?;
        if length == 0 {
            // Drain the other outstanding requests, which return no data either.
            for answer in self.pending.drain(..) {
                flatten_reply(session.link.name(), answer.wait())?;
            }
            return Ok(None);
        }

        let piece = session
            .link
            .memory()
            .0
            .lock()
            .get_mut(&pid)
            .and_then(VecDeque::pop_front);
        match piece {
            Some(piece) if piece.len() == length as usize => Ok(Some(piece)),
            _ => Err(MoveError::MissingMemory(session.link.name().to_owned())),
        }
    }
}

impl Drop for MemoryReader<'_> {
    fn drop(&mut self) {
        self.session.link.memory().0.lock().remove(&self.pid);
    }
}

/// Writes a migrating guest's memory to its target node.
pub(super) struct MemoryWriter<'a> {
    waiter: Waiter<'a>,
    session: &'a Session,
    pid: Pid,
    /// Number of frames sent to the node since home last asked it for an acknowledgement.
    unacknowledged: usize,
    pending: VecDeque<Answer<()>>,
    /// Set if this transfer uses the node's store of pages.
    pub(super) store: Option<PageSender>,
}

impl<'a> MemoryWriter<'a> {
    pub(super) fn new(waiter: Waiter<'a>, pid: Pid) -> Self {
        Self {
            waiter,
            session: waiter.session,
            pid,
            unacknowledged: 0,
            store: None,
            pending: VecDeque::new(),
        }
    }

    /// Sends a memory chunk, blocking if too many are in flight.
    pub(super) fn put(&mut self, piece: &[u8]) -> Result<(), MoveError> {
        let (writer, id) = (self.session.link.writer(), self.pid.into());
        let await_capacity = || self.waiter.capacity(FRAME_BYTES_MAX);
        let is_sent = match &mut self.store {
            Some(store) => store.send(writer, id, piece, await_capacity)?,
            None => {
                await_capacity()?;
                let sent = writer.write_frame(Kind::Memory, id, &[piece]);
                sent.map_err(|error| MoveError::link(self.session.link.name(), error))?;
                true
            }
        };

        self.unacknowledged += usize::from(is_sent);
        if self.unacknowledged == GROUP {
            self.request_ack()?;
        }

        if self.pending.len() == CHUNKS_IN_FLIGHT_MAX / GROUP
            && let Some(first) = self.pending.pop_front()
        {
            self.waiter.reply(Ok(first))?;
        }
        Ok(())
    }

    fn request_ack(&mut self) -> Result<(), MoveError> {
        let asked = self.session.link.node().begin_filled(self.pid);
        self.pending
            .push_back(asked.map_err(|error| MoveError::link(self.session.link.name(), error))?);
        self.unacknowledged = 0;
        Ok(())
    }

    /// Waits until the node has written all chunks into the guest's memory.
    pub(super) fn finish(&mut self) -> Result<(), MoveError> {
        if let Some(store) = &mut self.store {
            self.waiter.capacity(FRAME_BYTES_MAX)?;
            let sent = store.flush(self.session.link.writer(), self.pid.into());
            sent.map_err(|error| MoveError::link(self.session.link.name(), error))?;
        }

        self.request_ack()?;
        for answer in self.pending.drain(..) {
            self.waiter.reply(Ok(answer))?;
        }
        Ok(())
    }
}

//! Sends frames and control messages to deputies.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_link::frame::Kind;
use afield_linux::Pid;
use afield_proto::messages::ToDeputy;
use afield_sync::Mutex;

use super::deputy_table::DeputyTable;
use super::poller::Poller;
use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;

/// The sending side of the channels to one session's deputies. Nothing blocks: the event loop sends what a socket
/// cannot take at once.
#[derive(Debug, Clone)]
pub(crate) struct Channels {
    poller: Arc<Poller>,
    deputies: Arc<DeputyTable>,
    /// The deputies with [queued](Self::queue) frames.
    queued: Arc<Mutex<Vec<Arc<DeputyEntry>>>>,
}

impl Channels {
    pub(crate) fn new(poller: &Arc<Poller>, deputies: &Arc<DeputyTable>) -> Self {
        Self {
            poller: Arc::clone(poller),
            deputies: Arc::clone(deputies),
            queued: Arc::default(),
        }
    }

    /// Sends a frame to a deputy, queueing whatever its socket cannot accept yet.
    pub fn deliver(
        &self,
        entry: &DeputyEntry,
        kind: Kind,
        id: u64,
        payload: &[u8],
    ) -> Result<(), SessionError> {
        if !entry.send(kind, id, payload, None)? {
            self.await_writable(entry);
        }
        Ok(())
    }

    /// Queues a frame until the deputy's next one, or until [`send_queued`](Self::send_queued).
    pub(crate) fn queue(
        &self,
        entry: &Arc<DeputyEntry>,
        kind: Kind,
        id: u64,
        payload: &[u8],
    ) -> Result<(), SessionError> {
        entry.queue(kind, id, payload)?;
        self.queued.lock().push(Arc::clone(entry));
        Ok(())
    }

    pub(crate) fn queue_message(
        &self,
        entry: &Arc<DeputyEntry>,
        id: u64,
        message: &ToDeputy,
    ) -> Result<(), SessionError> {
        self.queue(entry, Kind::Control, id, &afield_link::wire::encode(message)?)
    }

    pub(crate) fn send_queued(&self) {
        let queued = std::mem::take(&mut *self.queued.lock());
        for entry in queued {
            // Errors surface as EOF on the channel.
            if matches!(entry.flush(), Ok(false)) {
                self.await_writable(&entry);
            }
        }
    }

    /// Has the event loop send the frames that are queued for a deputy.
    pub(crate) fn await_writable(&self, entry: &DeputyEntry) {
        if let Err(errno) = self.poller.watch_writable(entry, true) {
            tracing::warn!(%entry.pid, "its deputy's frames are delayed: {errno}");
        }
    }

    /// Sends a control message to a deputy.
    pub fn send_message(
        &self,
        entry: &DeputyEntry,
        id: u64,
        message: &ToDeputy,
        descriptor: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        if !entry.send_message(id, message, descriptor)? {
            self.await_writable(entry);
        }
        Ok(())
    }

    /// Sends a deputy a control message that has neither a reply nor a descriptor.
    pub fn tell(&self, entry: &DeputyEntry, message: &ToDeputy) -> Result<(), SessionError> {
        self.send_message(entry, 0, message, None)
    }

    /// Like [`tell`](Self::tell), for a deputy that may have exited.
    pub(crate) fn tell_pid(&self, pid: Pid, message: &ToDeputy) -> Result<(), SessionError> {
        self.deputies
            .get(pid)
            .map_or(Ok(()), |entry| self.tell(&entry, message))
    }
}

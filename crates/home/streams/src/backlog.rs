//! Defers a guest's operations on a socket, pipe, terminal or file until home's kernel has accepted the data
//! of earlier writes to it.

use std::time::Duration;

use afield_link::frame::Kind;
use afield_link::streams::Order;
use afield_link::wire::{self, HandleHeader, HandleOp};
use afield_linux::Errno;
use rustix::net::{Shutdown, sockopt};

use crate::flow::{BUFFERED_BYTES_MAX, Flow};

/// Maximum number of guests' I/O requests on one open file that may wait for earlier writes to complete.
const KEPT_MAX: usize = 4096;

/// Timeout in milliseconds for delivering a closed connection's buffered writes to a peer that is not
/// reading.
const ORPHAN_MS: u32 = 120_000;

/// A guest's request on a socket, pipe, terminal or file, queued until home's kernel has accepted the data of
/// earlier writes to it.
#[derive(Debug, PartialEq, Eq)]
pub struct DeferredFrame {
    pub kind: Kind,
    pub id: u64,
    pub payload: Vec<u8>,
}

/// What the agent does with a guest's request on a socket, pipe, terminal or file: forward it to the deputy,
/// defer it or fail it.
#[derive(Debug, PartialEq, Eq)]
pub enum Disposition {
    /// Forward the guest's I/O request to its deputy without delay.
    Forward,
    /// Forward the guest's request to the deputy, and ask the deputy for the file's descriptor. The agent
    /// needs that descriptor to start read-ahead or write-behind.
    Begin,
    /// The guest's I/O request has been queued until earlier writes and requests on the same open file have
    /// completed.
    Kept,
    /// The guest's I/O request cannot be queued, because the requests that wait for earlier writes have
    /// reached their limit in number or size.
    TooMuch,
    /// Fail the guest's I/O request with this errno, without forwarding it to the deputy.
    Failed(Errno),
    /// The guest called `shutdown` on a socket, but home must first send the data of writes that it has
    /// already accepted. Holds the writes not yet accepted, which the caller must fail.
    Ended(Vec<DeferredFrame>),
}

/// A guest's I/O request on a socket, pipe, terminal or file. The fields determine whether it must wait for
/// earlier writes.
pub struct StreamRequest<'a> {
    pub kind: Kind,
    pub id: u64,
    pub payload: &'a [u8],
    pub order: Order,
    /// True if the guest is asking to read or poll the descriptor.
    pub reads: bool,
    /// True if the guest is asking for a non-blocking read or write.
    pub is_nonblocking: bool,
    /// The `how` argument, if the guest's request is a `shutdown` call.
    pub ends: Shutdown,
}

impl Flow {
    /// Returns true if the guest's request `id` must wait, because this socket, pipe, terminal or file has
    /// unwritten data or earlier queued requests.
    pub fn keeps(&self, id: u64) -> bool {
        let busy = !self.is_drained() || !self.waiting.is_empty() || self.freed.is_some() || self.lags();
        busy && self.freed != Some(id)
    }

    /// Decides whether to defer or fail a guest's I/O request while home has not finished earlier writes to
    /// the same open file. Returns `None` if the request can run without waiting for those writes.
    pub fn hold_up(&mut self, request: &StreamRequest<'_>) -> Option<Disposition> {
        let is_full = !self.is_drained();
        Some(match request.order {
            Order::Unordered if self.lags() || !self.unordered.is_empty() => {
                self.unordered.insert(request.id);
                self.keep(request.kind, request.id, request.payload)
            }
            // Outputs are stricter: file attributes and terminal settings must be ordered after earlier
            // writes.
            Order::Unordered if self.output.is_none() || request.reads => return None,
            // `shutdown` on a non-socket goes to the deputy, which reports the error.
            Order::End if is_full && self.output.is_none() => Disposition::Ended(self.end(request.ends)),
            _ if self.ends && writes(request.kind, request.payload) => Disposition::Failed(Errno::EPIPE),
            _ if is_full && request.is_nonblocking && self.awaited.is_empty() => {
                Disposition::Failed(Errno::EAGAIN)
            }
            _ => self.keep(request.kind, request.id, request.payload),
        })
    }

    /// Queues a guest's I/O request until earlier writes and requests on this open file have completed.
    /// Rejects the request if the queue is full.
    pub fn keep(&mut self, kind: Kind, id: u64, payload: &[u8]) -> Disposition {
        self.waiting_bytes += payload.len();
        if self.waiting_bytes > BUFFERED_BYTES_MAX || self.waiting.len() >= KEPT_MAX {
            // No guest has this much in flight.
            return Disposition::TooMuch;
        }
        let payload = payload.to_vec();
        self.waiting.push_back(DeferredFrame { kind, id, payload });
        Disposition::Kept
    }

    /// Dequeues the oldest of the guests' I/O requests that were waiting for earlier writes to this open
    /// file.
    pub fn free(&mut self) -> Option<DeferredFrame> {
        if let Some(id) = self.freed {
            self.unordered.remove(&id);
        }

        let is_free = |frame: &DeferredFrame| self.is_drained() || self.unordered.contains(&frame.id);
        let index = self.waiting.iter().position(is_free).filter(|_| !self.lags());
        let next = index.and_then(|index| self.waiting.remove(index));
        self.freed = next.as_ref().map(|next| next.id);
        self.waiting_bytes -= next.as_ref().map_or(0, |next| next.payload.len());
        next
    }

    /// Removes and returns the queued I/O requests that match `is_such`. Guests' requests are queued while
    /// earlier writes to this open file are unfinished.
    pub fn dismiss(&mut self, is_such: impl Fn(&DeferredFrame) -> bool) -> Vec<DeferredFrame> {
        let waiting = std::mem::take(&mut self.waiting);
        let (such, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_such);
        self.waiting_bytes = others.iter().map(|waiting| waiting.payload.len()).sum();
        self.waiting = others.into();
        for frame in &such {
            self.unordered.remove(&frame.id);
        }
        such
    }

    /// Handles the last close of a connection that still has buffered writes.
    ///
    /// If `SO_LINGER` is enabled with a zero timeout, discards the writes and returns `true`: the connection
    /// must be reset at once. Otherwise limits the time for delivering the writes, and returns `false`.
    pub fn is_orphaned(&mut self) -> bool {
        if sockopt::socket_linger(&self.file) == Ok(Some(Duration::ZERO)) {
            self.abandon();
            return true;
        }
        // The kernel keeps trying for about as long on orphaned sockets.
        let _ = sockopt::set_tcp_user_timeout(&self.file, ORPHAN_MS);
        false
    }

    /// Handles a guest's `shutdown` of a socket for which home still buffers outgoing data. The write side is
    /// shut down once that data has been written.
    ///
    /// Returns the write requests that home has not yet accepted. The caller must fail them.
    fn end(&mut self, how: Shutdown) -> Vec<DeferredFrame> {
        if how == Shutdown::Both {
            // The connection may already be broken.
            let _ = rustix::net::shutdown(&self.file, Shutdown::Read);
        }
        self.ends = true;
        self.writes = false;
        self.dismiss(|waiting| writes(waiting.kind, &waiting.payload))
    }
}

/// Returns whether a frame is a write or send request.
fn writes(kind: Kind, payload: &[u8]) -> bool {
    kind == Kind::Handle
        && wire::split::<HandleHeader>(payload, "operation").is_ok_and(|(header, _)| {
            matches!(
                HandleOp::from_wire(header.op.get()),
                Some(HandleOp::Write | HandleOp::Send)
            )
        })
}

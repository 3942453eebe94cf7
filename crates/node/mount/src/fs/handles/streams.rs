//! Stream read-ahead and write credit ([`afield_link::streams`]). Reads of data that home has pushed, and
//! writes within home's credit, need no round trip.
//!
//! A stream's cached state is valid until any request about the stream is sent home, because the reply may
//! reflect newer kernel state. A stream thus has either cached state or a request in flight. All messages
//! about one stream are sent in the order in which the operations occurred.
//!
//! A read is served locally if all requested data has arrived, or if home had no more at its last update.
//! After the first sign of a hang-up or error, every write waits for home. The kernel splits a long `write`
//! into several FUSE requests; if a later one fails, the caller gets a short count, and the next call gets
//! the error.

mod flow;

use std::collections::HashMap;
use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use afield_abi::sockets::is_reported_once;
use afield_guests::sys::sockets::{discard, peek};
use afield_link::fd_channel::Connection;
use afield_link::stream::LinkError;
use afield_link::streams::{self, NOT_DIRECT};
use afield_link::wire::{HandleOp, NODE_HANDLE};
use rustix::io::Errno;
use rustix::net::SendFlags;

use self::flow::{BROKEN, DirectSocket, Flow, Parked};
use super::operations::Operation;
use crate::fs::local_home;
use crate::session::{MemoryTask, Shared};

/// Maximum size of one direct read from a socket that home has handed over. The next two constants limit the
/// number and size of pooled read buffers.
const WRITE_BYTES_MAX: usize = 4 << 20;
const BUFFERS_MAX: usize = 4;
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// Maximum number of consecutive socket writes that wait for home just to drain its queue. Once it is
/// drained, the node can write to the socket directly. If this many are not enough, other traffic is keeping
/// home busy.
const SYNC_WRITES_MAX: u32 = 4;

const IN: u32 = libc::POLLIN as u32;
const HUP: u32 = libc::POLLHUP as u32;

/// The read-ahead and write credit state of a session's streams.
#[derive(Debug, Default)]
pub struct Streams {
    flows: Mutex<HashMap<u64, Arc<Flow>>>,
    /// Total number of read-ahead bytes buffered for all streams.
    waiting: Arc<AtomicUsize>,
    /// Pooled buffers for reading from sockets whose descriptors a home on the same machine has passed to the
    /// node.
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// The result of trying to serve a stream read locally.
#[derive(Debug, PartialEq, Eq)]
pub enum Read {
    /// This many bytes were read.
    Some(usize),
    /// No data is available yet.
    WouldBlock,
    /// More data is in flight from home; wait for it and retry.
    InFlight,
    /// The read must be sent to home.
    Forward,
    /// The read failed with this errno.
    Failed(i32),
}

/// Options for a stream read.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions {
    /// Require the full length (`MSG_WAITALL`).
    pub all: bool,
    /// Leave the data in the stream (`MSG_PEEK`).
    pub peek: bool,
}

/// Notifies home that the session does not hold the socket, so that home sends incoming data over the link.
fn report_socket_dropped(shared: &Shared, handle: u64, pid: u32) {
    send_consume(shared, (handle, pid), NOT_DIRECT);
}

/// Notifies home that a guest has consumed `count` read-ahead bytes.
fn consume(shared: &Shared, who: (u64, u32), count: usize) {
    send_consume(shared, who, count as u64);
}

fn send_consume(shared: &Shared, (handle, pid): (u64, u32), argument: u64) {
    let operation = Operation {
        argument,
        ..Operation::new(HandleOp::Consume, handle)
    };
    // If the link is gone, the session is about to end.
    let _ = operation.send(shared, pid, 0);
}

/// Writes as much to a socket as it accepts without blocking.
///
/// # Errors
/// Returns the socket's errno.
fn write_at_once(socket: BorrowedFd<'_>, data: &[u8]) -> Result<usize, i32> {
    match rustix::net::send(socket, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
        Ok(written) => Ok(written),
        // The write is retried at home, which reports `EPIPE` again and raises the signal.
        Err(Errno::AGAIN | Errno::INTR | Errno::PIPE | Errno::NOBUFS) => Ok(0),
        Err(errno) => Err(errno.raw_os_error()),
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Streams {
    fn flow(&self, handle: u64) -> Option<Arc<Flow>> {
        lock(&self.flows).get(&handle).cloned()
    }

    /// Creates the stream state for a descriptor newly opened at home, in case it is a byte stream.
    pub(super) fn opened(&self, handle: u64) {
        let flow = Arc::<Flow>::default();
        lock(&flow.state).ahead.all = Arc::clone(&self.waiting);
        lock(&self.flows).insert(handle, flow);
    }

    /// Stops tracking a stream that has been closed.
    pub(super) fn closed(&self, handle: u64) {
        // No reads can be parked, because a reader keeps the stream open.
        lock(&self.flows).remove(&handle);
    }

    /// Parks a read that found fewer than `size` bytes. Runs `again` once enough data has arrived or no more
    /// is expected.
    pub fn park(&self, shared: &Shared, handle: u64, size: usize, again: MemoryTask) {
        let Some(flow) = self.flow(handle) else {
            return shared.with_memory(again);
        };
        let mut state = lock(&flow.state);
        if !state.expects(size) {
            drop(state);
            return shared.with_memory(again);
        }
        state.parked.push(Parked { size, again });
    }

    /// Stops read-ahead and asynchronous writes for a stream that is passed to another process, and retries
    /// the reads waiting for its data.
    pub fn untrack(&self, shared: &Shared, handle: u64) {
        let flow = lock(&self.flows).remove(&handle);
        if let Some(flow) = flow {
            let _order = lock(&flow.order);
            let mut state = lock(&flow.state);
            state.forget();
            state
                .unpark()
                .into_iter()
                .for_each(|task| shared.with_memory(task));
        }
    }

    /// Invalidates a stream's cached state, then calls `send` to send home the request with frame ID `id`.
    pub fn ask<T>(
        &self,
        shared: &Shared,
        handle: u64,
        id: u64,
        send: impl FnOnce() -> Result<T, i32>,
    ) -> Result<T, i32> {
        let Some(flow) = self.flow(handle) else {
            return send();
        };
        let _order = lock(&flow.order);
        {
            let mut state = lock(&flow.state);
            state.begin(id);
            state
                .unpark()
                .into_iter()
                .for_each(|task| shared.with_memory(task));
        }
        send()
    }

    /// Records the poll events that home reported for a stream outside a regular stream update. They are
    /// ignored while the state from the last update is still valid.
    pub(super) fn record_readiness(&self, handle: u64, ready: u32) {
        if let Some(flow) = self.flow(handle) {
            let mut state = lock(&flow.state);
            if !state.is_valid {
                state.ready = ready;
            }
        }
    }

    /// Returns a stream's cached readiness (`POLL*`), if valid.
    pub(super) fn ready(&self, handle: u64) -> Option<u32> {
        let flow = self.flow(handle)?;
        let state = lock(&flow.state);
        state.has_read_state().then_some(state.ready)
    }

    /// Returns the cached `struct stat` of a job's output stream, if home has sent one.
    pub(super) fn status(&self, handle: u64) -> Option<Vec<u8>> {
        let flow = self.flow(handle)?;
        let state = lock(&flow.state);
        (state.is_valid && !state.status.is_empty()).then(|| state.status.clone())
    }

    /// Reads up to `size` bytes without a round trip and passes them to `give`. If `give` fails, the data is
    /// not consumed.
    pub fn read(
        &self,
        shared: &Shared,
        (handle, pid): (u64, u32),
        size: usize,
        how: ReadOptions,
        give: impl FnOnce(&[u8]) -> Result<(), i32>,
    ) -> Read {
        let Some(flow) = self.flow(handle) else {
            return Read::Forward;
        };
        let _order = lock(&flow.order);
        let count = {
            let mut state = lock(&flow.state);
            if size > 0
                && let Some(errno) = state.failed.take()
            {
                state.note_empty();
                state.forget();
                return Read::Failed(errno);
            }
            let there = state.available();
            if !state.has_read_state() || size == 0 {
                return Read::Forward;
            }
            if state.expects(size) {
                return Read::InFlight;
            }
            if there < size && (state.more || how.all && there > 0) {
                return Read::Forward;
            }
            if there == 0 {
                return match state.ready & (IN | BROKEN) {
                    0 => Read::WouldBlock,
                    // End of file on a pipe with no writers.
                    HUP if give(&[]).is_ok() => Read::Some(0),
                    _ => Read::Forward,
                };
            }
            if let Some(here) = &state.direct {
                let connection = Arc::clone(&here.connection);
                drop(state);
                return self.take(&flow, &connection, (there.min(size), how), give);
            }
            let bytes = state.ahead.take(there.min(size), how.peek);
            state.note_empty();
            drop(state);
            if give(&bytes).is_err() {
                // Home still has all the data, so let it determine the result.
                lock(&flow.state).forget();
                return Read::Forward;
            }
            bytes.len()
        };
        if !how.peek {
            consume(shared, (handle, pid), count);
        }
        Read::Some(count)
    }

    /// Reads directly from a socket whose descriptor home has passed to the node, up to the bytes that home
    /// has reported as available. Consumes them only after `give` has succeeded.
    fn take(
        &self,
        flow: &Flow,
        connection: &Connection,
        (count, how): (usize, ReadOptions),
        give: impl FnOnce(&[u8]) -> Result<(), i32>,
    ) -> Read {
        let socket = connection.socket().filter(|_| count <= WRITE_BYTES_MAX);
        let Some(socket) = socket else {
            return Read::Forward;
        };
        let mut buffer = lock(&self.buffers).pop().unwrap_or_default();
        if buffer.len() < count {
            buffer.resize(count, 0);
        }
        // Home announces end of file as one extra byte. At end of file, or if `how.all` cannot be satisfied,
        // the read goes to home.
        let there = peek(socket, &mut buffer[..count]).unwrap_or(0);
        let given = there > 0 && (there == count || !how.all) && give(&buffer[..there]).is_ok();
        let taken = match given && !how.peek {
            true => discard(socket, &mut buffer[..there]).unwrap_or(0),
            false => 0,
        };
        let mut buffers = lock(&self.buffers);
        if buffers.len() < BUFFERS_MAX && buffer.len() <= BUFFER_BYTES_MAX {
            buffers.push(buffer);
        }
        drop(buffers);
        let mut state = lock(&flow.state);
        if !given || !how.peek && taken != there {
            // The cached state is unreliable, so fall back to home.
            state.forget();
        }
        if let Some(here) = &mut state.direct {
            here.taken += taken as u64;
        }
        state.note_empty();
        match given {
            true => Read::Some(there),
            false => Read::Forward,
        }
    }

    /// Drops the session's copy of a socket that a guest closes, so that the copy does not keep it open. If
    /// other guests share the socket, home sends its data over the link from now on.
    pub(super) fn drop_socket(&self, shared: &Shared, (handle, pid): (u64, u32)) {
        let Some(flow) = self.flow(handle) else {
            return;
        };
        let _order = lock(&flow.order);
        let mut state = lock(&flow.state);
        if state.direct.take().is_some() {
            state.forget();
            drop(state);
            report_socket_dropped(shared, handle, pid);
        }
    }

    /// Stores each socket descriptor received from a home on the same machine in the state of its stream, so
    /// that the node can use the socket directly.
    fn take_over(&self, connections: Vec<local_home::Connection>) {
        for (handle, socket) in connections {
            if let Some(flow) = self.flow(handle) {
                lock(&flow.state).direct = Some(DirectSocket {
                    connection: Arc::new(socket.into()),
                    announced: 0,
                    taken: 0,
                });
            }
        }
    }

    /// Writes to a stream without waiting for home. Returns false if the write must be sent synchronously.
    ///
    /// # Errors
    /// Returns the connection's pending error, which is reported only once.
    pub fn write(&self, shared: &Shared, (handle, pid): (u64, u32), data: &[u8]) -> Result<bool, i32> {
        if data.is_empty() {
            return self.take_failure(handle).map_or(Ok(false), Err);
        }
        let Some(flow) = self.flow(handle) else {
            return Ok(false);
        };
        let _order = lock(&flow.order);
        let connection = {
            let mut state = lock(&flow.state);
            if let Some(errno) = state.failed.take() {
                return Err(errno);
            }
            if !state.has_capacity(data.len()) {
                return Ok(false);
            }
            let here = state.direct.as_ref().filter(|_| !state.written);
            let connection = here.map(|here| Arc::clone(&here.connection));
            if connection.is_some() && !shared.writer.is_quiet() && state.sync_writes < SYNC_WRITES_MAX {
                // The reply to a synchronous write confirms that home has processed all earlier frames.
                state.sync_writes += 1;
                return Ok(false);
            }
            connection.filter(|_| shared.writer.is_quiet())
        };
        // The peer may inspect the effects of earlier operations, so write directly only if none is in
        // flight.
        let written = match connection.as_ref().and_then(|connection| connection.socket()) {
            Some(socket) => match write_at_once(socket, data)? {
                // Let home determine the result.
                0 => return Ok(false),
                written => written,
            },
            None => 0,
        };
        let mut state = lock(&flow.state);
        if written == data.len() {
            state.sync_writes = 0;
            return Ok(true);
        }
        let rest = &data[written..];
        state.written = true;
        state.spent += state.cost(rest.len());
        drop(state);
        let operation = Operation {
            data: rest,
            ..Operation::new(HandleOp::Append, handle)
        };
        let _ = operation.send(shared, pid, 0);
        Ok(true)
    }

    /// Saves the error of a partially completed call, which returns a short count. If home reports the error
    /// only once, the next call receives it.
    pub fn keep_failure(&self, handle: u64, errno: i32) {
        if !is_reported_once(errno) {
            return;
        }
        if handle & NODE_HANDLE == 0 {
            // An object that the job inherited.
            lock(&self.flows).entry(handle).or_default();
        }
        if let Some(flow) = self.flow(handle) {
            lock(&flow.state).failed = Some(errno);
        }
    }

    /// Takes the error that [`keep_failure`](Self::keep_failure) stored.
    pub fn take_failure(&self, handle: u64) -> Option<i32> {
        lock(&self.flow(handle)?.state).failed.take()
    }

    /// Returns whether the current write credit covers `bytes`.
    pub fn may_write(&self, handle: u64, bytes: usize) -> bool {
        self.flow(handle)
            .is_some_and(|flow| lock(&flow.state).has_capacity(bytes))
    }

    /// Applies stream updates from home, and wakes waiting readers and pollers. Must be called in link order.
    ///
    /// # Errors
    /// Fails if the payload is malformed.
    pub fn apply_updates(&self, shared: &Shared, payload: &[u8]) -> Result<(), LinkError> {
        for news in streams::decode(payload)? {
            let handle = news.head.handle.get();
            let flow = self.flow(handle);
            let lacks_it = |flow: &Arc<Flow>| lock(&flow.state).direct.is_none();
            if news.direct_bytes().is_some() && flow.as_ref().is_none_or(lacks_it) {
                self.take_over(shared.files.local_home.connections());
                if flow.as_ref().is_some_and(lacks_it) {
                    shared.with_memory(Box::new(move |shared: &Arc<Shared>| {
                        report_socket_dropped(shared, handle, 0)
                    }));
                }
            }
            let Some(flow) = flow else {
                continue;
            };
            let (wakes, reads) = {
                let mut state = lock(&flow.state);
                (state.apply_update(&news), state.unpark())
            };
            reads.into_iter().for_each(|task| shared.with_memory(task));
            if wakes {
                shared.files.handles.change(handle, |known| known.ready = None);
                shared.files.wake(handle);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

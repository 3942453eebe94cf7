//! Buffers guests' I/O on streams at home, such as sockets and pipes, to avoid round trips
//! ([`afield_link::streams`]). Home sends input before guests read it, and lets guests write a limited amount
//! without waiting.
//!
//! Sending home any request about a stream invalidates the stream's cached state, because the reply may
//! reflect newer state. Messages about one stream are sent in the order of the operations.
//!
//! The node answers a read itself if all requested data has arrived, or if home last reported having no more.
//!
//! If guests hold both ends of a FIFO or connection, they can learn of each other's calls sooner than home
//! does. So a write invalidates what the node knows about the reader being empty, and the reader's `close` suspends
//! the writer's credit. On a TCP connection, a write also adds its data to the reader's read-ahead, if that ends where the
//! data begins. Home then repeats the write and the read, and neither waits for it.
//!
//! After a hang-up or error, every write waits for home. The kernel splits a long `write` into several FUSE
//! requests. If one after the first fails, the guest gets a short count, and its next call gets the error.

mod flow;
mod interface;
mod waiting;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use afield_abi::sockets::is_reported_once;
use afield_link::identity::STAT_BYTES;
use afield_link::stream::LinkError;
use afield_link::streams;
use afield_link::wire::{Descriptor, HandleOp, Inherited, InitialState, NODE_HANDLE, Variant};
use afield_linux::{Errno, Pid};
use afield_sync::Mutex;

use self::flow::{BROKEN, Flow, Parked};
use self::waiting::retry_later;
use crate::{Operation, Proxies};

pub(crate) use self::flow::Retry;
pub use self::waiting::{BlockedRead, Completion};

const IN: u32 = libc::POLLIN as u32;
const OUT: u32 = libc::POLLOUT as u32;
const HUP: u32 = libc::POLLHUP as u32;

/// The node's state for reading and writing home's sockets and pipes without a round trip. For each one, it
/// holds the data that home has sent ahead, and the number of bytes that guests may write without waiting.
#[derive(Debug, Default)]
pub struct Streams {
    flows: Mutex<HashMap<u64, Arc<Flow>>>,
    /// Total number of bytes in the node's read-ahead buffers for all sockets and pipes at home.
    waiting: Arc<AtomicUsize>,
    /// Number of closes sent to home.
    closes: AtomicU64,
    /// The handle of each read whose request is withheld, by frame ID.
    blocked: Mutex<HashMap<u64, u64>>,
    /// Whether all reads must block at home.
    blocks_at_home: AtomicBool,
}

/// The result of trying to serve a socket or pipe read without asking home.
#[derive(Debug, PartialEq, Eq)]
pub enum Read {
    /// The node has served the read without asking home, and returned this many bytes.
    Some(usize),
    /// No data is available yet.
    WouldBlock,
    /// The node has too little data for the read, but home is already sending more. The caller should wait
    /// for it and retry.
    InFlight,
    /// The node cannot answer the read from its read-ahead data, so the caller must send it to home.
    Forward,
    /// The read fails with this errno. An earlier call on the socket hit the error, but returned a short
    /// count instead.
    Failed(Errno),
}

/// The `recv` flags that affect a read from the node's read-ahead data for a socket or pipe.
#[derive(Debug, Clone, Copy, Default)]
pub struct ReadOptions {
    /// Require the full length (`MSG_WAITALL`).
    pub all: bool,
    /// True if the read must not consume the data that it returns (`MSG_PEEK`).
    pub peek: bool,
}

/// Tells home that a guest has read `count` bytes of the data sent ahead for a socket or pipe. `who` is the
/// ID of that socket or pipe, and the guest's pid.
fn consume(proxies: &Proxies, handle: u64, pid: Pid, count: usize) {
    let operation = Operation {
        argument: count as u64,
        ..Operation::new(HandleOp::Consume, handle)
    };
    // If the link is gone, the session is about to end.
    let _ = operation.send(proxies, pid, 0);
}

impl Streams {
    fn flow(&self, handle: u64) -> Option<Arc<Flow>> {
        self.flows.lock().get(&handle).cloned()
    }

    /// Creates the read-ahead buffer and flow-control state for a descriptor newly opened at home. They are
    /// used if the descriptor turns out to be a byte stream, such as a TCP socket or pipe.
    pub(super) fn opened(&self, handle: u64) {
        let flow = Arc::<Flow>::default();
        flow.state.lock().ahead.all = Arc::clone(&self.waiting);
        self.flows.lock().insert(handle, flow);
    }

    /// Discards the read-ahead data and flow-control state of a socket or pipe at home that guests have
    /// closed.
    pub(super) fn closed(&self, handle: u64) {
        // No reads can be parked, because a reader keeps the stream open.
        self.flows.lock().remove(&handle);
    }

    pub(super) fn park(&self, proxies: &Proxies, handle: u64, size: usize, again: Retry) {
        let Some(flow) = self.flow(handle) else {
            return again.queue(proxies);
        };
        let mut state = flow.state.lock();
        if !state.expects(size) {
            drop(state);
            return again.queue(proxies);
        }
        state.parked.push(Parked { size, again });
    }

    pub(super) fn untrack(&self, proxies: &Proxies, handle: u64) {
        if let Some(flow) = self.flow(handle) {
            let mut order = flow.order.lock();
            self.send_withheld(proxies, &flow, &mut order);
            self.flows.lock().remove(&handle);

            let mut state = flow.state.lock();
            state.forget();
            state.unpark().into_iter().for_each(|again| again.queue(proxies));
        }
    }

    pub(super) fn ask<T>(
        &self,
        proxies: &Proxies,
        handle: u64,
        id: u64,
        send: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        let Some(flow) = self.flow(handle) else {
            return send();
        };
        let mut order = flow.order.lock();
        self.send_withheld(proxies, &flow, &mut order);
        self.begin_request(proxies, &flow, id);
        send()
    }

    fn begin_request(&self, proxies: &Proxies, flow: &Flow, id: u64) {
        let mut state = flow.state.lock();
        state.begin(id);
        state.asked_at = self.closes.load(Ordering::SeqCst);
        state.unpark().into_iter().for_each(|again| again.queue(proxies));
        drop(state);
        flow.await_delivery();
    }

    /// Ends deliveries to and from `handle`, because a guest that has it open is about to move.
    pub(super) fn export(&self, handle: u64) {
        if let Some(flow) = self.flow(handle) {
            let _order = flow.order.lock();
            flow.state.lock().is_exported = true;
            flow.await_delivery();
        }
    }

    /// Returns whether a guest has closed the other end of a TCP connection since home was last asked about this one.
    fn may_have_ended(&self, flow: &Flow) -> bool {
        let state = flow.state.lock();
        if state.misses_close() {
            return true;
        }
        let (peer, asked_at) = (state.peer(), state.asked_at);
        drop(state);
        peer.is_some_and(|peer| {
            self.flow(peer)
                .is_none_or(|peer| *peer.closed_at.lock() > asked_at)
        })
    }

    /// Tells home that a guest has closed `handle`, by calling `send`. Guests that write to it must then ask home
    /// whether a reader remains.
    pub(super) fn close(
        &self,
        proxies: &Proxies,
        handle: u64,
        send: impl FnOnce() -> Result<(), Errno>,
    ) -> Result<(), Errno> {
        let Some(flow) = self.flow(handle) else {
            return send();
        };

        let state = flow.state.lock();
        let (reader, has_blocked_reads) = (state.reader, state.has_blocked_reads);
        drop(state);
        if has_blocked_reads {
            // Another thread's read outlasts the descriptor.
            self.send_withheld(proxies, &flow, &mut flow.order.lock());
        }

        let mut closed_at = flow.closed_at.lock();
        let sent = send();
        *closed_at = self.closes.fetch_add(1, Ordering::SeqCst) + 1;
        if let Some(peer) = self.flow(reader) {
            peer.state.lock().note_peer_closed();
            retry_later(proxies, reader, &peer);
        }
        sent
    }

    /// Records that `bytes` bytes have been written to the FIFO of `handle` through another handle.
    pub(super) fn written_elsewhere(&self, handle: u64, bytes: usize) {
        if let Some(flow) = self.flow(handle) {
            let mut state = flow.state.lock();
            state.crowded += bytes as u64;
            state.incoming.sent += 1;
        }
    }

    /// Caches `ready`, the poll events that a deputy has reported for a socket or pipe. Does nothing if the
    /// node's cached events are already up to date.
    pub(super) fn record_readiness(&self, handle: u64, ready: u32) {
        if let Some(flow) = self.flow(handle) {
            let mut state = flow.state.lock();
            if !state.is_valid {
                state.ready = ready;
            }
        }
    }

    /// Returns the poll events (`POLL*`) of a socket or pipe at home, or `None` if home must be asked for `events`.
    /// `sample` is what a deputy has last reported.
    pub(super) fn ready(&self, handle: u64, events: u32, sample: Option<u32>) -> Option<u32> {
        let Some(flow) = self.flow(handle) else {
            return sample;
        };
        if self.may_have_ended(&flow) {
            return None;
        }

        let state = flow.state.lock();
        if !state.has_read_state() {
            return sample.filter(|_| !state.incoming.follows_request());
        }

        let may_be_full = state.ready & events & OUT != 0 && state.credit() < state.reserve;
        let arriving = if state.incoming.is_in_flight() { IN } else { 0 };
        (!may_be_full).then_some(state.ready | arriving)
    }

    /// Caches the state of a starting job's standard descriptors, until the first request for each goes home.
    pub fn set_initial_states(&self, descriptors: &[Descriptor], states: Vec<InitialState>) {
        for initial in states.into_iter().take(3) {
            let descriptor = descriptors
                .iter()
                .find(|descriptor| descriptor.number == initial.number);
            if let Some(Inherited::Handle { handle, .. }) = descriptor.map(|descriptor| &descriptor.object)
                && let Some(flow) = self.flow(*handle)
            {
                let mut state = flow.state.lock();
                state.initial_events.push(initial.events);
                if initial.status.len() == STAT_BYTES {
                    state.status = initial.status;
                }
            }
        }
    }

    /// Returns the hang-up and error events that a standard descriptor had when the job started. Each
    /// descriptor has this answer once, so that a guest that waits for a hang-up learns of it.
    pub(super) fn take_initial_events(&self, handle: u64) -> Option<u32> {
        let flow = self.flow(handle)?;
        let mut state = flow.state.lock();
        // Home revokes the credit of a broken output.
        let is_intact = state.is_valid && state.output && state.reader == 0;
        state.initial_events.pop().or(is_intact.then_some(0))
    }

    /// Returns the cached `struct stat` of a stream that the job inherited, such as its stdout pipe or
    /// terminal. Returns `None` unless home has sent one that is still valid.
    pub(super) fn status(&self, handle: u64) -> Option<Vec<u8>> {
        let flow = self.flow(handle)?;
        let state = flow.state.lock();
        (!state.status.is_empty()).then(|| state.status.clone())
    }

    /// Like [`status`](Self::status), but ignores unanswered requests.
    pub(super) fn last_status(&self, handle: u64) -> Option<Vec<u8>> {
        self.flow(handle)?.state.lock().last_status.clone()
    }

    pub(super) fn read(
        &self,
        proxies: &Proxies,
        handle: u64,
        pid: Pid,
        size: usize,
        how: ReadOptions,
        give: impl FnOnce(&[u8]) -> Result<(), Errno>,
    ) -> Read {
        let Some(flow) = self.flow(handle) else {
            return Read::Forward;
        };

        let _order = flow.order.lock();
        self.read_in_order(proxies, &flow, handle, pid, (size, how), give)
    }

    /// Like [`read`](Self::read), for a caller that holds `flow.order`.
    fn read_in_order(
        &self,
        proxies: &Proxies,
        flow: &Flow,
        handle: u64,
        pid: Pid,
        (size, how): (usize, ReadOptions),
        give: impl FnOnce(&[u8]) -> Result<(), Errno>,
    ) -> Read {
        let may_have_ended = self.may_have_ended(flow);
        let count = {
            let mut state = flow.state.lock();
            if size > 0
                && let Some(errno) = state.failed.take()
            {
                state.note_empty();
                state.forget();
                return Read::Failed(errno);
            }
            let there = state.ahead.length;
            if !state.has_read_state() || size == 0 {
                return Read::Forward;
            }
            if state.expects(size) {
                return Read::InFlight;
            }
            if there < size && (state.more || state.incoming.is_in_flight() || how.all && there > 0) {
                return Read::Forward;
            }
            if there == 0 {
                return match state.ready & (IN | BROKEN) {
                    0 if !may_have_ended => Read::WouldBlock,
                    // End of file on a pipe with no writers.
                    HUP if give(&[]).is_ok() => Read::Some(0),
                    _ => Read::Forward,
                };
            }
            let bytes = state.ahead.take(there.min(size), how.peek);
            state.note_empty();
            drop(state);
            if give(&bytes).is_err() {
                // Home still has all the data, so let it determine the result.
                flow.state.lock().forget();
                return Read::Forward;
            }
            bytes.len()
        };

        if !how.peek {
            flow.await_delivery();
            consume(proxies, handle, pid, count);
        }
        Read::Some(count)
    }

    pub(super) fn write(&self, proxies: &Proxies, handle: u64, pid: Pid, data: &[u8]) -> Result<bool, Errno> {
        if data.is_empty() {
            return self.take_failure(handle).map_or(Ok(false), Err);
        }
        let Some(flow) = self.flow(handle) else {
            return Ok(false);
        };

        // Data may depend on a deferred change. Home discards it if that fails.
        let may_deliver = !proxies.tree.cached().has_unconfirmed_changes();

        let _order = flow.order.lock();
        let reader = flow.state.lock().reader;
        let receiver = (reader != 0).then(|| self.flow(reader)).flatten();
        let closed_at = receiver.as_ref().map(|receiver| receiver.closed_at.lock());

        let mut state = flow.state.lock();
        if let Some(errno) = state.failed.take() {
            return Err(errno);
        }
        let has_reader = closed_at
            .as_deref()
            .map_or(reader == 0, |at| *at <= state.asked_at);
        let has_room =
            state.has_capacity(data.len()) || state.reserve_spool(&proxies.context.spool, data.len());
        if !has_room || state.reader != reader || !has_reader {
            return Ok(false);
        }
        let offset = state.spend(data.len()).filter(|_| may_deliver);
        drop(state);

        let is_delivered = receiver
            .as_ref()
            .zip(offset)
            .is_some_and(|(peer, offset)| peer.state.lock().deliver(offset, data));
        let operation = Operation {
            variant: if is_delivered {
                Variant::Delivered
            } else {
                Variant::Plain
            },
            argument: reader,
            data,
            ..Operation::new(HandleOp::Append, handle)
        };
        operation.send(proxies, pid, 0)?;

        if let Some(receiver) = &receiver {
            match is_delivered {
                true => retry_later(proxies, reader, receiver),
                false => receiver.state.lock().incoming.sent += 1,
            }
            proxies.wake(reader);
        }
        Ok(true)
    }

    /// Returns whether `handle` is an inherited output.
    pub(super) fn is_output(&self, handle: u64) -> bool {
        self.flow(handle).is_some_and(|flow| {
            let state = flow.state.lock();
            state.output && state.reader == 0
        })
    }

    /// Returns the handles whose writes may be spooled.
    pub fn spoolable(&self) -> Vec<u64> {
        let mut handles: Vec<u64> = self.flows.lock().keys().copied().collect();
        handles.retain(|handle| self.can_spool(*handle));
        handles
    }

    /// Returns whether home lets writes to `handle` be spooled.
    pub(super) fn can_spool(&self, handle: u64) -> bool {
        self.flow(handle)
            .is_some_and(|flow| flow.state.lock().spool_bytes > 0)
    }

    /// Calls `repeat` if the write `id` has been sent, and the spool has capacity for its `bytes`. That returns `None` if
    /// home has answered meanwhile.
    pub(super) fn spool_again(
        &self,
        proxies: &Proxies,
        handle: u64,
        id: u64,
        bytes: usize,
        repeat: impl FnOnce() -> Option<()>,
    ) {
        let Some(flow) = self.flow(handle) else {
            return;
        };

        let _order = flow.order.lock();
        let state = flow.state.lock();
        let may_repeat = state.recent.contains(&id) && state.reserve_spool(&proxies.context.spool, bytes);
        drop(state);
        if may_repeat && repeat().is_some() {
            flow.state.lock().spend(bytes);
        }
    }

    /// Saves `errno` for the next call on socket `handle`. The current call has already transferred data, so
    /// it returns a short count instead of the error.
    ///
    /// Only errors that home's kernel reports just once are saved.
    pub fn keep_failure(&self, handle: u64, errno: Errno) {
        if !is_reported_once(errno) {
            return;
        }
        if handle & NODE_HANDLE == 0 {
            // An object that the job inherited.
            self.flows.lock().entry(handle).or_default();
        }
        if let Some(flow) = self.flow(handle) {
            flow.state.lock().failed = Some(errno);
        }
    }

    /// Removes and returns a socket's pending errno. [`keep_failure`](Self::keep_failure) saves one when a
    /// call hits an error after transferring some data.
    pub fn take_failure(&self, handle: u64) -> Option<Errno> {
        self.flow(handle)?.state.lock().failed.take()
    }

    /// Fails if `handle` is buffered as something other than a socket.
    pub fn check_socket(&self, handle: u64) -> Result<(), Errno> {
        let is_other = self.flow(handle).is_some_and(|flow| {
            let state = flow.state.lock();
            state.output || state.is_pipe
        });
        if is_other { Err(Errno::ENOTSOCK) } else { Ok(()) }
    }

    /// Returns whether flow control lets the node write `bytes` bytes to a socket, pipe or file at home
    /// without waiting for a reply.
    pub fn may_write(&self, handle: u64, bytes: usize) -> bool {
        self.flow(handle)
            .is_some_and(|flow| flow.state.lock().has_capacity(bytes))
    }

    pub(super) fn apply_updates(&self, proxies: &Proxies, payload: &[u8]) -> Result<(), LinkError> {
        for news in streams::decode(payload)? {
            let handle = news.head.handle.get();
            if news.head.flags.get() & streams::TERMINAL != 0 {
                let handles = &proxies.handles;
                if handles
                    .get(handle)
                    .is_some_and(|known| handles.terminals.update(&news) && !known.edge)
                {
                    proxies.wake(handle);
                }
                continue;
            }

            let Some(flow) = self.flow(handle) else {
                continue;
            };
            let (wakes, reads) = {
                let mut state = flow.state.lock();
                (state.apply_update(&news), state.unpark())
            };
            reads.into_iter().for_each(|again| again.queue(proxies));
            retry_later(proxies, handle, &flow);
            if wakes {
                proxies.handles.change(handle, |known| known.ready = None);
                proxies.wake(handle);
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;

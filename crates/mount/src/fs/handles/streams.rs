//! Connections of which home tells ahead ([`afield_link::streams`]): reads of what has come, and writes for which home has room, ask
//! nobody.
//!
//! What home has said of a connection holds until it is asked anything about it: the answer may be about what home's kernel
//! had by then. So a connection is either asked about, or known. Everything that goes home about one goes in the order in which it
//! happened here.
//!
//! A read is answered here if everything it wants has arrived, or if no more had arrived at home when home last spoke. After the first sign of
//! an end or an error, every write goes home. The kernel hands a long `write` to the file door in pieces; if a later piece fails, the caller
//! gets the length written so far, and the next call gets the error.

mod flow;

use std::collections::HashMap;
use std::os::fd::BorrowedFd;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use afield_abi::sockets::is_told_once;
use afield_link::fd_channel::Connection;
use afield_link::stream::LinkError;
use afield_link::streams::{self, NOT_HERE};
use afield_link::wire::{HandleOp, NODE_HANDLE};
use rustix::io::Errno;
use rustix::net::SendFlags;

use self::flow::{BROKEN, Flow, Here, Parked};
use super::operations::Operation;
use crate::fs::local_home;
use crate::session::{MemoryTask, Shared};
use crate::sys::sockets::{discard, peek};

/// Most bytes that are taken from a connection itself at once; and the buffers that are kept for that, and how large.
const TAKEN_BYTES_MAX: usize = 4 << 20;
const BUFFERS_MAX: usize = 4;
const BUFFER_BYTES_MAX: usize = 256 << 10;

/// For so many writes in a row home is asked, if it may have something left to do otherwise. With more, somebody always tells it something.
const SETTLING_MAX: u32 = 4;

const IN: u32 = libc::POLLIN as u32;
const HUP: u32 = libc::POLLHUP as u32;

/// The connections of a session.
#[derive(Debug, Default)]
pub struct Streams {
    flows: Mutex<HashMap<u64, Arc<Flow>>>,
    /// Bytes that wait to be read.
    waiting: Arc<AtomicUsize>,
    /// For reading from connections that home has handed over.
    buffers: Mutex<Vec<Vec<u8>>>,
}

/// What a read comes to.
#[derive(Debug, PartialEq, Eq)]
pub enum Read {
    /// So many bytes.
    Some(usize),
    /// There is nothing yet.
    Nothing,
    /// There is more than what has come, and it comes without being asked for.
    Soon,
    /// Home has to be asked.
    Ask,
    /// It has failed.
    Failed(i32),
}

/// How bytes are read.
#[derive(Debug, Clone, Copy, Default)]
pub struct How {
    /// Nothing less will do.
    pub all: bool,
    /// They stay.
    pub peek: bool,
}

/// Home is to tell what has come.
fn not_here(shared: &Shared, handle: u64, pid: u32) {
    tell_read(shared, (handle, pid), NOT_HERE);
}

/// A guest has read so many bytes of which home has told.
fn consume(shared: &Shared, who: (u64, u32), count: usize) {
    tell_read(shared, who, count as u64);
}

fn tell_read(shared: &Shared, (handle, pid): (u64, u32), argument: u64) {
    let operation = Operation {
        argument,
        ..Operation::new(HandleOp::Consume, handle)
    };
    // If the link is gone, the session is about to end.
    let _ = operation.send(shared, pid, 0);
}

/// Writes as much to a connection as it takes now.
///
/// # Errors
/// What has become of it.
fn write_at_once(socket: BorrowedFd<'_>, data: &[u8]) -> Result<usize, i32> {
    match rustix::net::send(socket, data, SendFlags::DONTWAIT | SendFlags::NOSIGNAL) {
        Ok(written) => Ok(written),
        // Home says that once more, with the signal.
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

    /// An object that may be a connection is made.
    pub(super) fn opened(&self, handle: u64) {
        let flow = Arc::<Flow>::default();
        lock(&flow.state).ahead.all = Arc::clone(&self.waiting);
        lock(&self.flows).insert(handle, flow);
    }

    /// It is no more.
    pub(super) fn closed(&self, handle: u64) {
        // Who reads it has it open.
        lock(&self.flows).remove(&handle);
    }

    /// Has a read that found less than it wants made again when there is enough, or that is not to be expected any more.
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

    /// It gets out of the session's hands: nothing is known of it any more.
    pub fn give_away(&self, shared: &Shared, handle: u64) {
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

    /// Asks home something about an object, by a frame of this id that `send` sends.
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

    /// Home has told those who poll it what it is ready for, in another way.
    pub(super) fn told(&self, handle: u64, ready: u32) {
        if let Some(flow) = self.flow(handle) {
            let mut state = lock(&flow.state);
            if !state.known {
                state.ready = ready;
            }
        }
    }

    /// What it is ready for, if that is known.
    pub(super) fn ready(&self, handle: u64) -> Option<u32> {
        let flow = self.flow(handle)?;
        let state = lock(&flow.state);
        state.is_told().then_some(state.ready)
    }

    /// What `fstat` says of an output, if home has told.
    pub(super) fn status(&self, handle: u64) -> Option<Vec<u8>> {
        let flow = self.flow(handle)?;
        let state = lock(&flow.state);
        (state.known && !state.status.is_empty()).then(|| state.status.clone())
    }

    /// Reads up to `size` bytes without asking. What `give` does not take stays.
    pub fn read(
        &self,
        shared: &Shared,
        (handle, pid): (u64, u32),
        size: usize,
        how: How,
        give: impl FnOnce(&[u8]) -> Result<(), i32>,
    ) -> Read {
        let Some(flow) = self.flow(handle) else {
            return Read::Ask;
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
            let there = state.there();
            if !state.is_told() || size == 0 {
                return Read::Ask;
            }
            if state.expects(size) {
                return Read::Soon;
            }
            if there < size && (state.more || how.all && there > 0) {
                return Read::Ask;
            }
            if there == 0 {
                return match state.ready & (IN | BROKEN) {
                    0 => Read::Nothing,
                    // A pipe whose writers have gone.
                    HUP if give(&[]).is_ok() => Read::Some(0),
                    _ => Read::Ask,
                };
            }
            if let Some(here) = &state.here {
                let connection = Arc::clone(&here.connection);
                drop(state);
                return self.take(&flow, &connection, (there.min(size), how), give);
            }
            let bytes = state.ahead.take(there.min(size), how.peek);
            state.note_empty();
            drop(state);
            if give(&bytes).is_err() {
                // Home says what comes of it, and still has everything.
                lock(&flow.state).forget();
                return Read::Ask;
            }
            bytes.len()
        };
        if !how.peek {
            consume(shared, (handle, pid), count);
        }
        Read::Some(count)
    }

    /// Takes bytes of which home has told from the connection itself, once `give` has had them.
    fn take(
        &self,
        flow: &Flow,
        connection: &Connection,
        (count, how): (usize, How),
        give: impl FnOnce(&[u8]) -> Result<(), i32>,
    ) -> Read {
        let socket = connection.socket().filter(|_| count <= TAKEN_BYTES_MAX);
        let Some(socket) = socket else {
            return Read::Ask;
        };
        let mut buffer = lock(&self.buffers).pop().unwrap_or_default();
        if buffer.len() < count {
            buffer.resize(count, 0);
        }
        // The end is told of as one byte more. At the end, and if less will not do, home says what comes of it.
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
            // What is to be known of it, home says.
            state.forget();
        }
        if let Some(here) = &mut state.here {
            here.taken += taken as u64;
        }
        state.note_empty();
        match given {
            true => Read::Some(there),
            false => Read::Ask,
        }
    }

    /// A guest lets go of it: nothing here is to keep it open. Of one that other guests have as well, home tells from now on what has come.
    pub(super) fn let_go(&self, shared: &Shared, (handle, pid): (u64, u32)) {
        let Some(flow) = self.flow(handle) else {
            return;
        };
        let _order = lock(&flow.order);
        let mut state = lock(&flow.state);
        if state.here.take().is_some() {
            state.forget();
            drop(state);
            not_here(shared, handle, pid);
        }
    }

    /// Takes what home has handed over.
    fn take_over(&self, connections: Vec<local_home::Connection>) {
        for (handle, socket) in connections {
            if let Some(flow) = self.flow(handle) {
                lock(&flow.state).here = Some(Here {
                    connection: Arc::new(socket.into()),
                    come: 0,
                    taken: 0,
                });
            }
        }
    }

    /// Writes without asking; false if home has to be asked.
    ///
    /// # Errors
    /// The connection's, which nobody is told again.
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
            if !state.has_room(data.len()) {
                return Ok(false);
            }
            let here = state.here.as_ref().filter(|_| !state.written);
            let connection = here.map(|here| Arc::clone(&here.connection));
            if connection.is_some() && !shared.writer.is_quiet() && state.settling < SETTLING_MAX {
                // By its answer home says that it has done what it was told before.
                state.settling += 1;
                return Ok(false);
            }
            connection.filter(|_| shared.writer.is_quiet())
        };
        // Whoever hears of this may look at what has been done before it: nothing of that is on its way.
        let written = match connection.as_ref().and_then(|connection| connection.socket()) {
            Some(socket) => match write_at_once(socket, data)? {
                // What comes of that home says.
                0 => return Ok(false),
                written => written,
            },
            None => 0,
        };
        let mut state = lock(&flow.state);
        if written == data.len() {
            state.settling = 0;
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

    /// A call has failed after a part of it was done, of which its caller is told. If home says why only once, the next one hears it.
    pub fn keep_failure(&self, handle: u64, errno: i32) {
        if !is_told_once(errno) {
            return;
        }
        if handle & NODE_HANDLE == 0 {
            // One that a job began with.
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

    /// Whether so many bytes could be written without asking, as it is now.
    pub fn may_write(&self, handle: u64, bytes: usize) -> bool {
        self.flow(handle)
            .is_some_and(|flow| lock(&flow.state).has_room(bytes))
    }

    /// Takes in what home says, in the link's order. Those who wait for it are woken.
    ///
    /// # Errors
    /// If it makes no sense.
    pub fn hear(&self, shared: &Shared, payload: &[u8]) -> Result<(), LinkError> {
        for news in streams::decode(payload)? {
            let handle = news.head.handle.get();
            let flow = self.flow(handle);
            let lacks_it = |flow: &Arc<Flow>| lock(&flow.state).here.is_none();
            if news.here().is_some() && flow.as_ref().is_none_or(lacks_it) {
                self.take_over(shared.files.near.connections());
                if flow.as_ref().is_some_and(lacks_it) {
                    shared.with_memory(Box::new(move |shared: &Arc<Shared>| not_here(shared, handle, 0)));
                }
            }
            let Some(flow) = flow else {
                continue;
            };
            let (wakes, reads) = {
                let mut state = lock(&flow.state);
                (state.hear(&news), state.unpark())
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

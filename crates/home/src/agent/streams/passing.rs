//! Requests about connections, on their way to deputies.
//!
//! What guests have written to a connection may be more than home's kernel has room for. What is written next waits here until that is gone, and so
//! does closing. All else goes on as ever: it may be the guest that has to read before its peer does.

use std::sync::{Arc, Weak};
use std::time::Duration;

use afield_abi::syscalls::{self, Arg, nr};
use afield_link::frame::Kind;
use afield_link::message::{self, Passed};
use afield_link::streams::{Order, order_of, order_of_call};
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp, HandleReply, Usage, note};
use rustix::net::{Shutdown, sockopt};
use zerocopy::IntoBytes;

use super::flow::{Flow, KEPT_BYTES_MAX};
use super::{Entry, Holder, Known, MOVES_MIN, Ordering, Streams, lock};
use crate::agent::session::{Session, SessionError};

/// Most requests that wait on one connection.
const KEPT_MAX: usize = 4096;

/// For how long is tried to bring a peer that does not read what was written before a connection was closed, in milliseconds.
const ORPHAN_MS: u32 = 120_000;

/// A frame that waits until what was written before it is gone.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::agent) struct Waiting {
    pub kind: Kind,
    pub id: u64,
    pub payload: Vec<u8>,
}

/// What becomes of a request.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::agent) enum Passing {
    /// The deputy gets it.
    On,
    /// The same, and is asked for the connection.
    Begin,
    /// It waits here.
    Kept,
    /// More waits than can.
    TooMuch,
    /// The connection has failed with this.
    Failed(i32),
    /// It is done, or will be as soon as what was written is gone. These wanted to write more.
    Ended(Vec<Waiting>),
}

/// Whose guest does not wait any longer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::agent) enum Cancelled {
    /// A request that waited here.
    Kept(Kind),
    /// One that goes on at this moment.
    Passing,
}

/// How a guest has ended.
#[derive(Debug, Clone, Copy)]
pub(in crate::agent) struct Exit {
    pub pid: u32,
    pub status: i32,
    pub usage: Usage,
}

/// A request, as far as it matters here.
struct Request<'a> {
    kind: Kind,
    id: u64,
    payload: &'a [u8],
    order: Order,
    /// It reads, or asks whether that is possible.
    reads: bool,
    /// It writes, and its caller does not wait.
    is_trial: bool,
    /// What `shutdown` is to shut.
    ends: Shutdown,
}

impl Flow {
    /// Whether something waits here until what was written, and asked, before it is through.
    pub(super) fn keeps(&self, id: u64) -> bool {
        let busy = !self.is_clear() || !self.waiting.is_empty() || self.freed.is_some();
        busy && self.freed != Some(id)
    }

    /// What becomes of a request while that is so; `None` if it goes on nevertheless.
    fn hold_up(&mut self, request: &Request<'_>) -> Option<Passing> {
        let is_full = !self.is_clear();
        Some(match request.order {
            // What a file is like, and how a terminal is set, depends on what was written before.
            Order::Free if self.output.is_none() || request.reads => return None,
            // What is no connection cannot be shut, which its deputy says.
            Order::End if is_full && self.output.is_none() => Passing::Ended(self.end(request.ends)),
            _ if self.ends && writes(request.kind, request.payload) => Passing::Failed(libc::EPIPE),
            _ if is_full && request.is_trial && self.awaited.is_empty() => Passing::Failed(libc::EAGAIN),
            _ => self.keep((request.kind, request.id, request.payload)),
        })
    }

    /// Keeps a request until what goes before it is through.
    fn keep(&mut self, (kind, id, payload): (Kind, u64, &[u8])) -> Passing {
        self.waiting_bytes += payload.len();
        if self.waiting_bytes > KEPT_BYTES_MAX || self.waiting.len() >= KEPT_MAX {
            // No guest has so much in flight.
            return Passing::TooMuch;
        }
        let payload = payload.to_vec();
        self.waiting.push_back(Waiting { kind, id, payload });
        Passing::Kept
    }

    /// The next of those that were kept.
    fn free(&mut self) -> Option<Waiting> {
        let next = self.waiting.pop_front();
        self.freed = next.as_ref().map(|next| next.id);
        self.waiting_bytes -= next.as_ref().map_or(0, |next| next.payload.len());
        next
    }

    /// Those of them that are such do not wait any longer.
    fn dismiss(&mut self, is_such: impl Fn(&Waiting) -> bool) -> Vec<Waiting> {
        let waiting = std::mem::take(&mut self.waiting);
        let (such, others): (Vec<_>, Vec<_>) = waiting.into_iter().partition(is_such);
        self.waiting_bytes = others.iter().map(|waiting| waiting.payload.len()).sum();
        self.waiting = others.into();
        such
    }

    /// Nobody will have the connection any more. True if its peer is to hear that at once, and nothing of what was written.
    fn is_orphaned(&mut self) -> bool {
        if sockopt::socket_linger(&self.file) == Ok(Some(Duration::ZERO)) {
            self.abandon();
            return true;
        }
        // The kernel tries for about as long with those that nobody has.
        let _ = sockopt::set_tcp_user_timeout(&self.file, ORPHAN_MS);
        false
    }

    /// Nothing more is written, which the peer hears behind what has been. Those who wanted to.
    fn end(&mut self, how: Shutdown) -> Vec<Waiting> {
        if how == Shutdown::Both {
            // It may have broken.
            let _ = rustix::net::shutdown(&self.file, Shutdown::Read);
        }
        self.ends = true;
        self.writes = false;
        self.dismiss(|waiting| writes(waiting.kind, &waiting.payload))
    }
}

/// Whether a frame wants something to be written.
fn writes(kind: Kind, payload: &[u8]) -> bool {
    kind == Kind::Handle
        && wire::split::<HandleHeader>(payload, "operation").is_ok_and(|(header, _)| {
            matches!(
                HandleOp::from_wire(header.op.get()),
                Some(HandleOp::Write | HandleOp::Send)
            )
        })
}

impl Known {
    /// Whether the kernel does not have all that a guest, or a child of it that has ended, has written to its job's outputs.
    fn owes_output(&self, pid: u32) -> bool {
        let mut flows = self.entries.values().filter_map(|entry| entry.flow.as_ref());
        flows.any(|flow| flow.output.is_some() && !flow.is_clear() && flow.writers.contains(&pid))
    }
}

impl Streams {
    /// A call is about to go to a deputy.
    pub fn pass_call(&self, header: &CallHeader, id: u64, payload: &[u8]) -> Passing {
        if self.is_empty() {
            return Passing::On;
        }
        let number = header.number.get();
        let arguments = header.arguments.map(|argument| argument.get());
        let Some(row) = syscalls::row(number) else {
            return Passing::On;
        };
        let shape = row.shape(&arguments);
        let object = shape
            .iter()
            .zip(arguments)
            .find(|(argument, _)| **argument == Arg::Fd);
        let Some((_, handle)) = object else {
            return Passing::On;
        };
        let request = Request {
            kind: Kind::Call,
            id,
            payload,
            order: order_of_call(number, &arguments),
            reads: false,
            is_trial: false,
            ends: match arguments[1] as i32 {
                libc::SHUT_WR => Shutdown::Write,
                _ => Shutdown::Both,
            },
        };
        self.pass(handle, &request, |entry| {
            if let Some(flow) = &mut entry.flow {
                match number {
                    nr::SETSOCKOPT => flow.doubtful = true,
                    nr::SHUTDOWN => flow.writes = false,
                    nr::CONNECT => flow.give_up(),
                    _ => {}
                }
            }
        })
    }

    /// An operation that is answered is about to go to a deputy.
    pub fn pass_operation(&self, op: HandleOp, header: &HandleHeader, id: u64, payload: &[u8]) -> Passing {
        if self.is_empty() {
            return Passing::On;
        }
        let moves = matches!(
            op,
            HandleOp::Read | HandleOp::Write | HandleOp::Send | HandleOp::Receive
        );
        let waits = header.flags.get() & libc::O_NONBLOCK as u32 == 0
            && (op != HandleOp::Send || header.argument.get() & libc::MSG_DONTWAIT as u64 == 0);
        let request = Request {
            kind: Kind::Handle,
            id,
            payload,
            order: order_of(op),
            reads: matches!(op, HandleOp::Read | HandleOp::Poll),
            is_trial: moves && !waits,
            ends: Shutdown::Write,
        };
        let mut failed = None;
        let passing = self.pass(header.handle.get(), &request, |entry| {
            if op == HandleOp::Receive && header.argument.get() & libc::MSG_OOB as u64 != 0 {
                // What the kernel says of how much there is ends at its mark, which is not seen any more when the byte has been read.
                entry.give_up();
            }
            if moves {
                entry.moves = entry.moves.saturating_add(1);
                failed = entry.flow.as_mut().and_then(|flow| flow.take_failure());
            }
        });
        failed.map_or(passing, Passing::Failed)
    }

    fn pass(&self, handle: u64, request: &Request<'_>, note: impl FnOnce(&mut Entry)) -> Passing {
        let mut known = lock(&self.known);
        let known = &mut *known;
        let Some(entry) = known.entries.get_mut(&handle) else {
            return Passing::On;
        };
        if let Some(flow) = entry.flow.as_mut().filter(|flow| flow.keeps(request.id)) {
            if !flow.is_clear() && flow.flush() {
                known.free.push_back(handle);
                self.call_listener();
            }
            if let Some(passing) = flow.hold_up(request) {
                return passing;
            }
        }
        note(entry);
        entry.asked += 1;
        entry.after = request.id;
        known.asked.insert(request.id, handle);
        if let Some(flow) = &mut entry.flow {
            flow.asked();
            return Passing::On;
        }
        let begins = entry.own
            && !entry.wanted
            && entry.moves >= MOVES_MIN
            && self.flows.load(Ordering::Acquire) < self.most_flows;
        if begins {
            entry.wanted = true;
            return Passing::Begin;
        }
        Passing::On
    }

    /// A deputy's last descriptor is about to be closed. True if that waits here.
    pub fn pass_close(&self, handle: u64, pid: u32, payload: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut known = lock(&self.known);
        if let Some(entry) = known.entries.get_mut(&handle)
            && let Some(flow) = entry.flow.as_mut().filter(|flow| flow.keeps(0))
        {
            let is_last = entry.holders.len() <= 1;
            if !is_last || !flow.is_orphaned() {
                // Of those there are few.
                return flow.keep((Kind::Handle, 0, payload)) == Passing::Kept;
            }
            known.free.push_back(handle);
            self.call_listener();
        }
        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.holders.remove(&Holder::Guest(pid));
        }
        self.clear(&mut known, handle);
        false
    }

    /// A message is about to go to a deputy that gives a connection away: what guests have written to that goes before. What becomes of it, if it does not go on.
    pub fn pass_gift(
        &self,
        id: u64,
        payload: &[u8],
        data: &[u8],
    ) -> Result<Option<Passing>, wire::WireError> {
        if self.is_empty() {
            return Ok(None);
        }
        let gifts = message::decode_outgoing(data)?.1;
        let mut known = lock(&self.known);
        for gift in gifts {
            let Passed::Handle(handle) = gift else { continue };
            let entry = known.entries.get_mut(&handle);
            if let Some(flow) = entry.and_then(|entry| entry.flow.as_mut())
                && flow.keeps(id)
            {
                return Ok(Some(flow.keep((Kind::Handle, id, payload))));
            }
        }
        Ok(None)
    }

    /// A guest does not wait any longer for the answer to a request.
    pub fn cancel(&self, id: u64) -> Option<Cancelled> {
        if self.is_empty() {
            return None;
        }
        let mut known = lock(&self.known);
        if let Some((passing, is_cancelled)) = &mut known.passing
            && *passing == id
        {
            *is_cancelled = true;
            return Some(Cancelled::Passing);
        }
        let flows = known.entries.values_mut().filter_map(|entry| entry.flow.as_mut());
        let mut busy = flows.filter(|flow| !flow.waiting.is_empty());
        let kept = busy.find_map(|flow| flow.dismiss(|waiting| waiting.id == id).pop())?;
        Some(Cancelled::Kept(kept.kind))
    }

    /// The answer to something is about to go to the node: what is to be told of the connection goes first.
    pub fn answered(&self, id: u64) {
        if self.is_empty() {
            return;
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        let Some(handle) = known.asked.remove(&id) else {
            return;
        };
        let Some(entry) = known.entries.get_mut(&handle) else {
            return;
        };
        entry.asked = entry.asked.saturating_sub(1);
        if entry.asked == 0 && entry.flow.is_some() {
            known.news.entry(handle).or_default();
        }
    }

    /// Keeps a job's end until what its guests have written to its outputs is there. False if that is so, or another guest is to wait for this one: then
    /// that one's end is kept in its place.
    pub fn keep_exit(&self, exit: Exit) -> bool {
        if self.is_empty() {
            return false;
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        for (&handle, entry) in &mut known.entries {
            if let Some(flow) = &mut entry.flow
                && flow.output.is_some()
                && !flow.is_clear()
                && flow.writers.contains(&exit.pid)
            {
                // A deputy that is awaited may itself wait for a child's end.
                flow.awaited.clear();
                if flow.flush() {
                    known.free.push_back(handle);
                    self.call_listener();
                }
            }
        }
        if !known.owes_output(exit.pid) {
            return false;
        }
        let is_guest = |pid: &u32| {
            known
                .deputies
                .get(pid)
                .is_some_and(|deputy| deputy.strong_count() > 0)
        };
        let deputy = known.deputies.get(&exit.pid).and_then(Weak::upgrade);
        if let Some(parent) = deputy.and_then(|deputy| deputy.parent).filter(is_guest) {
            let flows = known.entries.values_mut().filter_map(|entry| entry.flow.as_mut());
            for flow in flows.filter(|flow| flow.writers.contains(&exit.pid)) {
                flow.writers.insert(parent);
            }
            return false;
        }
        // These signals end a job even if nobody reads what it prints.
        let ends = [libc::SIGKILL, libc::SIGTERM, libc::SIGHUP];
        if libc::WIFSIGNALED(exit.status) && ends.contains(&libc::WTERMSIG(exit.status)) {
            return false;
        }
        known.exits.push(exit);
        true
    }

    /// The ends that need not wait any longer.
    pub(super) fn free_exits(&self) -> Vec<Exit> {
        let mut known = lock(&self.known);
        let exits = std::mem::take(&mut known.exits);
        let (waiting, free) = exits.into_iter().partition(|exit| known.owes_output(exit.pid));
        known.exits = waiting;
        free
    }

    /// The next frame that had to wait and may go on, now that the one before it has.
    pub(super) fn next_free(&self) -> Option<Waiting> {
        let mut known = lock(&self.known);
        let next = self.free(&mut known);
        known.passing = next.as_ref().map(|next| (next.id, false));
        next
    }

    fn free(&self, known: &mut Known) -> Option<Waiting> {
        loop {
            let handle = *known.free.front()?;
            let flow = known
                .entries
                .get_mut(&handle)
                .and_then(|entry| entry.flow.as_mut());
            if let Some(flow) = flow.filter(|flow| flow.is_clear()) {
                let next = flow.free();
                if next.is_some() {
                    return next;
                }
            }
            known.free.pop_front();
            self.clear(known, handle);
        }
    }

    /// Whether the guest has stopped to wait for what has just gone on.
    fn was_cancelled(&self, id: u64) -> bool {
        lock(&self.known).passing == Some((id, true))
    }
}

impl Session {
    /// Something has happened to connections.
    pub(in crate::agent) fn hear_streams(self: &Arc<Self>) -> Result<(), SessionError> {
        self.streams.tell_on(|| self.writer.write_ahead())?;
        while let Some(waiting) = self.streams.next_free() {
            let id = waiting.id;
            self.pass_on(waiting.kind, id, waiting.payload)?;
            if self.streams.was_cancelled(id) {
                self.cancel(id)?;
            }
        }
        for exit in self.streams.free_exits() {
            self.exit(exit)?;
        }
        Ok(())
    }

    /// A guest has shut a connection for writing, before home's kernel has all that was written.
    pub(in crate::agent) fn end_stream(&self, id: u64, writers: Vec<Waiting>) -> Result<(), SessionError> {
        for writer in writers {
            self.break_pipe(writer.id, &writer.payload)?;
        }
        self.fail_call(id, 0)
    }

    /// Answers who writes to a connection that is shut.
    pub(in crate::agent) fn break_pipe(&self, id: u64, payload: &[u8]) -> Result<(), SessionError> {
        let (header, _) = wire::split::<HandleHeader>(payload, "operation")?;
        let is_quiet = header.op.get() == HandleOp::Send as u32
            && header.argument.get() & libc::MSG_NOSIGNAL as u64 != 0;
        let signal = note::PIPE_SIGNAL | note::SOCKET;
        let head = HandleReply {
            result: (-i64::from(libc::EPIPE)).into(),
            ready: 0.into(),
            notes: if is_quiet { 0 } else { signal }.into(),
            look: 0.into(),
        };
        self.streams.answered(id);
        Ok(self
            .writer
            .write_frame(Kind::HandleReply, id, &[head.as_bytes()])?)
    }
}

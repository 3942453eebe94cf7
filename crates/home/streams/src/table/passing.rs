//! Keeps a guest's writes and closes from overtaking its earlier writes.
//!
//! If a guest writes more to a connection than home's kernel accepts, the agent buffers the rest. Later
//! writes and closes on that connection wait until the buffer has drained. Other requests do not wait.
//! Delaying a read could cause a deadlock, because the peer may itself be blocked in a write.

use std::sync::Weak;

use afield_abi::syscalls::{self, Arg, nr};
use afield_home_sys::stream::SENDER_OPTIONS;
use afield_link::frame::Kind;
use afield_link::message;
use afield_link::streams::{order_of, order_of_call};
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp, Inherited, Usage};
use afield_linux::Pid;
use rustix::net::Shutdown;

use super::{Entry, Holder, Ordering, OutputKind, StreamTable, Streams, TRANSFERS_MIN};
use crate::backlog::{DeferredFrame, Disposition, StreamRequest};
use crate::searches;

/// Says how far a guest's queued I/O request had progressed when it was cancelled. Home queues a request
/// until earlier writes to the same socket or file have finished, and then forwards it to the deputy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancelled {
    /// The guest's I/O request was cancelled while it still waited for buffered writes to drain. It has been
    /// discarded without reaching the deputy.
    Deferred(Kind),
    /// The guest cancelled its I/O request while home was forwarding the request to the deputy. The request
    /// had been queued behind buffered writes, and the deputy may already have received it.
    Passing,
}

/// A guest's exit status and resource usage.
#[derive(Debug, Clone, Copy)]
pub struct Exit {
    pub pid: Pid,
    pub status: i32,
    pub usage: Usage,
}

fn changes_terminal(command: u64) -> bool {
    matches!(command, libc::TIOCSWINSZ | libc::TCSETS..=libc::TCSETSF | libc::TCSETA..=libc::TCSETAF | libc::TCSETS2..=libc::TCSETSF2)
}

impl StreamTable {
    /// Returns true if home still buffers unwritten output from guest `pid` or its exited children.
    fn owes_output(&self, pid: Pid) -> bool {
        let mut flows = self.entries.values().filter_map(|entry| entry.flow.as_ref());
        flows.any(|flow| flow.output.is_some() && !flow.is_drained() && flow.writers.contains(&pid))
    }
}

impl Streams {
    /// Decides whether a guest's system call on a descriptor goes to the deputy now, or waits until the
    /// writes buffered for that descriptor have drained.
    pub fn pass_call(&self, header: &CallHeader, id: u64, payload: &[u8]) -> Disposition {
        if self.is_empty() {
            return Disposition::Forward;
        }

        let number = header.number.get();
        let arguments = header.arguments.map(|argument| argument.get());
        let Some(row) = syscalls::row(number) else {
            return Disposition::Forward;
        };

        let shape = row.shape(&arguments);
        let object = shape
            .iter()
            .zip(arguments)
            .find(|(argument, _)| **argument == Arg::Fd);
        let Some((_, handle)) = object else {
            return Disposition::Forward;
        };

        // Another guest's write would then fail, or be attributed to the agent.
        let identifies_senders = (number, arguments[1] as i32) == (nr::SETSOCKOPT, libc::SOL_SOCKET)
            && SENDER_OPTIONS.contains(&(arguments[2] as i32));
        if number == nr::SHUTDOWN || identifies_senders {
            self.table.lock().unpair(handle);
        }

        let request = StreamRequest {
            kind: Kind::Call,
            id,
            payload,
            order: order_of_call(number, &arguments),
            reads: false,
            is_nonblocking: false,
            ends: match arguments[1] as i32 {
                libc::SHUT_WR => Shutdown::Write,
                _ => Shutdown::Both,
            },
        };

        self.pass(handle, &request, |entry| {
            if let Some(flow) = &mut entry.flow {
                match number {
                    nr::SETSOCKOPT => flow.options_changed = true,
                    nr::SHUTDOWN => flow.writes = false,
                    nr::CONNECT => flow.disable(),
                    _ => {}
                }
            }
        })
    }

    /// Decides whether a guest's I/O request goes to the deputy now or later. The request may have to wait
    /// until home has flushed earlier writes to the same file.
    pub fn pass_operation(
        &self,
        op: HandleOp,
        header: &HandleHeader,
        id: u64,
        payload: &[u8],
    ) -> Disposition {
        if self.is_empty() || header.variant.get() == wire::Variant::NextKey as u32 {
            return Disposition::Forward;
        }

        if op == HandleOp::Ioctl && changes_terminal(header.argument.get()) {
            self.table.lock().terminal_changes.insert(id);
        }

        if op == HandleOp::Ioctl && header.argument.get() == libc::TIOCGPGRP {
            self.table.lock().terminals.foreground_queries.insert(id);
        }

        let moves = matches!(
            op,
            HandleOp::Read | HandleOp::Write | HandleOp::Send | HandleOp::Receive
        );
        let waits = header.flags.get() & libc::O_NONBLOCK as u32 == 0
            && (op != HandleOp::Send || header.argument.get() & libc::MSG_DONTWAIT as u64 == 0);
        let request = StreamRequest {
            kind: Kind::Handle,
            id,
            payload,
            order: order_of(op),
            reads: matches!(op, HandleOp::Read | HandleOp::Poll),
            is_nonblocking: moves && !waits,
            ends: Shutdown::Write,
        };

        let mut failed = None;
        let passing = self.pass(header.handle.get(), &request, |entry| {
            if op == HandleOp::Receive && header.argument.get() & libc::MSG_OOB as u64 != 0 {
                // The kernel's count of readable bytes stops at the urgent mark, which is undetectable once
                // the urgent byte has been read.
                entry.disable();
            }
            if moves {
                entry.transfers = entry.transfers.saturating_add(1);
                entry.reads = entry.reads.saturating_add(usize::from(op == HandleOp::Read));
                failed = entry.flow.as_mut().and_then(|flow| flow.take_failure());
            }
        });
        failed.map_or(passing, Disposition::Failed)
    }

    fn pass(&self, handle: u64, request: &StreamRequest<'_>, note: impl FnOnce(&mut Entry)) -> Disposition {
        let mut known = self.table.lock();
        let known = &mut *known;
        let waited_in = known.sibling(handle, |flow| flow.freed == Some(request.id));
        let queue = waited_in.unwrap_or_else(|| known.queue_of(handle));
        let flow = known
            .entries
            .get_mut(&queue)
            .and_then(|entry| entry.flow.as_mut());
        if let Some(flow) = flow.filter(|flow| flow.keeps(request.id)) {
            if !flow.is_drained() && flow.flush() {
                known.free.push_back(queue);
                self.wake_event_loop();
            }
            if let Some(passing) = flow.hold_up(request) {
                return passing;
            }
        }

        let Some(entry) = known.entries.get_mut(&handle) else {
            return Disposition::Forward;
        };
        note(entry);
        entry.asked += 1;
        entry.after = request.id;
        known.asked.insert(request.id, handle);
        if let Some(flow) = &mut entry.flow {
            flow.asked();
            return Disposition::Forward;
        }

        let is_early_input = entry.inherited && entry.reads > 0 && !searches::is_worthwhile(entry.reads);
        let begins = entry.own
            && !entry.wanted
            && (entry.transfers >= if entry.has_guest_peer { 1 } else { TRANSFERS_MIN } && !is_early_input
                || known.terminals.known.contains_key(&handle))
            && self.flows.load(Ordering::Acquire) < self.most_flows;
        if begins {
            entry.wanted = true;
            return Disposition::Begin;
        }
        Disposition::Forward
    }

    /// Decides whether a guest's request to close the open file `handle` must wait. The request would close
    /// the deputy's last descriptor for the file. Returns true if the request has been queued until the
    /// file's buffered writes have drained.
    pub fn pass_close(&self, handle: u64, pid: Pid, payload: &[u8]) -> bool {
        if self.is_empty() {
            return false;
        }

        let mut known = self.table.lock();
        if let Some(entry) = known.entries.get_mut(&handle)
            && let Some(flow) = entry.flow.as_mut().filter(|flow| flow.keeps(0))
        {
            let is_last = entry.holders.len() <= 1;
            if !is_last || !flow.is_orphaned() {
                // Closes are too few to matter for the limit.
                return flow.keep(Kind::Handle, 0, payload) == Disposition::Kept;
            }
            known.free.push_back(handle);
            self.wake_event_loop();
        }

        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.holders.remove(&Holder::Guest(pid));
        }
        self.clear(&mut known, handle);
        false
    }

    /// Delays a guest's `sendmsg` if it passes a descriptor (`SCM_RIGHTS`) that has buffered writes. The call
    /// waits until home has flushed those writes. Returns `None` if the call may proceed now.
    pub fn pass_descriptors(
        &self,
        id: u64,
        payload: &[u8],
        data: &[u8],
    ) -> Result<Option<Disposition>, wire::WireError> {
        if self.is_empty() {
            return Ok(None);
        }

        let gifts = message::decode_outgoing(data)?.1;
        let mut known = self.table.lock();
        for gift in gifts {
            let Inherited::Held(handle) = gift else {
                continue;
            };
            let entry = known.entries.get_mut(&handle);
            if let Some(flow) = entry.and_then(|entry| entry.flow.as_mut())
                && flow.keeps(id)
            {
                return Ok(Some(flow.keep(Kind::Handle, id, payload)));
            }
        }
        Ok(None)
    }

    /// Cancels a guest's delayed I/O request `id`. Home delays a request until the earlier writes to the same
    /// file have drained. Returns `None` unless the request is still queued or is just being forwarded to the
    /// deputy.
    pub fn cancel(&self, id: u64) -> Option<Cancelled> {
        if self.is_empty() {
            return None;
        }
        let mut known = self.table.lock();
        if let Some((passing, is_cancelled)) = &mut known.passing
            && *passing == id
        {
            *is_cancelled = true;
            return Some(Cancelled::Passing);
        }
        let flows = known.entries.values_mut().filter_map(|entry| entry.flow.as_mut());
        let mut busy = flows.filter(|flow| !flow.waiting.is_empty());
        let kept = busy.find_map(|flow| flow.dismiss(|waiting| waiting.id == id).pop())?;
        Some(Cancelled::Deferred(kept.kind))
    }

    /// Records that home is about to answer the node's I/O request `id`.
    ///
    /// If no other request on that open file is outstanding, home sends the file's state ahead of the reply.
    /// The state consists of poll readiness, read-ahead data, and how much guests may write without waiting
    /// for home.
    pub fn answered(&self, id: u64) {
        if self.is_empty() {
            return;
        }

        let mut known = self.table.lock();
        let known = &mut *known;
        known.terminals.foreground_queries.remove(&id);
        if known.terminal_changes.remove(&id) {
            self.recheck(known, &[OutputKind::Terminal]);
        }
        let Some(handle) = known.asked.remove(&id) else {
            return;
        };
        let Some(entry) = known.entries.get_mut(&handle) else {
            return;
        };

        entry.asked = entry.asked.saturating_sub(1);
        if entry.asked == 0 && entry.flow.is_some() {
            known.dirty.entry(handle).or_default();
        }
    }

    /// Delays a guest's exit until home has written the guest's buffered output. Returns false if the exit
    /// may proceed now.
    ///
    /// If the parent is also a guest, the parent's exit waits for the output instead. Death by `SIGKILL`,
    /// `SIGTERM` or `SIGHUP` is never delayed.
    pub fn defer_exit(&self, exit: Exit) -> bool {
        if self.is_empty() {
            return false;
        }

        let mut known = self.table.lock();
        let known = &mut *known;
        for (&handle, entry) in &mut known.entries {
            if let Some(flow) = &mut entry.flow
                && flow.output.is_some()
                && !flow.is_drained()
                && flow.writers.contains(&exit.pid)
            {
                // Avoid a deadlock: an awaited deputy may itself be waiting for a child's exit.
                flow.awaited.clear();
                if flow.flush() {
                    known.free.push_back(handle);
                    self.wake_event_loop();
                }
            }
        }

        if !known.owes_output(exit.pid) {
            return false;
        }

        let is_guest = |pid: &Pid| {
            known
                .deputies
                .get(pid)
                .is_some_and(|deputy| deputy.strong_count() > 0)
        };
        let deputy = known.deputies.get(&exit.pid).and_then(Weak::upgrade);
        if let Some(parent) = deputy.and_then(|deputy| deputy.parent()).filter(is_guest) {
            let flows = known.entries.values_mut().filter_map(|entry| entry.flow.as_mut());
            for flow in flows.filter(|flow| flow.writers.contains(&exit.pid)) {
                flow.writers.insert(parent);
            }
            return false;
        }

        // These signals terminate a job even if its output is not being read.
        let ends = [libc::SIGKILL, libc::SIGTERM, libc::SIGHUP];
        if libc::WIFSIGNALED(exit.status) && ends.contains(&libc::WTERMSIG(exit.status)) {
            return false;
        }

        known.exits.push(exit);
        true
    }

    /// Dequeues the delayed guest exits that may now proceed. Home delays an exit until it has written the
    /// guest's buffered output.
    pub fn free_exits(&self) -> Vec<Exit> {
        let mut known = self.table.lock();
        let exits = std::mem::take(&mut known.exits);
        let (waiting, free) = exits.into_iter().partition(|exit| known.owes_output(exit.pid));
        known.exits = waiting;
        free
    }

    /// Dequeues the next delayed I/O request that may now proceed. Home delays a guest's request until the
    /// earlier writes to the same file have drained. The caller must forward the request to the deputy before
    /// calling again.
    pub fn next_free(&self) -> Option<DeferredFrame> {
        let mut known = self.table.lock();
        let next = self.free(&mut known);
        known.passing = next.as_ref().map(|next| (next.id, false));
        next
    }

    fn free(&self, known: &mut StreamTable) -> Option<DeferredFrame> {
        loop {
            let handle = *known.free.front()?;
            let flow = known
                .entries
                .get_mut(&handle)
                .and_then(|entry| entry.flow.as_mut());
            if let Some(flow) = flow {
                let next = flow.free();
                if next.is_some() {
                    return next;
                }
            }
            known.free.pop_front();
            self.clear(known, handle);
        }
    }

    /// Returns true if the guest's I/O request `id` was cancelled after it was dequeued for forwarding to the
    /// deputy. Works only for the most recently dequeued request.
    pub fn was_cancelled(&self, id: u64) -> bool {
        self.table.lock().passing == Some((id, true))
    }
}

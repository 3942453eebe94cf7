//! Starts read-ahead and write-behind on a descriptor that a deputy has passed to the agent.

use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;

use afield_home_sys::stream::{ConnectionSnapshot, snapshot_of};
use afield_home_sys::terminal::TerminalOrigin;
use rustix::event::epoll;
use tracing::debug;

use super::{StreamTable, Streams, canonical};
use crate::flow::Flow;
use crate::input::{self, Input};
use crate::local::Local;
use crate::output::Output;
use crate::readers::OtherReaders;

impl Streams {
    /// Starts read-ahead and write-behind on a guest's socket, pipe, terminal or file. The deputy has passed
    /// the descriptor `file` to the agent for this purpose.
    ///
    /// `course` is the deputy's last snapshot of the file's state. If the state now differs, an event
    /// occurred during the handover, and the node is notified.
    pub fn begin(&self, handle: u64, file: OwnedFd, course: ConnectionSnapshot) {
        let peer = rustix::net::getpeername(&file)
            .ok()
            .flatten()
            .and_then(|address| SocketAddr::try_from(address).ok())
            .map(canonical);
        let mut known = self.table.lock();
        let known = &mut *known;
        if known
            .entries
            .get(&handle)
            .is_none_or(|entry| entry.flow.is_some())
        {
            return;
        }

        if let Some(&terminal) = known.terminals.known.get(&handle)
            && !(self.watch(&mut known.terminals, handle, terminal, &file)
                && known.can_record(handle, file.as_fd()))
        {
            return;
        }

        let is_socket = rustix::net::sockopt::socket_type(&file).is_ok();
        if !is_socket {
            return self.begin_inherited(known, handle, file, course);
        }

        let flags = epoll::EventFlags::IN
            | epoll::EventFlags::OUT
            | epoll::EventFlags::RDHUP
            | epoll::EventFlags::PRI
            | epoll::EventFlags::ET;
        if let Err(errno) = epoll::add(&self.epoll, &file, epoll::EventData::new_u64(handle), flags) {
            return debug!("cannot read ahead on a connection: {errno}");
        }

        // Consume epoll's initial readiness report, which is not a new event.
        self.poll_events(known);
        let happened = snapshot_of(file.as_fd()) != course;
        let Some(entry) = known.entries.get_mut(&handle) else {
            return;
        };

        let guests = peer.is_some_and(|peer| known.locals.contains_key(&peer));
        if let Some(peer) = peer {
            known.peers.entry(peer).or_default().push(handle);
        }

        let mut flow = Flow::new(file, peer, !guests);
        if !entry.own {
            flow.disable();
        }
        entry.flow = Some(Box::new(flow));
        known.join_loopback(handle);

        known.dirty.insert(handle, happened);
        self.unfinished.store(true, Ordering::Release);
        self.flows.fetch_add(1, Ordering::AcqRel);
    }

    /// Starts read-ahead or write-behind on a pipe, terminal or file that the job inherited, or on a FIFO.
    fn begin_inherited(
        &self,
        known: &mut StreamTable,
        handle: u64,
        file: OwnedFd,
        course: ConnectionSnapshot,
    ) {
        let flow = match input::is_input(file.as_fd()) {
            true => {
                let input = file.try_clone().ok().and_then(Input::new);
                Some(match input {
                    Some((input, own)) => Flow::input(own, input),
                    // No read-ahead, but events must still be reported, since the deputy no longer does that.
                    None => Flow::new(file, None, false),
                })
            }
            false => Output::new(file).map(|(output, file)| Flow::output(file, output)),
        };
        let Some(mut flow) = flow else { return };
        known.attach_tap(handle, &mut flow);
        if let (Some(output), Some(terminal)) = (&mut flow.output, known.terminals.known.get(&handle)) {
            output.is_substitute = terminal.origin == TerminalOrigin::Controlling;
        }

        let flags = match &flow.output {
            None => Some(epoll::EventFlags::IN),
            Some(output) => output.is_pollable().then_some(epoll::EventFlags::OUT),
        };
        if let Some(flags) = flags
            && let data = epoll::EventData::new_u64(handle)
            && let Err(errno) = epoll::add(&self.epoll, &flow.file, data, flags | epoll::EventFlags::ET)
        {
            return debug!("cannot stream an inherited descriptor: {errno}");
        }

        self.poll_events(known);
        let happened = flow.output.is_none() && snapshot_of(flow.file.as_fd()) != course;
        if let Some(entry) = known.entries.get_mut(&handle) {
            let is_input = flow.output.is_none();
            flow.local = (!entry.inherited).then(|| Local::of_fifo(flow.file.as_fd()));
            let flow = entry.flow.insert(Box::new(flow));
            // Assume that a pipe has other readers until its holders are known.
            if !entry.own || is_input {
                flow.disable();
            }
            known.dirty.insert(handle, happened);
            self.unfinished.store(true, Ordering::Release);
            self.flows.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Records which other processes at home could read a guest's pipe `handle`. They would compete with the
    /// guest for the data, so read-ahead stays off until they are known.
    pub fn set_other_readers(&self, handle: u64, others: OtherReaders) {
        let mut known = self.table.lock();
        let known = &mut *known;
        if let Some(entry) = known.entries.get_mut(&handle).filter(|entry| entry.own)
            && let Some(flow) = &mut entry.flow
        {
            if !others.is_empty() {
                known.shared_inputs.insert(handle);
            }
            flow.set_other_readers(others, entry.asked > 0);
            known.dirty.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
            self.wake_event_loop();
        }
    }
}

//! Sends a node the state of its jobs' terminals, and keeps the writes to each terminal in order.
//!
//! A terminal is *watched* from its first use. Home samples it before every frame, so a guest cannot learn of a change and then
//! get the old state. That includes the guest's own changes, whose replies are such frames. Input also wakes the event loop, and a
//! timer finds the other changes on an idle link.
//!
//! A job may have opened its terminal several times. At most one of those flows has a backlog, and the others queue behind it.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Weak;
use std::sync::atomic::Ordering;

use afield_home_sys::object;
use afield_home_sys::terminal::{Device, TerminalId, TerminalOrigin};
use afield_link::streams::{self, Head, TERMINAL, TerminalState, WITHHELD};
use afield_linux::Pid;
use rustix::event::epoll;
use zerocopy::IntoBytes;

use super::{Holder, StreamTable, Streams};
use crate::flow::Flow;
use crate::terminal::{Leader, sample};

/// Limits on what is watched. For each frame, a terminal takes four system calls, and each of its open files one or two.
const TERMINALS_MAX: usize = 16;
const WATCHES_MAX: usize = 64;

/// The epoll data of all watches. It is no handle, since every watch is sampled anyway.
const INPUT: u64 = u64::MAX;

/// An open file of a terminal that a job has inherited.
#[derive(Debug, Clone, Copy)]
pub struct JobTerminal {
    pub job: Pid,
    pub id: TerminalId,
    pub origin: TerminalOrigin,
}

#[derive(Debug)]
struct Watch {
    terminal: JobTerminal,
    file: OwnedFd,
    leader: Leader,
    sent: Option<TerminalState>,
    /// Whether `sent` was marked as [`WITHHELD`].
    is_withheld: bool,
}

#[derive(Debug, Default)]
pub(super) struct Terminals {
    pub(super) known: HashMap<u64, JobTerminal>,
    watches: HashMap<u64, Watch>,
    /// The watches whose end the node has yet to learn. Like the others, they count in `Streams::flows`.
    ended: Vec<u64>,
    /// The IDs of the unanswered `TIOCGPGRP` requests.
    pub(super) foreground_queries: HashSet<u64>,
}

impl Terminals {
    /// Returns the watches that need an update, with their states.
    fn changes(&mut self) -> impl Iterator<Item = (u64, &mut Watch, Option<TerminalState>)> {
        let mut samples = HashMap::new();
        self.watches.iter_mut().filter_map(move |(handle, watch)| {
            let (JobTerminal { id, origin, .. }, file) = (watch.terminal, watch.file.as_fd());
            // A hang-up affects only the files that were open at the time.
            let common = match watch.sent {
                Some(_) => *samples.entry(id).or_insert_with(|| sample(id, file)),
                None => sample(id, file),
            };
            let flags = object::flags(file)
                .ok()
                .filter(|_| origin != TerminalOrigin::Controlling);
            let state = common.map(|common| TerminalState {
                flags: flags.map_or(-1, |flags| flags as i32).into(),
                foreground: watch.leader.foreground(id).unwrap_or(0).into(),
                ..common
            });
            (state != watch.sent || watch.is_withheld).then_some((*handle, watch, state))
        })
    }
}

impl StreamTable {
    /// Returns a handle of the same job and terminal as `handle` whose flow `is_such`.
    pub(super) fn sibling(&self, handle: u64, is_such: impl Fn(&Flow) -> bool) -> Option<u64> {
        let own = self.terminals.known.get(&handle)?;
        let all = self.terminals.known.iter();
        all.filter(|(_, other)| (other.job, other.id) == (own.job, own.id))
            .map(|(other, _)| *other)
            .find(|other| {
                self.entries
                    .get(other)
                    .and_then(|entry| entry.flow.as_deref())
                    .is_some_and(&is_such)
            })
    }

    /// Returns the handle whose backlog a write to `handle` must follow.
    pub(super) fn queue_of(&self, handle: u64) -> u64 {
        self.sibling(handle, |flow| !flow.is_drained()).unwrap_or(handle)
    }
}

fn encode(payload: &mut Vec<u8>, handle: u64, flags: u32, state: Option<TerminalState>) {
    let head = Head {
        handle: handle.into(),
        flags: (TERMINAL | flags).into(),
        ..Head::default()
    };
    streams::encode(payload, head, state.as_slice().as_bytes());
}

impl Streams {
    /// Like [`inherited`](Self::inherited), for a terminal.
    pub fn add_terminal(&self, pid: Pid, handle: u64, terminal: JobTerminal) {
        if self.buffers_inherited {
            self.table.lock().terminals.known.insert(handle, terminal);
            self.inherited(pid, handle);
        }
    }

    pub fn terminal(&self, handle: u64) -> Option<JobTerminal> {
        self.table.lock().terminals.known.get(&handle).copied()
    }

    /// Starts to watch a terminal, if the limits allow. Returns false if `file` is not that terminal.
    pub(super) fn watch(
        &self,
        terminals: &mut Terminals,
        handle: u64,
        terminal: JobTerminal,
        file: &OwnedFd,
    ) -> bool {
        if Device::of(file.as_fd()) != Some(Device::Fixed(terminal.id)) {
            return false;
        }
        let watches = &mut terminals.watches;
        let ids: HashSet<_> = watches
            .values()
            .map(|watch| watch.terminal.id)
            .chain([terminal.id])
            .collect();
        if watches.contains_key(&handle) || watches.len() >= WATCHES_MAX || ids.len() > TERMINALS_MAX {
            return true;
        }

        let added = file.try_clone().and_then(|file| {
            let events = epoll::EventFlags::IN | epoll::EventFlags::ET;
            epoll::add(&self.epoll, &file, epoll::EventData::new_u64(INPUT), events)?;
            Ok(file)
        });
        match added {
            Ok(file) => {
                let watch = Watch {
                    terminal,
                    file,
                    leader: Leader::default(),
                    sent: None,
                    is_withheld: false,
                };
                watches.insert(handle, watch);
                self.flows.fetch_add(1, Ordering::AcqRel);
            }
            Err(error) => tracing::debug!(handle, "cannot watch a terminal: {error}"),
        }
        true
    }

    pub(super) fn remove_terminal(&self, terminals: &mut Terminals, handle: u64) {
        terminals.known.remove(&handle);
        if let Some(watch) = terminals.watches.remove(&handle) {
            if let Err(errno) = epoll::delete(&self.epoll, &watch.file) {
                tracing::debug!(handle, "ending the watch of a terminal: {errno}");
            }
            terminals.ended.push(handle);
        }
    }

    /// Records that the `ioctl` request `id` of guest `pid` has succeeded. Call before [`answered`](Self::answered).
    pub fn note_controlled(&self, id: u64, pid: Pid) {
        let StreamTable { terminals, asked, .. } = &mut *self.table.lock();
        if terminals.foreground_queries.contains(&id)
            && let Some(watch) = asked
                .get(&id)
                .and_then(|handle| terminals.watches.get_mut(handle))
        {
            watch.leader.find(pid);
        }
    }

    /// Schedules an update if a terminal has changed. Call periodically.
    pub fn check_terminals(&self) {
        if self.table.lock().terminals.changes().next().is_some() {
            self.unfinished.store(true, Ordering::Release);
        }
    }

    /// Appends a record to `payload` for each watched handle whose state has changed.
    pub fn write_terminals(&self, payload: &mut Vec<u8>) {
        if self.flows.load(Ordering::Acquire) == 0 {
            return;
        }

        let StreamTable {
            terminals,
            entries,
            deputies,
            ..
        } = &mut *self.table.lock();
        for handle in terminals.ended.drain(..) {
            encode(payload, handle, 0, None);
            self.flows.fetch_sub(1, Ordering::AcqRel);
        }

        let has_events = |holder: &Holder| {
            let Holder::Guest(pid) = holder else { return false };
            deputies
                .get(pid)
                .and_then(Weak::upgrade)
                .is_some_and(|deputy| deputy.has_pending_events())
        };
        for (handle, watch, state) in terminals.changes() {
            // A query that goes through the deputy receives an earlier signal first.
            let is_withheld = entries
                .get(&handle)
                .is_some_and(|entry| entry.holders.iter().any(has_events));
            if (state, is_withheld) != (watch.sent, watch.is_withheld) {
                encode(payload, handle, if is_withheld { WITHHELD } else { 0 }, state);
                (watch.sent, watch.is_withheld) = (state, is_withheld);
            }
        }
    }
}

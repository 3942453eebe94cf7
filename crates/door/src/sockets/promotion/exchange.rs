//! Replaces guests' descriptors by those of what home has made: all in one step, or none.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use tracing::debug;

use super::survey::{Holding, Thing};
use super::{End, Move, Refusal, files};
use crate::Doors;
use crate::calls::ERESTARTNOINTR;
use crate::forwarded::Call;
use crate::installer::{Gift, Target};
use crate::sys::seccomp::Listener;
use crate::trace::{ForcedCall, Order};

/// By which waiting call each guest can be given descriptors.
pub(super) type Ways = HashMap<u32, (Arc<Listener>, u64)>;

impl Holding {
    /// Where it is replaced, if its guest can be given descriptors.
    pub(super) fn target(&self, ways: &Ways) -> Option<Target> {
        let (listener, notification) = ways.get(&self.pid)?;
        Some(Target {
            notification: *notification,
            listener: listener.number(),
            number: self.number,
            cloexec: self.cloexec.into(),
            padding: 0,
        })
    }
}

impl Move {
    /// Has a thread of each other guest wait to be given descriptors.
    pub(super) fn force(mut self, doors: &Arc<Doors>, call: Call) {
        let own = call.pid;
        let others: BTreeSet<u32> = self.holdings.iter().map(|holding| holding.pid).collect();
        let others: Vec<u32> = others.into_iter().filter(|&pid| pid != own).collect();
        if others.is_empty() {
            return self.replace(doors, call);
        }
        let calls = others.into_iter().map(|pid| (pid, vec![ForcedCall::take()]));
        doors.force(calls.collect(), move |doors, waiting| {
            self.turn.waiting = waiting;
            self.replace(doors, call);
        });
    }

    /// By which waiting call each guest can be given descriptors; `None` if one has none yet.
    fn ways(&self, doors: &Doors, call: &Call) -> Option<Ways> {
        let mut ways = HashMap::from([(call.pid, (Arc::clone(&call.listener), call.notification))]);
        for waiting in &self.turn.waiting {
            if let Some(pid) = doors.mount.guests.pid_of(waiting.tid) {
                ways.insert(pid, (Arc::clone(&waiting.listener), waiting.notification));
            }
        }
        for pid in self.holdings.iter().map(|holding| holding.pid) {
            if ways.contains_key(&pid) {
                continue;
            }
            // Who is gone needs none.
            let call = doors.waiting_call(pid).map(|(_, listener, id)| (listener, id));
            match call.or_else(|| doors.promotions.waiting_call(pid)) {
                Some(way) => {
                    ways.insert(pid, way);
                }
                None if doors.mount.guests.process(pid).is_some() => return None,
                None => {}
            }
        }
        Some(ways)
    }

    /// Has all descriptors be of what home has made.
    fn replace(self, doors: &Arc<Doors>, call: Call) {
        let Some(ways) = self.ways(doors, &call) else {
            return self.begin_again(doors, call);
        };
        // Nobody's call is answered meanwhile. Home may have answered one already: then that thread is still soon.
        let listeners: BTreeMap<u32, &Arc<Listener>> = (ways.values())
            .map(|(listener, _)| (listener.number(), listener))
            .collect();
        let held: Vec<_> = listeners.values().map(|listener| listener.hold()).collect();
        if ways.values().any(|(listener, id)| !listener.is_waiting(*id)) {
            drop(held);
            return self.begin_again(doors, call);
        }
        // Should one not be replaced, all become again what they were.
        let former: Vec<_> = (self.ends.iter())
            .map(|end| self.copy(end.thing, end.end).and_then(Result::ok))
            .collect();
        for (index, end) in self.ends.iter().enumerate() {
            let targets: Vec<Target> = (self.holdings_of(end))
                .filter_map(|holding| holding.target(&ways))
                .collect();
            let gift = Gift {
                handle: end.handle,
                flags: end.flags,
                offset: end.offset,
                answers: false,
            };
            self.note_duplicates(doors, end);
            let files = &doors.mount.files;
            files.handles.set_flags(end.handle, end.flags, !0);
            files.home.keep_locks_of(ways.keys().copied().collect());
            let replaced = doors.installer.replace(gift, &targets).unwrap_or_else(|error| {
                debug!("object {}: {error}", end.handle);
                0
            });
            files.home.keep_locks_of(Vec::new());
            // Who is gone meanwhile has been killed.
            let all_wait = ways.values().all(|(listener, id)| listener.is_waiting(*id));
            if replaced != targets.len() && all_wait || former[index].is_none() {
                debug!("object {}: {replaced} of {}", end.handle, targets.len());
                for (end, former) in self.ends[..=index].iter().zip(&former) {
                    self.put_back(&ways, end, former.as_ref());
                }
                drop(held);
                return self.fail(doors, call, Refusal::Busy);
            }
        }
        drop(held);
        // What they were is gone, before anybody goes on.
        drop(former);
        self.finish(doors, call);
    }

    fn note_duplicates(&self, doors: &Doors, end: &End) {
        let mut register = doors.mount.guests.lock();
        let mut seen = BTreeSet::new();
        for holding in self.holdings_of(end) {
            if !seen.insert(holding.pid)
                && let Some(process) = register.process_mut(holding.pid)
            {
                process.duplicates.add(end.handle);
            }
        }
    }

    fn put_back(&self, ways: &Ways, end: &End, former: Option<&OwnedFd>) {
        for holding in self.holdings_of(end) {
            if let (Some((listener, id)), Some(former)) = (ways.get(&holding.pid), former)
                && let Err(error) =
                    listener.replace_descriptor(*id, former.as_fd(), holding.cloexec, holding.number)
            {
                debug!("descriptor {} of {}: {error}", holding.number, holding.pid);
            }
        }
    }

    /// They are home's.
    fn finish(mut self, doors: &Arc<Doors>, call: Call) {
        for end in &self.ends {
            let packets = end.flags & libc::O_DIRECT as u32 != 0;
            if let (true, Some(holding)) = (packets, self.first(end.thing, end.end))
                && let Err(error) = doors.installer.set_direct(holding.pid, holding.number)
            {
                debug!("descriptor {} of {}: {error}", holding.number, holding.pid);
            }
            if let Thing::File(..) = self.things[end.thing] {
                self.watch_seeks(doors, end, &call);
            }
            // Its deputy has made what only others have.
            if !self.holdings_of(end).any(|holding| holding.pid == call.pid) {
                doors.close_object(call.pid, end.handle);
            }
        }
        self.turn.made.clear();
        self.turn.copied.clear();
        if !self.watches.is_empty() || !self.mappings.is_empty() {
            return self.renew(doors, &call);
        }
        for &(index, number) in &self.passed {
            let own = |holding: &&Holding| (holding.pid, holding.number) == (call.pid, number);
            let holding = self.holdings.iter().find(own);
            let end = holding.and_then(|holding| {
                let of = (holding.thing, holding.end);
                self.ends.iter().find(|end| (end.thing, end.end) == of)
            });
            if let Some(end) = end {
                self.moved.handles.push((index, end.handle));
            }
        }
        drop(self.turn);
        let (then, moved) = (self.then, self.moved);
        if !self.things.iter().any(|thing| matches!(thing, Thing::File(..))) {
            return then(doors, call, Ok(moved));
        }
        files::when_watched(doors, call, move |doors, call| then(doors, call, Ok(moved)));
    }
}

impl Move {
    /// Has epoll instances watch what the descriptors are of now, and mappings be of that. For that a thread of each guest makes calls, and of the
    /// sender too: so its own call is made again afterwards, when nothing is left to be done for it.
    fn renew(mut self, doors: &Arc<Doors>, call: &Call) {
        self.moved.close(doors, call.pid);
        self.turn.let_go();
        doors.promotions.answered(call.tid);
        doors.tracer.give(Order::AnswerInterrupted {
            tid: call.tid,
            listener: Arc::clone(&call.listener),
            notification: call.notification,
            error: -ERESTARTNOINTR,
        });
        let mut calls: BTreeMap<u32, Vec<ForcedCall>> = BTreeMap::new();
        for watch in &self.watches {
            let of_guest = calls.entry(watch.pid).or_default();
            of_guest.push(ForcedCall::watch(
                watch.epoll,
                watch.number,
                watch.events,
                watch.data,
            ));
        }
        for mapping in &self.mappings {
            let is_its = |holding: &&Holding| (holding.thing, holding.pid) == (mapping.thing, mapping.pid);
            if let Some(holding) = self.holdings.iter().find(is_its) {
                let of_guest = calls.entry(mapping.pid).or_default();
                of_guest.push(ForcedCall::map(
                    (mapping.start, mapping.length),
                    mapping.protection,
                    (holding.number, mapping.offset),
                ));
            }
        }
        let Self { turn, then, .. } = self;
        // What the message was to be made of.
        drop(then);
        doors.keep_still(Vec::new(), (None, false), move |doors, _| {
            doors.force(calls.into_iter().collect(), move |_, _| drop(turn));
        });
    }
}

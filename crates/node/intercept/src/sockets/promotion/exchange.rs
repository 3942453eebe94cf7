//! Atomically redirects guests' descriptors from pipes, sockets and files on the node to their replacements
//! at home.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use afield_context::Context;
use afield_guests::sys::seccomp::{Listener, Pinned};
use afield_linux::Pid;
use afield_trace::{InjectedCall, Order};
use tracing::debug;

use super::survey::DescriptorRef;
use super::{End, Promotion, Refusal, files};
use crate::Calls;
use crate::calls::ERESTARTNOINTR;
use crate::forwarded::Call;
use crate::installer::{NewDescriptor, Target};

/// For each guest, a pending seccomp notification through which descriptors can be installed.
pub(super) type Notifications = HashMap<Pid, (Arc<Listener>, u64)>;

impl DescriptorRef {
    /// Returns the parameters for replacing this guest descriptor. Seccomp can replace a descriptor only
    /// while the guest is blocked on a notification. Returns `None` if `pins` has no notification for the
    /// guest.
    pub(super) fn target(&self, pins: &HashMap<Pid, Pinned<'_>>) -> Option<Target> {
        let pinned = pins.get(&self.pid)?;
        Some(Target {
            notification: pinned.kernel_id,
            listener: pinned.listener.number(),
            number: self.number,
            cloexec: self.cloexec.into(),
            padding: 0,
        })
    }
}

impl Promotion {
    /// Prepares guests to have their descriptors replaced when a pipe, socket or file moves to home.
    ///
    /// Seccomp can install descriptors only during an intercepted system call, so a blocking call is injected
    /// into each affected guest. The guest that made `call` is skipped, since it is already blocked.
    pub(super) fn inject_waits(mut self, calls: &Arc<Calls>, call: Call) {
        let own = call.pid;
        let others: BTreeSet<Pid> = self.holdings.iter().map(|holding| holding.pid).collect();
        let others: Vec<Pid> = others.into_iter().filter(|&pid| pid != own).collect();
        if others.is_empty() {
            return self.replace(calls, call);
        }
        let injected = others.into_iter().map(|pid| (pid, vec![InjectedCall::take()]));
        calls.inject_calls(injected.collect(), move |calls, waiting| {
            self.turn.waiting = waiting;
            self.replace(calls, call);
        });
    }

    /// Finds a pending seccomp notification for each guest whose descriptors must be replaced. The kernel
    /// installs descriptors only in a process that is blocked on such a notification. Returns `None` if some
    /// guest has none yet.
    fn notifications(&self, calls: &Calls, call: &Call) -> Option<Notifications> {
        let mut ways = HashMap::from([(call.pid, (Arc::clone(&call.listener), call.notification))]);
        for waiting in &self.turn.waiting {
            if let Some(pid) = calls.context.guests.pid_of(waiting.tid) {
                ways.insert(pid, (Arc::clone(&waiting.listener), waiting.notification));
            }
        }
        for pid in self.holdings.iter().map(|holding| holding.pid) {
            if ways.contains_key(&pid) {
                continue;
            }
            // A guest that has exited needs no notification.
            let call = calls.waiting_call(pid).map(|(_, listener, id)| (listener, id));
            match call.or_else(|| self.turn.promotions.waiting_call(pid)) {
                Some(way) => {
                    ways.insert(pid, way);
                }
                None if calls.context.guests.process(pid).is_some() => return None,
                None => {}
            }
        }
        Some(ways)
    }

    /// Replaces guests' descriptors for the pipes, sockets or files being moved to home. The new descriptors
    /// refer to the objects recreated at home.
    fn replace(self, calls: &Arc<Calls>, call: Call) {
        let Some(ways) = self.notifications(calls, &call) else {
            return self.retry(calls, call);
        };
        let pins = ways
            .iter()
            .map(|(pid, (listener, id))| Ok((*pid, listener.pin(*id)?)));
        let Ok(pins) = pins.collect::<std::io::Result<HashMap<_, _>>>() else {
            return self.retry(calls, call);
        };

        // Block all answers during the replacement. If a call has already been answered, its thread stops
        // soon, so retry.
        let listeners: BTreeMap<u32, &Arc<Listener>> = (ways.values())
            .map(|(listener, _)| (listener.number(), listener))
            .collect();
        let held: Vec<_> = listeners.values().map(|listener| listener.hold()).collect();
        if ways.values().any(|(listener, id)| !listener.is_waiting(*id)) {
            drop((held, pins));
            return self.retry(calls, call);
        }
        if let (Some((_, socket)), [end]) = (&self.substitute, &self.ends[..]) {
            // After the survey's checks, this fails only for a guest that has been killed.
            self.point_at(&ways, end, Some(socket));
            drop((held, pins));
            return self.finish(calls, call);
        }

        // Keep the originals for rollback in case a replacement fails.
        let former: Vec<_> = (self.ends.iter())
            .map(|end| self.copy(end.thing, end.end).and_then(Result::ok))
            .collect();
        for (index, end) in self.ends.iter().enumerate() {
            let targets: Vec<Target> = (self.holdings_of(end))
                .filter_map(|holding| holding.target(&pins))
                .collect();
            let gift = NewDescriptor {
                handle: end.handle,
                flags: end.flags,
                offset: end.offset,
                answers: false,
            };
            self.note_holders(&calls.context, end);
            calls.proxies.handles().set_flags(end.handle, end.flags, !0);
            calls.fuse.keep_locks_of(ways.keys().copied().collect());
            let replaced = calls.installer.replace(gift, &targets).unwrap_or_else(|error| {
                debug!("object {}: {error}", end.handle);
                0
            });
            calls.fuse.keep_locks_of(Vec::new());
            // A thread that is no longer waiting has been killed.
            let all_wait = ways.values().all(|(listener, id)| listener.is_waiting(*id));
            if replaced != targets.len() && all_wait || former[index].is_none() {
                debug!("object {}: {replaced} of {}", end.handle, targets.len());
                for (end, former) in self.ends[..=index].iter().zip(&former) {
                    self.point_at(&ways, end, former.as_ref());
                }
                drop((held, pins));
                return self.fail(calls, call, Refusal::Busy);
            }
        }
        drop((held, pins));
        // Close the originals before any guest resumes.
        drop(former);
        self.finish(calls, call);
    }

    fn note_holders(&self, context: &Context, end: &End) {
        let mut register = context.guests.lock();
        let mut seen = BTreeSet::new();
        for holding in self.holdings_of(end) {
            let Some(process) = register.process_mut(holding.pid) else {
                continue;
            };

            process.is_parted_from_pipes = true;
            if !seen.insert(holding.pid) {
                process.duplicates.add(end.handle);
            }
        }
    }

    /// Makes the descriptors for `end` refer to a file of the node's kernel.
    fn point_at(&self, ways: &Notifications, end: &End, file: Option<&OwnedFd>) {
        for holding in self.holdings_of(end) {
            if let (Some((listener, id)), Some(file)) = (ways.get(&holding.pid), file)
                && let Err(error) =
                    listener.replace_descriptor(*id, file.as_fd(), holding.cloexec, holding.number)
            {
                debug!("descriptor {} of {}: {error}", holding.number, holding.pid);
            }
        }
    }

    /// Completes a move of pipes, sockets or files to home, after all guests' descriptors have been
    /// redirected to the replacements there.
    fn finish(mut self, calls: &Arc<Calls>, call: Call) {
        for end in &self.ends {
            // The sender's deputy created this end, but only other guests hold it.
            if !self.holdings_of(end).any(|holding| holding.pid == call.pid) {
                calls.close_object(call.pid, end.handle);
            }
        }
        self.turn.made.clear();
        self.turn.copied.clear();
        if !self.watches.is_empty() || !self.mappings.is_empty() {
            return self.rebind_watches_and_mappings(calls, &call);
        }
        for &(index, number) in &self.passed {
            let own = |holding: &&DescriptorRef| (holding.pid, holding.number) == (call.pid, number);
            let holding = self.holdings.iter().find(own);
            let end = holding.and_then(|holding| {
                let of = (holding.object, holding.end);
                self.ends.iter().find(|end| (end.thing, end.end) == of)
            });
            if let Some(end) = end {
                self.moved.handles.push((index, end.handle));
            }
        }
        files::watch_seeks(&calls.tracer, self.seeking_threads(&call));
        drop(self.turn);
        let (then, moved) = (self.then, self.moved);
        if self.ends.iter().all(|end| end.offset.is_none()) {
            return then(calls, call, Ok(moved));
        }
        files::when_watched(calls, call, move |calls, call| then(calls, call, Ok(moved)));
    }
}

impl Promotion {
    /// Recreates guests' epoll registrations and memory mappings by injecting system calls. This is needed
    /// after an `SCM_RIGHTS` send has moved open files from the node to home.
    ///
    /// The sending thread is still blocked in `call`. That call is interrupted so that the thread can run
    /// injected calls, and restarts afterwards.
    fn rebind_watches_and_mappings(mut self, calls: &Arc<Calls>, call: &Call) {
        self.turn.release_waiters();
        self.turn.promotions.answered(call.tid);
        calls.tracer.send(Order::AnswerInterrupted {
            tid: call.tid,
            listener: Arc::clone(&call.listener),
            notification: call.notification,
            error: -ERESTARTNOINTR,
        });
        let mut injected: BTreeMap<Pid, Vec<InjectedCall>> = BTreeMap::new();
        for watch in &self.watches {
            let of_guest = injected.entry(watch.pid).or_default();
            of_guest.push(InjectedCall::watch(
                watch.epoll,
                watch.number,
                watch.events,
                watch.data,
            ));
        }
        for mapping in &self.mappings {
            let is_its =
                |holding: &&DescriptorRef| (holding.object, holding.pid) == (mapping.object, mapping.pid);
            if let Some(holding) = self.holdings.iter().find(is_its) {
                let of_guest = injected.entry(mapping.pid).or_default();
                of_guest.push(InjectedCall::map(
                    mapping.start,
                    mapping.length,
                    mapping.protection,
                    holding.number,
                    mapping.offset,
                ));
            }
        }
        let seeking = self.seeking_threads(call);
        let Self { turn, then, .. } = self;
        // Release the prepared message; the restarted call builds it again.
        drop(then);
        calls.quiesce(Vec::new(), None, false, move |calls, _| {
            calls.inject_calls(injected.into_iter().collect(), move |calls, _| {
                files::watch_seeks(&calls.tracer, seeking);
                drop(turn);
            });
        });
    }
}

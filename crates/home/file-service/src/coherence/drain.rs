//! Reads the kernel's events, and turns them into invalidations.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_link::invalidation::Change;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;

use super::authors::authors;
use super::event::{Event, NAME_EVENTS};
use super::listener::{notify_removed, notify_watchers};
use super::writers::{Opened, may_have_writers};
use super::{Coherence, Search, State, Writers, unseen};

impl Coherence {
    /// Queues invalidations for all changes so far.
    pub(super) fn drain(&self, state: &mut State) {
        self.read_events(state);
        // The marks must go too: they keep a removed key in use.
        if state.keys.take_changed() {
            self.reset(state);
        }

        for key in state.digests.take_changed() {
            notify_watchers(state, &key, None, |inode| Change::Contents { inode });
            self.remove_record(state, &key, None);
        }
    }

    /// Applies the pending events of files, devices and the mount table.
    fn read_events(&self, state: &mut State) {
        let probes = std::mem::take(&mut state.probes);
        if self.marks.load(Ordering::SeqCst) == 0 {
            return state.digests.clear();
        }

        let mut possible = authors(state, true);
        let mut remounts = self.remounts.lock();
        let mut polls = vec![remounts.poll_fd()];
        polls.extend(
            (state.digests.sockets.iter())
                .chain(state.sources.queues())
                .map(|queue| PollFd::new(queue, PollFlags::IN)),
        );
        let at_once = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        match poll(&mut polls, Some(&at_once)) {
            Ok(0) | Err(Errno::INTR) if !state.sources.has_backlog() => return,
            Ok(_) | Err(Errno::INTR) => {}
            Err(errno) => return self.lose_events(state, format_args!("cannot poll for changes: {errno}")),
        }

        let mounted = !polls[0].revents().is_empty();
        let (sockets, queues) = polls[1..].split_at(state.digests.sockets.len());
        let [plugged, changed] = [sockets, queues].map(|all| all.iter().any(|one| !one.revents().is_empty()));
        if plugged {
            state.digests.read_events();
        }
        if mounted {
            state.digests.suspect();
            // Force cached mount options to be reloaded.
            self.resets.fetch_add(1, Ordering::SeqCst);
            if !remounts.invalidate_changed(state) {
                self.reset(state);
            }
        }
        drop(remounts);
        if !changed && !state.sources.has_backlog() {
            return;
        }

        let events = match state.sources.read() {
            Ok(events) => events,
            Err(errno) => return self.lose_events(state, format_args!("cannot read changes: {errno}")),
        };

        possible.extend(authors(state, false));
        let mut opened = Opened::default();
        for event in &events {
            self.apply(state, event, &possible, &mut opened);
        }
        self.probe_opened_files(state, opened, &probes);
    }

    /// Assumes that any file has changed.
    fn lose_events(&self, state: &mut State, cause: impl fmt::Display) {
        tracing::warn!("dropping all file caches: {cause}");
        unseen::record_loss(state);
        self.reset(state);
    }

    fn apply(&self, state: &mut State, event: &Event, authors: &HashSet<u32>, opened: &mut Opened) {
        if event.mask & libc::FAN_Q_OVERFLOW != 0 {
            return self.lose_events(
                state,
                "the queue of file events has overflowed (max_queued_events)",
            );
        }
        let own = event.pid == self.pid;
        unseen::record_event(state, event, own, authors);

        // If only one session can have made the change, that session already knows about it.
        let author = match authors.len() {
            1 if own && state.outsiders == 0 => authors.iter().next().copied(),
            _ => None,
        };
        if let Some((directory, name)) = &event.entry
            && event.mask & NAME_EVENTS != 0
        {
            notify_watchers(state, directory, author, |directory| Change::Name {
                directory,
                name,
            });
            if (state.records.get(directory)).is_some_and(|record| record.may_fold_case) {
                notify_watchers(state, directory, author, |inode| Change::Contents { inode });
            }
            if let Some(target) = &event.target {
                notify_watchers(state, target, author, |inode| Change::Attributes { inode });
            } else if event.mask & libc::FAN_DELETE != 0 && event.mask & libc::FAN_ONDIR != 0 {
                notify_removed(state, directory, name);
            }
        }

        if event.mask & !(NAME_EVENTS | libc::FAN_ONDIR) == 0 {
            return;
        }
        let Some(key) = &event.target else {
            return;
        };
        let Some(record) = state.records.get(key) else {
            return;
        };

        let mark = Arc::clone(&record.mark);
        let has = |bits: u64| event.mask & bits != 0;
        if mark.kernel_file.is_some() {
            // A new setting can add or remove files.
            state.digests.suspect();
        }
        if has(libc::FAN_ATTRIB) && mark.directory && mark.search() != Search::Unknown {
            self.recheck_search(state, &mark);
        }
        let closed = has(libc::FAN_CLOSE_WRITE) && mark.writers() != Writers::None;
        if has(libc::FAN_OPEN) && !own && mark.can_lease && mark.writers() == Writers::None {
            opened.entry(key.clone()).or_default().insert(event.pid);
        }

        // Nodes cache a file with external writers only until the next message, so an open alone needs no
        // invalidation.
        let is_news = event.mask & !libc::FAN_OPEN != 0;
        let written = has(libc::FAN_MODIFY)
            || !own && (has(libc::FAN_CLOSE_WRITE) || is_news && may_have_writers(&mark));
        if written {
            notify_watchers(state, key, author, |inode| Change::Contents { inode });
        } else if has(libc::FAN_ATTRIB | libc::FAN_DELETE_SELF | libc::FAN_MOVE_SELF) {
            notify_watchers(state, key, author, |inode| Change::Attributes { inode });
        }
        if closed {
            mark.invalidate_writers();
        }

        if has(libc::FAN_DELETE_SELF) && state.records.remove(key).is_some() {
            mark.is_deleted.store(true, Ordering::SeqCst);
            // The kernel has removed the mark.
            mark.end();
            self.marks.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

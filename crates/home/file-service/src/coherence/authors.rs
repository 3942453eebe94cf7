//! Finds the node for which the agent has made a change, so that this node is not notified of it.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

use super::State;
use super::listener::Listener;

/// Tracks whether a node's requests may have modified files since home last read fanotify events. Home uses
/// this to work out which node caused an event.
#[derive(Debug, Default)]
pub(super) struct WriteActivity {
    active: AtomicU32,
    done: AtomicBool,
}

impl WriteActivity {
    pub(super) fn begin(&self) -> ChangeGuard<'_> {
        self.active.fetch_add(1, Ordering::SeqCst);
        ChangeGuard(self)
    }

    pub(super) fn is_active(&self) -> bool {
        self.active.load(Ordering::SeqCst) > 0
    }
}

/// A guard held while home may be modifying files for a node. It lets home attribute the resulting fanotify
/// events to that node.
#[derive(Debug)]
pub struct ChangeGuard<'a>(&'a WriteActivity);

impl Drop for ChangeGuard<'_> {
    fn drop(&mut self) {
        self.0.done.store(true, Ordering::SeqCst);
        self.0.active.fetch_sub(1, Ordering::SeqCst);
    }
}

/// Returns the connection IDs of the nodes that may have caused the pending fanotify events. These are the
/// nodes for which home is modifying or has modified files. If `forget` is set, later calls ignore the
/// modifications completed so far.
pub(super) fn authors(state: &State, forget: bool) -> HashSet<u32> {
    let may_have = |listener: &Listener| {
        // `ChangeGuard` sets `done` before it decrements `active`. Read them in the opposite order, so that
        // a request that ends in between shows in at least one.
        let is_active = listener.author.is_active();
        let done = match forget {
            true => listener.author.done.swap(false, Ordering::SeqCst),
            false => listener.author.done.load(Ordering::SeqCst),
        };
        is_active || done
    };
    let all = state.listeners.iter();
    all.filter(|(_, listener)| may_have(listener))
        .map(|(session, _)| *session)
        .collect()
}

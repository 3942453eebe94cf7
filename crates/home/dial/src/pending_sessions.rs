//! Tracks the connections to nodes that are still being set up.
//!
//! Home's daemon must close them when it exits. Otherwise each node would keep its end for the whole time
//! allowed for reconnecting.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use afield_link::carrier::Carrier;

/// All sessions being established with remote nodes.
#[derive(Debug, Default)]
pub struct PendingSessions {
    state: Mutex<State>,
    /// Signalled when a pending session is established or fails.
    finished: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// The agent is shutting down, so no new sessions may start.
    closed: bool,
    /// Maps the number of each session being set up to its connection to the node, or to `None` until that
    /// connection exists.
    links: HashMap<u64, Option<Carrier>>,
    last: u64,
}

impl PendingSessions {
    /// Registers a session as being set up until the returned guard is dropped. Returns `None` if the agent
    /// is shutting down.
    pub fn begin(self: &Arc<Self>) -> Option<PendingSession> {
        let mut state = self.lock();
        if state.closed {
            return None;
        }
        state.last += 1;
        let number = state.last;
        state.links.insert(number, None);
        Some(PendingSession {
            all: Arc::clone(self),
            number,
        })
    }

    /// Rejects new sessions and closes pending ones. Waits for them to end and, where possible, for their
    /// nodes to be notified.
    pub fn end(&self, deadline: Instant) {
        let links: Vec<Carrier> = {
            let mut state = self.lock();
            state.closed = true;
            state.links.values().flatten().cloned().collect()
        };
        links.iter().for_each(Carrier::shutdown);
        let left = deadline.saturating_duration_since(Instant::now());
        let waited = self
            .finished
            .wait_timeout_while(self.lock(), left, |state| !state.links.is_empty());
        drop(waited);
        links.iter().for_each(Carrier::finish);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Guard for a session that is being established.
#[derive(Debug)]
pub struct PendingSession {
    all: Arc<PendingSessions>,
    number: u64,
}

impl PendingSession {
    /// Registers a node connection that is still being set up. If home's daemon shuts down, it can then close
    /// the connection and stop the connection's background thread. If shutdown has already begun, that
    /// happens at once.
    pub fn set_link(&self, link: &Carrier) {
        let over = {
            let mut state = self.all.lock();
            state.links.insert(self.number, Some(link.clone()));
            state.closed
        };
        if over {
            link.shutdown();
            link.finish();
        }
    }
}

impl Drop for PendingSession {
    fn drop(&mut self) {
        self.all.lock().links.remove(&self.number);
        self.all.finished.notify_all();
    }
}

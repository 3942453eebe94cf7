//! Tracks the connections to nodes that are still being set up.
//!
//! The agent must close them when it exits. Otherwise each node would keep its end for the whole time allowed
//! for reconnecting.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use afield_link::carrier::Carrier;
use afield_sync::{Condvar, Mutex, MutexGuard};

/// The connections to remote nodes that home is still setting up.
#[derive(Debug, Default)]
pub struct PendingSessions {
    state: Mutex<State>,
    /// Signalled when the setup of a connection to a node completes or fails.
    finished: Condvar,
}

#[derive(Debug, Default)]
struct State {
    /// Whether the agent is shutting down. If so, no new connections to nodes may be set up.
    closed: bool,
    /// The connections to nodes that are being set up, by attempt number. An entry is `None` until its
    /// transport is established.
    links: HashMap<u64, Option<Carrier>>,
    last: u64,
}

impl PendingSessions {
    /// Registers an attempt to connect to a node, until the returned guard is dropped. Returns `None` if the
    /// agent is shutting down.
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

    /// Aborts all attempts to connect to nodes, and rejects new ones. Waits for the attempts to end and,
    /// where possible, for their nodes to be notified.
    pub fn end(&self, deadline: Instant) {
        let links: Vec<Carrier> = {
            let mut state = self.lock();
            state.closed = true;
            state.links.values().flatten().cloned().collect()
        };
        links.iter().for_each(Carrier::shutdown);
        let left = deadline.saturating_duration_since(Instant::now());
        drop(
            self.finished
                .wait_timeout_while(self.lock(), left, |state| !state.links.is_empty()),
        );
        links.iter().for_each(Carrier::finish);
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

/// A guard held while home sets up a connection to a node. It lets the agent abort the setup at shutdown.
#[derive(Debug)]
pub struct PendingSession {
    all: Arc<PendingSessions>,
    number: u64,
}

impl PendingSession {
    /// Registers a node connection that is still being set up, so that the agent can close it at shutdown.
    /// Closes the connection at once if shutdown has already begun.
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

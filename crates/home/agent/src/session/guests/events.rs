//! A report from a session to the layers above it.
//!
//! Any thread may emit an event. The thread that drives the [event loop](super::event_loop::EventLoop) receives
//! the events in order, and forwards no deputy's message while it handles one. A handler that has to wait for a
//! deputy or the node must therefore start a thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use afield_link::control::CpuNeed;
use afield_linux::Pid;
use afield_rpc::Answer;
use afield_sync::Mutex;

use super::poller::Poller;
use crate::process::supervisor::{SharingCall, Supervisor};
use crate::session::SessionError;
use crate::session::calls::home_calls::HomeCall;
use crate::session::calls::mappings;

/// Maximum number of events that await handling. Only a hostile node reaches it.
const QUEUED_MAX: usize = 1 << 17;

#[derive(Debug)]
pub(crate) enum Event {
    /// A guest waits in a call that works only at home.
    NeedsHome(HomeCall),
    /// A guest of a spread job waits in a call that would share memory or an IPC object.
    StartsSharing(Arc<Supervisor>, SharingCall),
    /// A guest of any other job maps a file for writing, or names an IPC object of home.
    Shares(mappings::Sharing),
    /// The guest with this pid is stopped because it needs another CPU.
    NeedsCpu(Pid, CpuNeed),
    /// The guest with this pid keeps failing to read the WAL index with this inode.
    Starves(Pid, u64),
    /// A guest is stopped before a core dump of at most `core` bytes.
    Crashes { pid: Pid, core: u64 },
    /// The guest with this pid was sent a signal that ends a freeze.
    Interrupted(Pid),
    /// The node is short of memory, and asks home to remove a guest that uses `bytes`.
    Evicts {
        pid: Pid,
        bytes: u64,
        answer: Answer<Result<(), String>>,
    },
    /// The node drains. It expects the number of guests that could not leave.
    Drains(Answer<u32>),
    /// The node has been unreachable for this long. Repeats until it is back.
    Silent(Duration),
    /// The session is over and its files are closed. The remaining deputies are dismissed after this last event.
    Ended {
        /// Whether the user has stopped the agent.
        is_stopped: bool,
    },
}

/// The events that await handling.
#[derive(Debug)]
pub(crate) struct Events {
    queue: Mutex<VecDeque<Event>>,
    poller: Arc<Poller>,
}

impl Events {
    pub(crate) fn new(poller: &Arc<Poller>) -> Self {
        Self {
            queue: Mutex::default(),
            poller: Arc::clone(poller),
        }
    }

    pub(crate) fn emit(&self, event: Event) -> Result<(), SessionError> {
        let mut events = self.queue.lock();
        if events.len() >= QUEUED_MAX {
            return Err(SessionError::Violation("too many requests at a time".to_owned()));
        }

        events.push_back(event);
        self.poller.wake();
        Ok(())
    }

    pub(crate) fn pop(&self) -> Option<Event> {
        self.queue.lock().pop_front()
    }

    pub(crate) fn clear(&self) {
        self.queue.lock().clear();
    }
}

//! A report from a session to the layers above it.
//!
//! Any thread may emit an event. The thread that drives the [event loop](crate::session::event_loop::EventLoop) receives
//! the events in order, and forwards no deputy's message while it handles one. A handler that has to wait for a
//! deputy or the node must therefore start a thread.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::syscalls::nr;
use afield_file_service::files::lock_memory::MappedFile;
use afield_link::control::CpuNeed;
use afield_link::wire::{CallContext, CallHeader};
use afield_linux::{Errno, Pid};
use afield_rpc::Answer;
use afield_sync::Mutex;

use super::poller::Poller;
use crate::process::deputies::DeputyEntry;
use crate::process::supervisor::{SharingCall, Supervisor};
use crate::session::error::SessionError;

/// Maximum number of events that await handling. Only a hostile node reaches it.
const QUEUED_MAX: usize = 1 << 17;

#[derive(Debug)]
pub(crate) enum Event {
    /// A guest waits in a call that works only at home.
    NeedsHome(HomeCall),
    /// A guest of a spread job waits in a call that would share memory or an IPC object.
    StartsSharing(Arc<Supervisor>, SharingCall),
    /// A guest of any other job maps a file for writing, or names an IPC object of home.
    Shares(Sharing),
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
        debug_assert!(
            !matches!(event, Event::Ended { .. }),
            "only the event loop reports the end"
        );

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
        // An event may hold an answer, which is sent when it is dropped.
        let events = std::mem::take(&mut *self.queue.lock());
        drop(events);
    }
}

/// A system call that waits for its guest to come home.
#[derive(Debug)]
pub(crate) struct HomeCall {
    pub guest: Arc<DeputyEntry>,
    pub peer: Option<PtracePeer>,
    pub id: u64,
    pub number: u32,
    /// The result if the guest stays on its node.
    pub errno: Errno,
}

/// The process at the other end of a guest's `ptrace` call: the guest's tracer or its tracee.
#[derive(Debug, Clone, Copy)]
pub(crate) enum PtracePeer {
    /// The future tracer of a guest that called `PTRACE_TRACEME`. Holds the tracer's pid and thread id
    /// (`None` for the main thread).
    Tracer(Pid, Option<Pid>),
    /// The pid of the process that the guest wants to trace with `ptrace`.
    Traced(Pid),
}

impl PtracePeer {
    pub(crate) fn of(deputy: &DeputyEntry, header: &CallHeader, context: CallContext) -> Option<Self> {
        let [request, target] = [0, 1].map(|index: usize| header.arguments[index].get() as u32);
        match (header.number.get(), request) {
            (nr::PTRACE, libc::PTRACE_TRACEME) => {
                let thread = match context {
                    CallContext::ForkedBy(thread) => Some(thread),
                    _ => None,
                };
                deputy.parent.map(|parent| Self::Tracer(parent, thread))
            }
            (nr::PTRACE, _) => Some(Self::Traced(Pid::new(target))),
            _ => None,
        }
    }

    pub(crate) fn pid(self) -> Pid {
        let (Self::Tracer(pid, _) | Self::Traced(pid)) = self;
        pid
    }
}

/// The object that a guest is about to share.
#[derive(Debug)]
pub(crate) enum Subject {
    Locks(MappedFile),
    Unknown(MappedFile),
    /// An IPC object that exists at home, named for the user.
    IpcObject(String),
}

/// A guest's use of something that another machine may use too.
#[derive(Debug)]
pub(crate) struct Sharing {
    pub guest: Arc<DeputyEntry>,
    pub subject: Subject,
    /// The call that waits for permission. Without one, the guest already has the mapping.
    pub call: Option<u64>,
}

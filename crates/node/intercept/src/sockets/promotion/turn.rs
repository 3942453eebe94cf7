//! Serializes moves of pipes, sockets and similar objects to home, so that guests are paused for only one
//! move at a time.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use afield_guests::GuestThread;
use afield_guests::sys::seccomp::{Answer, Listener};
use afield_linux::Pid;
use afield_sync::mpsc::channel;
use afield_sync::{Mutex, MutexGuard};
use afield_trace::{BlockedThread, InjectedCall, OnInjected, Order, Task};
use tracing::debug;

use crate::forwarded::Call;
use crate::in_flight::DescriptorsInFlight;
use crate::{Calls, MemoryTask};

/// A queue that serializes operations that pause guests, such as moving a pipe or socket pair to home.
#[derive(Default)]
pub struct Promotions {
    state: Mutex<State>,
    /// The descriptors in transit between guests, which a promotion must account for.
    pub(crate) in_flight: DescriptorsInFlight,
}

#[derive(Default)]
struct State {
    taken: bool,
    waiting: VecDeque<MemoryTask>,
    /// The guest threads blocked in an `SCM_RIGHTS` send, by tid. Each waits for the passed pipes, sockets or
    /// files to be moved to home. The value holds the thread's pid and pending seccomp notification.
    senders: HashMap<Pid, (Pid, Arc<Listener>, u64)>,
}

impl std::fmt::Debug for Promotions {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Promotions")
    }
}

impl Promotions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Queues a move of pipes, sockets or files from the node to home, so that a guest can pass them with
    /// `SCM_RIGHTS`. `call` is the guest's blocked system call. `begin` is called to start the move once all
    /// earlier operations in the queue have finished.
    pub(super) fn enter(
        &self,
        calls: &Calls,
        call: Call,
        begin: impl FnOnce(&Arc<Calls>, Call) + Send + 'static,
    ) {
        let way = (call.pid, Arc::clone(&call.listener), call.notification);
        self.state().senders.insert(call.tid, way);
        self.queue(calls, Box::new(move |calls| begin(calls, call)));
    }

    /// Queues `begin`, an operation that pauses guests to replace their descriptors. Only one such operation
    /// runs at a time, and it lasts until its [`QuiesceGuard`] is dropped.
    pub(super) fn queue(&self, calls: &Calls, begin: MemoryTask) {
        let mut state = self.state();
        match std::mem::replace(&mut state.taken, true) {
            true => state.waiting.push_back(begin),
            false => calls.with_memory(begin),
        }
    }

    fn leave(&self, calls: &Calls, tid: Pid) {
        calls.tracer.clear_expected();
        let mut state = self.state();
        state.senders.remove(&tid);
        match state.waiting.pop_front() {
            Some(begin) => calls.with_memory(begin),
            None => state.taken = false,
        }
    }

    /// Returns whether thread `tid` is blocked in an `SCM_RIGHTS` send until the pipes, sockets or files that
    /// it is passing have been recreated at home.
    pub fn is_sender(&self, tid: Pid) -> bool {
        self.state().senders.contains_key(&tid)
    }

    /// Returns the seccomp notification of a pending `SCM_RIGHTS` send by guest `pid`. Such a send stays
    /// blocked while the passed pipes, sockets or files are moved to home.
    pub(super) fn waiting_call(&self, pid: Pid) -> Option<(Arc<Listener>, u64)> {
        let state = self.state();
        let (_, listener, notification) = state.senders.values().find(|(of, ..)| *of == pid)?;
        Some((Arc::clone(listener), *notification))
    }

    /// Records that the `SCM_RIGHTS` send of thread `tid` has been answered. The thread was blocked while the
    /// passed pipes, sockets or files were moved to home.
    pub(super) fn answered(&self, tid: Pid) {
        self.state().senders.remove(&tid);
    }
}

impl Calls {
    /// Pauses the guests in `pids`, and calls `then` once their threads have stopped.
    ///
    /// The thread `sender` is skipped, because it is already blocked in a send. `then` is told whether that
    /// thread still exists. If `later` is true, the first check for stopped threads is delayed by one polling
    /// interval.
    pub(super) fn quiesce(
        self: &Arc<Self>,
        pids: Vec<Pid>,
        sender: Option<Pid>,
        later: bool,
        then: impl FnOnce(&Arc<Self>, bool) + Send + 'static,
    ) {
        let own = Arc::clone(self);
        self.tracer.send(Order::Quiesce {
            pids,
            sender,
            later,
            then: Task(Box::new(move |there| then(&own, there))),
        });
    }

    /// Asks the node's ptrace thread to inject system calls into one thread of each listed guest. The guests
    /// must be paused.
    ///
    /// The callback `then` receives the threads whose injected calls are blocked on a seccomp notification.
    /// Such a notification lets the node install descriptors in the guest.
    pub(super) fn inject_calls(
        self: &Arc<Self>,
        injected: Vec<(Pid, Vec<InjectedCall>)>,
        then: impl FnOnce(&Arc<Self>, Vec<BlockedThread>) + Send + 'static,
    ) {
        let own = Arc::clone(self);
        let then = Task(Box::new(move |waiting| then(&own, waiting)) as OnInjected);
        self.tracer.send(Order::InjectCalls {
            calls: injected,
            then,
        });
    }
}

/// Takes the lock that lets only one operation at a time pause guests. Returns `None` if it is not available
/// within `limit`.
pub fn acquire_guard(calls: &Calls, promotions: &Arc<Promotions>, limit: Duration) -> Option<QuiesceGuard> {
    let (sender, turns) = channel();
    let own = Arc::clone(promotions);
    // If the caller has timed out, the guard is dropped immediately.
    let begin = move |calls: &Arc<Calls>| {
        drop(sender.send(QuiesceGuard::new(
            calls,
            own,
            GuestThread {
                tid: Pid::NONE,
                pid: Pid::NONE,
            },
        )))
    };
    promotions.queue(calls, Box::new(begin));
    turns.recv_timeout(limit).ok()
}

/// Runs `work` for a blocked call while no descriptors are being replaced.
pub(in crate::sockets) fn exclusively(
    calls: &Calls,
    promotions: &Arc<Promotions>,
    call: Call,
    work: impl FnOnce(&Arc<Calls>, Call) + Send + 'static,
) {
    let own = Arc::clone(promotions);
    promotions.enter(calls, call, move |calls, call| {
        // The thread may enter again as soon as `work` has answered it.
        own.answered(call.tid);
        work(calls, call);
        own.leave(calls, Pid::NONE);
    });
}

/// A guard for the exclusive right to pause guests, for example to move their pipes and sockets to home.
///
/// Dropping the guard resumes the guests. It also closes anything that was opened at home for the move but
/// never installed in a guest.
pub struct QuiesceGuard {
    calls: Arc<Calls>,
    pub(super) promotions: Arc<Promotions>,
    pub(super) pid: Pid,
    pub(super) tid: Pid,
    /// Handles of the pipes, sockets and files created at home to replace ones on the node, but not yet
    /// installed in guests. They are closed if the replacement fails.
    pub(super) made: Vec<u64>,
    /// Handles of the pipes, sockets and files that are moving from the node to home and that several guests
    /// share. Home keeps a duplicate descriptor for each handle, to pass to those guests' deputies.
    pub(super) copied: Vec<u64>,
    /// The guest threads that afield has blocked in an injected system call. Seccomp can install replacement
    /// descriptors only during such an intercepted call.
    pub(super) waiting: Vec<BlockedThread>,
}

impl QuiesceGuard {
    /// Creates a guard for pausing guests on afield's own initiative, for example for a migration. Dropping
    /// the guard resumes the guests.
    pub(super) fn new(
        calls: &Arc<Calls>,
        promotions: Arc<Promotions>,
        GuestThread { tid, pid }: GuestThread,
    ) -> Self {
        Self {
            calls: Arc::clone(calls),
            promotions,
            pid,
            tid,
            made: Vec::new(),
            copied: Vec::new(),
            waiting: Vec::new(),
        }
    }

    /// Pauses guest `pid` until this guard is dropped. Blocks until the guest's threads have stopped. Returns
    /// false if that takes longer than `limit`.
    pub fn quiesce(&self, pid: Pid, limit: Duration) -> bool {
        let (sender, still) = channel();
        self.calls.quiesce(vec![pid], None, false, move |_, _| {
            // The caller may have timed out.
            let _ = sender.send(());
        });
        still.recv_timeout(limit).is_ok()
    }

    /// Resumes the guest threads that were blocked so that their descriptors could be replaced. Each waits in
    /// a dummy system call, because seccomp can install a descriptor only during an intercepted call.
    pub(super) fn release_waiters(&mut self) {
        for waiting in self.waiting.drain(..) {
            if let Err(error) = waiting.listener.answer(waiting.notification, Answer::Result(0)) {
                debug!("answering {}: {error}", waiting.tid);
            }
        }
    }
}

impl QuiesceGuard {
    /// Closes the replacement pipes, sockets and files that were created at home but not installed in any
    /// guest.
    pub(super) fn undo(&mut self) {
        for handle in self.made.drain(..) {
            self.calls.close_object(self.pid, handle);
            self.calls.proxies.handles().forget(handle);
        }
        for handle in self.copied.drain(..) {
            if let Err(error) = self.calls.context.home.released(handle) {
                debug!("notifying home: {error}");
            }
        }
    }
}

impl Drop for QuiesceGuard {
    fn drop(&mut self) {
        self.release_waiters();
        self.undo();
        self.calls.tracer.send(Order::EndQuiesce);
        self.promotions.leave(&self.calls, self.tid);
    }
}

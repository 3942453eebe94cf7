//! Serializes promotions, so that guests are quiesced for only one at a time.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use afield_guests::sys::seccomp::{Answer, Listener};
use afield_trace::{ForcedCall, OnForced, Order, Task, Waiting};
use tracing::debug;

use crate::forwarded::Call;
use crate::{Doors, MemoryTask};

/// A queue that serializes promotions and other operations that quiesce guests.
#[derive(Default)]
pub struct Promotions {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    taken: bool,
    waiting: VecDeque<MemoryTask>,
    /// Threads whose promotion is queued or running, or that wait for it to end, with their pid and seccomp
    /// notification.
    senders: HashMap<i32, (u32, Arc<Listener>, u64)>,
}

impl std::fmt::Debug for Promotions {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("Promotions")
    }
}

impl Promotions {
    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a promotion, and runs `begin` with `call` when earlier operations have finished.
    pub(super) fn enter(
        &self,
        doors: &Doors,
        call: Call,
        begin: impl FnOnce(&Arc<Doors>, Call) + Send + 'static,
    ) {
        let way = (call.pid, Arc::clone(&call.listener), call.notification);
        self.state().senders.insert(call.tid, way);
        self.queue(doors, Box::new(move |doors| begin(doors, call)));
    }

    /// Runs `begin` when earlier operations have finished. The new operation lasts until its [`Turn`] is
    /// dropped.
    pub(super) fn queue(&self, doors: &Doors, begin: MemoryTask) {
        let mut state = self.state();
        match std::mem::replace(&mut state.taken, true) {
            true => state.waiting.push_back(begin),
            false => doors.with_memory(begin),
        }
    }

    fn leave(&self, doors: &Doors, tid: i32) {
        doors.tracer.expect_nobody();
        let mut state = self.state();
        state.senders.remove(&tid);
        match state.waiting.pop_front() {
            Some(begin) => doors.with_memory(begin),
            None => state.taken = false,
        }
    }

    /// Returns whether a thread is blocked on a queued or running promotion.
    pub fn is_sender(&self, tid: i32) -> bool {
        self.state().senders.contains_key(&tid)
    }

    /// Returns the seccomp notification in which guest `pid` waits for a promotion.
    pub(super) fn waiting_call(&self, pid: u32) -> Option<(Arc<Listener>, u64)> {
        let state = self.state();
        let (_, listener, notification) = state.senders.values().find(|(of, ..)| *of == pid)?;
        Some((Arc::clone(listener), *notification))
    }

    /// Records that a sender's call has been answered, so that it no longer counts as blocked.
    pub(super) fn answered(&self, tid: i32) {
        self.state().senders.remove(&tid);
    }
}

impl Doors {
    /// Quiesces the guests in `pids`, except for the blocked thread `sender`. `later` delays the first check.
    /// Then calls `then` with whether the sender still exists.
    pub(super) fn keep_still(
        self: &Arc<Self>,
        pids: Vec<u32>,
        (sender, later): (Option<i32>, bool),
        then: impl FnOnce(&Arc<Self>, bool) + Send + 'static,
    ) {
        let doors = Arc::clone(self);
        self.tracer.give(Order::KeepStill {
            pids,
            sender,
            later,
            then: Task(Box::new(move |there| then(&doors, there))),
        });
    }

    /// Injects calls into one thread of each quiesced guest. Then calls `then` with the threads that are
    /// blocked in such a call.
    pub(super) fn force(
        self: &Arc<Self>,
        calls: Vec<(u32, Vec<ForcedCall>)>,
        then: impl FnOnce(&Arc<Self>, Vec<Waiting>) + Send + 'static,
    ) {
        let doors = Arc::clone(self);
        let then = Task(Box::new(move |waiting| then(&doors, waiting)) as OnForced);
        self.tracer.give(Order::Force { calls, then });
    }
}

/// Waits up to `limit` for the exclusive right to quiesce guests.
pub fn take_turn(doors: &Arc<Doors>, limit: Duration) -> Option<Turn> {
    let (sender, turns) = channel();
    // If the caller has timed out, the guard is dropped immediately.
    let begin = move |doors: &Arc<Doors>| drop(sender.send(Turn::of_nobody(doors)));
    doors.promotions.queue(doors, Box::new(begin));
    turns.recv_timeout(limit).ok()
}

/// Guard for the exclusive right to quiesce guests. Dropping it resumes them and closes any home objects that
/// were created but not installed.
pub struct Turn {
    pub(super) doors: Arc<Doors>,
    pub(super) pid: u32,
    pub(super) tid: i32,
    /// Handles of new objects that only the sender's deputy holds so far.
    pub(super) made: Vec<u64>,
    /// Handles of new objects for which the agent holds a duplicate.
    pub(super) copied: Vec<u64>,
    /// Threads blocked in an injected call to receive descriptors.
    pub(super) waiting: Vec<Waiting>,
}

impl Turn {
    /// Creates a guard for an operation that no guest's call triggered.
    pub(super) fn of_nobody(doors: &Arc<Doors>) -> Self {
        Self {
            doors: Arc::clone(doors),
            pid: 0,
            tid: 0,
            made: Vec::new(),
            copied: Vec::new(),
            waiting: Vec::new(),
        }
    }

    /// Quiesces a guest until this guard is dropped. Blocks until its threads have stopped, or returns false
    /// after `limit`.
    pub fn keep_still(&self, pid: u32, limit: Duration) -> bool {
        let (sender, still) = channel();
        self.doors.keep_still(vec![pid], (None, false), move |_, _| {
            // The caller may have timed out.
            let _ = sender.send(());
        });
        still.recv_timeout(limit).is_ok()
    }

    /// Completes the injected calls in which threads wait for descriptors.
    pub(super) fn let_go(&mut self) {
        for waiting in self.waiting.drain(..) {
            if let Err(error) = waiting.listener.answer(waiting.notification, Answer::Result(0)) {
                debug!("answering {}: {error}", waiting.tid);
            }
        }
    }
}

impl Turn {
    /// Closes the objects created at home that no guest has received.
    pub(super) fn undo(&mut self) {
        for handle in self.made.drain(..) {
            self.doors.close_object(self.pid, handle);
            self.doors.mount.files.handles.forget(handle);
        }
        for handle in self.copied.drain(..) {
            if let Err(error) = self.doors.mount.home.released(handle) {
                debug!("notifying home: {error}");
            }
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.let_go();
        self.undo();
        self.doors.tracer.give(Order::EndStillness);
        self.doors.promotions.leave(&self.doors, self.tid);
    }
}

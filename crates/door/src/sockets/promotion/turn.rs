//! One promotion at a time: guests are quiesced for one only.

use std::collections::{HashMap, VecDeque};
use std::sync::mpsc::channel;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tracing::debug;

use crate::forwarded::Call;
use crate::sys::seccomp::{Answer, Listener};
use crate::trace::{ForcedCall, OnForced, Order, Task, Waiting};
use crate::{Doors, MemoryTask};

/// Whose turn it is.
#[derive(Default)]
pub struct Promotions {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    taken: bool,
    waiting: VecDeque<MemoryTask>,
    /// Threads that wait for their turn, or that it ends: whose they are, and the calls in which they do.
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

    /// Does this with a call when it is its turn.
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

    /// Does this when it is nobody else's turn. It is over when its [`Turn`] is.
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

    /// Whether a thread waits for its turn or has it.
    pub fn is_sender(&self, tid: i32) -> bool {
        self.state().senders.contains_key(&tid)
    }

    /// The call in which a guest waits for its turn.
    pub(super) fn waiting_call(&self, pid: u32) -> Option<(Arc<Listener>, u64)> {
        let state = self.state();
        let (_, listener, notification) = state.senders.values().find(|(of, ..)| *of == pid)?;
        Some((Arc::clone(listener), *notification))
    }

    /// A sender need not be waited for: it waits no more.
    pub(super) fn answered(&self, tid: i32) {
        self.state().senders.remove(&tid);
    }
}

impl Doors {
    /// Has guests be still, but for a thread that waits for that, which comes with whether to look `later` than at once. Then does this,
    /// with whether that thread is still there.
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

    /// Has a thread of each of these guests, which are still, make calls. Then does this with those that wait in one.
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

/// Waits until it is nobody else's turn, but not longer than that.
pub fn take_turn(doors: &Arc<Doors>, limit: Duration) -> Option<Turn> {
    let (sender, turns) = channel();
    // If nobody waits any more, the turn is over at once.
    let begin = move |doors: &Arc<Doors>| drop(sender.send(Turn::of_nobody(doors)));
    doors.promotions.queue(doors, Box::new(begin));
    turns.recv_timeout(limit).ok()
}

/// A turn. When it ends, guests go on, and of what has been made for them nothing is left that they have not got.
pub struct Turn {
    pub(super) doors: Arc<Doors>,
    pub(super) pid: u32,
    pub(super) tid: i32,
    /// Objects that the sender's deputy has, and nobody else yet.
    pub(super) made: Vec<u64>,
    /// Those of them of which the agent has a copy.
    pub(super) copied: Vec<u64>,
    /// Threads that wait to be given descriptors.
    pub(super) waiting: Vec<Waiting>,
}

impl Turn {
    /// One that no guest has asked for.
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

    /// Has a guest be still until the turn ends, and waits for that. False: its threads do not stop in time.
    pub fn keep_still(&self, pid: u32, limit: Duration) -> bool {
        let (sender, still) = channel();
        self.doors.keep_still(vec![pid], (None, false), move |_, _| {
            // Nobody may wait any more.
            let _ = sender.send(());
        });
        still.recv_timeout(limit).is_ok()
    }

    /// Threads have been given descriptors, or will not be.
    pub(super) fn let_go(&mut self) {
        for waiting in self.waiting.drain(..) {
            if let Err(error) = waiting.listener.answer(waiting.notification, Answer::Result(0)) {
                debug!("answering {}: {error}", waiting.tid);
            }
        }
    }
}

impl Turn {
    /// Nobody gets what has been made.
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

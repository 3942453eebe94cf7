//! Lets several threads take turns at receiving from one seccomp listener, which has no receive that does not block.
//!
//! A thread that finds another one receiving sleeps until it is called for. A job without a backlog therefore uses one
//! thread, and wakes no other.

use std::sync::{Condvar, Mutex, PoisonError};
use std::time::Duration;

use afield_linux::lock;

pub(crate) struct Receivers {
    state: Mutex<State>,
    wanted: Condvar,
    threads_max: usize,
}

struct State {
    threads: usize,
    sleeping: usize,
    is_receiving: bool,
}

impl Receivers {
    /// Counts the caller's first thread.
    pub fn new(threads_max: usize) -> Self {
        let state = State {
            threads: 1,
            sleeping: 0,
            is_receiving: false,
        };
        Self {
            state: Mutex::new(state),
            wanted: Condvar::new(),
            threads_max,
        }
    }

    /// Calls `receive`, unless another thread is receiving. Then sleeps for up to `limit` instead, and returns `None`.
    pub fn take_turn<T>(&self, limit: Option<Duration>, receive: impl FnOnce() -> T) -> Option<T> {
        let mut state = lock(&self.state);
        if std::mem::replace(&mut state.is_receiving, true) {
            state.sleeping += 1;
            let woken = self.wanted.wait_timeout(state, limit.unwrap_or(Duration::MAX));
            woken.unwrap_or_else(PoisonError::into_inner).0.sleeping -= 1;
            return None;
        }
        drop(state);

        let received = receive();
        lock(&self.state).is_receiving = false;
        Some(received)
    }

    /// Wakes a sleeping thread. If there is none, may return the number of a new thread that the caller must start.
    pub fn call_for_help(&self) -> Option<usize> {
        let mut state = lock(&self.state);
        if state.sleeping > 0 || state.threads >= self.threads_max {
            self.wanted.notify_one();
            return None;
        }
        state.threads += 1;
        Some(state.threads)
    }

    /// Removes a thread, and lets another one take over. Returns whether it was the last.
    pub fn leave(&self) -> bool {
        let mut state = lock(&self.state);
        state.threads -= 1;
        self.wanted.notify_one();
        state.threads == 0
    }
}

//! Lets several threads take turns at receiving from one seccomp listener, which has no receive that does not block.
//!
//! While there is a backlog, each thread takes the next call as soon as it is free. Otherwise one thread waits for the
//! listener, and the others sleep until they are called for. A job without a backlog therefore uses one thread, and wakes no other.

use std::io;
use std::time::Duration;

use afield_guests::sys::seccomp::{Listener, Received};
use afield_meter::LockTime;
use afield_sync::{Condvar, Mutex, rank};

static RECEIVING_TIME: LockTime = LockTime::new("receiving calls");

pub(crate) struct Receivers {
    state: Mutex<State>,
    /// Held from finding a call until it is received, since a second thread would block.
    receiving: Mutex<(), rank::SupervisorTable>,
    wanted: Condvar,
    threads_max: usize,
}

struct State {
    threads: usize,
    sleeping: usize,
    is_waiting: bool,
}

impl Receivers {
    /// Counts the caller's first thread.
    pub fn new(threads_max: usize) -> Self {
        let state = State {
            threads: 1,
            sleeping: 0,
            is_waiting: false,
        };
        Self {
            state: Mutex::new(state),
            receiving: Mutex::default(),
            wanted: Condvar::new(),
            threads_max,
        }
    }

    /// Receives a call. May time out before `limit`. `has_backlog` is the calling thread's expectation, and is updated.
    pub fn receive(
        &self,
        listener: &Listener,
        limit: Option<Duration>,
        has_backlog: &mut bool,
    ) -> io::Result<Received> {
        let left = match has_backlog {
            true => None,
            false => self.take_turn(limit, || listener.wait(limit)).transpose()?,
        };

        let (_receiving, _time) = (self.receiving.lock(), RECEIVING_TIME.held());
        let received = listener.receive(left.unwrap_or(Some(Duration::ZERO)))?;
        *has_backlog = left.is_none() && matches!(received, Received::Call(_));
        Ok(received)
    }

    /// Calls `wait`, unless another thread is waiting. Then sleeps for up to `limit` instead, and returns `None`.
    fn take_turn<T>(&self, limit: Option<Duration>, wait: impl FnOnce() -> T) -> Option<T> {
        let mut state = self.state.lock();
        if std::mem::replace(&mut state.is_waiting, true) {
            state.sleeping += 1;
            self.wanted
                .wait_timeout(state, limit.unwrap_or(Duration::MAX))
                .0
                .sleeping -= 1;
            return None;
        }
        drop(state);

        let waited = wait();
        self.state.lock().is_waiting = false;
        Some(waited)
    }

    /// Wakes a sleeping thread. If there is none, may return the number of a new thread that the caller must start.
    pub fn call_for_help(&self) -> Option<usize> {
        let mut state = self.state.lock();
        if state.sleeping > 0 || state.threads >= self.threads_max {
            self.wanted.notify_one();
            return None;
        }
        state.threads += 1;
        Some(state.threads)
    }

    /// Removes a thread, and lets another one take over. Returns whether it was the last.
    pub fn leave(&self) -> bool {
        let mut state = self.state.lock();
        state.threads -= 1;
        self.wanted.notify_one();
        state.threads == 0
    }
}

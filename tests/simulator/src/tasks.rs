//! Runs the kernel's threads as futures, one step at a time.

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::rc::Rc;
use std::task::{Context, Poll, Waker};

thread_local! {
    /// Whether the task that is being polled has got past a wait.
    static HAS_PROGRESSED: Cell<bool> = const { Cell::new(false) };
}

/// A thread of a node.
pub struct Task(Option<Pin<Box<dyn Future<Output = ()>>>>);

impl Task {
    pub const DONE: Self = Self(None);

    pub fn new(body: impl Future<Output = ()> + 'static) -> Self {
        Self(Some(Box::pin(async {
            HAS_PROGRESSED.set(true);
            body.await;
        })))
    }

    pub fn is_done(&self) -> bool {
        self.0.is_none()
    }

    /// Runs the thread until its next wait. Returns false if it is blocked.
    pub fn step(&mut self) -> bool {
        let Some(body) = &mut self.0 else {
            return false;
        };
        HAS_PROGRESSED.set(false);
        if body
            .as_mut()
            .poll(&mut Context::from_waker(Waker::noop()))
            .is_ready()
        {
            self.0 = None;
            return true;
        }
        HAS_PROGRESSED.get()
    }
}

/// Waits until `ready` returns something.
pub async fn until<T>(mut ready: impl FnMut() -> Option<T>) -> T {
    let value = poll_fn(|_| ready().map_or(Poll::Pending, Poll::Ready)).await;
    HAS_PROGRESSED.set(true);
    value
}

/// Lets anything else happen.
pub async fn preempt() {
    let mut has_waited = false;
    HAS_PROGRESSED.set(true);
    until(|| std::mem::replace(&mut has_waited, true).then_some(())).await;
}

/// A sleeping read-write lock. The count is -1 for a writer.
#[derive(Debug, Clone, Default)]
pub struct Lock(Rc<Cell<i32>>);

pub struct Guard(Lock);

impl Lock {
    pub async fn shared(&self) -> Guard {
        until(|| (self.0.get() >= 0).then(|| self.0.set(self.0.get() + 1))).await;
        Guard(self.clone())
    }

    pub async fn exclusive(&self) -> Guard {
        until(|| (self.0.get() == 0).then(|| self.0.set(-1))).await;
        Guard(self.clone())
    }
}

impl Drop for Guard {
    fn drop(&mut self) {
        self.0.0.set((self.0.0.get() - 1).max(0));
    }
}

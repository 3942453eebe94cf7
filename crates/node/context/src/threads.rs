//! Starts a session's threads, and passes work to them.

use std::sync::Arc;
use std::{fmt, io, thread};

/// Stack size of the node's threads that serve a home. None of them recurses.
const STACK_BYTES: usize = 256 << 10;

/// Spawns a named, detached thread with a small stack.
pub fn start(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    // The box saves compiling the start of a thread again for each closure.
    let body: Box<dyn FnOnce() + Send> = Box::new(body);
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
        .map(drop)
}

/// Work for another thread, which supplies the part of the session that the work needs.
pub type Task<Part> = Box<dyn FnOnce(&Arc<Part>) + Send>;

/// Work that has everything it needs.
pub type Callback = Box<dyn FnOnce() + Send>;

/// The sending end of a thread's queue. It exists before the parts that it connects, so none needs a reference to a later one.
pub struct Queue<T>(Box<dyn Fn(T) + Send + Sync>);

impl<T> Queue<T> {
    pub fn new(send: impl Fn(T) + Send + Sync + 'static) -> Self {
        Self(Box::new(send))
    }

    pub fn send(&self, item: T) {
        self.0(item);
    }
}

impl<T> fmt::Debug for Queue<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Queue")
    }
}

//! The threads that read a node's frames and execute its file requests.
//!
//! A request can block for long, as on a stalled mount. If all threads do so, nothing reads the link, so more start.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_home_sys::thread::spawn;

use super::{Session, requests};

const THREADS_MAX: usize = 256;

/// Counts the threads, and the file requests that they are executing.
#[derive(Debug, Default)]
pub struct Readers {
    threads: AtomicUsize,
    active: AtomicUsize,
    /// Whether a request has begun since the last call of [`relieve`].
    has_begun: AtomicBool,
}

impl Readers {
    pub fn begin(&self) {
        self.has_begun.store(true, Ordering::Relaxed);
        self.active.fetch_add(1, Ordering::Acquire);
    }

    pub fn finish(&self) {
        let before = self.active.fetch_sub(1, Ordering::Release);
        debug_assert!(before > 0, "a file request has finished twice");
    }

    /// Waits until home is executing none of the node's FUSE requests, or until `deadline`.
    pub fn wait_idle(&self, deadline: Instant) {
        while self.active.load(Ordering::Acquire) > 0 && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// Starts `count` threads, which run until the session ends.
pub(crate) fn start(session: &Arc<Session>, count: usize) -> io::Result<()> {
    for _ in 0..count {
        let (reading, threads) = (Arc::clone(session), &session.serving.threads);
        let name = format!("link {}", threads.load(Ordering::Relaxed));
        spawn(&name, move || requests::read_link(&reading))?;
        threads.fetch_add(1, Ordering::Relaxed);
    }
    Ok(())
}

/// Doubles the number of threads if all have been blocked since the last call.
pub(crate) fn relieve(session: &Arc<Session>) {
    let readers = &session.serving;
    let threads = readers.threads.load(Ordering::Relaxed);
    if !readers.has_begun.swap(false, Ordering::Relaxed)
        && readers.active.load(Ordering::Relaxed) >= threads
        && let Err(error) = start(session, threads.min(THREADS_MAX.saturating_sub(threads)))
    {
        tracing::debug!("no further thread for file requests: {error}");
    }
}

//! The threads that read a node's frames and execute its file requests.
//!
//! A request can block for long, as on a stalled mount. If all threads do so, nothing reads the link, so more start.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_home_sys::thread::spawn;

use super::{Session, requests};

const THREADS_MAX: usize = 256;

/// Starts `count` threads, which run until the session ends.
pub(crate) fn start(session: &Arc<Session>, count: usize) -> io::Result<()> {
    for _ in 0..count {
        let (reading, threads) = (Arc::clone(session), &session.reader_count);
        let name = format!("link {}", threads.load(Ordering::Relaxed));
        spawn(&name, move || requests::read_link(&reading))?;
        threads.fetch_add(1, Ordering::Relaxed);
        session.export.confinement().note_thread();
    }
    Ok(())
}

/// Doubles the number of threads if all have been blocked since the last call.
pub(crate) fn relieve(session: &Arc<Session>) {
    let threads = session.reader_count.load(Ordering::Relaxed);
    if session.guests.serving().is_stalled(threads)
        && let Err(error) = start(session, threads.min(THREADS_MAX.saturating_sub(threads)))
    {
        tracing::debug!("no further thread for file requests: {error}");
    }
}

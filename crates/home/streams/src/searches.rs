//! Schedules the searches for the [other readers](crate::readers) of input pipes.
//!
//! A search reads the descriptor table of every process, and so of every deputy. With one search for each job, the agent's
//! time would grow with the square of their number. Two rules prevent that, and neither does more than delay read-ahead:
//!
//! * The more guests there are, the more often a pipe must be read before it is worth a search.
//! * One search runs at a time, and serves all pipes that were waiting when it began.

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use afield_linux::proc::{Census, FileClass};
use afield_linux::{Limit, Pid};
use afield_sync::Mutex;
use tracing::debug;

use crate::readers::{OtherReaders, is_afield};
use crate::table::Streams;

/// For this many guests, one more read of a pipe goes home before its search. Each deputy adds 0.1 ms to a search.
const GUESTS_PER_READ: usize = 16;

/// Maximum number of pipes that wait for a search, which can block. Further ones work without read-ahead.
const WAITING_MAX: Limit = Limit::new(4096, 1);

/// The number of guests in all sessions.
static GUESTS: AtomicUsize = AtomicUsize::new(0);

/// The pipes for the next search, or `None` if no thread is searching.
static WAITING: Mutex<Option<Vec<Request>>> = Mutex::new(None);

/// Counts a guest until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedGuest(());

impl CountedGuest {
    pub(crate) fn new() -> Self {
        GUESTS.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for CountedGuest {
    fn drop(&mut self) {
        GUESTS.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns whether a pipe that guests have read `reads` times is worth a search.
pub(crate) fn is_worthwhile(reads: usize) -> bool {
    reads >= GUESTS.load(Ordering::Relaxed) / GUESTS_PER_READ
}

struct Request {
    streams: Weak<Streams>,
    handle: u64,
    /// Not a descriptor, since the pipe would then have a reader after the guest's death.
    pipe: FileClass,
}

/// Turns read-ahead on for `handle` once a search has found no process that competes for `pipe`. The search ignores afield's
/// helpers, which never read the pipe. `is_deputy` tells them from the deputies of all sessions.
///
/// # Errors
/// Fails if too many pipes are waiting, or no thread can be started.
pub fn request(
    streams: &Arc<Streams>,
    handle: u64,
    pipe: FileClass,
    is_deputy: impl Fn(Pid) -> bool + Send + 'static,
) -> io::Result<()> {
    let mut waiting = WAITING.lock();
    if waiting.is_none() {
        // Reading a process's `/proc` files blocks during its `execve`, which may be waiting for the calling thread.
        let thread = std::thread::Builder::new().name("pipe readers".to_owned());
        thread.spawn(move || serve(is_deputy))?;
    }

    let waiting = waiting.get_or_insert_default();
    if waiting.len() >= WAITING_MAX.get() {
        return Err(io::Error::other("too many pipes wait for a search"));
    }
    waiting.push(Request {
        streams: Arc::downgrade(streams),
        handle,
        pipe,
    });
    Ok(())
}

fn serve(is_deputy: impl Fn(Pid) -> bool) {
    while let Some(requests) = take_waiting() {
        debug!("searching for the readers of {} pipes", requests.len());
        let guests_of = |request: &Request| Some(request.streams.upgrade()?.guests_of(request.handle));
        let guests: Vec<_> = requests
            .iter()
            .map(|it| guests_of(it).unwrap_or_default())
            .collect();
        let census = Census::of_machine(|pid| !is_afield(pid) || is_deputy(pid));

        for (
            Request {
                streams,
                handle,
                pipe,
            },
            guests,
        ) in requests.into_iter().zip(guests)
        {
            let others = OtherReaders::of(pipe, &census, |pid| guests.contains(&pid));
            match (streams.upgrade(), others) {
                (Some(streams), Some(others)) => streams.set_other_readers(handle, others),
                (Some(_), None) => debug!(handle, "a pipe is not read ahead, since others may read it"),
                (None, _) => {}
            }
        }
    }
}

/// Returns the pipes that are waiting. If there are none, the caller's thread must end.
fn take_waiting() -> Option<Vec<Request>> {
    let mut waiting = WAITING.lock();
    let requests = waiting.take().filter(|requests| !requests.is_empty())?;
    *waiting = Some(Vec::new());
    Some(requests)
}

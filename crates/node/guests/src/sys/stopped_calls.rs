//! Intercepted calls that wait in a ptrace stop, on kernels whose seccomp notifications any signal can abort.
//!
//! This is the channel between a [`Listener`](super::seccomp::Listener) and the tracer, which keeps the threads.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use afield_linux::Pid;
use afield_linux::arch::NOTIFY_ADDRESS;
use afield_linux::seccomp::{Answer, Listener, Notification, Received};
use afield_sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use afield_sync::{Mutex, rank};

/// The instruction pointer in the notification that [`Request::Pin`] raises.
pub const PIN_ADDRESS: u64 = NOTIFY_ADDRESS + 1;

/// Interval between checks whether a call that is being pinned has ended.
const PIN_POLL: Duration = Duration::from_millis(10);

/// The tracer's next step for a stopped call.
#[derive(Debug, Clone, Copy)]
pub enum Request {
    Answer(Answer),
    /// Make the thread wait in a real notification, with signals blocked.
    Pin,
    Unpin,
}

#[derive(Debug)]
struct Unanswered {
    tid: Pid,
    /// The ID of the real notification, and the number of its users.
    pin: Option<(u64, usize)>,
}

type Table = Arc<Mutex<HashMap<u64, Unanswered>>>;

/// The tracer's end. The listener ends when all clones are dropped.
#[derive(Debug, Clone)]
pub struct Reporter {
    table: Table,
    /// Holds at most one call for each thread.
    queue: Sender<Notification>,
}

impl Reporter {
    /// Passes a call to the listener. Returns false if that has ended.
    pub fn report(&self, call: Notification) -> bool {
        self.table.lock().insert(
            call.id,
            Unanswered {
                tid: call.tid,
                pin: None,
            },
        );
        self.queue.send(call).is_ok()
    }

    /// Invalidates a call whose thread has been killed.
    pub fn withdraw(&self, id: u64) {
        self.table.lock().remove(&id);
    }
}

/// Receives the requests of a listener.
pub trait Tracer: std::fmt::Debug + Send + Sync {
    /// Queues a request concerning call `id` of thread `tid`. Must not block.
    fn request(&self, tid: Pid, id: u64, request: Request);
}

/// The listener's end.
#[derive(Debug)]
pub struct Calls {
    table: Table,
    queue: Mutex<Receiver<Notification>>,
    /// Held while receiving from the kernel, so that no thread takes another's notification. Precedes `table`.
    pinning: Mutex<(), rank::PinnedCalls>,
    tracer: Arc<dyn Tracer>,
}

impl Calls {
    /// Creates both ends of a channel.
    pub fn new(tracer: Arc<dyn Tracer>) -> (Self, Reporter) {
        let (table, (queue, receiver)) = (Table::default(), channel());
        let calls = Self {
            table: Arc::clone(&table),
            queue: Mutex::new(receiver),
            pinning: Mutex::default(),
            tracer,
        };
        (calls, Reporter { table, queue })
    }

    pub(super) fn receive(&self, limit: Option<Duration>) -> Received {
        match self.queue.lock().recv_timeout(limit.unwrap_or(Duration::MAX)) {
            Ok(call) => Received::Call(call),
            Err(RecvTimeoutError::Timeout) => Received::TimedOut,
            Err(RecvTimeoutError::Disconnected) => Received::End,
        }
    }

    pub(super) fn is_waiting(&self, id: u64) -> bool {
        self.table.lock().contains_key(&id)
    }

    pub(super) fn answer(&self, id: u64, answer: Answer) -> bool {
        let Some(call) = self.table.lock().remove(&id) else {
            return false;
        };
        self.tracer.request(call.tid, id, Request::Answer(answer));
        true
    }

    /// Returns the ID of a real notification for call `id`, which lasts until [`Self::unpin`].
    pub(super) fn pin(&self, kernel: &Listener, id: u64) -> io::Result<u64> {
        let gone = || io::Error::from_raw_os_error(libc::ENOENT);
        let _pinning = self.pinning.lock();
        match self.table.lock().get_mut(&id).ok_or_else(gone)? {
            Unanswered {
                pin: Some((real, users)),
                ..
            } => {
                *users += 1;
                return Ok(*real);
            }
            call => self.tracer.request(call.tid, id, Request::Pin),
        }

        loop {
            let received = kernel.receive(Some(PIN_POLL))?;
            let mut table = self.table.lock();
            let call = table.get_mut(&id).ok_or_else(gone)?;
            match received {
                Received::Call(real) if (real.tid, real.instruction_pointer) == (call.tid, PIN_ADDRESS) => {
                    call.pin = Some((real.id, 1));
                    return Ok(real.id);
                }
                // Other notifications only let their threads sleep, and need no answer.
                Received::Call(_) | Received::TimedOut => {}
                Received::End => return Err(gone()),
            }
        }
    }

    pub(super) fn unpin(&self, id: u64) {
        match self.table.lock().get_mut(&id) {
            Some(Unanswered {
                pin: Some((_, users @ 2..)),
                ..
            }) => *users -= 1,
            Some(call) => {
                call.pin = None;
                self.tracer.request(call.tid, id, Request::Unpin);
            }
            None => {}
        }
    }
}

//! The queue of process events that wait for the hub's thread to log them.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_coordination::events::{Kind, shortened};
use afield_linux::Pid;
use afield_sync::Mutex;
use rustix::event::{EventfdFlags, eventfd};

/// Maximum number of queued log events.
const EVENTS_MAX: usize = 16_384;

/// Number of queued events at which the thread is woken even if it has no clients.
const BATCH: usize = 1024;

/// An event that has yet to be logged.
#[derive(Debug)]
pub struct QueuedEvent {
    /// Milliseconds since the Unix epoch.
    pub wall_ms: u64,
    pub kind: Kind,
    pub pid: u32,
    pub text: String,
}

#[derive(Debug, Default)]
struct Queue {
    events: Vec<QueuedEvent>,
    /// Whether a client may be waiting for events. Otherwise they can stay here until one connects.
    is_awaited: bool,
    /// Whether the eventfd is readable.
    is_due: bool,
}

/// The input queue of the thread that runs home's lock and message-queue service. Includes an eventfd that is
/// readable when the thread should take the events.
#[derive(Debug)]
pub struct EventQueue {
    queue: Mutex<Queue>,
    wake: OwnedFd,
}

impl EventQueue {
    /// Creates an empty queue.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            queue: Mutex::default(),
            wake: eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?,
        })
    }

    /// Queues a process event for the log, or drops it if the queue is full.
    pub fn record(&self, kind: Kind, pid: Pid, text: String) {
        let mut queue = self.queue.lock();
        if queue.events.len() < EVENTS_MAX {
            queue.events.push(QueuedEvent {
                wall_ms: super::wall_ms(),
                kind,
                pid: pid.get(),
                text: shortened(text),
            });
        }
        self.wake_if_due(&mut queue);
    }

    /// Sets whether each event wakes the thread.
    pub(super) fn set_awaited(&self, is_awaited: bool) {
        let mut queue = self.queue.lock();
        queue.is_awaited = is_awaited;
        self.wake_if_due(&mut queue);
    }

    fn wake_if_due(&self, queue: &mut Queue) {
        let events_min = if queue.is_awaited { 1 } else { BATCH };
        if !queue.is_due && queue.events.len() >= events_min {
            queue.is_due = rustix::io::write(&self.wake, &1u64.to_ne_bytes()).is_ok();
        }
    }

    /// Removes and returns all queued events, oldest first.
    pub(super) fn take(&self) -> Vec<QueuedEvent> {
        let mut queue = self.queue.lock();
        if std::mem::take(&mut queue.is_due) {
            let _ = rustix::io::read(&self.wake, &mut [0; 8]);
        }
        std::mem::take(&mut queue.events)
    }
}

impl AsFd for EventQueue {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.wake.as_fd()
    }
}

#[cfg(test)]
mod tests {
    use afield_home_sys::stream::ready_for;
    use rustix::event::PollFlags;

    use super::*;

    #[test]
    fn without_clients_only_a_batch_wakes_the_thread() {
        let queue = EventQueue::new().unwrap();
        let is_readable = || !ready_for(queue.as_fd(), PollFlags::IN).is_empty();
        let record = || queue.record(Kind::Start, Pid::new(1), String::new());
        (1..BATCH).for_each(|_| record());
        assert!(!is_readable());

        queue.set_awaited(true);
        assert!(is_readable());
        assert_eq!(queue.take().len(), BATCH - 1);
        assert!(!is_readable());
        record();
        assert!(is_readable());
    }

    #[test]
    fn the_queue_is_bounded_and_readable_until_taken() {
        let queue = EventQueue::new().unwrap();
        let is_readable = || !ready_for(queue.as_fd(), PollFlags::IN).is_empty();
        assert!(!is_readable());
        for _ in 0..=EVENTS_MAX {
            queue.record(Kind::Start, Pid::new(1), String::new());
        }
        assert!(is_readable());
        assert_eq!(queue.take().len(), EVENTS_MAX);
        assert!(!is_readable());
        assert!(queue.take().is_empty());
    }
}

//! Waits for events on the descriptors that home uses to serve one node's guests.

use std::mem::MaybeUninit;
use std::os::fd::{BorrowedFd, OwnedFd};
use std::time::Duration;

use afield_linux::Pid;
use rustix::event::epoll::{self, Event, EventData, EventFlags};
use rustix::event::{EventfdFlags, Timespec, eventfd};
use rustix::io::{Errno, Result};

use crate::process::deputies::DeputyEntry;

// The epoll key of a deputy's channel is its pid. These keys lie above all pids.
const WAKE_KEY: u64 = u64::MAX;
const STREAMS_KEY: u64 = u64::MAX - 1;

/// A readiness event for the thread that forwards deputies' messages to a node.
#[derive(Debug)]
pub enum Ready {
    /// A socket or pipe has changed state. The agent watches it in order to read ahead or buffer writes for a
    /// guest.
    Streams,
    /// A deputy's channel is ready for I/O. `readable` includes hang-ups and errors.
    Deputy {
        pid: Pid,
        readable: bool,
        writable: bool,
    },
}

/// An epoll instance that watches the sockets to deputies, and the descriptors whose I/O home buffers for
/// guests. Other threads can interrupt a wait on it.
#[derive(Debug)]
pub struct Poller {
    epoll: OwnedFd,
    /// The eventfd by which other threads wake the event loop. It is edge-triggered, so it need not be read.
    wake: OwnedFd,
}

impl Poller {
    pub fn new() -> Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        epoll::add(
            &epoll,
            &wake,
            EventData::new_u64(WAKE_KEY),
            EventFlags::IN | EventFlags::ET,
        )?;
        Ok(Self { epoll, wake })
    }

    /// Watches `source`, which signals activity on the sockets and pipes that home buffers for guests. When
    /// it becomes readable, the event loop gets [`Ready::Streams`].
    pub fn add_streams(&self, source: BorrowedFd<'_>) -> Result<()> {
        epoll::add(
            &self.epoll,
            source,
            EventData::new_u64(STREAMS_KEY),
            EventFlags::IN | EventFlags::ET,
        )
    }

    /// Registers a deputy's socket with epoll. The socket is watched for readability, and also for
    /// writability if frames are queued for that deputy.
    pub fn add(&self, deputy: &DeputyEntry) -> Result<()> {
        epoll::add(
            &self.epoll,
            deputy.channel(),
            key(deputy),
            interest(deputy.has_pending()),
        )
    }

    /// Sets whether epoll watches the socket to a deputy for writability as well as readability.
    pub fn watch_writable(&self, deputy: &DeputyEntry, writable: bool) -> Result<()> {
        match epoll::modify(&self.epoll, deputy.channel(), key(deputy), interest(writable)) {
            // The deputy is gone, or is between two event loops.
            Err(Errno::NOENT) => Ok(()),
            result => result,
        }
    }

    /// Stops watching a deputy's channel, if it is watched.
    pub fn remove(&self, deputy: &DeputyEntry) {
        let _ = epoll::delete(&self.epoll, deputy.channel());
    }

    /// Makes the current or next [`Self::wait`] return.
    pub fn wake(&self) {
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Waits for epoll events from deputies' sockets and from guests' buffered sockets and pipes. Returns no
    /// events if a timeout, a signal or another thread ends the wait.
    pub fn wait(
        &self,
        buffer: &mut [MaybeUninit<Event>],
        timeout: Duration,
    ) -> Result<impl Iterator<Item = Ready>> {
        let timeout = Timespec {
            tv_sec: timeout.as_secs() as i64,
            tv_nsec: i64::from(timeout.subsec_nanos()),
        };
        let events: &[Event] = match epoll::wait(&self.epoll, buffer, Some(&timeout)) {
            Ok((events, _)) => events,
            Err(Errno::INTR) => &[],
            Err(errno) => return Err(errno),
        };
        Ok(events.iter().filter_map(|event| {
            let flags = event.flags;
            match event.data.u64() {
                WAKE_KEY => None,
                STREAMS_KEY => Some(Ready::Streams),
                pid => Some(Ready::Deputy {
                    pid: Pid::new(u32::try_from(pid).ok()?),
                    readable: flags.intersects(EventFlags::IN | EventFlags::HUP | EventFlags::ERR),
                    writable: flags.contains(EventFlags::OUT),
                }),
            }
        }))
    }
}

fn key(deputy: &DeputyEntry) -> EventData {
    EventData::new_u64(u64::from(deputy.pid))
}

fn interest(writable: bool) -> EventFlags {
    match writable {
        true => EventFlags::IN | EventFlags::OUT,
        false => EventFlags::IN,
    }
}

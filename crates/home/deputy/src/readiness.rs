//! Reports the readiness of the deputy's open files to the node, so that polling needs no round trip.
//!
//! Reporting starts when the guest first polls a file. From then on, every reply to an operation on the file
//! includes its poll events. The deputy also sends [`FromDeputy::Ready`] when a new event occurs.
//!
//! The node relies on these reports only for files that guests opened themselves. For other files it asks
//! home on every poll, because another process at home may have consumed the input.

use std::collections::{HashMap, HashSet};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::OnceLock;

use afield_home_sys::stream::{ready_for, watched_events};
use afield_link::wire::{NODE_HANDLE, reply_flags};
use afield_proto::messages::FromDeputy;
use afield_sync::{Mutex, rank};
use rustix::event::{PollFlags, Timespec, epoll};

use crate::move_to_high_fd;

/// Maximum number of files that the deputy watches with epoll for one guest. For further files, the node must
/// ask on every poll, and their events do not wake the guest. No realistic program waits on so many
/// descriptors.
const WATCHED_MAX: usize = 1 << 20;

const EVENTS: usize = 64;

/// Tracks the readiness of the files that the guest polls.
#[derive(Debug, Default)]
pub struct Readiness {
    /// The epoll instance, created on the first poll because most guests never poll a file at home.
    epoll: OnceLock<OwnedFd>,
    watched: Mutex<Watched, rank::DeputyEvents>,
    /// The IDs of the guest's sockets that the deputy does not poll, because the agent polls them.
    delegated: Mutex<HashSet<u64>>,
}

/// The files whose poll events the deputy reports to the node. Each poll result gets a sequence number. This
/// set stays locked during a poll, so that a newer result always gets a later number.
#[derive(Debug, Default)]
struct Watched {
    objects: HashMap<u64, Watch>,
    sequence: u32,
}

#[derive(Debug, Clone, Copy)]
struct Watch {
    /// The poll events on this file that the deputy reports to the node when they occur.
    armed: PollFlags,
    /// Whether epoll watches the file in edge-triggered mode. If so, the node is notified each time any poll
    /// event occurs.
    edge: bool,
}

/// A sample of a file's readiness, as reported to the node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReadinessSample {
    /// The ready events, as `POLL*` bits.
    pub ready: u32,
    /// Flags for the deputy's reply to the node: [`reply_flags::READY`] if `ready` holds a valid poll result,
    /// otherwise 0.
    pub notes: u32,
    /// Sequence number that orders this poll result among those sent to the node.
    pub sequence: u32,
}

fn broken() -> PollFlags {
    PollFlags::HUP | PollFlags::ERR | PollFlags::NVAL
}

impl Readiness {
    /// Returns the epoll descriptor, if created. It is readable when events are pending.
    pub fn as_fd(&self) -> Option<BorrowedFd<'_>> {
        self.epoll.get().map(AsFd::as_fd)
    }

    /// Creates and returns the deputy's epoll instance, or returns `None` if it already exists. Call before
    /// polling a file for the guest.
    pub fn init_epoll(&self) -> io::Result<Option<&OwnedFd>> {
        if self.epoll.get().is_some() {
            return Ok(None);
        }
        let made = move_to_high_fd(epoll::create(epoll::CreateFlags::CLOEXEC)?);
        Ok(Some(self.epoll.get_or_init(|| made)))
    }

    /// Returns whether readiness events are pending.
    pub fn has_events(&self) -> bool {
        self.as_fd()
            .is_some_and(|epoll| !ready_for(epoll, PollFlags::IN).is_empty())
    }

    /// Polls `file` for the guest, without blocking. `notify` asks for a message to the node when one of
    /// `events` becomes ready later. `edge` asks for a message on every future event.
    pub fn poll(
        &self,
        handle: u64,
        file: BorrowedFd<'_>,
        events: PollFlags,
        notify: bool,
        edge: bool,
    ) -> (PollFlags, ReadinessSample) {
        if edge {
            self.arm(&mut self.watched.lock(), handle, file, watched_events(), true);
        }
        if !self.is_pushed(handle) {
            let ready = ready_for(file, events);
            if notify && !ready.intersects(events | broken()) {
                self.arm(&mut self.watched.lock(), handle, file, events, false);
            }
            return (ready, ReadinessSample::default());
        }

        let mut watched = self.watched.lock();
        let ready = ready_for(file, events | watched_events());
        let known = if notify || watched.objects.contains_key(&handle) {
            self.arm_missing(&mut watched, handle, file, ready)
        } else {
            ReadinessSample::default()
        };
        (ready, known)
    }

    /// Polls `file` after a guest's I/O, so that the reply can include the ready events. `handle` is the
    /// file's id. The result is empty unless the deputy already reports this file's events to the node.
    pub fn sample_for_reply(&self, handle: u64, file: BorrowedFd<'_>) -> ReadinessSample {
        if !self.is_pushed(handle) {
            return ReadinessSample::default();
        }
        let mut watched = self.watched.lock();
        if !watched.objects.contains_key(&handle) {
            return ReadinessSample::default();
        }
        let ready = ready_for(file, watched_events());
        self.arm_missing(&mut watched, handle, file, ready)
    }

    /// Makes epoll watch `file` for the events that are not ready yet. `ready` is the latest poll result; an
    /// event that has occurred since that poll fires at once.
    ///
    /// Returns `ready` with a sequence number, for sending to the node. The result is empty if `file` is a
    /// broken connection or cannot be watched.
    fn arm_missing(
        &self,
        watched: &mut Watched,
        handle: u64,
        file: BorrowedFd<'_>,
        ready: PollFlags,
    ) -> ReadinessSample {
        // A broken connection would report events endlessly.
        if ready.intersects(broken()) || !self.arm(watched, handle, file, watched_events() - ready, false) {
            return ReadinessSample::default();
        }
        watched.sequence = watched.sequence.wrapping_add(1);
        ReadinessSample {
            ready: u32::from(ready.bits()),
            notes: reply_flags::READY,
            sequence: watched.sequence,
        }
    }

    /// Makes the deputy's epoll instance watch `file` for `events`, in addition to those already watched.
    /// Returns `false` if it cannot.
    fn arm(
        &self,
        watched: &mut Watched,
        handle: u64,
        file: BorrowedFd<'_>,
        events: PollFlags,
        edge: bool,
    ) -> bool {
        let Some(epoll) = self.epoll.get() else {
            return false;
        };

        let watched = &mut watched.objects;
        let data = epoll::EventData::new_u64(handle);
        match watched.get_mut(&handle) {
            Some(watch) if watch.edge => true,
            Some(watch) => {
                let armed = watch.armed | events;
                if armed == watch.armed && !edge {
                    return true;
                }
                if epoll::modify(epoll, file, data, flags(armed, edge)).is_err() {
                    return false;
                }
                *watch = Watch { armed, edge };
                true
            }
            None => {
                if watched.len() >= WATCHED_MAX || epoll::add(epoll, file, data, flags(events, edge)).is_err()
                {
                    return false;
                }
                watched.insert(handle, Watch { armed: events, edge });
                true
            }
        }
    }

    /// Returns whether the deputy reports poll events on the file `handle` without being asked. This applies
    /// to files that a guest opened, except those that the agent polls.
    fn is_pushed(&self, handle: u64) -> bool {
        handle & NODE_HANDLE != 0 && !self.delegated.lock().contains(&handle)
    }

    /// Returns the ids of the guest's sockets that the agent polls instead of the deputy. A forked child
    /// deputy inherits this set.
    pub fn delegated(&self) -> HashSet<u64> {
        self.delegated.lock().clone()
    }

    /// Tells a new child deputy which inherited sockets the agent already polls. `left` holds their ids.
    pub fn inherit(&self, left: HashSet<u64>) {
        *self.delegated.lock() = left;
    }

    /// Stops watching a connected socket, because the agent now reports its poll events to the node. From
    /// then on, the deputy reports only the events that the node explicitly asks for.
    pub fn delegate(&self, handle: u64, file: BorrowedFd<'_>) {
        self.forget(handle, file);
        self.delegated.lock().insert(handle);
    }

    /// Undoes [`delegate`](Self::delegate). Reports every event from now on, since the guest may already be waiting.
    pub fn take_back(&self, handle: u64, file: BorrowedFd<'_>) {
        self.delegated.lock().remove(&handle);
        self.arm(&mut self.watched.lock(), handle, file, watched_events(), true);
    }

    /// Removes a guest's file from the deputy's epoll set. Call before closing the file.
    pub fn forget(&self, handle: u64, file: BorrowedFd<'_>) {
        self.delegated.lock().remove(&handle);
        if self.watched.lock().objects.remove(&handle).is_some()
            && let Some(epoll) = self.epoll.get()
        {
            // Closing alone does not remove the epoll entry while others share the open file description.
            let _ = epoll::delete(epoll, file);
        }
    }

    /// Returns whether the open file `handle` is watched in edge-triggered mode and has unread input.
    pub fn has_input_edge(&self, handle: u64, file: BorrowedFd<'_>) -> bool {
        let is_edge = self
            .watched
            .lock()
            .objects
            .get(&handle)
            .is_some_and(|watch| watch.edge);
        is_edge && !ready_for(file, PollFlags::IN).is_empty()
    }

    /// Updates the deputy's epoll set after its open file `handle` has moved from descriptor `from` to `to`,
    /// since epoll entries are keyed by descriptor number.
    pub fn moved(&self, handle: u64, from: BorrowedFd<'_>, to: BorrowedFd<'_>) {
        let watched = self.watched.lock();
        if let (Some(epoll), Some(watch)) = (self.epoll.get(), watched.objects.get(&handle)) {
            let data = epoll::EventData::new_u64(handle);
            // On failure the old entry continues to report events.
            if epoll::add(epoll, to, data, flags(watch.armed, watch.edge)).is_ok() {
                let _ = epoll::delete(epoll, from);
            }
        }
    }

    /// Reads the pending epoll events on the guest's files, and returns the messages that report them to the
    /// node. `file` maps the id of an open file to its descriptor.
    pub fn take(&self, file: impl Fn(u64) -> Option<std::sync::Arc<OwnedFd>>) -> Vec<FromDeputy> {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let Some(epoll) = self.epoll.get() else {
            return Vec::new();
        };
        let Ok((events, _)) = epoll::wait(epoll, &mut events[..], Some(&now)) else {
            return Vec::new();
        };

        let mut reported = Vec::with_capacity(events.len());
        for event in events.iter() {
            let handle = event.data.u64();
            let Some(file) = file(handle) else {
                continue;
            };

            let mut watched = self.watched.lock();
            let Watched {
                objects,
                sequence: looks,
            } = &mut *watched;
            let Some(watch) = objects.get_mut(&handle) else {
                continue;
            };

            // Sample again: an operation may already have consumed the input and reported that.
            let known = self.is_pushed(handle);
            let asked = if known { watched_events() } else { watch.armed };
            let ready = ready_for(file.as_fd(), asked);
            let news = ready.intersects(watch.armed | broken());
            if !watch.edge {
                watch.armed = match (ready.intersects(broken()), known) {
                    (true, _) => PollFlags::empty(),
                    (false, true) => watched_events() - ready,
                    (false, false) => watch.armed - ready,
                };
                // The watch is one-shot, so re-arm the events that are still missing.
                let (data, missing) = (epoll::EventData::new_u64(handle), flags(watch.armed, false));
                // There is no entry for this descriptor if `moved` has failed.
                if !watch.armed.is_empty()
                    && epoll::modify(epoll, &*file, data, missing).is_err()
                    && epoll::add(epoll, &*file, data, missing).is_err()
                {
                    // Otherwise later replies would promise events that are never reported.
                    objects.remove(&handle);
                }
            }

            if news {
                *looks = looks.wrapping_add(1);
                reported.push(FromDeputy::Ready {
                    handle,
                    events: u32::from(ready.bits()),
                    sequence: *looks,
                });
            }
        }
        reported
    }
}

fn flags(events: PollFlags, edge: bool) -> epoll::EventFlags {
    let mode = if edge {
        epoll::EventFlags::ET
    } else {
        epoll::EventFlags::ONESHOT
    };
    epoll::EventFlags::from_bits_retain(u32::from(events.bits())) | mode
}

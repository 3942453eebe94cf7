//! The half at home of one of a job's `inotify` instances.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use afield_guests::contained::Channel;
use afield_linux::Errno;
use rustix::buffer::spare_capacity;
use rustix::event::PollFlags;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::tasks::{Task, Tasks};
use crate::messages::{WatchReport, WatchRequest, watch_events};

/// Each read takes a round trip, so it must empty home's queue. This fits a full one with short names.
const READ_BYTES: usize = 512 << 10;

/// The size from which events are sent to init.
const REPORT_BYTES: usize = 8 << 10;

pub(super) struct Watcher {
    init: Channel<WatchReport, WatchRequest>,
    /// Created for the first watch, which gets any error.
    instance: Option<OwnedFd>,
}

impl Watcher {
    pub fn new(init: OwnedFd) -> Self {
        Self {
            init: init.into(),
            instance: None,
        }
    }

    fn add(&mut self, path: &[u8], mask: u32) -> Result<i32, Errno> {
        let instance = self
            .instance
            .take()
            .map_or_else(|| inotify::init(CreateFlags::NONBLOCK), Ok)?;
        Ok(inotify::add_watch(
            self.instance.insert(instance),
            path,
            WatchFlags::from_bits_retain(mask),
        )?)
    }
}

impl Task for Watcher {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        let files = [self.init.as_fd()]
            .into_iter()
            .chain(self.instance.as_ref().map(AsFd::as_fd));
        files.map(|file| (file, PollFlags::IN)).collect()
    }

    fn step(&mut self, events: &[PollFlags], _: &Arc<Tasks>) -> io::Result<bool> {
        // Init closes the channel when the job has closed its descriptor.
        let report = match (&self.instance, events) {
            (Some(instance), [request, _]) if request.is_empty() => {
                let (mut bytes, mut events) = (Vec::with_capacity(READ_BYTES), Vec::new());
                match rustix::io::read(instance, spare_capacity(&mut bytes)).map_err(Errno::from) {
                    Err(Errno::EAGAIN | Errno::EINTR) => return Ok(true),
                    count => _ = count?,
                }
                for event in watch_events(&bytes) {
                    if events.len() >= REPORT_BYTES
                        && self
                            .init
                            .send(&WatchReport::Events(std::mem::take(&mut events)))
                            .is_err()
                    {
                        return Ok(false);
                    }
                    events.extend_from_slice(event);
                }
                WatchReport::Events(events)
            }
            _ => match self.init.receive() {
                Ok(WatchRequest::Add { path, mask }) => WatchReport::Added(self.add(&path, mask)),
                Ok(WatchRequest::Remove(watch)) => {
                    return match self
                        .instance
                        .iter()
                        .try_for_each(|instance| inotify::remove_watch(instance, watch))
                    {
                        // The file has been removed meanwhile.
                        Ok(()) | Err(rustix::io::Errno::INVAL) => Ok(true),
                        Err(errno) => Err(errno.into()),
                    };
                }
                Err(_) => return Ok(false),
            },
        };
        Ok(self.init.send(&report).is_ok())
    }
}

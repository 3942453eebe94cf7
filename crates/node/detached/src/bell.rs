//! Tells other processes that files in the store have changed.
//!
//! Ringing sets a directory's times, which needs no space. Without `inotify`, whose instances are limited, listeners poll instead.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::Path;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, Timestamps, UTIME_NOW, inotify};

const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub fn ring(directory: &Path) {
    let now = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: now,
        last_modification: now,
    };
    if let Err(errno) = rustix::fs::utimensat(CWD, directory, &times, AtFlags::empty()) {
        tracing::debug!("{}: {errno}", directory.display());
    }
}

pub struct Bell(Option<OwnedFd>);

impl Bell {
    pub fn of(directory: &Path) -> Self {
        let watch = || {
            let events = inotify::init(inotify::CreateFlags::CLOEXEC | inotify::CreateFlags::NONBLOCK)?;
            inotify::add_watch(&events, directory, inotify::WatchFlags::ATTRIB).map(|_| events)
        };
        Self(
            watch()
                .inspect_err(|errno| tracing::debug!("inotify: {errno}"))
                .ok(),
        )
    }

    /// Waits until the bell has rung since the last call, or `other` is readable. It may return earlier.
    pub fn wait(&self, time_max: Duration, other: Option<BorrowedFd<'_>>) {
        let time_max = if self.0.is_some() {
            time_max
        } else {
            time_max.min(POLL_INTERVAL)
        };
        let files = self.0.iter().map(AsFd::as_fd).chain(other);
        let mut polls = Vec::from_iter(files.map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN)));
        if let Err(errno) = poll(&mut polls, Timespec::try_from(time_max).ok().as_ref()) {
            tracing::debug!("poll: {errno}");
        }

        let mut events = [0; 4096];
        while self
            .0
            .as_ref()
            .is_some_and(|it| rustix::io::read(it, &mut events).is_ok())
        {}
    }
}

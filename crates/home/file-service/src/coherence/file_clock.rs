//! Reads the clock from which home's kernel takes the times of files.
//!
//! It advances once per timer tick. Since Linux 6.13, it also catches up with the real time whenever a file would
//! otherwise get the same time that `stat` has just reported.

use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::Duration;

use afield_link::deferred::ClockReading;
use rustix::fs::{MemfdFlags, Timespec, Timestamps, UTIME_NOW};
use rustix::time::{ClockId, clock_gettime};

/// A file with which the clock can be made to catch up, if the kernel does that.
static PROBE: LazyLock<Option<OwnedFd>> = LazyLock::new(|| {
    let file = rustix::fs::memfd_create("clock", MemfdFlags::CLOEXEC).ok()?;
    (0..4).all(|_| is_caught_up(&file)).then_some(file)
});

fn duration(time: Timespec) -> Duration {
    time.try_into().unwrap_or_default()
}

/// Changes `file` until it gets the real time. The first change may get that of a tick or of another file.
fn is_caught_up(file: &OwnedFd) -> bool {
    const NOW: Timespec = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: NOW,
        last_modification: NOW,
    };

    let start = clock_gettime(ClockId::Realtime);
    let touch = || rustix::fs::futimens(file, &times).and_then(|()| rustix::fs::fstat(file));
    (0..4).any(|_| {
        touch().is_ok_and(|stat| (stat.st_ctime, stat.st_ctime_nsec as i64) >= (start.tv_sec, start.tv_nsec))
    })
}

pub(super) fn read() -> ClockReading {
    let is_coarse = PROBE.is_none();
    let clock = if is_coarse {
        ClockId::RealtimeCoarse
    } else {
        ClockId::Realtime
    };
    let time_ns = u64::try_from(duration(clock_gettime(clock)).as_nanos()).unwrap_or(0);
    ClockReading { time_ns, is_coarse }
}

/// Ensures that no later change to a file gets an earlier time than `date`, which is in the past.
pub(crate) fn catch_up(date: Duration) {
    let is_behind = duration(clock_gettime(ClockId::RealtimeCoarse)) < date;
    if is_behind && PROBE.as_ref().is_some_and(|file| !is_caught_up(file)) {
        tracing::debug!("the clock of files stays behind");
    }
}

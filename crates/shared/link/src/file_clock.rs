//! Reads the clock from which this machine's kernel takes the times of files.
//!
//! It advances once per timer tick. Since Linux 6.13, it also catches up with the real time whenever a file would
//! otherwise get the same time that `stat` has just reported. ZFS ignores that, and always uses the time of the tick.

use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::fs::{MemfdFlags, Timespec, Timestamps, UTIME_NOW};
use rustix::time::{ClockId, clock_gettime};

use crate::deferred::ClockReading;
use crate::wall_clock::{self, LEAD_MAX};

/// How often a wait looks for the next tick.
const POLL_INTERVAL: Duration = Duration::from_micros(250);

/// A file with which the clock can be made to catch up, if the kernel does that.
static PROBE: LazyLock<Option<OwnedFd>> = LazyLock::new(|| {
    let file = rustix::fs::memfd_create("clock", MemfdFlags::CLOEXEC).ok()?;
    (0..4).all(|_| catch_up(&file).is_some()).then_some(file)
});

static IS_TICK_ONLY: AtomicBool = AtomicBool::new(false);

/// Records that this process uses a file system whose times never catch up.
pub fn use_ticks_only() {
    IS_TICK_ONLY.store(true, Ordering::SeqCst);
}

fn probe() -> Option<&'static OwnedFd> {
    PROBE.as_ref().filter(|_| !IS_TICK_ONLY.load(Ordering::SeqCst))
}

fn time_of(clock: ClockId) -> Duration {
    clock_gettime(clock).try_into().unwrap_or_default()
}

/// Changes `file` until it gets the real time, and returns that. The first change may get that of a tick or of another file.
fn catch_up(file: &OwnedFd) -> Option<Duration> {
    const NOW: Timespec = Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    };
    let times = Timestamps {
        last_access: NOW,
        last_modification: NOW,
    };

    let start = time_of(ClockId::Realtime);
    let touch = || {
        let stat = rustix::fs::futimens(file, &times).and_then(|()| rustix::fs::fstat(file));
        let stat = stat.ok()?;
        Some(Duration::new(
            stat.st_ctime.try_into().ok()?,
            stat.st_ctime_nsec.try_into().ok()?,
        ))
    };
    (0..4).find_map(|_| touch().filter(|time| *time >= start))
}

/// Returns a time that no file has been given a later one than.
pub fn read() -> ClockReading {
    let is_coarse = probe().is_none();
    let clock = if is_coarse {
        ClockId::RealtimeCoarse
    } else {
        ClockId::Realtime
    };
    let time_ns = u64::try_from(time_of(clock).as_nanos()).unwrap_or(0);
    ClockReading { time_ns, is_coarse }
}

/// Returns a time between those of all earlier and all later changes to files on a node.
pub fn stamp() -> Duration {
    let time = probe().and_then(catch_up);
    wall_clock::reported(time.unwrap_or_else(|| time_of(ClockId::RealtimeCoarse)))
}

/// Ensures that no later change to a file gets an earlier time than `time`. Returns false if that needs a wait.
pub fn reach(time: Duration) -> bool {
    time_of(ClockId::RealtimeCoarse) >= time
        || time_of(ClockId::Realtime) >= time && probe().and_then(catch_up).is_some()
}

/// Waits until the clock has [reached](reach) `time`, but no longer than [`LEAD_MAX`].
pub fn wait_for(time: Duration) {
    let deadline = Instant::now() + LEAD_MAX;
    while !reach(time)
        && let Some(left) = deadline.checked_duration_since(Instant::now())
    {
        let ahead = time.saturating_sub(time_of(ClockId::Realtime));
        std::thread::sleep(ahead.max(POLL_INTERVAL).min(left));
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    fn time_of_new_file() -> Duration {
        let modified = tempfile::tempfile().unwrap().metadata().unwrap().modified();
        modified.unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap()
    }

    #[test]
    fn later_files_are_not_older() {
        for _ in 0..100 {
            let (before, time) = (time_of_new_file(), stamp());
            assert!(before <= time && time <= time_of_new_file());
        }

        // The tick clock stands in for the times on ZFS.
        use_ticks_only();
        for _ in 0..10 {
            let reading = read();
            assert!(reading.is_coarse);
            assert!(Duration::from_nanos(reading.time_ns) <= time_of(ClockId::RealtimeCoarse));

            let time = time_of(ClockId::Realtime);
            wait_for(time);
            assert!(time <= time_of(ClockId::RealtimeCoarse));
        }
    }
}

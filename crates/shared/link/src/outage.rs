//! Messages about outages, during which guests keep running.

use std::net::SocketAddr;
use std::time::Duration;

use afield_linux::{Pid, Timer};
use rustix::time::{ClockId, clock_gettime};
use serde::{Deserialize, Serialize};

/// The name of a thread whose process holds a lock that other homes may get after a few seconds without contact.
pub const LEASE_THREAD: &str = "afield lease";

/// Maximum size of a session's spool. Home allows write-behind only with four times as much free space.
pub const SPOOL_BYTES_MAX: usize = 256 << 20;

/// Number of completed writes to one descriptor whose results home retains, in case the node
/// [repeats](crate::wire::Variant::Repeated) them.
pub const REPEATABLE_MAX: usize = 256;

/// The part of a node's handshake that concerns outages. It is empty for the embedded node.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutageTerms {
    /// How long the node keeps the guests without a connection.
    pub grace: Option<Duration>,
    /// The address from which the node sees home connect. A tunnel or proxy changes it.
    pub home_address: Option<SocketAddr>,
    /// Whether the node may keep undelivered writes on its disk.
    pub keeps_writes: bool,
    /// Whether it has any [leftovers](crate::undelivered::Leftovers) for home's key.
    pub has_leftovers: bool,
}

/// A call that waits for home during an outage.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingCall {
    /// The calling guest.
    pub pid: Pid,
    /// The system call's number, or `None` for a page fault.
    pub number: Option<u32>,
    /// The inode ID of the file, and the name that is sought in it, which may be empty.
    pub file: Option<(u64, Vec<u8>)>,
    /// Whether the spool has refused a write.
    pub is_spool_full: bool,
    /// When the wait began, by [`uptime`], from the start of the session.
    pub since: Duration,
}

/// A change that takes this long to reach a node has met an outage, even if neither side has noticed one.
pub const LATE: Timer = Timer::new("late-news", Duration::from_secs(1), Duration::ZERO);

/// Maximum number of files in one [`CachedOpens`].
pub const CACHED_OPENS_MAX: usize = 8192;

/// The files that guests have opened from the cache while changes may have been held up. Times are by home's wall clock.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CachedOpens {
    /// The [position](crate::invalidation::Stamp) of the first change that the node had not received.
    pub position: u64,
    /// The last contact before that.
    pub contact_ms: u64,
    /// Whether the node has noticed an outage.
    pub was_away: bool,
    /// Inode IDs, each with the latest time at which it can have been opened.
    pub files: Vec<(u64, u64)>,
    /// Whether a process has ended that was running at an earlier report, and may have used what was read.
    pub has_reader_ended: bool,
}

/// Returns the time since boot. Unlike `Instant`, it advances while the machine is suspended.
pub fn uptime() -> Duration {
    clock_gettime(ClockId::Boottime).try_into().unwrap_or_default()
}

/// Formats the length of an outage, such as `45 s`, `8 h 12 min` or `7 d`.
pub fn format_duration(time: Duration) -> String {
    let pair = |count: u64, ratio: u64, large: &str, small: &str| match (count / ratio, count % ratio) {
        (whole, 0) => format!("{whole} {large}"),
        (whole, rest) => format!("{whole} {large} {rest} {small}"),
    };
    match time.as_secs() {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..3600 => pair(seconds, 60, "min", "s"),
        seconds @ ..86_400 => pair(seconds / 60, 60, "h", "min"),
        seconds => pair(seconds / 3600, 24, "d", "h"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_at_most_two_units() {
        let shown =
            [90, 150, 3600, 29_530, 604_800].map(|seconds| format_duration(Duration::from_secs(seconds)));
        assert_eq!(shown, ["90 s", "2 min 30 s", "1 h", "8 h 12 min", "7 d"]);
    }
}

//! Enforces the memory limit of a home's guests. An unprivileged node has no cgroup to bound their total, so
//! usage is polled and the largest guest is killed when the limit is exceeded.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_guests::Guests;
pub use afield_guests::status::resident_bytes;
use afield_guests::sys::signals;
use afield_mount::session::Shared;
use tracing::{debug, warn};

/// Bounds of the interval between checks of guests' memory usage. Guests can exceed their memory limit
/// between checks.
const PAUSE_MAX: Duration = Duration::from_millis(100);
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Upper bound on the rate at which one CPU can fault in new memory, which the kernel has to zero.
const ALLOCATION_BYTES_PER_SECOND: u64 = 4 << 30;

/// How long a killed guest is left out of the memory total, to give the kernel time to free its memory.
const ENDING_TIME_MAX: Duration = Duration::from_secs(1);

/// After each check of guests' memory usage, the thread sleeps at least this many times as long as the check
/// took. This bounds its CPU use.
const SLEEP_TO_POLL_RATIO: u32 = 20;

/// Enforces the memory limit for the life of the session, polling more often as usage approaches it.
pub fn watch(shared: &Arc<Shared>, most_bytes: u64) {
    let cpus = std::thread::available_parallelism().map_or(1, |count| count.get() as u64);
    let mut ended = None;
    loop {
        let began = Instant::now();
        let left = enforce_limit(shared, most_bytes, &mut ended);
        std::thread::sleep(pause(left, cpus).max(began.elapsed() * SLEEP_TO_POLL_RATIO));
    }
}

/// Returns the time until memory usage is next checked: the minimum time in which guests on `cpus` CPUs could
/// allocate `left_bytes`.
fn pause(left_bytes: u64, cpus: u64) -> Duration {
    let seconds = left_bytes as f64 / (ALLOCATION_BYTES_PER_SECOND * cpus) as f64;
    Duration::from_secs_f64(seconds).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Returns a message that refuses a newly arrived guest if, with it, the home's guests use more than
/// `most_bytes` of memory.
pub fn refusal(guests: &Guests, most_bytes: u64) -> Option<String> {
    let all: u64 = guests
        .leaders()
        .iter()
        .map(|(_, leader)| own_bytes(*leader))
        .sum();
    (all > most_bytes).then(|| {
        let [most, all] = [most_bytes, all].map(|bytes| bytes >> 20);
        format!("this home's guests are limited to {most} MiB of memory there, and would use {all}")
    })
}

/// Kills the largest guest if the guests' total memory exceeds `most_bytes`, and returns the bytes left under
/// that limit. The most recently killed guest (`ended`) is not counted while it releases its memory.
fn enforce_limit(shared: &Arc<Shared>, most_bytes: u64, ended: &mut Option<(i32, Instant)>) -> u64 {
    let mut guests = shared.guests.leaders();
    if let Some((gone, when)) = ended
        && when.elapsed() < ENDING_TIME_MAX
    {
        guests.retain(|(_, leader)| leader != gone);
    }
    // RSS is cheap to read and serves as an upper bound (except for swapped-out memory).
    let resident: u64 = guests.iter().map(|(_, leader)| resident_bytes(*leader)).sum();
    if resident <= most_bytes {
        return most_bytes - resident;
    }
    let own: Vec<(u64, u32, i32)> = guests
        .iter()
        .map(|(pid, leader)| (own_bytes(*leader), *pid, *leader))
        .collect();
    let all: u64 = own.iter().map(|(bytes, ..)| bytes).sum();
    if all <= most_bytes {
        return most_bytes - all;
    }
    let Some((_, pid, leader)) = own.into_iter().max() else {
        return most_bytes;
    };
    let [most, have] = [most_bytes, all].map(|bytes| bytes >> 20);
    let text = format!(
        "killing process {pid}: this home's guests are limited to {most} MiB of memory there, and use {have}"
    );
    warn!("{text}");
    if let Err(error) = shared.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
    if let Err(error) = signals::kill(leader, libc::SIGKILL) {
        debug!("ending {pid}: {error}");
    }
    *ended = Some((leader, Instant::now()));
    0
}

/// Returns a process's proportional share (PSS) of anonymous and shared memory, resident or swapped.
fn own_bytes(pid: i32) -> u64 {
    let Ok(text) = std::fs::read_to_string(format!("/proc/{pid}/smaps_rollup")) else {
        return 0;
    };
    let kibibytes: u64 = text
        .lines()
        .filter(|line| {
            ["Pss_Anon:", "Pss_Shmem:", "SwapPss:"]
                .iter()
                .any(|name| line.starts_with(name))
        })
        .filter_map(|line| line.split_whitespace().nth(1)?.parse::<u64>().ok())
        .sum();
    kibibytes << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn poll_interval_shrinks_with_free_memory() {
        assert_eq!(pause(u64::MAX, 1), PAUSE_MAX);
        assert_eq!(pause(0, 64), PAUSE_MIN);
        let [one, two] = [1, 2].map(|cpus| pause(256 << 20, cpus));
        assert!(
            one == 2 * two && two > PAUSE_MIN && one < PAUSE_MAX,
            "{one:?} {two:?}"
        );
    }
}

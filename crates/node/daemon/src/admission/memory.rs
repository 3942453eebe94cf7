//! Evicts guests that use too much of the node's memory. This happens when they exceed their home's limit, or
//! when the machine runs short of memory.
//!
//! An unprivileged node cannot limit its guests with a cgroup, so it polls their usage. To free memory, it
//! pauses all guests in the sandbox and asks home to migrate the largest elsewhere. A guest is killed only if
//! the limit is exceeded and the guest cannot migrate, or if usage is far above the limit.

use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_contain::storage::Storage;
use afield_context::Context;
use afield_context::threads::start;
use afield_guests::contained::MountScope;
use afield_guests::sys::signals;
use afield_guests::{GuestThread, Guests};
use afield_link::wire::presentable;
use afield_linux::{Pid, machine, proc};
use afield_sched::memory::reserve_bytes;
use afield_sync::mpsc::{Receiver, TryRecvError, sync_channel};
use afield_trace::{Handle, Order, Pause};
use tracing::{debug, warn};

use super::memory_files::MemoryFiles;

pub use afield_linux::proc::resident_bytes;

/// Maximum interval between checks of guests' memory usage. Guests can exceed their memory limit between
/// checks.
const PAUSE_MAX: Duration = Duration::from_secs(1);
const PAUSE_MIN: Duration = Duration::from_millis(1);

/// Interval between checks of guests' memory usage while the guests are at their limit or the node has no
/// memory to spare.
const PAUSE_IDLE: Duration = Duration::from_millis(50);

/// Upper bound on the rate at which one CPU can fault in new memory, which the kernel has to zero.
const ALLOCATION_BYTES_PER_SECOND: u64 = 4 << 30;

/// Maximum wait for the kernel to free a migrated or killed guest's memory. No other guest is evicted from
/// the node during this wait.
const ENDING_TIME_MAX: Duration = Duration::from_secs(5);

/// Minimum ratio of sleep time to CPU time for the thread that polls guests' memory. This bounds the cost of
/// polling.
const SLEEP_TO_POLL_RATIO: u32 = 20;

/// Timeout for evicting a guest. To free memory, the node asks home to migrate the guest elsewhere, and waits
/// this long for the result.
const EVICTION_TIME_MAX: Duration = Duration::from_mins(10);

/// Time after a failed eviction before the node tries again to evict the same guest.
const RETRY_INTERVAL: Duration = Duration::from_mins(1);

/// Minimum memory use for a guest to be evicted when the node's memory runs short. Evicting a smaller guest
/// would free too little.
const EVICTED_BYTES_MIN: u64 = 16 << 20;

/// How far the guests' total memory use may exceed twice the node's limit. Beyond that, the node kills its
/// largest guest without waiting for a migration to free memory.
///
/// Merely pausing the guests would not stop the growth, because a system call in progress or an incoming
/// migration can still allocate.
const EXCESS_BYTES_MAX: u64 = 1 << 30;

/// The memory usage of one guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Usage {
    bytes: u64,
    pid: Pid,
    leader: Pid,
    /// The part of `bytes` that is in files, and the part of that which ended jobs have left.
    file_bytes: u64,
    kept_bytes: u64,
}

/// A pending request for home to migrate a guest off this node in order to free memory.
struct Eviction {
    guest: Usage,
    begun: Instant,
    outcome: Receiver<Result<(), String>>,
}

struct Watcher<'a> {
    context: &'a Arc<Context>,
    tracer: &'a Handle,
    limit_bytes: u64,
    cpus: u64,
    eviction: Option<Eviction>,
    /// The guest last evicted or killed to free memory, and when that happened. No other guest is evicted
    /// until this pid is gone or `ENDING_TIME_MAX` has passed.
    ending: Option<(Pid, Instant)>,
    /// Pids of the guests that could not be migrated off the node to free memory, each with the time of the
    /// failure. They are not tried again for `RETRY_INTERVAL`.
    unmovable: Vec<(Pid, Instant)>,
    is_paused: bool,
}

/// Polls guests' memory usage, more often as memory becomes scarce. Never returns.
pub fn watch(context: &Arc<Context>, tracer: &Handle, limit_bytes: Option<u64>) {
    let mut watcher = Watcher {
        context,
        tracer,
        limit_bytes: limit_bytes.unwrap_or(u64::MAX),
        cpus: std::thread::available_parallelism().map_or(1, |count| count.get() as u64),
        eviction: None,
        ending: None,
        unmovable: Vec::new(),
        is_paused: false,
    };
    let cpu_time = || {
        let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    loop {
        let before = cpu_time();
        let interval = watcher.check();
        std::thread::sleep(interval.max((cpu_time() - before) * SLEEP_TO_POLL_RATIO));
    }
}

impl Watcher<'_> {
    /// Checks the guests' memory usage and returns the time until the next check. Pauses, evicts or kills
    /// guests if they exceed their limit or the node is short of memory.
    fn check(&mut self) -> Duration {
        // Before measuring, so that the measurement includes the eviction's effect.
        let failure = self.poll_eviction();
        let guests = &self.context.guests;
        let (total, free) = machine::memory();
        let spare = free.saturating_sub(reserve_bytes(total));
        let mut usage = match self.limit_bytes {
            u64::MAX => Vec::new(),
            _ => measure(guests, bytes_at_most),
        };
        if spare == 0 || sum(&usage) > self.limit_bytes {
            usage = measure(guests, own_bytes);
        }
        if sum(&usage) > self.limit_bytes
            && let Some(guest) = usage.iter().find(|guest| guest.kept_bytes > 0)
        {
            evict_copies(guests, guest.pid, sum(&usage) - self.limit_bytes);
            usage = measure(guests, own_bytes);
        }
        if sum(&usage)
            > self
                .limit_bytes
                .saturating_mul(2)
                .saturating_add(EXCESS_BYTES_MAX)
            && let Some(&largest) = usage.iter().max()
        {
            self.kill(largest, sum(&usage), "that is too much to wait for a move");
        }
        // An arriving guest that does not fit is refused, and continues where it came from.
        usage.retain(|guest| {
            guests
                .lock()
                .process(guest.pid)
                .is_some_and(|it| it.executed && !it.has_left)
        });
        let used = sum(&usage);
        let is_over_limit = used > self.limit_bytes;
        match failure {
            Some((guest, _)) if guests.leader_of(guest.pid) != Some(guest.leader) => {}
            Some((guest, why)) if is_over_limit => {
                self.kill(guest, used, &format!("it cannot be moved: {why}"))
            }
            Some((guest, _)) => self.unmovable.push((guest.pid, Instant::now())),
            None => {}
        }
        self.unmovable
            .retain(|(_, tried)| tried.elapsed() < RETRY_INTERVAL);
        self.ending
            .take_if(|(pid, when)| guests.process(*pid).is_none() || when.elapsed() > ENDING_TIME_MAX);
        let would_help = |guest: &&Usage| {
            let is_movable = self.unmovable.iter().all(|(pid, _)| *pid != guest.pid);
            is_over_limit || spare == 0 && guest.bytes >= EVICTED_BYTES_MIN && is_movable
        };
        let largest = usage.iter().filter(would_help).max().copied();
        self.set_paused(largest.is_some(), &usage);
        if let (Some(guest), None, None) = (largest, &self.eviction, self.ending) {
            self.evict(guest);
        }
        match spare.min(self.limit_bytes.saturating_sub(used)) {
            0 => PAUSE_IDLE,
            left => pause(left, self.cpus),
        }
    }

    fn set_paused(&mut self, is_paused: bool, guests: &[Usage]) {
        if std::mem::replace(&mut self.is_paused, is_paused) || is_paused {
            let pids: Vec<Pid> = guests.iter().map(|guest| guest.pid).collect();
            self.tracer.send(match is_paused {
                true => Order::Pause(Pause::Memory, pids),
                false => Order::Unpause(Pause::Memory),
            });
        }
    }

    fn evict(&mut self, guest: Usage) {
        let (context, (sender, outcome)) = (Arc::clone(self.context), sync_channel(1));
        let ask = move || {
            let reply = context.home.evict(guest.pid, guest.bytes);
            let _ = sender.send(reply.unwrap_or_else(|error| Err(error.to_string())));
        };
        // A failure drops the sender, which counts as a failed eviction.
        let _ = start("evict", ask);
        self.eviction = Some(Eviction {
            guest,
            begun: Instant::now(),
            outcome,
        });
    }

    /// Checks whether the pending eviction has finished, without blocking. To free memory, the node has asked
    /// home to migrate a guest elsewhere. If that failed or timed out, returns the guest and the reason.
    fn poll_eviction(&mut self) -> Option<(Usage, String)> {
        let eviction = self.eviction.as_ref()?;
        let waited = self.context.spool.time_in_contact(eviction.begun);
        let outcome = match eviction.outcome.try_recv() {
            Ok(outcome) => outcome,
            Err(TryRecvError::Empty) if waited < EVICTION_TIME_MAX => return None,
            Err(_) => Err("home does not answer".to_owned()),
        };
        let guest = self.eviction.take()?.guest;
        self.ending = outcome.is_ok().then(|| (guest.pid, Instant::now()));
        Some((guest, presentable(&outcome.err()?)))
    }

    fn kill(&mut self, guest: Usage, used_bytes: u64, why: &str) {
        let Usage { pid, leader, .. } = guest;
        let [most, have, files] = [self.limit_bytes, used_bytes, guest.file_bytes].map(|bytes| bytes >> 20);
        let files = match files {
            0 => String::new(),
            _ => format!(", including {files} for its files in memory"),
        };
        let text = format!(
            "killing process {pid}: this home's guests are limited to {most} MiB of memory there, and use {have}{files}; {why}"
        );
        warn!("{text}");
        if let Err(error) = self.context.home.notice(pid, text) {
            debug!("notifying home: {error}");
        }
        if let Err(error) = signals::kill(leader, libc::SIGKILL) {
            debug!("ending {pid}: {error}");
        }
        self.ending = Some((pid, Instant::now()));
    }
}

/// Frees `bytes` of the files that ended jobs have left in the memory of the session, which job `pid` sees.
fn evict_copies(guests: &Guests, pid: Pid, bytes: u64) {
    for (scope, root) in guests.job(pid).iter().flat_map(|job| &job.memory_mounts) {
        let storage = Storage(format!("/proc/thread-self/fd/{}", root.as_raw_fd()).into());
        if *scope == MountScope::Session
            && let Err(error) = storage.free(bytes)
        {
            debug!("evicting copies from memory: {error}");
        }
    }
}

/// Returns how long to wait before checking the guests' memory usage again. This is the shortest time in
/// which `cpus` CPUs could allocate `left_bytes`, clamped between `PAUSE_MIN` and `PAUSE_MAX`.
fn pause(left_bytes: u64, cpus: u64) -> Duration {
    let seconds = left_bytes as f64 / (ALLOCATION_BYTES_PER_SECOND * cpus) as f64;
    Duration::from_secs_f64(seconds).clamp(PAUSE_MIN, PAUSE_MAX)
}

/// Returns a refusal message if the home's guests use more than `most_bytes` of memory. Called at the end of
/// a migration to this node, so the total includes the arriving guest.
pub fn refusal(guests: &Guests, most_bytes: u64) -> Option<String> {
    let all = sum(&measure(guests, own_bytes));
    (all > most_bytes).then(|| {
        let [most, all] = [most_bytes, all].map(|bytes| bytes >> 20);
        format!("this home's guests are limited to {most} MiB of memory there, and would use {all}")
    })
}

/// Returns an upper bound on the memory that the guests use.
pub fn used_at_most(guests: &Guests) -> u64 {
    sum(&measure(guests, bytes_at_most))
}

fn measure(guests: &Guests, bytes_of: fn(Pid, &MemoryFiles) -> u64) -> Vec<Usage> {
    // All files come first, since one guest can map another's.
    let mut files = MemoryFiles::default();
    let counted = Vec::from_iter(
        guests
            .leaders()
            .into_iter()
            .map(|GuestThread { pid, tid: leader }| {
                let processes = guests.processes_of(pid);
                (pid, leader, files.count(guests, pid, &processes), processes)
            }),
    );

    let mut usage = Vec::from_iter(
        counted
            .into_iter()
            .map(|(pid, leader, file_bytes, processes)| Usage {
                bytes: file_bytes + processes.into_iter().map(|it| bytes_of(it, &files)).sum::<u64>(),
                pid,
                leader,
                file_bytes,
                kept_bytes: 0,
            }),
    );

    // The files of ended jobs must not change which guest is the largest.
    if let Some(largest) = usage.iter_mut().max() {
        largest.kept_bytes = files.count_mounts(guests, largest.pid, MountScope::Session);
        largest.file_bytes += largest.kept_bytes;
        largest.bytes += largest.kept_bytes;
    }
    usage
}

fn sum(usage: &[Usage]) -> u64 {
    usage.iter().map(|guest| guest.bytes).sum()
}

/// The `/proc/PID/status` fields that count a process's anonymous and shared memory. Their sum is an upper
/// bound on its proportional share (PSS) of that memory.
const BOUND_FIELDS: [&str; 3] = ["RssAnon", "RssShmem", "VmSwap"];

/// Returns the size of a process's anonymous and shared memory, resident or swapped. Shared pages count in
/// full. This is cheaper than the proportional set size (PSS), which needs a page table walk.
fn bytes_at_most(pid: Pid, _: &MemoryFiles) -> u64 {
    proc::Status::of(pid).map_or(0, |status| status.total_bytes(&BOUND_FIELDS))
}

/// Returns a process's proportional share (PSS) of anonymous and shared memory, resident or swapped, without `files`.
fn own_bytes(pid: Pid, files: &MemoryFiles) -> u64 {
    let read = || proc::Fields::read(&format!("{pid}/smaps_rollup")).unwrap_or_default();
    let sizes = read();
    let mut shared = sizes.total_bytes(&["Pss_Shmem"]);
    if shared > 0 {
        shared = shared.saturating_sub(files.mapped_bytes(pid));
    }
    // A file that has been unmapped in the meantime must not count twice.
    if shared > 0 {
        shared = shared.min(read().total_bytes(&["Pss_Shmem"]));
    }
    shared + sizes.total_bytes(&["Pss_Anon", "SwapPss"])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn swapped_memory_counts_against_the_limit() {
        let status =
            "VmRSS:\t 900 kB\nRssAnon:\t 20 kB\nRssFile:\t 876 kB\nRssShmem:\t 4 kB\nVmSwap:\t 1000 kB\n";
        assert_eq!(proc::Fields::from(status).total_bytes(&BOUND_FIELDS), 1 << 20);
    }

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

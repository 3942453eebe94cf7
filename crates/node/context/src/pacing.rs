//! Slows down guests that write faster than the link carries their data.
//!
//! Writes stay in order with all other frames, so each byte that is queued delays the echo of a key. A write is sent at
//! once, but while the link is full, it returns only when its job's share of the link has paid for it. An interrupted link
//! delays nothing here: the limits of write-behind apply then.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::{fmt, io};

use afield_link::carrier::CONGESTION_POLL_INTERVAL;
use afield_link::resume::Congestion;
use afield_linux::Pid;
use afield_sync::{Condvar, Mutex};

use crate::Context;
use crate::threads::{self, Callback};

/// A write of at most this size is probably for a user's eyes, and never waits.
const SMALL_BYTES_MAX: usize = 256;

/// The bytes that a job that has been quiet may write to a full link without waiting.
const BURST_BYTES: usize = 8 << 10;

/// The writes that have been sent, but have not returned.
#[derive(Default)]
pub struct Pacer {
    shares: Mutex<Shares<Callback>>,
    has_waiting: Condvar,
}

impl fmt::Debug for Pacer {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Pacer").finish_non_exhaustive()
    }
}

/// Divides the link among jobs. `T` stands for a waiting write, of which each thread has at most one.
struct Shares<T> {
    /// Empty unless the link has recently been full.
    jobs: BTreeMap<Pid, Account<T>>,
    delivered_bytes: u64,
}

struct Account<T> {
    written_bytes: usize,
    granted_bytes: usize,
    /// Each with the value that `granted_bytes` must reach.
    waiting: VecDeque<(usize, T)>,
}

impl<T> Default for Shares<T> {
    fn default() -> Self {
        Self {
            jobs: BTreeMap::new(),
            delivered_bytes: 0,
        }
    }
}

impl<T> Shares<T> {
    fn waiting_jobs(&self) -> usize {
        self.jobs.values().filter(|job| !job.waiting.is_empty()).count()
    }

    /// Charges a write to `job`, and returns it unless it must wait.
    fn charge(&mut self, link: Congestion, job: Pid, bytes: usize, write: T) -> Option<T> {
        if self.waiting_jobs() == 0 {
            self.delivered_bytes = link.delivered_bytes;
        }

        let account = self.jobs.entry(job).or_insert_with(|| Account {
            written_bytes: 0,
            granted_bytes: BURST_BYTES,
            waiting: VecDeque::new(),
        });
        account.written_bytes += bytes;
        if account.written_bytes <= account.granted_bytes {
            return Some(write);
        }
        account.waiting.push_back((account.written_bytes, write));
        None
    }

    /// Distributes the link's room, and returns the writes that may return.
    fn grant(&mut self, link: Option<Congestion>) -> Vec<T> {
        let Some(link) = link else {
            let waiting = std::mem::take(&mut self.jobs)
                .into_values()
                .flat_map(|job| job.waiting);
            return waiting.map(|(_, write)| write).collect();
        };

        // Writers get half of a link that something else keeps full.
        let before = std::mem::replace(&mut self.delivered_bytes, link.delivered_bytes);
        let half = link.delivered_bytes.saturating_sub(before) as usize / 2;
        let share = link.room_bytes.max(half).div_ceil(self.waiting_jobs().max(1));

        let mut due = Vec::new();
        self.jobs.retain(|_, job| {
            let is_quiet = job.granted_bytes >= job.written_bytes + BURST_BYTES;
            job.granted_bytes += share;
            let count = job
                .waiting
                .partition_point(|(bytes, _)| *bytes <= job.granted_bytes);
            due.extend(job.waiting.drain(..count).map(|(_, write)| write));
            !is_quiet
        });
        due
    }
}

/// Returns the state of the link if a write of `bytes` that has just been sent must be [paced](pace).
pub fn congestion(context: &Context, bytes: usize) -> Option<Congestion> {
    let link = (bytes > SMALL_BYTES_MAX).then(|| context.writer.congestion())??;
    (link.room_bytes == 0 || context.pacer.shares.lock().waiting_jobs() > 0).then_some(link)
}

/// Calls `complete` when the job of guest `pid` may continue after writing `bytes`.
pub fn pace(context: &Context, link: Congestion, pid: Pid, bytes: usize, complete: Callback) {
    let job = context
        .guests
        .lock()
        .process(pid)
        .map_or(pid, |process| process.deferral.0);
    let due = context.pacer.shares.lock().charge(link, job, bytes, complete);
    match due {
        Some(complete) => complete(),
        None => context.pacer.has_waiting.notify_one(),
    }
}

/// Starts the thread that completes waiting writes.
pub fn start(context: &Arc<Context>) -> io::Result<()> {
    let context = Arc::clone(context);
    threads::start("write pacer", move || {
        let pacer = &context.pacer;
        loop {
            drop(
                pacer
                    .has_waiting
                    .wait_while(pacer.shares.lock(), |shares| shares.waiting_jobs() == 0),
            );
            std::thread::sleep(CONGESTION_POLL_INTERVAL);

            let link = context.writer.congestion();
            let due = pacer.shares.lock().grant(link);
            due.into_iter().for_each(|complete| complete());
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW_BYTES: usize = 750_000;
    const TICK_BYTES: usize = 25_000;
    const TICKS: usize = 5000;

    /// Runs threads, each given by its job and the size of its writes. Returns each job's percentage of the link, and the
    /// largest backlog.
    fn run(threads: &[(u32, usize)]) -> ([usize; 2], usize) {
        let (mut shares, mut running) = (Shares::default(), threads.to_vec());
        let (mut written, mut backlog, mut backlog_max, mut delivered) = ([0; 2], 0, 0, 0);
        let link = |backlog, delivered: usize| Congestion {
            room_bytes: WINDOW_BYTES.saturating_sub(backlog),
            delivered_bytes: delivered as u64,
        };

        for _ in 0..TICKS {
            while let Some((job, bytes)) = running.pop() {
                written[job as usize] += bytes;
                backlog += bytes;
                running.extend(shares.charge(link(backlog, delivered), Pid::new(job), bytes, (job, bytes)));
            }
            backlog_max = backlog_max.max(backlog);
            delivered += backlog.min(TICK_BYTES);
            backlog = backlog.saturating_sub(TICK_BYTES);
            running = shares.grant(Some(link(backlog, delivered)));
        }
        assert_eq!(running.len() + shares.grant(None).len(), threads.len());
        (
            written.map(|bytes| bytes * 100 / (TICKS * TICK_BYTES)),
            backlog_max,
        )
    }

    #[test]
    fn jobs_get_equal_shares_whatever_their_threads_and_sizes() {
        for first in [&[(0, 1 << 18)][..], &[(0, 1 << 16); 8]] {
            let (percentages, backlog) = run(&[first, &[(1, 4096)]].concat());
            assert!(
                percentages.iter().all(|share| (48..=52).contains(share)),
                "{percentages:?}"
            );
            assert!(backlog < WINDOW_BYTES * 3 / 2, "{backlog}");
        }
    }
}

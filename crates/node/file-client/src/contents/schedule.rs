//! Decides when to ask home for chunks that no guest waits for yet.
//!
//! An invalidation, and every frame behind it, must follow all file data that home has queued. So only a [`Window`] of
//! fetches is outstanding. The others wait here, where jobs take turns.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_fuse_device::TRANSFER_BYTES_MAX;
use afield_link::contents::CHUNK_BYTES;
use afield_link::resume::Time;
use afield_link::window::{Departure, Window};
use afield_linux::Pid;

use super::{Fetch, Reader, STARTING_BYTES_MAX, Version};

/// The least number of fetches per window, if the size of a chunk allows.
const FETCHES_MIN: usize = 8;

#[derive(Debug)]
pub struct Schedule {
    window: Window,
    /// The origin of the window's times.
    began: Option<Instant>,
    outstanding_bytes: usize,
    /// A non-empty queue for each job, in the order of their turns. The limits of read-ahead bound them.
    jobs: VecDeque<VecDeque<(Fetch, Reader)>>,
    /// The fetches that a guest waits for. They ignore the window, which fetches from a stalled mount could fill.
    awaited: VecDeque<(Fetch, Reader)>,
}

impl Default for Schedule {
    fn default() -> Self {
        Self {
            window: Window::new(TRANSFER_BYTES_MAX, 3 * CHUNK_BYTES..=STARTING_BYTES_MAX.get()),
            began: None,
            outstanding_bytes: 0,
            jobs: VecDeque::new(),
            awaited: VecDeque::new(),
        }
    }
}

impl Schedule {
    pub fn window_bytes(&self) -> usize {
        self.window.bytes()
    }

    /// Records the link's round trip, before the first fetch. That one follows a guest's own read, and so takes much longer.
    pub fn set_round_trip(&mut self, trip: Duration) {
        if self.began.is_none() {
            self.window.handle_round_trip(Time::ZERO, trip);
        }
    }

    pub fn push(&mut self, fetch: Fetch, reader: Reader) {
        let is_own = |queue: &&mut VecDeque<(Fetch, Reader)>| {
            queue.front().is_some_and(|(_, other)| other.job == reader.job)
        };
        match self.jobs.iter_mut().find(is_own) {
            Some(queue) => queue.push_back((fetch, reader)),
            None => self.jobs.push_back([(fetch, reader)].into()),
        }
    }

    /// Assigns the fetches that home has proposed for a file to the `job` that reads it.
    pub fn adopt(&mut self, version: Version, job: Pid) {
        let is_proposed = |queue: &&mut VecDeque<(Fetch, Reader)>| {
            queue.front().is_some_and(|(_, reader)| reader.job == Pid::NONE)
        };
        let Some(queue) = self.jobs.iter_mut().find(is_proposed) else {
            return;
        };

        let (own, others): (VecDeque<_>, _) =
            queue.drain(..).partition(|(fetch, _)| fetch.version == version);
        *queue = others;
        self.jobs.retain(|queue| !queue.is_empty());
        for (fetch, reader) in own {
            self.push(fetch, Reader { job, ..reader });
        }
    }

    /// Removes the fetches that no guest waits for.
    pub fn take_queued(&mut self) -> Vec<(Fetch, Reader)> {
        self.jobs.drain(..).flatten().collect()
    }

    /// Makes the queued chunks among `wanted` the next to be fetched.
    pub fn expedite(&mut self, wanted: &Fetch) {
        let (start, end) = (wanted.pieces.start, wanted.pieces.end);
        let overlaps = |(fetch, _): &(Fetch, Reader)| {
            fetch.version == wanted.version && fetch.pieces.start.max(start) < fetch.pieces.end.min(end)
        };

        for queue in &mut self.jobs {
            while let Some(index) = queue.iter().position(overlaps)
                && let Some((mut before, reader)) = queue.remove(index)
            {
                let after = before.split_off(end);
                self.awaited.push_back((before.split_off(start), reader));
                for rest in [after, before].into_iter().filter(|rest| !rest.pieces.is_empty()) {
                    queue.insert(index, (rest, reader));
                }
            }
        }
        self.jobs.retain(|queue| !queue.is_empty());
    }

    /// Returns the next fetch that may be [sent](Self::sent).
    pub fn pop(&mut self) -> Option<(Fetch, Reader)> {
        if !self.awaited.is_empty() || self.outstanding_bytes >= self.window.bytes() {
            return self.awaited.pop_front();
        }

        let mut queue = self.jobs.pop_front()?;
        let (mut fetch, reader) = queue.pop_front()?;
        let bytes = (self.window.bytes() / FETCHES_MIN).clamp(CHUNK_BYTES, TRANSFER_BYTES_MAX);
        let rest = fetch.split_off(fetch.pieces.start + (bytes / CHUNK_BYTES) as u64);
        if !rest.pieces.is_empty() {
            queue.push_front((rest, reader));
        }
        if !queue.is_empty() {
            self.jobs.push_back(queue);
        }
        Some((fetch, reader))
    }

    pub fn sent(&mut self, fetch: &Fetch, now: Instant) -> Departure {
        let time = self.time(now);
        let departure = self.window.depart(time, self.outstanding_bytes);
        self.outstanding_bytes += fetch.weight();
        departure
    }

    /// Records the end of a fetch, successful or not.
    pub fn answered(&mut self, fetch: &Fetch, sent: Departure, now: Instant) {
        let (time, bytes) = (self.time(now), fetch.weight());
        self.outstanding_bytes -= bytes;
        self.window.handle_delivery(bytes);
        self.window.handle_arrival(time, sent);
    }

    fn time(&mut self, now: Instant) -> Time {
        now.saturating_duration_since(*self.began.get_or_insert(now))
    }
}

#[cfg(test)]
mod tests {
    use std::ops::Range;

    use super::*;

    fn fetch(inode: u32, pieces: Range<u64>) -> Fetch {
        let version = Version {
            inode: inode.into(),
            number: 1,
            size: u64::MAX,
            is_private: false,
        };
        Fetch { version, pieces }
    }

    /// Queues chunks of a file that has the number of its job.
    fn push(schedule: &mut Schedule, job: u32, pieces: Range<u64>) {
        let reader = Reader {
            header: Default::default(),
            record: Default::default(),
            job: Pid::new(job),
        };
        schedule.push(fetch(job, pieces), reader);
    }

    #[test]
    fn jobs_share_a_short_queue() {
        let (mut schedule, began) = (Schedule::default(), Instant::now());
        (0..100).for_each(|index| push(&mut schedule, 1, 16 * index..16 * index + 16));
        (0..1000).for_each(|index| push(&mut schedule, 2, index..index + 1));

        // 20 Mbit/s, and a round trip of 30 ms.
        let (chunk_time, round_trip) = (Duration::from_millis(26), Duration::from_millis(30));
        let (mut now, mut busy_until, mut sent, mut chunks) = (began, began, VecDeque::new(), [0; 3]);
        while now < began + 1000 * chunk_time {
            while let Some((fetch, _)) = schedule.pop() {
                busy_until = busy_until.max(now) + chunk_time * fetch.pieces.clone().count() as u32;
                sent.push_back((busy_until + round_trip, schedule.sent(&fetch, now), fetch));
            }
            assert!(
                now < began + 100 * chunk_time || busy_until < now + 6 * chunk_time,
                "{schedule:?}"
            );

            let (arrival, departure, fetch) = sent.pop_front().unwrap();
            now = arrival;
            schedule.answered(&fetch, departure, now);
            chunks[fetch.version.inode as usize] += fetch.pieces.count();
        }
        assert!(chunks[1] > 470 && chunks[2] > 470, "{chunks:?}");
    }

    #[test]
    fn awaited_chunks_pass_a_full_window() {
        let (mut schedule, now) = (Schedule::default(), Instant::now());
        let stalled = fetch(1, 0..16);
        let departure = schedule.sent(&stalled, now);
        push(&mut schedule, 2, 0..4);
        push(&mut schedule, 2, 4..9);
        let due =
            |schedule: &mut Schedule| Vec::from_iter(std::iter::from_fn(|| Some(schedule.pop()?.0.pieces)));

        schedule.expedite(&fetch(1, 0..9));
        schedule.expedite(&fetch(2, 3..5));
        assert_eq!(due(&mut schedule), [3..4, 4..5]);

        schedule.answered(&stalled, departure, now);
        assert_eq!(due(&mut schedule), [0..3, 5..9]);
    }
}

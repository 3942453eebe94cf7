//! Predicts how long home will take to confirm a change, from the changes that are ahead of it.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum number of changes that are timed.
const TIMED_MAX: usize = 1 << 14;

/// Numbers of requests and of bytes. Either may be what limits home.
type Work = [f64; 2];

#[derive(Debug)]
struct Change {
    /// Its logical time.
    number: u64,
    sent: Instant,
    /// All work up to and including the change, and the part of that which was unconfirmed when it was sent.
    total: Work,
    queued: Work,
}

#[derive(Debug, Default)]
pub struct Backlog {
    unconfirmed: VecDeque<Change>,
    total: Work,
    confirmed: Work,
    /// The most that home has recently done per second.
    rate: Work,
    /// How long the last confirmation has taken.
    delay: Duration,
}

impl Backlog {
    /// Records a change of this size at logical time `number`. Returns the prediction, unless nothing has been measured.
    pub fn push(&mut self, number: u64, bytes: usize, sent: Instant) -> Option<Duration> {
        self.total = [self.total[0] + 1.0, self.total[1] + bytes as f64];
        let (total, queued) = (
            self.total,
            [0, 1].map(|kind| self.total[kind] - self.confirmed[kind]),
        );
        if self.unconfirmed.len() < TIMED_MAX {
            self.unconfirmed.push_back(Change {
                number,
                sent,
                total,
                queued,
            });
        }

        let seconds = f64::max(queued[0] / self.rate[0], queued[1] / self.rate[1]);
        let overdue = sent - self.unconfirmed.front()?.sent;
        Some(
            Duration::try_from_secs_f64(seconds)
                .ok()?
                .max(self.delay)
                .max(overdue),
        )
    }

    /// Records that home has executed the changes up to logical time `number`.
    pub fn confirm(&mut self, number: u64, now: Instant) {
        let count = self.unconfirmed.partition_point(|change| change.number <= number);
        if let Some(last) = self.unconfirmed.drain(..count).next_back() {
            (self.confirmed, self.delay) = (last.total, now - last.sent);
            let seconds = self.delay.as_secs_f64().max(1e-6);
            self.rate = [0, 1].map(|kind| self.rate[kind].max(last.queued[kind] / seconds));
        }
    }

    /// Lets old measurements count for less. Call once per second.
    pub fn tick(&mut self) {
        self.rate = self.rate.map(|rate| rate / 2.0);
    }
}

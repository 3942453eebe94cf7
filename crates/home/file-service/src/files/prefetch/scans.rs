//! Detects *scans*: series of requests that do the same to the entries of a directory.
//!
//! A request that reaches home is a *miss*. Its predictor says how it relates to the previous one, and learns how many
//! of the following entries to send. That *window* doubles while misses come right after what has been sent, and halves
//! with each other one. All directories share it, since a program usually treats them alike.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use super::order::Order;
use super::siblings::Query;
use super::{RECENT_MAX, REPEAT_INTERVAL, evict};

/// The operation that a scan applies to each entry.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) enum Visit {
    LookUp,
    Query(Query),
    Read,
}

/// A directory, and what is done to its entries.
pub(super) type Key = (u64, Visit);

/// How a miss relates to the entry that was last requested or sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// It follows closely in this order.
    Next(Order),
    /// It neither confirms nor contradicts a scan, like the first miss in a directory.
    Near,
    Away,
}

/// The thresholds for one kind of [`Visit`].
struct Rule {
    /// The index of its [`Trend`].
    trend: usize,
    /// Number of misses in a directory from which anything is sent.
    misses_min: usize,
    window_min: usize,
    window_max: usize,
    /// The window from which a [`Step::Near`] continues the scan.
    confident_window: usize,
    /// Number of misses from which a [`Step::Away`] gets one entry for each of them.
    unordered_misses_min: usize,
}

const NEVER: usize = usize::MAX;

impl Visit {
    #[rustfmt::skip]
    fn rule(&self) -> Rule {
        let (trend, misses_min, window_min, window_max, confident_window, unordered_misses_min) = match self {
            Self::LookUp =>             (0, 4,   16, 1024, NEVER, 16),
            // Only programs that examine every file query ACLs.
            Self::Query(Query::Acls) => (1, 1, 4096, 4096, NEVER, NEVER),
            Self::Query(_) =>           (1, 2, 4096, 4096, NEVER, NEVER),
            Self::Read =>               (2, 1,    8,  256,    32, NEVER),
        };
        Rule { trend, misses_min, window_min, window_max, confident_window, unordered_misses_min }
    }
}

/// The progress in one directory.
#[derive(Debug)]
pub(super) struct Scan {
    /// The ID of the entry that was last requested or sent.
    pub(super) last: u64,
    pub(super) misses: usize,
    /// The entries that are not to be sent again.
    pub(super) sent: HashSet<u64>,
    time: Instant,
    /// The value of [`Trend::misses`] at that time.
    serial: usize,
}

/// The state that the scans of one kind share.
#[derive(Debug, Default)]
pub(super) struct Trend {
    pub(super) window: usize,
    pub(super) order: Order,
    /// A decaying maximum of the misses between two in one directory, which estimates how many others are being scanned
    /// in turn.
    pub(super) interleaved: usize,
    misses: usize,
}

/// A node's scans.
#[derive(Debug, Default)]
pub(super) struct Scans {
    active: HashMap<Key, Scan>,
    trends: [Trend; 3],
}

impl Scan {
    fn is_recent(&self, now: Instant) -> bool {
        now.duration_since(self.time) < REPEAT_INTERVAL
    }
}

impl Scans {
    /// Returns a scan, unless it has had a long pause.
    pub(super) fn get(&mut self, key: &Key, now: Instant) -> Option<&mut Scan> {
        self.active.get_mut(key).filter(|scan| scan.is_recent(now))
    }

    pub(super) fn trend(&self, visit: &Visit) -> &Trend {
        &self.trends[visit.rule().trend]
    }

    /// Returns how many entries to send from a directory that has had no miss.
    pub(super) fn inherited_window(&self, visit: &Visit) -> usize {
        let (rule, window) = (visit.rule(), self.trend(visit).window);
        if window >= rule.confident_window {
            window.max(rule.window_min)
        } else {
            0
        }
    }

    /// Records a miss on `entry`, and returns how many of the following entries to send.
    pub(super) fn miss(&mut self, key: &Key, entry: u64, step: Step, now: Instant) -> usize {
        let (rule, inherited) = (key.1.rule(), self.inherited_window(&key.1));
        let serial = self.get(key, now).map(|scan| scan.serial);
        let trend = &mut self.trends[rule.trend];
        if let Some(serial) = serial {
            trend.interleaved = (trend.misses - serial).max(trend.interleaved * 15 / 16);
        }
        trend.misses += 1;

        let scan = self.advance(key, entry, now);
        scan.misses += 1;
        let (misses, trend) = (scan.misses, &mut self.trends[rule.trend]);
        match step {
            _ if misses < rule.misses_min => 0,
            Step::Next(order) => {
                (trend.order, trend.window) =
                    (order, (2 * trend.window).clamp(rule.window_min, rule.window_max));
                trend.window
            }
            Step::Near => {
                trend.window = trend.window.max(inherited);
                inherited
            }
            Step::Away => {
                trend.window /= 2;
                if misses >= rule.unordered_misses_min {
                    misses.min(rule.window_max)
                } else {
                    0
                }
            }
        }
    }

    /// Records that the node has got as far as `entry`.
    pub(super) fn advance(&mut self, key: &Key, entry: u64, now: Instant) -> &mut Scan {
        if self.get(key, now).is_none() {
            self.active.remove(key);
            if self.active.len() >= RECENT_MAX {
                evict(&mut self.active, |scan| scan.is_recent(now));
            }
        }

        let serial = self.trend(&key.1).misses;
        let scan = self.active.entry(key.clone()).or_insert_with(|| Scan {
            last: entry,
            misses: 0,
            sent: HashSet::new(),
            time: now,
            serial,
        });
        (scan.last, scan.time, scan.serial) = (entry, now, serial);
        scan
    }

    /// Ends a scan, and closes the window of its kind.
    pub(super) fn end(&mut self, key: &Key) {
        self.active.remove(key);
        self.trends[key.1.rule().trend].window = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::Step::{Away, Near};
    use super::*;

    const NEXT: Step = Step::Next(Order::Listed);

    fn windows<const N: usize>(scans: &mut Scans, key: Key, steps: [Step; N]) -> [usize; N] {
        steps.map(|step| scans.miss(&key, 1, step, Instant::now()))
    }

    #[test]
    fn the_window_grows_while_it_is_used() {
        let scans = &mut Scans::default();
        let steps = [Near, NEXT, NEXT, NEXT, NEXT, NEXT, NEXT, NEXT];
        assert_eq!(
            windows(scans, (1, Visit::Read), steps),
            [0, 8, 16, 32, 64, 128, 256, 256]
        );

        // A new directory inherits it, until random access has shrunk it.
        assert_eq!(
            windows(scans, (2, Visit::Read), [Near, Away, Near]),
            [256, 0, 128]
        );
        assert_eq!(windows(scans, (2, Visit::Read), [Away, Away, Away, Near]), [0; 4]);
        assert_eq!(windows(scans, (3, Visit::Read), [NEXT]), [32]);
    }

    #[test]
    fn a_scan_ends_after_a_pause() {
        let (mut scans, key, now) = (Scans::default(), (1, Visit::Query(Query::Link)), Instant::now());
        let later = now + REPEAT_INTERVAL;
        assert_eq!(
            [now, now, later, later].map(|time| scans.miss(&key, 1, NEXT, time)),
            [0, 4096, 0, 4096]
        );
    }

    #[test]
    fn directories_that_are_scanned_in_turn_are_counted() {
        let (now, mut scans) = (Instant::now(), Scans::default());
        let mut open = |directory| {
            scans.miss(&(directory, Visit::Read), 1, Away, now);
            scans.trend(&Visit::Read).interleaved
        };
        assert!((0..200).all(|directory| open(directory) == 0));
        assert_eq!([0, 1, 1000, 1000].map(&mut open), [199, 199, 199, 186]);
        assert_eq!([1000; 60].map(&mut open).last(), Some(&0));
    }
}

//! Derives from the documented guarantee which changes by a shared file system's other client a node has to show.
//!
//! | a file shows the changes before | once |
//! |---|---|
//! | its open or lock | that call has returned |
//! | its prefetched open, at most 30 seconds earlier | a guest's open has used that |
//! | a lock on any file | that call has returned |
//! | a round of polling | the node knows a later time |

use std::collections::HashMap;

use afield_link::prefetch::{self, Item, PrefetchedRequest};

use crate::oracle::Number;

/// Maximum age of a prefetched open, with the second in which it arrives.
const PREFETCHED_TICKS_MAX: usize = 31;

#[derive(Debug, Default)]
pub struct Freshness {
    /// The time at home, which the node itself does not know.
    pub now: usize,
    ticks: usize,
    /// The unused prefetched opens by inode ID, each with its time and the tick at which it has arrived.
    prefetched: HashMap<u64, (usize, usize)>,
    validated: HashMap<Number, usize>,
    rounds: Vec<usize>,
}

impl Freshness {
    pub fn tick(&mut self) {
        self.ticks += 1;
        let ticks = self.ticks;
        self.prefetched
            .retain(|_, (_, arrived)| ticks - *arrived <= PREFETCHED_TICKS_MAX);
    }

    pub fn polled(&mut self, time: usize) {
        self.rounds.push(time);
    }

    /// Notes the opens among the replies that home has prefetched at `time`.
    pub fn prefetched(&mut self, payload: &[u8], time: usize) {
        for item in prefetch::decode(payload).expect("valid replies") {
            if let Item::Answer {
                request: PrefetchedRequest::Open { inode, .. },
                ..
            } = item
            {
                self.prefetched.insert(inode, (time, self.ticks));
            }
        }
    }

    /// Returns the time that an open of `inode` has to show. If it `is_answered` by the node, it may have been prefetched.
    pub fn open(&mut self, inode: u64, is_answered: bool) -> usize {
        let prefetched = is_answered.then(|| self.prefetched.remove(&inode));
        prefetched.flatten().map_or(self.now, |(time, _)| time)
    }

    pub fn validate(&mut self, file: Number, time: usize) {
        let validated = self.validated.entry(file).or_default();
        *validated = time.max(*validated);
    }

    /// Returns a copy of what a call has to show that begins now, when the node knows the time `known`.
    pub fn bounds(&self, known: usize) -> Bounds {
        Bounds {
            polled: self
                .rounds
                .iter()
                .filter(|round| **round <= known)
                .max()
                .copied()
                .unwrap_or(0),
            validated: self.validated.clone(),
        }
    }
}

/// The times before which a call has to show all changes.
#[derive(Debug, Default)]
pub struct Bounds {
    polled: usize,
    validated: HashMap<Number, usize>,
}

impl Bounds {
    pub fn of(&self, file: Number) -> usize {
        self.validated
            .get(&file)
            .map_or(self.polled, |time| self.polled.max(*time))
    }
}

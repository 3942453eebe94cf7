//! Keeps the results of `statfs` that home has appended to its reply to an open or a lock.
//!
//! Free space changes without any event, so the figures last only while a `statfs` at home could have returned them. From the
//! moment of the request on, no guest may have changed a file or heard from home. And a guest that merely waits sees later
//! figures within a round trip.

use std::time::{Duration, Instant};

use afield_abi::fuse::FileSystemReply;
use afield_link::post_op::FileSystemRecord;

/// Limits the lifetime after a slow reply, as at the end of an outage.
const LIFETIME_MAX: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub enum FreeSpace {
    #[default]
    Unknown,
    /// The reply to the request `unique` may have figures.
    Requested { unique: u64, since: Instant },
    Known {
        records: Vec<FileSystemRecord>,
        until: Instant,
    },
}

impl FreeSpace {
    /// Returns whether there is anything to [forget](Self::forget).
    pub fn is_tracked(&self) -> bool {
        !matches!(self, Self::Unknown)
    }

    pub fn forget(&mut self) {
        *self = Self::Unknown;
    }

    /// Returns whether the figures in the reply to the request `id` would be current.
    pub fn awaits(&self, id: u64) -> bool {
        matches!(self, Self::Requested { unique, .. } if *unique == id)
    }

    /// Takes the `records` of the reply to the request `id`.
    pub fn replied(&mut self, id: u64, records: Vec<FileSystemRecord>, now: Instant) {
        match *self {
            Self::Requested { unique, .. } if unique == id && records.is_empty() => self.forget(),
            Self::Requested { unique, since } if unique == id => {
                let until = now + LIFETIME_MAX.min(now - since);
                *self = Self::Known { records, until };
            }
            _ => {}
        }
    }

    pub fn get(&self, inode: u64, now: Instant) -> Option<FileSystemReply> {
        let Self::Known { records, until } = self else {
            return None;
        };
        let record = records.iter().find(|record| record.inode == inode);
        record.filter(|_| now < *until).map(|record| record.figures)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRIP: Duration = Duration::from_millis(15);

    fn records() -> Vec<FileSystemRecord> {
        vec![FileSystemRecord {
            inode: 7,
            ..FileSystemRecord::default()
        }]
    }

    #[test]
    fn figures_last_for_one_round_trip() {
        let since = Instant::now();
        for (trip, lifetime) in [(TRIP, TRIP), (Duration::from_secs(3600), LIFETIME_MAX)] {
            let (mut space, now) = (FreeSpace::Requested { unique: 2, since }, since + trip);
            space.replied(2, records(), now);
            assert!(space.get(7, now + lifetime / 2).is_some());
            assert!(space.get(8, now).is_none());
            assert!(space.get(7, now + lifetime).is_none());
        }
    }

    #[test]
    fn only_an_undisturbed_request_brings_figures() {
        let since = Instant::now();
        let mut space = FreeSpace::Requested { unique: 2, since };
        space.replied(4, records(), since + TRIP);
        assert!(space.get(7, since + TRIP).is_none());

        space.forget();
        space.replied(2, records(), since + TRIP);
        assert!(space.get(7, since + TRIP).is_none());
    }
}

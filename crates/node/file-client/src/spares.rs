//! The [spare inodes](afield_link::deferred::Spares) from which the node creates files.
//!
//! The node asks for them only once a guest has had to wait for a new file's inode number, and for twice as many at each
//! further wait. It returns them all when one is a second old, because a file keeps its spare's birth time.
//! The age is checked once a second, so that time can be two seconds too early.
//!
//! A spare inherits from its directory, so each [origin](crate::inodes::holding::Holding::origin) has its own. The first few come with
//! the creation for which a job waits there anyway.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_abi::fuse::Attributes;
use afield_link::deferred::{SPARES_MAX, SPARES_MIN, Spares};
use afield_link::post_op::PostOpAttributes;
use afield_linux::Timer;

const AGE_MAX: Timer = Timer::new("spare-inodes", Duration::from_secs(1), Duration::ZERO);

/// The origin of spares that cannot be used. No inode has this ID.
const NOWHERE: u64 = 0;

#[derive(Debug)]
struct Spare {
    record: PostOpAttributes,
    /// The [origin](crate::inodes::holding::Holding::origin) of the directories in which it can be used.
    origin: u64,
    arrived: Instant,
}

#[derive(Debug, Default)]
pub struct SpareInodes {
    /// Oldest first.
    unused: VecDeque<Spare>,
    /// Number of spares that home has been asked for and has not sent.
    promised: usize,
    /// Number of spares to have or to expect in each origin.
    target: usize,
    /// Whether any has been used or missed since the last return.
    is_needed: bool,
    /// The logical time at which the spares were last returned. That includes those that earlier requests have ordered.
    returned_at: u64,
}

/// What a file creation takes from the spares.
#[derive(Debug)]
pub struct Creation {
    /// The record for home.
    pub record: Spares,
    /// The spare, with the times that the new file has at least.
    pub spare: Option<PostOpAttributes>,
    /// To be passed back with the reply.
    pub order: Order,
}

/// A request for more spares.
#[derive(Debug, Clone, Copy, Default)]
pub struct Order {
    count: usize,
    origin: u64,
}

impl SpareInodes {
    /// Records that a guest waits for the inode number of a new file.
    pub fn missed(&mut self) {
        self.target = (2 * self.target).clamp(SPARES_MIN, SPARES_MAX);
        self.is_needed = true;
    }

    /// Prepares a creation in a directory with this origin.
    pub fn take(&mut self, origin: u64, now: Instant) -> Creation {
        let index = self.unused.iter().position(|spare| spare.origin == origin);
        let spare = index
            .and_then(|index| self.unused.remove(index))
            .map(|spare| PostOpAttributes {
                attributes: aged(spare.record.attributes, now - spare.arrived),
                ..spare.record
            });

        let count = self.shortage(origin);
        self.promised += count;
        let record = Spares {
            used: spare.map_or(0, |spare| spare.attributes.inode),
            wanted: count as u64,
        };
        Creation {
            record,
            spare,
            order: Order { count, origin },
        }
    }

    /// Returns how many more spares to have for `origin`.
    fn shortage(&self, origin: u64) -> usize {
        let own = self.unused.iter().filter(|spare| spare.origin == origin).count();
        let room = SPARES_MAX.saturating_sub(self.unused.len());
        self.target
            .saturating_sub(own)
            .min(room)
            .saturating_sub(self.promised)
    }

    /// Returns whether a creation that waits for home should bring the first spares for `origin`.
    pub fn wants_first(&self, origin: u64) -> bool {
        self.target > 0
            && self.unused.len() + self.promised + SPARES_MIN <= SPARES_MAX
            && self.unused.iter().all(|spare| spare.origin != origin)
    }

    /// Records that a spare has saved a wait.
    pub fn hit(&mut self) {
        self.is_needed = true;
    }

    /// Adds the spares that home has made for `order`, which was sent at the logical time `sent_at`.
    pub fn received(&mut self, order: Order, records: &[PostOpAttributes], (sent_at, now): (u64, Instant)) {
        if sent_at > self.returned_at {
            self.promised -= order.count;
            self.add(order, records, now);
        }
    }

    /// Adds the spares that have come with a creation for which a guest has waited.
    pub fn received_first(
        &mut self,
        origin: u64,
        records: &[PostOpAttributes],
        (sent_at, now): (u64, Instant),
    ) {
        // Home executes such a request out of order, so a later return may or may not have included them. The next one will.
        let origin = if sent_at > self.returned_at {
            origin
        } else {
            NOWHERE
        };
        let count = SPARES_MIN.min(SPARES_MAX.saturating_sub(self.unused.len()));
        self.add(Order { count, origin }, records, now);
    }

    fn add(&mut self, Order { count, origin }: Order, records: &[PostOpAttributes], arrived: Instant) {
        let spare = |&record| Spare {
            record,
            origin,
            arrived,
        };
        self.unused.extend(records.iter().take(count).map(spare));
    }

    /// Drops all spares if one is too old. Returns true if home must be notified.
    pub fn expire(&mut self, (logical_time, now): (u64, Instant)) -> bool {
        if self
            .unused
            .front()
            .is_none_or(|spare| now < spare.arrived + AGE_MAX.get())
        {
            return false;
        }

        *self = Self {
            target: if self.is_needed {
                SPARES_MIN.max(self.target / 2)
            } else {
                0
            },
            returned_at: logical_time,
            ..Self::default()
        };
        true
    }
}

/// Advances all times by `age`.
fn aged(attributes: Attributes, age: Duration) -> Attributes {
    let born = Duration::from_secs(attributes.ctime)
        .saturating_add(Duration::from_nanos(attributes.ctime_nanoseconds.into()));
    let time = born.saturating_add(age);
    let (seconds, nanoseconds) = (time.as_secs(), time.subsec_nanos());
    Attributes {
        atime: seconds,
        mtime: seconds,
        ctime: seconds,
        atime_nanoseconds: nanoseconds,
        mtime_nanoseconds: nanoseconds,
        ctime_nanoseconds: nanoseconds,
        ..attributes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn records() -> [PostOpAttributes; SPARES_MIN] {
        Default::default()
    }

    #[test]
    fn the_spares_of_one_origin_do_not_count_for_another() {
        let (mut spares, now) = (SpareInodes::default(), Instant::now());
        assert!(!spares.wants_first(1));
        spares.missed();
        let order = spares.take(1, now).order;
        spares.received(order, &records(), (1, now));
        assert!(!spares.wants_first(1) && spares.wants_first(2));

        let other = spares.take(2, now);
        assert!(other.spare.is_none());
        assert_eq!(other.record.wanted, SPARES_MIN as u64);
    }

    #[test]
    fn spares_that_a_return_may_have_included_are_returned_unused() {
        let (mut spares, now) = (SpareInodes::default(), Instant::now());
        spares.received_first(1, &records(), (1, now));
        assert!(spares.take(1, now).spare.is_some());

        let later = now + AGE_MAX.get();
        assert!(spares.expire((2, later)));
        spares.received_first(1, &records(), (2, later));
        assert!(spares.take(1, later).spare.is_none());
        assert!(spares.expire((3, later + AGE_MAX.get())));
    }
}

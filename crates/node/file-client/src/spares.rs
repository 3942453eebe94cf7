//! The [spare inodes](afield_link::deferred::Spares) from which the node creates files.
//!
//! The node asks for them only once a guest has had to wait for a new file's inode number, and for twice as many at each
//! further wait. It returns them all when one is a second old, because a file keeps its spare's birth time.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_abi::fuse::Attributes;
use afield_link::deferred::{SPARES_MAX, Spares};
use afield_link::post_op::PostOpAttributes;

const AGE_MAX: Duration = Duration::from_secs(1);

/// Number of spares that the first wait leads to.
const TARGET_MIN: usize = 8;

#[derive(Debug)]
struct Spare {
    record: PostOpAttributes,
    /// The [origin](crate::caches::holdings::Record::origin) of the directories in which it can be used.
    origin: u64,
    arrived: Instant,
}

#[derive(Debug, Default)]
pub struct SpareInodes {
    /// Oldest first.
    unused: VecDeque<Spare>,
    /// Number of spares that home has been asked for and has not sent.
    promised: usize,
    /// Number of spares to have or to expect.
    target: usize,
    /// Whether any has been used or missed since the last return.
    is_needed: bool,
    /// How often the spares have been returned.
    epoch: u64,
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
    epoch: u64,
}

impl SpareInodes {
    /// Records that a guest waits for the inode number of a new file.
    pub fn missed(&mut self) {
        self.target = (2 * self.target).clamp(TARGET_MIN, SPARES_MAX);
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

        let count = self.target.saturating_sub(self.unused.len() + self.promised);
        self.promised += count;
        let record = Spares {
            used: spare.map_or(0, |spare| spare.attributes.inode),
            wanted: count as u64,
        };
        let epoch = self.epoch;
        Creation {
            record,
            spare,
            order: Order { count, origin, epoch },
        }
    }

    /// Records that a spare has saved a wait.
    pub fn hit(&mut self) {
        self.is_needed = true;
    }

    /// Adds the spares that home has made for `order`.
    pub fn received(&mut self, order: Order, records: &[PostOpAttributes], arrived: Instant) {
        if order.epoch == self.epoch {
            self.promised -= order.count;
            let origin = order.origin;
            let spare = |&record| Spare {
                record,
                origin,
                arrived,
            };
            self.unused.extend(records.iter().take(order.count).map(spare));
        }
    }

    /// Drops all spares if one is too old. Returns true if home must be notified.
    pub fn expire(&mut self, now: Instant) -> bool {
        if self
            .unused
            .front()
            .is_none_or(|spare| now < spare.arrived + AGE_MAX)
        {
            return false;
        }

        *self = Self {
            target: if self.is_needed { self.target / 2 } else { 0 },
            epoch: self.epoch + 1,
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

//! One [`Record`] for each inode, with all that the node knows about it.
//!
//! A record changes only by an [`InodeEvent`], and ends when the kernel forgets the inode.

pub mod answers;
mod events;
pub mod holding;
pub mod listing;
mod record;
mod shown;
pub mod status;
#[cfg(test)]
mod tests;

use std::time::Instant;

use afield_abi::fuse::Attributes;
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_linux::Limit;

pub use self::events::{Cause, InodeEvent};
pub use self::record::{Record, Usage, Validity};

/// Maximum number of records with anything that home could send again.
const CACHED_MAX: Limit = Limit::new(1 << 18, 4);

/// The fraction of those that is evicted at once, so that the cost of the pass is spread over many insertions.
const EVICTED_PART: usize = 16;

/// Maximum total size of the targets of symbolic links.
const TARGET_BYTES_MAX: Limit = Limit::new(8 << 20, 4);

/// The records, by inode ID.
#[derive(Debug, Default)]
pub struct Inodes {
    records: HashMap<u64, Record>,
    /// Stands for the inodes without a record.
    vacant: Record,
    usage: Usage,
    /// The records that have had an event since the last [`Cause::Unknown`]. That can precede each `unlink`, so it skips the others.
    recent: HashSet<u64>,
    /// The records that have a holding, for the same reason.
    held: HashSet<u64>,
    /// Advances whenever a guest changes any inode's permissions. An answer that was requested before that may be stale.
    generation: u64,
    /// Keeps attributes from expiring while home is away.
    pub is_ageless: bool,
}

impl Inodes {
    pub fn get(&self, inode: u64) -> &Record {
        self.records.get(&inode).unwrap_or(&self.vacant)
    }

    /// Returns the attributes of `inode` if they have the `least` validity or a higher one.
    pub fn attributes(&self, inode: u64, least: Validity, now: Instant) -> Option<Attributes> {
        self.get(inode)
            .attributes(least, (!self.is_ageless).then_some(now))
    }

    pub fn usage(&self) -> Usage {
        self.usage
    }

    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Applies an event to the record of `inode`. A [`Cause`] concerns other caches too, so it comes through
    /// [`Caches::invalidate`](crate::caches::Caches::invalidate).
    pub fn apply(&mut self, inode: u64, event: InodeEvent<'_>) {
        self.generation += u64::from(matches!(
            event,
            InodeEvent::Invalidated(Cause::SetAttributes | Cause::SetXattr)
        ));
        let record = match event {
            InodeEvent::Invalidated(_) | InodeEvent::Read => self.records.get_mut(&inode),
            InodeEvent::Target(target) if self.usage.target_bytes + target.len() > TARGET_BYTES_MAX.get() => {
                None
            }
            _ => Some(self.records.entry(inode).or_default()),
        };
        let Some(record) = record else {
            return;
        };

        let before = record.usage();
        record.apply(event);
        let after = record.usage();
        self.usage.replace(before, after);
        match (before.held, after.held) {
            (0, 1..) => _ = self.held.insert(inode),
            (1.., 0) => _ = self.held.remove(&inode),
            _ => {}
        }
        if record.is_vacant() {
            self.records.remove(&inode);
            self.recent.remove(&inode);
        } else {
            self.recent.insert(inode);
        }

        if after.cached > before.cached && self.usage.cached > CACHED_MAX.get() {
            self.make_room(inode);
        }
    }

    /// Applies an event to each record that it can affect.
    pub fn apply_to_all(&mut self, event: &InodeEvent<'_>) {
        let inodes: Vec<u64> = match event {
            InodeEvent::Invalidated(Cause::Unknown) => self.recent.iter().copied().collect(),
            InodeEvent::Released => Vec::from_iter(std::mem::take(&mut self.held)),
            _ => self.records.keys().copied().collect(),
        };
        inodes
            .into_iter()
            .for_each(|inode| self.apply(inode, event.clone()));
        if let InodeEvent::Invalidated(Cause::Unknown) = event {
            self.recent = HashSet::default();
        }
    }

    /// Evicts random records, but not the `new` one.
    ///
    /// Programs scan their files in the same order each time. If those do not quite fit, evicting the oldest records
    /// or all of them would leave no hits, whereas random eviction leaves most.
    fn make_room(&mut self, new: u64) {
        // The order of iteration follows the hash, which is unrelated to the order of use.
        let cached = self
            .records
            .iter()
            .filter(|(inode, it)| **inode != new && it.usage().cached > 0);
        for inode in Vec::from_iter(cached.step_by(EVICTED_PART).map(|(inode, _)| *inode)) {
            self.apply(inode, InodeEvent::Evicted);
        }
    }
}

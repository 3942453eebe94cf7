//! Caches the attributes of home's inodes on the node.
//!
//! The kernel requests attributes more often than they change, for example after every read. A cache entry is
//! dropped when home reports a change or a guest makes one. Guests' reads and writes are special cases:
//!
//! | [`Validity`] | Meaning |
//! |---|---|
//! | `UntilInvalidated` | The entry survives reads, since they will not change the access time ([`ATTRIBUTES_ATIME_STABLE`]). |
//! | `UntilRead` | The entry is dropped when a read is sent to home. |
//! | `Predicted` | The node has applied [dated](crate::dates) changes itself. Only their job may use the entry, until a read is sent to home. |
//! | `Provisional` | The file is new and empty, and only its times are estimates. |
//! | `Size` | Only the size is accurate, for example after a guest's write. The kernel needs no more to validate its page cache. |
//!
//! Attributes that arrive during a guest's read may predate that read, so only their size is used.
//!
//! When a guest changes an inode, home's reply carries the new attributes ([`afield_link::post_op`]). The
//! node ignores them if another change to the inode was sent or answered in the meantime, since they may be
//! stale.

use std::time::{Duration, Instant};

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes};
use afield_fuse_device::tables::HashMap;
use afield_link::deferred::ASSIGNED;
use afield_linux::Limit;

use super::eviction::make_room;

/// Maximum number of inodes with cached attributes.
const INODES_MAX: Limit = Limit::new(1 << 18, 4);

/// How long the node caches a file's attributes. This bounds how late guests see the daily update of
/// an access time under `relatime`, which home does not report.
const LIFETIME: Duration = Duration::from_secs(50 * 60);

/// The validity of an inode's cached attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Validity {
    UntilInvalidated,
    UntilRead,
    Predicted,
    Provisional,
    Size,
}

#[derive(Debug, Clone, Copy)]
struct CachedAttributes {
    attributes: Attributes,
    validity: Validity,
    /// For a prediction, a bit for each of the first blocks that writes have skipped.
    holes: u64,
    since: Instant,
}

/// The attribute cache, by inode.
#[derive(Debug, Default)]
pub struct AttributeCache {
    of: HashMap<u64, CachedAttributes>,
    /// Suspends [`LIFETIME`] while home is away.
    pub is_ageless: bool,
}

impl AttributeCache {
    /// Caches the attributes that home has sent for `inode`. If `lasting` is false, home will not report
    /// changes to them, so the inode is removed from the cache instead.
    pub fn learn(&mut self, inode: u64, attributes: &Attributes, lasting: bool, now: Instant) {
        let Attributes { flags, .. } = *attributes;
        if !lasting {
            self.of.remove(&inode);
            return;
        }
        let holds = match flags & ATTRIBUTES_ATIME_STABLE {
            0 => Validity::UntilRead,
            _ => Validity::UntilInvalidated,
        };
        self.insert(inode, attributes, holds, now);
    }

    fn insert(&mut self, inode: u64, attributes: &Attributes, holds: Validity, since: Instant) {
        make_room(&mut self.of, inode, INODES_MAX.get());
        let Attributes { flags, .. } = *attributes;
        let attributes = Attributes {
            flags: flags & !ATTRIBUTES_ATIME_STABLE,
            ..*attributes
        };
        let known = CachedAttributes {
            attributes,
            validity: holds,
            holes: 0,
            since,
        };
        self.of.insert(inode, known);
    }

    fn is_young(&self, known: &CachedAttributes, now: Instant) -> bool {
        self.is_ageless || now.saturating_duration_since(known.since) < LIFETIME
    }

    /// Returns an inode's attributes if they are cached and fully valid.
    pub fn get(&self, inode: u64, now: Instant) -> Option<Attributes> {
        let known = self.of.get(&inode)?;
        let holds = matches!(known.validity, Validity::UntilInvalidated | Validity::UntilRead);
        (holds && self.is_young(known, now)).then_some(known.attributes)
    }

    /// Like [`get`](Self::get), but also returns predicted attributes.
    pub fn complete(&self, inode: u64, now: Instant) -> Option<Attributes> {
        let known = self.of.get(&inode)?;
        let holds = !matches!(known.validity, Validity::Size | Validity::Provisional);
        (holds && self.is_young(known, now)).then_some(known.attributes)
    }

    /// Returns a file's cached attributes, so that the kernel can validate its page cache. The kernel needs
    /// only the size for that; the other attributes may be stale.
    pub fn for_page_cache(&self, inode: u64, now: Instant) -> Option<Attributes> {
        let known = self.of.get(&inode)?;
        self.is_young(known, now).then_some(known.attributes)
    }

    /// Like [`for_page_cache`](Self::for_page_cache), however old the entry is.
    pub fn last_known(&self, inode: u64) -> Option<Attributes> {
        self.of.get(&inode).map(|known| known.attributes)
    }

    /// Drops the cached attributes of `inode` if reading it may change its access time. Called when a
    /// guest's read is sent to home.
    pub fn read(&mut self, inode: u64) {
        self.drop_prediction(inode);
        if let Some(CachedAttributes {
            validity: Validity::UntilRead,
            ..
        }) = self.of.get(&inode)
        {
            self.of.remove(&inode);
        }
    }

    /// Updates a file's cached size for a guest's write that ends at offset `end`. The file's other cached
    /// attributes become stale. Call both when the write is sent to home and when home replies.
    pub fn written(&mut self, inode: u64, end: u64) {
        if let Some(known) = self.of.get_mut(&inode) {
            known.validity = Validity::Size;
            known.attributes.size = end.max(known.attributes.size);
        }
    }

    /// Caches `attributes` for `inode`, but marks only the file size as accurate. Use this when other
    /// attributes, such as timestamps, may differ at home.
    pub fn set(&mut self, inode: u64, attributes: &Attributes, now: Instant) {
        self.insert(inode, attributes, Validity::Size, now);
    }

    /// Caches the attributes that an inode will have once home has executed the changes so far.
    pub fn set_predicted(&mut self, inode: u64, attributes: &Attributes, now: Instant) {
        self.insert(inode, attributes, Validity::Predicted, now);
    }

    /// Returns the known holes among a file's first blocks. Only writes preserve that record.
    pub fn holes(&mut self, inode: u64) -> Option<&mut u64> {
        self.of.get_mut(&inode).map(|known| &mut known.holes)
    }

    /// Keeps only the size of predicted attributes.
    pub fn drop_prediction(&mut self, inode: u64) {
        if let Some(known) = self
            .of
            .get_mut(&inode)
            .filter(|it| it.validity == Validity::Predicted)
        {
            known.validity = Validity::Size;
        }
    }

    /// Corrects the inode number of a new file.
    pub fn identify(&mut self, inode: u64, number: u64) {
        if let Some(known) = self.of.get_mut(&inode).filter(|it| it.attributes.inode != number) {
            // Home has opened another process's file instead.
            if known.attributes.inode & ASSIGNED == 0 {
                known.validity = Validity::Size;
            }
            known.attributes.inode = number;
        }
    }

    /// Caches the attributes of a file that the node has just created from a spare inode.
    pub fn set_provisional(&mut self, inode: u64, attributes: &Attributes, now: Instant) {
        self.insert(inode, attributes, Validity::Provisional, now);
    }

    /// Returns those attributes, unless the file has changed or home has sent its own.
    pub fn provisional(&self, inode: u64) -> Option<Attributes> {
        let known = self.of.get(&inode)?;
        (known.validity == Validity::Provisional).then_some(known.attributes)
    }

    /// Invalidates the cached attributes of an inode.
    pub fn forget(&mut self, inode: u64) {
        self.of.remove(&inode);
    }

    /// Invalidates all cached attributes.
    pub fn forget_all(&mut self) {
        self.of.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTLED: Attributes = Attributes {
        inode: 0,
        size: 5,
        blocks: 0,
        atime: 0,
        mtime: 0,
        ctime: 0,
        atime_nanoseconds: 0,
        mtime_nanoseconds: 0,
        ctime_nanoseconds: 0,
        mode: 0,
        links: 0,
        uid: 0,
        gid: 0,
        device: 0,
        block_size: 0,
        flags: ATTRIBUTES_ATIME_STABLE | 2,
    };

    #[test]
    fn settled_attributes_are_cached_until_expiry() {
        let mut settled = AttributeCache::default();
        let now = Instant::now();
        settled.learn(7, &SETTLED, false, now);
        assert_eq!(settled.get(7, now), None);
        settled.learn(7, &SETTLED, true, now);
        let known = settled.get(7, now + LIFETIME / 2).unwrap();
        assert_eq!((known.size, known.flags), (5, 2));
        assert_eq!(settled.get(7, now + LIFETIME), None);
        settled.read(7);
        assert!(settled.get(7, now).is_some());
        settled.forget(7);
        assert_eq!(settled.get(7, now), None);
        settled.learn(7, &SETTLED, true, now);
        // This time home does not set `ATTRIBUTES_ATIME_STABLE`.
        settled.learn(7, &Attributes { flags: 0, ..SETTLED }, true, now);
        assert!(settled.get(7, now).is_some());
        settled.read(7);
        assert_eq!(settled.get(7, now), None);
        for inode in 0..=INODES_MAX.get() as u64 {
            settled.learn(inode, &SETTLED, true, now);
        }
        assert!(settled.of.len() <= INODES_MAX.get());
        settled.forget_all();
        assert!(settled.of.is_empty());
    }

    #[test]
    fn post_op_attributes_are_cached_until_a_read() {
        let mut settled = AttributeCache::default();
        let now = Instant::now();
        let attributes = Attributes { flags: 0, ..SETTLED };
        settled.learn(7, &attributes, true, now);
        assert_eq!(settled.get(7, now), Some(attributes));
        settled.read(7);
        assert_eq!(settled.get(7, now), None);
        assert_eq!(settled.for_page_cache(7, now), None);
    }

    #[test]
    fn writes_update_the_cached_size() {
        let mut settled = AttributeCache::default();
        let now = Instant::now();
        settled.written(7, 10);
        assert_eq!(settled.for_page_cache(7, now), None);
        settled.learn(7, &SETTLED, true, now);
        let size =
            |settled: &AttributeCache| settled.for_page_cache(7, now).map(|attributes| attributes.size);
        assert_eq!(size(&settled), Some(5));
        settled.written(7, 3);
        assert_eq!((settled.get(7, now), size(&settled)), (None, Some(5)));
        settled.written(7, 12);
        settled.read(7);
        assert_eq!((settled.get(7, now), size(&settled)), (None, Some(12)));
        settled.forget(7);
        assert_eq!(size(&settled), None);
    }
}

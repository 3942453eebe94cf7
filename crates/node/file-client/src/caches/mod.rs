//! Caches of home's replies about names and inodes, and records of guests' later changes.
//!
//! Home sends a node no invalidation for that node's own changes. A logical clock therefore detects the replies that a
//! guest's concurrent change has made stale.
//!
//! [`Caches::invalidate`] passes each [`Cause`] to the inode's [record](crate::inodes) and to the caches below.
//!
//! | module | contents |
//! |---|---|
//! | [`opens`] | open files |
//! | [`mount_paths`] | the paths to the node's own directories |
//! | [`fixed_entries`] | the paths to mount points in `/proc` and `/sys` |
//! | [`written`] | the data that guests have written |
//! | [`prefetch`], [`listing`] | prefetched replies and listings |
//! | [`holdings`] | the files and directories that jobs hold |
//! | [`contests`] | the names in those that other processes change too |
//! | [`link_sources`] | the other files that they may link without waiting |
//! | [`touched`], [`effects`] | what a request modifies, and what its reply tells |

pub mod contests;
pub mod effects;
pub mod fixed_entries;
pub mod holdings;
pub mod link_sources;
pub mod listing;
pub mod mount_paths;
pub mod opens;
pub mod prefetch;
pub mod touched;
pub mod written;

use std::ops::Range;
use std::time::Instant;

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes, EntryReply, ReadRequest, StatxTime};
use afield_fuse_device::TRANSFER_BYTES_MAX;
use afield_fuse_device::kernel_cache::KernelCache;
use afield_fuse_device::tables::HashMap;
use afield_link::invalidation::Change;
use afield_link::post_op::{EMPTY, NO_CAPABILITIES, PostOpAttributes};
use afield_linux::{Errno, Limit};
use zerocopy::IntoBytes;

use self::effects::note_entry;
use self::fixed_entries::FixedEntries;
use self::holdings::Holdings;
use self::listing::Listing;
use self::opens::OpenFileCache;
use self::prefetch::{HomeResource, PrefetchCache};
use self::touched::{DataChange, Modifications};
use self::written::WrittenData;
use crate::attribute_changes::AcceptedOwners;
use crate::inodes::answers::{CAPABILITIES, InodeQuery};
use crate::inodes::status::birth_after;
use crate::inodes::{Cause, InodeEvent, Inodes, Validity};
use crate::request::lasting_entry;

/// Maximum number of inodes for which the node remembers guests' last change or read. On overflow, all inodes
/// are treated as just changed or read.
const CHANGED_MAX: Limit = Limit::new(1 << 14, 2);

/// Records when guests last accessed each inode, in logical time ([`Caches::changes`]). Attributes requested
/// from home before that time may be stale. One instance tracks modifications and another tracks reads.
#[derive(Debug, Default)]
struct LastEvents {
    by_inode: HashMap<u64, u64>,
    /// The logical time at which `by_inode` was last cleared. An inode missing from that table is
    /// conservatively assumed to have been used at this time.
    others: u64,
}

impl LastEvents {
    fn note(&mut self, inode: u64, now: u64) {
        self.by_inode.insert(inode, now);
        if self.by_inode.len() > CHANGED_MAX.get() {
            self.note_all(now);
        }
    }

    /// Like [`note`](Self::note) for an event that is not the latest, and that concerns all inodes if `inode` is `None`.
    fn note_late(&mut self, inode: Option<u64>, then: u64, now: u64) {
        match inode {
            Some(inode) if self.is_after(inode, then) => {}
            Some(inode) if self.by_inode.len() < CHANGED_MAX.get() => self.note(inode, then),
            _ => self.note_all(now),
        }
    }

    fn note_all(&mut self, now: u64) {
        self.by_inode.clear();
        self.others = now;
    }

    fn is_after(&self, inode: u64, then: u64) -> bool {
        self.by_inode.get(&inode).copied().unwrap_or(self.others) > then
    }
}

#[derive(Debug, Default)]
pub struct Caches {
    pub kernel_cache: KernelCache,
    pub fixed_entries: FixedEntries,
    pub mount_paths: mount_paths::MountPaths,
    pub opens: OpenFileCache,
    pub prefetched: PrefetchCache,
    pub inodes: Inodes,
    pub written: WrittenData,
    pub holdings: Holdings,
    pub contests: contests::Contests,
    pub sources: link_sources::LinkSources,
    /// The inodes of confirmed changes to names, about which older prefetched replies may still be queued.
    pub confirmed: Vec<u64>,
    pub accepted_owners: AcceptedOwners,
    /// A logical clock for detecting stale file attributes in home's replies. It advances when a guest's file
    /// modification or read is sent to home, and again when home replies.
    pub changes: u64,
    /// When guests last modified each inode, according to the logical clock `changes`. Attributes requested
    /// from home before that time may be stale.
    changed: LastEvents,
    /// The inodes that home has invalidated with the previous frame and with the latest, and when.
    reported: [Vec<(Option<u64>, u64)>; 2],
    /// The logical time, as a value of `changes`, at which each inode was last read.
    read: LastEvents,
    /// Whether the node derives entries of `prefetched` from guests' changes.
    pub ignores_own_changes: bool,
}

impl Caches {
    /// Invalidates the cache entries for the names and inodes in `touched`. A guest's FUSE request is
    /// modifying them. Call both when the request is sent and when home replies.
    ///
    /// Returns the inode references and file handles to release at home.
    pub fn touch(&mut self, touched: &Modifications) -> Vec<HomeResource> {
        if !touched.modifies_anything() {
            return Vec::new();
        }
        self.changes += 1;
        let mut unused = Vec::new();
        for (inode, cause) in touched.causes() {
            self.changed.note(inode, self.changes);
            match touched.data {
                DataChange::None => {}
                DataChange::Size(size) => self.written.resize(inode, size),
                DataChange::Unknown => self.written.forget(inode),
            }
            unused.extend(self.invalidate(inode, cause));
        }
        if touched.is_all() {
            self.changed.note_all(self.changes);
            unused.extend(self.invalidate(0, Cause::Unknown));
        }
        unused
    }

    /// Records that another frame from home is about to be handled.
    ///
    /// A reply can be older than an invalidation that precedes it, and home then repeats that after the reply. This is too
    /// late if a frame between the two has revealed the change to guests, so such a reply must not be cached at all.
    pub fn begin_frame(&mut self) {
        for (inode, then) in self.reported[0].drain(..) {
            self.changed.note_late(inode, then, self.changes);
        }
        self.reported.swap(0, 1);
    }

    /// Returns whether guests have left `inode` unmodified since logical time `changes`. A modification
    /// counts both when its request is sent to home and when home replies.
    pub fn is_fresh(&self, inode: u64, changes: u64) -> bool {
        !self.changed.is_after(inode, changes)
    }

    /// Records that a guest reads `inode`, which may change the inode's access time. Call both when the
    /// FUSE request is sent and when home replies.
    pub fn read(&mut self, inode: u64) {
        self.changes += 1;
        self.read.note(inode, self.changes);
        self.inodes.apply(inode, InodeEvent::Read);
    }

    /// Returns whether a guest's read may have made the access time in `attributes` stale. `changes` is the
    /// logical time at which the attributes were requested from home.
    pub fn is_read(&self, inode: u64, attributes: &Attributes, changes: u64) -> bool {
        attributes.flags & ATTRIBUTES_ATIME_STABLE == 0 && self.read.is_after(inode, changes)
    }

    /// Caches the attributes in a reply from home. `changes` is the logical time at which the request was
    /// sent, used to detect a stale reply.
    pub fn learn(
        &mut self,
        inode: u64,
        attributes: &Attributes,
        lasts: bool,
        (changes, now): (u64, Instant),
    ) {
        // The reply may predate a concurrent change by a guest, and home sends no invalidation for this
        // session's own changes.
        let event = match lasts && self.is_fresh(inode, changes) {
            true => InodeEvent::Replied(attributes, self.is_read(inode, attributes, changes), now),
            false => InodeEvent::Outdated,
        };
        self.inodes.apply(inode, event);
    }

    /// Caches the file attributes that home attached to a FUSE reply. They stay valid until home invalidates
    /// them. `changes` is the logical time at which the request was sent, and is used to detect stale
    /// attributes.
    pub fn cache_post_op(&mut self, after: &PostOpAttributes, (changes, now): (u64, Instant)) {
        if !self.kernel_cache.is_known(after.inode) {
            return;
        }
        let is_read = self.is_read(after.inode, &after.attributes, changes);
        let event = InodeEvent::Replied(&after.attributes, is_read, now);
        self.inodes.apply(after.inode, event);
        self.kernel_cache.set_watched(after.inode, true);
        self.learn_birth(after.inode, birth_after(after));
        if after.flags & EMPTY != 0 && self.may_derive() {
            // Nothing was cached for this directory before, so there is nothing to release.
            let _ = self.prefetched.hold_listing(after.inode, Listing::empty());
        }
        if after.flags & NO_CAPABILITIES != 0 {
            self.deny_capabilities(after.inode);
        }
    }

    /// Records that a file has no capabilities.
    pub fn deny_capabilities(&mut self, inode: u64) {
        let query = InodeQuery::Extended(CAPABILITIES.into());
        self.inodes
            .apply(inode, InodeEvent::Answered(query, Errno::ENODATA));
    }

    pub fn learn_birth(&mut self, inode: u64, birth: Option<StatxTime>) {
        birth.inspect(|time| self.inodes.apply(inode, InodeEvent::Born(*time)));
    }

    /// Replaces the placeholder for a new file's inode number, whatever guests have done to the file since.
    pub fn identify(&mut self, after: &PostOpAttributes) {
        let (inode, number) = (after.inode, after.attributes.inode);
        self.inodes.apply(inode, InodeEvent::Identified(number));
        if self.kernel_cache.is_known(inode) {
            self.learn_birth(after.inode, birth_after(after));
        }
    }

    /// Returns the range that a `READ` of `inode` returns, if guests have written all of it.
    pub fn written_range(&self, inode: u64, read: &ReadRequest, now: Instant) -> Option<Range<u64>> {
        let end = read
            .offset
            .checked_add(u64::from(read.size).min(TRANSFER_BYTES_MAX as u64))?;
        let size = self
            .inodes
            .attributes(inode, Validity::Size, now)
            .map(|attributes| attributes.size);
        self.written.known_part(inode, read.offset..end, size)
    }

    /// Caches the fact that `name` no longer exists in `directory`, after a guest removed it. Home must be
    /// watching the directory for changes.
    pub fn cache_negative_entry(&mut self, directory: u64, name: Box<[u8]>) {
        let nothing = lasting_entry(0, Attributes::default());
        let question = prefetch::PrefetchKey::Name(directory, name);
        let answer = Ok(nothing.as_bytes().to_vec());
        if self.may_derive() {
            // The name has already been invalidated, so no entry is replaced.
            let _ = self.prefetched.hold(question, answer, HomeResource::Nothing);
        }
    }

    fn may_derive(&self) -> bool {
        !self.ignores_own_changes && self.prefetched.has_capacity()
    }

    /// Caches an `entry` that home has sent for the kernel, unless it `is_doubtful`. Its attributes last only if it `is_lookup`.
    pub fn learn_entry(
        &mut self,
        (directory, name, connection): (u64, Option<&[u8]>, usize),
        entry: &mut EntryReply,
        (is_lookup, is_doubtful): (bool, bool),
        times: (u64, Instant),
    ) {
        let (inode, lasts) = (
            entry.inode,
            is_lookup && !is_doubtful && entry.attributes_valid > 0,
        );
        if inode != 0 {
            self.learn(inode, &entry.attributes, lasts, times);
        }
        entry.attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
        note_entry(&mut self.kernel_cache, directory, name, entry, is_doubtful);
        self.kernel_cache.add_connection(inode, connection);

        // The kernel must not cache attributes that a guest has changed since the request. Before Linux 6.13, it misses that if it has
        // evicted the inode meanwhile. Nor may it cache those of which a job has seen a prediction.
        if !self.is_fresh(inode, times.0) || self.inodes.get(inode).shown().is_some() {
            (entry.attributes_valid, entry.attributes_valid_nanoseconds) = (0, 0);
        }
    }

    /// Drops what another process's `change` makes stale. Returns what home must release.
    pub fn report(&mut self, change: Change<'_>) -> Vec<HomeResource> {
        let (inode, cause) = match change {
            Change::Everything => {
                self.end_holdings();
                (None, Cause::Everything)
            }
            Change::Name { directory, name } => {
                // Home reports a directory's removal only as a change to its name.
                let child = self.kernel_cache.cached_entry(directory, name);
                child.inspect(|child| self.end_holding(*child));
                (Some(directory), Cause::ForeignEntry(name))
            }
            Change::Attributes { inode } | Change::Contents { inode } => (Some(inode), Cause::Foreign),
        };
        self.changes += 1;
        self.reported[1].push((inode, self.changes));
        self.invalidate(inode.unwrap_or(0), cause)
    }

    /// Drops what `cause` makes stale in each cache. Returns what home must release. `inode` means nothing with
    /// [`Cause::Unknown`] and [`Cause::Everything`].
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn invalidate(&mut self, inode: u64, cause: Cause<'_>) -> Vec<HomeResource> {
        use Cause::*;
        match cause {
            Unknown | Everything => {
                self.inodes.apply_to_all(&InodeEvent::Invalidated(cause));
                self.sources.forget_all();
                self.written.forget_all();
            }
            Entry(_) | ForeignEntry(_) | Linked => {}
            Unlinked | Written(_) | Modified | SetAttributes | SetXattr => self.sources.forget(inode),
            Failed => self.written.forget(inode),
            Foreign | Forgotten => {
                self.sources.forget(inode);
                self.written.forget(inode);
            }
        }
        self.inodes.apply(inode, InodeEvent::Invalidated(cause));
        self.fixed_entries.changed(inode, cause);

        // A cached handle shows guests' own changes. The client drops it only if an `open` may fail afterwards.
        let handles = match cause {
            Everything => self.opens.invalidate_all(),
            ForeignEntry(_) | Foreign | Forgotten => self.opens.invalidate(inode),
            Entry(_) | Linked | Unlinked | Written(_) | Modified => Vec::new(),
            SetAttributes | SetXattr | Unknown | Failed => Vec::new(),
        };
        let handles = handles
            .into_iter()
            .map(|(handle, key)| HomeResource::Open(handle, key));
        handles.chain(self.prefetched.changed(inode, cause)).collect()
    }

    /// Call for each reply from home. `passing` is true if it has overtaken an invalidation.
    pub fn note_order(&mut self, passing: bool) {
        self.holdings.is_out_of_order = passing;
        if !passing {
            for inode in self.confirmed.drain(..) {
                self.prefetched.end_change(inode);
            }
        }
    }
}

//! The combined state of the node's caches of home's files. It includes a logical clock, which detects
//! replies from home that a guest's concurrent change has made stale.

use std::borrow::Cow;
use std::collections::HashMap;
use std::time::Instant;

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes, EntryReply, Opcode, OpenReply, open_reply_flag};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::{EMPTY, NO_CAPABILITIES, PostOpAttributes};
use afield_linux::{Errno, Pid};
use zerocopy::{FromBytes, IntoBytes};

use super::async_setattr::AcceptedOwners;
use super::attributes::AttributeCache;
use super::creations::Creations;
use super::effects::ReplyEffect;
use super::fixed_entries::FixedEntries;
use super::kernel_cache::KernelCache;
use super::listing::Listing;
use super::new_files::NewFileCache;
use super::opens::OpenFileCache;
use super::prefetch::{self, HomeResource, PrefetchCache};
use super::query_cache::{InodeQuery, QueryCache};
use super::status::BirthTimes;
use super::touched::Modifications;
use crate::fs::TRANSFER_BYTES_MAX;

/// Maximum total size of cached symbolic link targets.
pub(super) const LINKS_BYTES_MAX: usize = 8 << 20;

/// Maximum number of inodes for which the node remembers guests' last change or read. On overflow, all inodes
/// are treated as just changed or read.
const CHANGED_MAX: usize = 1 << 14;

/// The extended attribute that holds file capabilities. The kernel queries it before writing to a file.
pub(super) const CAPABILITIES: &[u8] = b"security.capability";

/// A FUSE request that has been sent to home and awaits home's reply.
#[derive(Debug)]
pub(super) struct InFlightRequest {
    /// The calling thread's ID in the sandbox's pid namespace.
    pub(super) inner: Pid,
    pub(super) opcode: Opcode,
    pub(super) inode: u64,
    pub(super) effect: ReplyEffect,
    /// The directory entries and inodes that this FUSE request modifies.
    pub(super) touched: Modifications,
    /// The logical time (`State::changes`) at which this FUSE request was sent to home, used to detect a
    /// stale reply.
    pub(super) changes: u64,
}

/// Records when guests last accessed each inode, in logical time ([`State::changes`]). Attributes requested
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
        if self.by_inode.len() > CHANGED_MAX {
            self.note_all(now);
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
pub(super) struct State {
    pub(super) kernel_cache: KernelCache,
    pub(super) fixed_entries: FixedEntries,
    pub(super) opens: OpenFileCache,
    pub(super) answers: QueryCache,
    pub(super) prefetched: PrefetchCache,
    pub(super) attributes: AttributeCache,
    pub(super) new_files: NewFileCache,
    pub(super) births: BirthTimes,
    pub(super) creations: Creations,
    pub(super) accepted_owners: AcceptedOwners,
    /// A logical clock for detecting stale file attributes in home's replies. It advances when a guest's file
    /// modification or read is sent to home, and again when home replies.
    pub(super) changes: u64,
    /// When guests last modified each inode, according to the logical clock `changes`. Attributes requested
    /// from home before that time may be stale.
    changed: LastEvents,
    /// The logical time, as a value of `changes`, at which each inode was last read.
    read: LastEvents,
    /// Cached symbolic link targets by inode; `links_bytes` is their total length.
    pub(super) links: HashMap<u64, Box<[u8]>>,
    pub(super) links_bytes: usize,
    pub(super) sent: HashMap<u64, InFlightRequest>,
    /// The FUSE requests waiting for home to open a file, by node-allocated file handle. Either the guest's
    /// `open` returned without waiting for home, or home is reopening the file for locking.
    pub(super) waiting: HashMap<u64, Vec<(Opcode, Vec<u8>)>>,
}

impl State {
    /// Invalidates the cache entries for the names and inodes in `touched`. A guest's FUSE request is
    /// modifying them. Call both when the request is sent and when home replies.
    ///
    /// Returns the inode references and file handles to release at home.
    pub(super) fn touch(&mut self, touched: &Modifications) -> Vec<HomeResource> {
        if !touched.modifies_anything() {
            return Vec::new();
        }
        self.changes += 1;
        for inode in touched.inodes() {
            self.changed.note(inode, self.changes);
            if touched.adds_only_zeros {
                self.new_files.resize(inode);
            } else if touched.replaces_contents(inode) {
                self.new_files.forget(inode);
            }
        }
        if touched.is_all() {
            self.new_files.forget_all();
            self.changed.note_all(self.changes);
        }
        self.fixed_entries.touch(touched);
        touched.invalidate(&mut self.prefetched, &mut self.attributes)
    }

    /// Returns whether guests have left `inode` unmodified since logical time `changes`. A modification
    /// counts both when its request is sent to home and when home replies.
    pub(super) fn is_fresh(&self, inode: u64, changes: u64) -> bool {
        !self.changed.is_after(inode, changes)
    }

    /// Records that a guest reads `inode`, which may change the inode's access time. Call both when the
    /// FUSE request is sent and when home replies.
    pub(super) fn read(&mut self, inode: u64) {
        self.changes += 1;
        self.read.note(inode, self.changes);
        self.attributes.read(inode);
    }

    /// Returns whether a guest's read may have made the access time in `attributes` stale. `changes` is the
    /// logical time at which the attributes were requested from home.
    pub(super) fn is_read(&self, inode: u64, attributes: &Attributes, changes: u64) -> bool {
        attributes.flags & ATTRIBUTES_ATIME_STABLE == 0 && self.read.is_after(inode, changes)
    }

    /// Caches the attributes in a reply from home. `changes` is the logical time at which the request was
    /// sent, used to detect a stale reply.
    pub(super) fn learn(&mut self, inode: u64, attributes: &mut Attributes, lasting: bool, changes: u64) {
        // The reply may predate a concurrent change by a guest, and home sends no invalidation for this
        // session's own changes.
        let lasting = lasting && self.is_fresh(inode, changes);
        self.settle(inode, attributes, lasting, changes);
        attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
    }

    fn settle(&mut self, inode: u64, attributes: &Attributes, lasting: bool, changes: u64) {
        match lasting && self.is_read(inode, attributes, changes) {
            true => self.attributes.set(inode, attributes, Instant::now()),
            false => self.attributes.learn(inode, attributes, lasting, Instant::now()),
        }
    }

    /// Caches the file attributes that home attached to a FUSE reply. They stay valid until home invalidates
    /// them. `changes` is the logical time at which the request was sent, and is used to detect stale
    /// attributes.
    pub(super) fn cache_post_op(&mut self, after: &PostOpAttributes, changes: u64) {
        if !self.kernel_cache.is_known(after.inode) {
            return;
        }
        self.settle(after.inode, &after.attributes, true, changes);
        self.kernel_cache.set_watched(after.inode, true);
        self.births.learn_after(after);
        if after.flags & EMPTY != 0 && self.prefetched.has_capacity() {
            // Nothing was cached for this directory before, so there is nothing to release.
            let _ = self.prefetched.hold_listing(after.inode, Listing::empty());
        }
        if after.flags & NO_CAPABILITIES != 0 {
            let asked = self.answers.now();
            let question = InodeQuery::Extended(CAPABILITIES.into());
            self.answers.learn(after.inode, question, Errno::ENODATA, asked);
        }
    }

    /// Starts caching the data that guests write to a newly opened file. The file must be empty, and home's
    /// `reply` to the open must allow caching. `fresh` holds the up-to-date file attributes that came with
    /// the reply.
    pub(super) fn cache_new_file(&mut self, inode: u64, reply: &[u8], fresh: &[&PostOpAttributes]) {
        let Ok((open, _)) = OpenReply::read_from_prefix(reply) else {
            return;
        };
        if open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.new_files.forget(inode);
        } else if fresh.iter().any(|after| {
            let Attributes { mode, size, .. } = after.attributes;
            after.inode == inode && mode & libc::S_IFMT == libc::S_IFREG && size == 0
        }) {
            self.new_files.begin(inode);
        }
    }

    /// Reads up to `size` bytes of a new file, if the node knows them.
    pub(super) fn read_new_file(&self, inode: u64, offset: u64, size: usize) -> Option<Cow<'_, [u8]>> {
        if !self.new_files.is_blank(inode) {
            return self.new_files.read(inode, offset, size).map(Cow::Borrowed);
        }
        let end = self.attributes.for_page_cache(inode, Instant::now())?.size;
        let count = end
            .saturating_sub(offset)
            .min(size.min(TRANSFER_BYTES_MAX) as u64);
        Some(vec![0; count as usize].into())
    }

    /// Caches the fact that `name` no longer exists in `directory`, after a guest removed it. Home must be
    /// watching the directory for changes.
    pub(super) fn cache_negative_entry(&mut self, directory: u64, name: Box<[u8]>) {
        let nothing = EntryReply {
            entry_valid: FOREVER_SECONDS,
            ..EntryReply::default()
        };
        let question = prefetch::PrefetchKey::Name(directory, name);
        let answer = Ok(nothing.as_bytes().to_vec());
        if self.prefetched.has_capacity() {
            // The name has already been invalidated, so no entry is replaced.
            let _ = self.prefetched.hold(question, answer, HomeResource::Nothing);
        }
    }

    pub(super) fn forget_link(&mut self, inode: u64) {
        if let Some(target) = self.links.remove(&inode) {
            self.links_bytes -= target.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn atime_is_not_cached_during_a_guest_read() {
        let mut state = State::default();
        let attributes = Attributes {
            size: 5,
            ..Attributes::default()
        };
        let known = |state: &State| {
            let [whole, size] = [AttributeCache::get, AttributeCache::for_page_cache]
                .map(|of| of(&state.attributes, 7, Instant::now()));
            (
                whole.is_some(),
                size.is_some_and(|attributes| attributes.size == 5),
            )
        };
        let asked = state.changes;
        state.read(7);
        state.learn(7, &mut attributes.clone(), true, asked);
        assert_eq!(known(&state), (false, true));
        let asked = state.changes;
        state.learn(7, &mut attributes.clone(), true, asked);
        assert_eq!(known(&state), (true, true));
        // Attributes that reads cannot change are cached despite the race.
        state.read(7);
        let mut settled = Attributes {
            flags: ATTRIBUTES_ATIME_STABLE,
            ..attributes
        };
        state.learn(7, &mut settled, true, asked);
        assert_eq!(known(&state), (true, true));
    }
}

//! Prefetches directories for programs that walk a tree, such as `find` and `tar`. Home opens and lists the
//! next directories before the node requests them.
//!
//! A walk is a [scan](super::scans) whose entries are all directories below its top, in pre-order. Home tracks one per
//! node.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_abi::fuse::Opcode;
use afield_link::shortcuts::Shortcut;

use super::round::Round;
use super::scans::{Key, Step, Visit};
use super::{DEPTH_MAX, PAYLOAD_BYTES, PrefetchBatch, Prefetcher, RECENT_MAX, is_due};
use crate::files::READING;

/// Maximum bytes of directory listings prefetched at once during a tree walk. The last directory may exceed
/// it.
const BYTES_MAX: usize = 512 << 10;

/// The key of the walk. Its `sent` holds the directories that have been listed with all attributes.
const WALK: Key = (0, Visit::Enter);

/// Maps each directory to its subdirectories, in traversal order.
type Directories = HashMap<u64, Vec<u64>>;

impl Prefetcher {
    /// Prefetches directory listings if a guest is walking a tree, as `find` does. `send` receives the
    /// listings of `directory` and of the next directories in the walk. Call before replying to the guest's
    /// open of `directory`.
    pub(super) fn prefetch_walk<E>(
        &self,
        directory: u64,
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let now = Instant::now();
        let last = self.scans.lock().get(&WALK, now).map(|walk| walk.last);
        let step = last.map_or(Step::Away, |last| self.step(last, directory));
        if step == Step::Away {
            self.walk_top.store(directory, Ordering::Relaxed);
            self.scans.lock().end(&WALK);
        }
        let count = self.scans.lock().miss(&WALK, directory, step, now);

        // A guest's `inotify` watch would see the opens.
        if count == 0 || self.files.cache.guests_watch(READING) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self, Shortcut::Walks) else {
            return Ok(());
        };

        if is_due(&self.listed, directory) {
            round.list_whole(directory);
        }
        // If the parent is large, its listing was sent without attributes.
        if let Some(parent) = self
            .files
            .tree
            .inodes
            .get(directory)
            .ok()
            .and_then(|inode| inode.parent())
            && self.claim_listing(parent, now)
        {
            round.list_many(parent);
        }

        let mut last = directory;
        let mut known = Directories::new();
        for _ in 0..count {
            let next = self.next_in_tree(last, &mut known);
            let Some(next) = next.filter(|_| round.bytes < BYTES_MAX) else {
                break;
            };
            if is_due(&self.listed, next) {
                round.list_whole(next);
            }
            round.open(next, Opcode::OpenDirectory, false);
            last = next;
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        self.scans.lock().advance(&WALK, last, now);
        round.finish(send)
    }

    /// Returns true the first time that the walk asks for `directory`.
    fn claim_listing(&self, directory: u64, now: Instant) -> bool {
        self.scans.lock().get(&WALK, now).is_some_and(|walk| {
            if walk.sent.len() >= RECENT_MAX {
                walk.sent.clear();
            }
            walk.sent.insert(directory)
        })
    }

    /// Returns true if directories are being prefetched for a guest that walks a directory tree, as `find`
    /// does.
    pub(super) fn is_walked(&self) -> bool {
        self.scans.lock().trend(&Visit::Enter).window > 0
    }

    /// If a guest is walking a directory tree, returns the directory that it is expected to visit after
    /// `directory`.
    pub(super) fn next_on_walk(&self, directory: u64) -> Option<u64> {
        self.is_walked()
            .then(|| self.next_in_tree(directory, &mut Directories::new()))?
    }

    /// Classifies the step from `last` to `directory`. It is near if the parent is `last` or one of its ancestors.
    fn step(&self, last: u64, directory: u64) -> Step {
        if self.next_in_tree(last, &mut Directories::new()) == Some(directory) {
            return Step::Next(self.reading_order());
        }
        let parent = |inode: &u64| self.files.tree.inodes.get(*inode).ok()?.parent();
        let above = parent(&directory);
        let mut way = std::iter::successors(Some(last), parent).take(DEPTH_MAX);
        match above.is_some() && way.any(|inode| Some(inode) == above) {
            true => Step::Near,
            false => Step::Away,
        }
    }

    fn directories_in<'a>(&self, directory: u64, known: &'a mut Directories) -> &'a [u64] {
        known
            .entry(directory)
            .or_insert_with(|| self.ordered_children(directory, libc::S_IFDIR))
    }

    /// Returns the directory that follows `directory` in the walk. Only
    /// directories that already have a FUSE inode ID are considered.
    fn next_in_tree(&self, directory: u64, known: &mut Directories) -> Option<u64> {
        if let Some(first) = self.directories_in(directory, known).first() {
            return Some(*first);
        }
        let mut inode = directory;
        for _ in 0..DEPTH_MAX {
            if inode == self.walk_top.load(Ordering::Relaxed) {
                return None;
            }
            let parent = self.files.tree.inodes.get(inode).ok()?.parent()?;
            let mut beside = self
                .directories_in(parent, known)
                .iter()
                .skip_while(|other| **other != inode);
            if let Some(next) = beside.nth(1) {
                return Some(*next);
            }
            inode = parent;
        }
        None
    }
}

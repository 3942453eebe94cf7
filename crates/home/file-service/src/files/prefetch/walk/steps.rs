//! Steps through the tree in pre-order: backwards to recognize a walk, and forwards to get ahead of it.

use std::sync::Arc;

use rustix::fs::StatxAttributes;

use super::directories::Sent;
use super::progress::{Access, Move};
use crate::files::prefetch::DEPTH_MAX;
use crate::files::prefetch::order::{Entries, Order};
use crate::files::prefetch::round::Round;

/// Maximum size of a listing that is read to find subdirectories, which allows about 30,000 names.
const LISTING_BYTES_MAX: usize = 1 << 20;

/// Maximum number of cached siblings between two misses of one walk.
const CACHED_SIBLINGS_MAX: usize = 64;

/// A miss that may be part of a walk.
#[derive(Debug, Clone, Copy)]
pub(super) struct Miss {
    pub(super) access: Access,
    /// False if the node lacks a listing that it has been sent. It then probably lacks the following ones too.
    pub(super) has_kept_listings: bool,
}

impl Round<'_> {
    /// Returns whether a walk would miss in `directory`.
    pub(super) fn would_miss(&self, miss: Miss, directory: u64) -> bool {
        let Ok(inode) = self.files.tree.inodes.get(directory) else {
            return true;
        };
        !miss.has_kept_listings
            || miss.access == Access::Open && !inode.is_open()
            || self.prefetcher.walks.lock().directories.sent(directory) != Sent::All
    }

    fn is_reached(&self, miss: Miss, directory: u64) -> bool {
        self.prefetcher
            .walks
            .lock()
            .progress(miss.access)
            .reached
            .contains(directory)
    }

    /// Returns none for a directory that is huge or cannot be listed.
    fn subdirectories(&mut self, directory: u64) -> Arc<Entries> {
        let walks = &self.prefetcher.walks;
        let known = walks.lock().directories.subdirectories(directory);
        known.unwrap_or_else(|| {
            let listing = self
                .plain_entries(directory, LISTING_BYTES_MAX)
                .unwrap_or_default();
            walks.lock().directories.learn(directory, &listing, false)
        })
    }

    fn known_subdirectory(&self, parent: u64, name: &[u8]) -> Option<u64> {
        let inode = self.prefetcher.walks.lock().directories.inode(parent, name);
        inode.filter(|inode| self.files.tree.inodes.get(*inode).is_ok())
    }

    /// Classifies the move to the subdirectory `name` of `parent`, which has been reached before.
    pub(super) fn classify_move(&mut self, miss: Miss, parent: u64, name: &[u8]) -> Move {
        let siblings = self.subdirectories(parent);
        let Some(entry) = siblings.find(name) else {
            return Move::Away;
        };

        let usual = self.prefetcher.walks.lock().progress(miss.access).order;
        let mut orders = miss.access.orders().to_vec();
        orders.sort_by_key(|order| *order != usual);
        let mut moves = orders
            .into_iter()
            .map(|order| self.move_after(miss, parent, siblings.before(Some(entry), order), order));
        moves.find(|step| *step != Move::Away).unwrap_or(Move::Away)
    }

    /// Classifies the move to the subdirectory of `parent` that follows those named `earlier`, nearest first.
    fn move_after<'a>(
        &mut self,
        miss: Miss,
        parent: u64,
        earlier: impl Iterator<Item = &'a [u8]>,
        order: Order,
    ) -> Move {
        for (count, name) in earlier.enumerate() {
            let Some(sibling) = self.known_subdirectory(parent, name) else {
                return Move::Away;
            };
            if self.is_reached(miss, sibling) {
                return match self.is_finished(miss, sibling, order) {
                    true => Move::Next(order),
                    false => Move::Away,
                };
            }
            if count == CACHED_SIBLINGS_MAX || self.would_miss(miss, sibling) {
                return Move::Away;
            }
        }

        // Any path leads through directories, so a descent shows a walk only if it has listed the parent.
        let has_missed = self
            .prefetcher
            .walks
            .lock()
            .progress(miss.access)
            .missed
            .contains(parent);
        match has_missed && miss.access != Access::LookUp {
            true => Move::Next(order),
            false => Move::Near,
        }
    }

    /// Returns whether the walk has got to the end of the tree below `directory`. A job that looks at one file of each
    /// package has not.
    fn is_finished(&mut self, miss: Miss, mut directory: u64, order: Order) -> bool {
        for _ in 0..DEPTH_MAX {
            let below = self.subdirectories(directory);
            let Some(name) = below.before(None, order).next() else {
                break;
            };
            match self.known_subdirectory(directory, name) {
                Some(last) if self.is_reached(miss, last) || !self.would_miss(miss, last) => directory = last,
                _ => return false,
            }
        }
        true
    }

    /// Returns the directory below `top` that follows `directory`.
    pub(super) fn next_in_tree(&mut self, mut directory: u64, top: u64, order: Order) -> Option<u64> {
        let mut last: Option<Vec<u8>> = None;
        for _ in 0..DEPTH_MAX {
            let below = self.subdirectories(directory);
            let after = match last {
                Some(name) => Some(below.find(&name)?),
                None => None,
            };
            let next = below
                .after(after, order)
                .find_map(|(_, name)| self.enter(directory, name));
            if next.is_some() || directory == top {
                return next;
            }

            let inode = self.files.tree.inodes.get(directory).ok()?;
            (directory, last) = (inode.parent()?, Some(inode.name()?.into_bytes()));
        }
        None
    }

    /// Returns the inode ID of a subdirectory, whose lookup is sent if the node lacks it. Leaves out mount points.
    fn enter(&mut self, parent: u64, name: &[u8]) -> Option<u64> {
        let tree = &self.files.tree;
        if tree.is_mount_point(name) {
            return None;
        }

        self.known_subdirectory(parent, name).or_else(|| {
            let inode = tree.inodes.get(self.look_up(parent, name)?).ok()?;
            let attributes = tree.stat(&inode).ok()?.stx_attributes;
            if !inode.is_directory() || attributes.contains(StatxAttributes::AUTOMOUNT) {
                return None;
            }
            self.prefetcher
                .walks
                .lock()
                .directories
                .set_inode(parent, name, inode.id);
            Some(inode.id)
        })
    }
}

//! Identifies files by their names where inode numbers may be ambiguous.
//!
//! A FUSE server chooses its numbers freely. rclone derives them from the name at the first lookup, so a new file gets
//! the number of a renamed one. Two names therefore share an inode ID only if home's kernel has one inode for both.

use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::{Arc, Weak};

use afield_sync::{Mutex, rank};
use rustix::io::Errno;

use super::Tree;
use super::devices::SizeReliability;
use super::inodes::{Inode, InodeIdentity};
use super::overlay_links::is_same_inode;
use crate::coherence::FileSystem;

/// A directory's inode ID, and a name in it.
type Place<'a> = (u64, &'a CStr);

/// The inode that was last found under each name.
#[derive(Debug, Default)]
pub(super) struct Places(Mutex<Table, rank::FileTable>);

#[derive(Debug, Default)]
struct Table {
    inodes: HashMap<(u64, CString), Weak<Inode>>,
    /// The size at which forgotten inodes are next removed.
    prune_at: usize,
}

impl Table {
    fn get(&self, (parent, name): Place<'_>) -> Option<Arc<Inode>> {
        let inode = self.inodes.get(&(parent, name.to_owned()))?.upgrade()?;
        let is_there = inode.parent() == Some(parent) && inode.name().as_deref() == Some(name);
        (is_there && inode.lookups() > 0).then_some(inode)
    }

    fn insert(&mut self, (parent, name): Place<'_>, inode: &Arc<Inode>) {
        if self.inodes.len() >= self.prune_at {
            let is_current = |(parent, name): &(u64, CString), inode: Arc<Inode>| {
                inode.parent() == Some(*parent) && inode.name().as_ref() == Some(name)
            };
            self.inodes
                .retain(|place, inode| inode.upgrade().is_some_and(|inode| is_current(place, inode)));
            self.prune_at = 2 * self.inodes.len();
        }
        self.inodes
            .insert((parent, name.to_owned()), Arc::downgrade(inode));
    }
}

impl Tree {
    /// Returns whether different files in the directory with ID `parent` may have the same number.
    pub(super) fn has_ambiguous_numbers(&self, parent: u64) -> bool {
        let classify = || {
            let inode = self.inodes.get(parent)?;
            let directory = self.descriptor_of(&inode)?;
            Ok::<_, Errno>(match self.inodes.classify(&inode, directory.as_fd())? {
                FileSystem::Other => {
                    self.devices.class(inode.identity.device, &directory) == SizeReliability::Unknown
                }
                on => on.is_loose(),
            })
        };
        classify().inspect_err(|errno| tracing::debug!(parent, "cannot classify its file system: {errno}"))
            == Ok(true)
    }

    /// Finds or adds the inode of `file`, which was found at `place`, and increments its lookup count.
    pub(super) fn enter(
        &self,
        identity: InodeIdentity,
        file: BorrowedFd<'_>,
        place: Option<Place<'_>>,
    ) -> Arc<Inode> {
        if place.is_none() && self.inodes.find(&identity).is_some_and(|inode| inode.is_loose()) {
            let known = self
                .find_same(&identity, file)
                .inspect(|inode| self.inodes.enter_again(inode));
            return known.unwrap_or_else(|| self.inodes.enter_distinct(identity, None));
        }
        let Some(place) = place.filter(|(parent, _)| self.has_ambiguous_numbers(*parent)) else {
            return self.inodes.enter(identity, place);
        };

        let previous = self.places.0.lock().get(place);
        let previous_id = previous.as_ref().map(|inode| inode.id);
        let known = previous
            .filter(|inode| inode.identity == identity && !is_replaced(inode, file))
            .or_else(|| {
                self.inodes
                    .find(&identity)
                    .filter(|inode| Some(inode.id) != previous_id && self.is_other_name(inode, file))
            });

        // The comparisons may wait for a server, so a concurrent lookup can have entered the file meanwhile.
        let mut table = self.places.0.lock();
        let concurrent = table
            .get(place)
            .filter(|inode| Some(inode.id) != previous_id && inode.identity == identity);
        let inode = match known.or(concurrent) {
            Some(inode) => {
                self.inodes.enter_again(&inode);
                self.inodes.set_location(&inode, Some(place));
                inode
            }
            None => self.inodes.enter_distinct(identity, Some(place)),
        };
        table.insert(place, &inode);
        inode
    }

    /// Returns whether `file` is a hard link to `inode`, or what has become of it in a rename.
    fn is_other_name(&self, inode: &Arc<Inode>, file: BorrowedFd<'_>) -> bool {
        (self.descriptor_of(inode)).is_ok_and(|known| is_same_inode(known.as_fd(), file) == Ok(true))
    }

    /// Returns the known inode of the file at `place`.
    pub(super) fn inode_at(&self, place: Place<'_>) -> Option<Arc<Inode>> {
        let directory = self.descriptor(place.0).ok()?;
        let entry = directory.entry(place.1);
        let identity = InodeIdentity::of(&self.layers().stat_entry(&entry).ok()?);
        if !self.has_ambiguous_numbers(place.0) {
            return self.inodes.find(&identity);
        }

        let named = self.places.0.lock().get(place);
        named.filter(|inode| inode.identity == identity).or_else(|| {
            let (inode, file) = (self.inodes.find(&identity)?, self.layers().lookup(&entry).ok()?);
            self.is_other_name(&inode, file.as_fd()).then_some(inode)
        })
    }

    /// Returns the known inode of the open `file`.
    pub(super) fn inode_of(&self, identity: &InodeIdentity, file: BorrowedFd<'_>) -> Option<Arc<Inode>> {
        self.find_same(identity, file)
            .or_else(|| self.inodes.find(identity))
    }

    /// Searches for `file` among all inodes that have its number.
    fn find_same(&self, identity: &InodeIdentity, file: BorrowedFd<'_>) -> Option<Arc<Inode>> {
        let named: Vec<_> = self
            .places
            .0
            .lock()
            .inodes
            .values()
            .filter_map(Weak::upgrade)
            .collect();
        let latest = self.inodes.find(identity).filter(|inode| inode.is_loose());
        latest
            .into_iter()
            .chain(named)
            .find(|inode| inode.identity == *identity && self.is_other_name(inode, file))
    }

    /// Records that a guest has renamed `inode`, which is reopened by its name.
    pub(super) fn renamed(&self, inode: &Arc<Inode>, place: Place<'_>) {
        self.inodes.set_location(inode, Some(place));
        if self.has_ambiguous_numbers(place.0) {
            self.places.0.lock().insert(place, inode);
        }
    }
}

/// Returns whether `file` is known to differ from `inode`, whose name and number it has.
fn is_replaced(inode: &Inode, file: BorrowedFd<'_>) -> bool {
    let is_same = inode
        .resident()
        .and_then(|known| is_same_inode(known.as_fd(), file).ok());
    is_same.map_or(inode.is_nameless(), |is_same| !is_same)
}

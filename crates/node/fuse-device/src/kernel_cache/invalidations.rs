//! Plans the invalidations that make the kernel's caches follow the changes at home.

use afield_abi::fuse::{Attributes, ROOT_INODE};
use afield_link::invalidation::{Change, FreshAttributes};

use super::{Contents, Directory, KernelCache, sorted};

/// An invalidation to apply to the node's kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Invalidation {
    /// Invalidates an inode's cached attributes. A concurrent lookup may be about to cache the old
    /// attributes; `parents` lists the directories in which such a lookup could be running.
    Attributes { inode: u64, parents: Vec<u64> },
    /// Invalidates an inode's attributes and cached pages.
    Contents { inode: u64, parents: Vec<u64> },
    /// Invalidates a directory's attributes and cached listing.
    Listing { inode: u64, parents: Vec<u64> },
    /// Invalidates a directory entry.
    Name { directory: u64, name: Box<[u8]> },
    /// Invalidates an entry that is probably unchanged, and whose file may be open. The kernel should only expire it,
    /// because `/proc` shows a dropped entry as deleted.
    Expire { directory: u64, name: Box<[u8]> },
    /// Makes the kernel revalidate a directory entry that has a mount on or below it. Dropping the entry
    /// would detach the mount. The kernel therefore drops it only if the name now resolves differently.
    Anchor { directory: u64, name: Box<[u8]> },
    /// Replaces the attributes that the node's kernel has cached for a file. The kernel accepts attributes
    /// only in a FUSE reply, so a helper process looks the file up to provoke a request.
    Revalidate { inode: u64, attributes: Attributes },
}

impl Invalidation {
    /// Returns the ID of the inode to which this cache invalidation applies. For a directory entry, that is
    /// the parent directory.
    pub fn inode(&self) -> u64 {
        match self {
            Self::Attributes { inode, .. }
            | Self::Contents { inode, .. }
            | Self::Listing { inode, .. }
            | Self::Revalidate { inode, .. } => *inode,
            Self::Name { directory, .. }
            | Self::Expire { directory, .. }
            | Self::Anchor { directory, .. } => *directory,
        }
    }
}

/// Whether the file size cached by the node's kernel is up to date.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum SizeState {
    /// The node's kernel has the current file size: home has reported no change to the file since the size
    /// was cached.
    #[default]
    Current,
    /// The kernel's cached file size was correct until the latest change at home. The cache invalidation for
    /// that change is still in progress.
    Changed,
    /// The node's kernel may have an outdated size cached for this file, because the size was not refreshed
    /// after an earlier change at home.
    Stale,
}

/// The revalidations that surround a batch of invalidations.
#[derive(Debug, PartialEq, Eq)]
pub struct Revalidations {
    pub before: Vec<Invalidation>,
    pub after: Vec<Invalidation>,
}

impl KernelCache {
    /// Returns the invalidation that makes the kernel look a name up again. If possible, it spares the entries below.
    pub fn expire(&mut self, directory: u64, name: &[u8]) -> Option<Invalidation> {
        let is_cached = self.cached_entry(directory, name).is_some();
        self.removed(directory, name);
        match self.expires {
            true => Some(Invalidation::Anchor {
                directory,
                name: name.into(),
            }),
            false => is_cached.then(|| self.notice(directory, name.into())),
        }
    }

    /// Builds the invalidation for the kernel's cached entry `name` in `directory`. An entry with a mount on
    /// or below it is only marked for revalidation, because dropping the entry would detach the mount.
    pub(super) fn notice(&self, directory: u64, name: Box<[u8]>) -> Invalidation {
        match self.is_anchored(directory, &name) {
            true => Invalidation::Anchor { directory, name },
            false => Invalidation::Name { directory, name },
        }
    }

    /// Forgets the names that the kernel has cached in directory `inode`. Appends to `notices` the
    /// invalidations that make the kernel look those names up again.
    pub fn drop_names(&mut self, inode: u64, notices: &mut Vec<Invalidation>) {
        let Some(Directory {
            names, mut expired, ..
        }) = self.directories.remove(&inode)
        else {
            return;
        };
        self.count -= names.len();
        expired.retain(|_, target| self.inodes.contains_key(target));

        for (name, target) in sorted(names.into_iter()) {
            let mut may_be_open = false;
            if let Some(known) = self.inodes.get_mut(&target) {
                known.has_uncertain_name = true;
                may_be_open = matches!(known.contents, Contents::Pages | Contents::Listing);
            }
            notices.push(match self.notice(inode, name) {
                Invalidation::Name { directory, name } if self.expires && may_be_open => {
                    expired.insert(name.clone(), target);
                    Invalidation::Expire { directory, name }
                }
                notice => notice,
            });
        }

        if !expired.is_empty() {
            self.directories.entry(inode).or_default().expired = expired;
        }
    }

    /// Returns whether the kernel may be wrong about whether an open file still has its name.
    pub fn has_uncertain_name(&self, inode: u64) -> bool {
        self.inodes
            .get(&inode)
            .is_some_and(|known| known.has_uncertain_name)
    }

    fn knows(&self, inode: u64) -> bool {
        inode == ROOT_INODE || self.inodes.contains_key(&inode)
    }

    fn inode_changed(&mut self, inode: u64, contents: bool, notices: &mut Vec<Invalidation>) {
        if !self.knows(inode) {
            return;
        }

        // This may be the last invalidation that home sends for the inode; the next reply says whether it is
        // still watched.
        self.set_watched(inode, false);
        let places = self.parents(inode);
        let kept = match self.inodes.get(&inode) {
            // A link's target is immutable. But where home's kernel reports no birth time, this may be a new
            // link with the same inode number.
            Some(known) if contents || known.contents == Contents::Target => known.contents,
            _ if !contents => Contents::Nothing,
            // The root directory, which is not in `inodes`.
            _ => Contents::Listing,
        };
        if contents && let Some(known) = self.inodes.get_mut(&inode) {
            if known.length == SizeState::Current {
                known.length = SizeState::Changed;
            }
            self.changed.push(inode);
        }

        notices.push(match kept {
            Contents::Nothing => Invalidation::Attributes {
                inode,
                parents: places,
            },
            Contents::Pages | Contents::Target => Invalidation::Contents {
                inode,
                parents: places,
            },
            Contents::Listing => Invalidation::Listing {
                inode,
                parents: places,
            },
        });
    }

    /// Plans updates of the file sizes that the node's kernel has cached. Call after passing all of home's
    /// file changes to [`Self::changed`]. Only files whose current attributes are in `now` are updated.
    ///
    /// Returns two lists of updates:
    ///
    /// - Run `before` ahead of invalidating the kernel's caches. It corrects sizes that were already stale. An
    ///   invalidation makes the kernel ignore attribute replies in flight, so a concurrent `stat` could
    ///   otherwise return such a size.
    /// - Run `after` after invalidating. It sets the new sizes before any guest can learn of the changes.
    pub fn revalidations(&mut self, now: Vec<FreshAttributes>) -> Revalidations {
        let (mut before, mut after) = (Vec::new(), Vec::new());
        for FreshAttributes { inode, attributes } in now {
            let Some(known) = self.inodes.get_mut(&inode) else {
                continue;
            };
            let revalidate = Invalidation::Revalidate { inode, attributes };
            match std::mem::take(&mut known.length) {
                SizeState::Current => continue,
                SizeState::Changed => {}
                SizeState::Stale => before.push(revalidate.clone()),
            }
            after.push(revalidate);
        }

        for inode in std::mem::take(&mut self.changed) {
            if let Some(known) = self.inodes.get_mut(&inode)
                && known.length == SizeState::Changed
            {
                known.length = SizeState::Stale;
            }
        }
        Revalidations { before, after }
    }

    /// Applies a change reported by home and appends the resulting kernel invalidations to `notices`.
    pub fn changed(&mut self, change: Change<'_>, notices: &mut Vec<Invalidation>) {
        match change {
            Change::Everything => {
                for directory in sorted(self.directories.keys().copied()) {
                    self.drop_names(directory, notices);
                }
                self.inode_changed(ROOT_INODE, true, notices);
                for inode in sorted(self.inodes.keys().copied()) {
                    self.inode_changed(inode, true, notices);
                }
            }
            Change::Name { directory, name } => {
                let known = self.directories.get_mut(&directory);
                let expired = known.and_then(|known| known.expired.remove(name));
                if self.cached_entry(directory, name).or(expired).is_some() {
                    self.removed(directory, name);
                    notices.push(self.notice(directory, name.into()));
                }

                // Home keeps watching the directory, whose other entries stay cached.
                let is_watched = self.is_watched(directory);
                self.inode_changed(directory, true, notices);
                self.set_watched(directory, is_watched);
            }
            Change::Attributes { inode } => {
                // A directory's attributes include its search permission.
                self.drop_names(inode, notices);
                self.inode_changed(inode, false, notices);
            }
            Change::Contents { inode } => {
                self.drop_names(inode, notices);
                self.inode_changed(inode, true, notices);
            }
        }
    }
}

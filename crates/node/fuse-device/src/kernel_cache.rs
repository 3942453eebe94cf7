//! Tracks which inodes and directory entries of home's tree the node's kernel caches, so that they can be
//! invalidated.
//!
//! The record may overstate the kernel's cache but never understates it. An inode is tracked until the kernel
//! forgets it; a directory entry is dropped with its parent directory at the latest.

use std::hash::{BuildHasher, RandomState};

use afield_abi::fuse::{Attributes, ROOT_INODE};
use afield_link::invalidation::{Change, FreshAttributes};
use afield_linux::Limit;

use crate::HANDLE;
use crate::connections::ConnectionSet;
use crate::tables::{HashMap, HashSet};

/// Maximum number of directory entries that the kernel may cache. Further names are looked up on every use.
const NAMES_MAX: Limit = Limit::new(1 << 20, 256);

/// Maximum number of parent directories remembered for a cached inode. If an inode has more, cache
/// invalidation assumes that it may be in any directory.
const PARENTS_MAX: Limit = Limit::new(8, 1);

/// Maximum number of cached names to search for a second name of an inode that has had several. If a directory
/// has more, the inode is assumed to have one.
const NAMES_SEARCHED_MAX: Limit = Limit::new(4096, 2);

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

/// Records what the node's kernel may have cached about one of home's files.
#[derive(Debug, Default)]
struct Inode {
    /// The kernel's FUSE lookup count for the inode.
    lookups: u64,
    /// Number of the inode's FUSE lookups that the node answered without asking home. They are included in
    /// `lookups`, but not in home's lookup count.
    own_lookups: u64,
    /// Tracks whether the node's kernel has an up-to-date size cached for this file.
    length: SizeState,
    /// The directories in which the inode was looked up.
    parents: Vec<u64>,
    /// A hash of the first name under which the kernel has cached the inode.
    first_name: Option<u64>,
    /// Whether the kernel has cached the inode under any other name.
    has_other_names: bool,
    /// Whether one of its entries has been invalidated along with the whole directory.
    has_uncertain_name: bool,
    /// The kind of contents that the kernel may have cached for the inode.
    contents: Contents,
    /// True if home watches this inode, and will tell the node to invalidate its cached copy when the inode
    /// changes.
    watched: bool,
    /// The FUSE connections on which the kernel may have cached the inode.
    connections: ConnectionSet,
}

/// Whether the file size cached by the node's kernel is up to date.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum SizeState {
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

/// The kind of contents that the kernel may have cached for an inode.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Contents {
    /// The kernel has cached no contents, because the inode has not been opened.
    #[default]
    Nothing,
    /// The kernel may have cached a regular file's pages.
    Pages,
    /// The kernel may have cached a directory's listing.
    Listing,
    /// The kernel may have cached a symbolic link's target.
    Target,
}

/// The names that the node's kernel has cached in one directory.
#[derive(Debug, Default)]
struct Directory {
    /// Maps each name that the kernel has cached in this directory to its inode ID. Zero means that the name
    /// is cached as nonexistent.
    names: HashMap<Box<[u8]>, u64>,
    /// The names whose latest lookup may not be kept. Their record can be out of date.
    doubted: HashSet<Box<[u8]>>,
    /// The entries that the kernel retains after an [`Invalidation::Expire`], with their inode IDs.
    expired: HashMap<Box<[u8]>, u64>,
}

/// The effect of a `FORGET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forgotten {
    /// Whether the lookup count has reached zero.
    pub is_gone: bool,
    /// How many lookups home must forget. That excludes those that were answered without asking it.
    pub home_lookups: u64,
}

/// The revalidations that surround a batch of invalidations.
#[derive(Debug, PartialEq, Eq)]
pub struct Revalidations {
    pub before: Vec<Invalidation>,
    pub after: Vec<Invalidation>,
}

/// The record of the inodes and directory entries that the kernel caches.
#[derive(Debug, Default)]
pub struct KernelCache {
    inodes: HashMap<u64, Inode>,
    directories: HashMap<u64, Directory>,
    /// Names with equal hashes count as equal, so this hash must be strong.
    name_hasher: RandomState,
    /// Total number of cached entries in all directories.
    count: usize,
    /// Entries on the paths to the sandbox's mount points. Dropping such an entry would detach the mounts
    /// below it.
    anchored: HashSet<(u64, Box<[u8]>)>,
    /// The names in each directory that lead to files of the node, whatever home has there.
    covered: HashMap<u64, HashSet<Box<[u8]>>>,
    /// True if the kernel can mark a directory entry for revalidation without dropping it and detaching the
    /// mounts below. If false, entries on paths to mount points are never cached.
    expires: bool,
    /// IDs of the inodes whose contents have changed at home since the last call to [`Self::revalidations`].
    changed: Vec<u64>,
}

impl KernelCache {
    /// Records that the sandbox has a mount on or below this directory entry.
    pub fn anchor(&mut self, directory: u64, name: &[u8]) {
        self.anchored.insert((directory, name.into()));
    }

    /// Records that the node has replaced a directory entry, which is then never recorded as home's.
    pub fn cover(&mut self, directory: u64, name: &[u8]) {
        self.anchor(directory, name);
        self.removed(directory, name);
        self.covered.entry(directory).or_default().insert(name.into());
    }

    /// Undoes [`anchor`](Self::anchor) and [`cover`](Self::cover).
    pub fn release(&mut self, directory: u64, name: &[u8]) {
        self.anchored.remove(&(directory, name.into()));
        self.covered.retain(|covering, names| {
            if *covering == directory {
                names.remove(name);
            }
            !names.is_empty()
        });
    }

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

    /// Records that the kernel can mark a directory entry for revalidation without dropping it. Only then may
    /// paths to mount points be cached, since dropping an entry detaches the mounts below it.
    pub fn set_expires(&mut self) {
        self.expires = true;
    }

    /// Records that the kernel may cache `inode` on the FUSE connection with index `connection`.
    pub fn add_connection(&mut self, inode: u64, connection: usize) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.connections.add(connection);
        }
    }

    /// Returns the FUSE connections on which the kernel may have cached an inode.
    pub fn connections(&self, inode: u64) -> ConnectionSet {
        match self.inodes.get(&inode) {
            _ if inode == ROOT_INODE || inode & HANDLE != 0 => ConnectionSet::ROOT,
            Some(known) => known.connections,
            None => ConnectionSet::ALL,
        }
    }

    /// Returns whether an inode's lookup count is positive.
    pub fn is_referenced(&self, inode: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|known| known.lookups > 0)
    }

    /// Increments the FUSE lookup count of `inode`, and records its parent `directory` if given. Set
    /// `lasting` if home watches the inode for changes. The kernel may then cache the attributes until home
    /// invalidates them.
    pub fn count(&mut self, inode: u64, directory: Option<u64>, lasting: bool) {
        let known = self.inodes.entry(inode).or_default();
        known.lookups += 1;
        known.watched = lasting;
        if let Some(directory) = directory
            && !known.parents.contains(&directory)
            && known.parents.len() <= PARENTS_MAX.get()
        {
            known.parents.push(directory);
        }
    }

    /// Counts a FUSE lookup of `inode` that was answered without asking home. `connection` is the FUSE
    /// connection on which the lookup arrived. Returns false, counting nothing, if the kernel has not cached
    /// the inode.
    pub fn count_own(&mut self, inode: u64, connection: usize) -> bool {
        let Some(known) = self.inodes.get_mut(&inode) else {
            return false;
        };
        known.lookups += 1;
        known.own_lookups += 1;
        known.connections.add(connection);
        true
    }

    /// Records that the node has answered the latest [counted](Self::count) lookup of `inode` without asking home.
    pub fn recount_as_own(&mut self, inode: u64) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.own_lookups += 1;
        }
    }

    /// Records a hard link to a cached inode, which the node has answered itself. Returns false if the kernel must not
    /// cache the entry.
    #[must_use]
    pub fn linked(&mut self, (directory, name): (u64, &[u8]), inode: u64, connection: usize) -> bool {
        self.count(inode, Some(directory), self.is_watched(inode));
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.own_lookups += 1;
            known.connections.add(connection);
        }
        self.removed(directory, name);
        self.cache_entry(directory, name, inode)
    }

    /// Records that the kernel will cache `name` in `directory` as `inode`. A `inode` of zero means that
    /// the name does not exist. Returns false if the kernel must not cache the entry.
    #[must_use]
    pub fn cache_entry(&mut self, directory: u64, name: &[u8], inode: u64) -> bool {
        if self.count >= NAMES_MAX.get() || !self.expires && self.is_anchored(directory, name) {
            return false;
        }
        if self
            .covered
            .get(&directory)
            .is_some_and(|names| names.contains(name))
        {
            return false;
        }
        if directory != ROOT_INODE && !self.inodes.contains_key(&directory) {
            return false;
        }
        self.insert_entry(directory, name, inode);
        true
    }

    /// Records that the kernel will look `name` up again, whatever the record says.
    pub fn doubt(&mut self, directory: u64, name: &[u8]) {
        let known = self.directories.get_mut(&directory);
        if let Some(known) = known.filter(|known| known.names.contains_key(name)) {
            known.doubted.insert(name.into());
        }
    }

    /// Like [`cached_entry`](Self::cached_entry), but only for an entry that holds until home invalidates it.
    pub fn lasting_entry(&self, directory: u64, name: &[u8]) -> Option<u64> {
        let known = self.directories.get(&directory)?;
        known
            .names
            .get(name)
            .copied()
            .filter(|_| !known.doubted.contains(name))
    }

    fn insert_entry(&mut self, directory: u64, name: &[u8], inode: u64) {
        let hash = self.name_hasher.hash_one(name);
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.has_other_names |= *known.first_name.get_or_insert(hash) != hash;
        }

        let Directory { names, doubted, .. } = self.directories.entry(directory).or_default();
        doubted.remove(name);
        if names.insert(name.into(), inode).is_none() {
            self.count += 1;
        }
    }

    pub fn is_anchored(&self, directory: u64, name: &[u8]) -> bool {
        self.anchored.contains(&(directory, name.into()))
    }

    /// Returns whether the sandbox has a mount below `directory`.
    pub fn has_anchor_in(&self, directory: u64) -> bool {
        self.anchored.iter().any(|(parent, _)| *parent == directory)
    }

    /// Builds the invalidation for the kernel's cached entry `name` in `directory`. An entry with a mount on
    /// or below it is only marked for revalidation, because dropping the entry would detach the mount.
    fn notice(&self, directory: u64, name: Box<[u8]>) -> Invalidation {
        match self.is_anchored(directory, &name) {
            true => Invalidation::Anchor { directory, name },
            false => Invalidation::Name { directory, name },
        }
    }

    /// Returns the inode ID that the kernel has cached for `name` in `directory`. Zero means that the name is
    /// cached as nonexistent, and `None` that it is not cached.
    pub fn cached_entry(&self, directory: u64, name: &[u8]) -> Option<u64> {
        self.directories.get(&directory)?.names.get(name).copied()
    }

    /// Resolves the directory path `way` from inode `from`, using only the kernel's cached entries. `way`
    /// must be empty or end with a slash. Returns the inode ID, or `None` if a component is `..`, uncached or
    /// nonexistent.
    ///
    /// The result is not checked to be a directory. That is harmless, since the kernel looks up names only in
    /// directories.
    pub fn follow(&self, from: u64, way: &[u8]) -> Option<u64> {
        let mut names = way
            .split(|byte| *byte == b'/')
            .filter(|name| !matches!(*name, b"" | b"."));
        names.try_fold(from, |at, name| match name {
            b".." => None,
            name => self.cached_entry(at, name).filter(|meaning| *meaning != 0),
        })
    }

    /// Returns true if the absolute `path` is the kernel's only cached path to `inode`. Returns false
    /// when in doubt, that is, if any component may have a second cached name.
    pub fn leads_to(&self, path: &[u8], inode: u64) -> bool {
        let Some(names) = path.strip_prefix(b"/") else {
            return false;
        };

        let mut at = ROOT_INODE;
        for name in names.split(|byte| *byte == b'/').filter(|name| !name.is_empty()) {
            let Some(directory) = self.directories.get(&at) else {
                return false;
            };
            let Some(meaning) = directory.names.get(name).copied().filter(|meaning| *meaning != 0) else {
                return false;
            };
            let Some(known) = self.inodes.get(&meaning) else {
                return false;
            };
            let is_only = || {
                directory
                    .names
                    .values()
                    .filter(|other| **other == meaning)
                    .count()
                    == 1
            };
            if known.parents.len() != 1
                || known.has_other_names && (directory.names.len() > NAMES_SEARCHED_MAX.get() || !is_only())
            {
                return false;
            }
            at = meaning;
        }
        at == inode
    }

    /// Returns a parent directory and a name under which the kernel has cached an inode.
    pub fn entry_of(&self, inode: u64) -> Option<(u64, Box<[u8]>)> {
        self.parents(inode).into_iter().find_map(|place| {
            let names = &self.directories.get(&place)?.names;
            let (name, _) = names.iter().find(|(_, meaning)| **meaning == inode)?;
            Some((place, name.clone()))
        })
    }

    /// Records that a guest has removed a name, which the kernel therefore no longer caches.
    pub fn removed(&mut self, directory: u64, name: &[u8]) {
        if let Some(known) = self.directories.get_mut(&directory)
            && known.names.remove(name).is_some()
        {
            known.doubted.remove(name);
            self.count -= 1;
        }
    }

    /// Records a rename by a guest. The kernel's cached entry stays valid under the new name.
    ///
    /// Returns invalidations for the entries that had no record. They are needed if an invalidation is under way,
    /// because that looks for such an entry under its old name.
    pub fn moved(
        &mut self,
        (from, old): (u64, &[u8]),
        (to, new): (u64, &[u8]),
        exchanged: bool,
    ) -> Vec<Invalidation> {
        let moved = self.cached_entry(from, old);
        let replaced = self.cached_entry(to, new);
        let is_doubted =
            self.lasting_entry(from, old) != moved || exchanged && self.lasting_entry(to, new) != replaced;
        self.removed(from, old);
        if self.anchored.remove(&(from, old.into())) {
            self.anchor(to, new);
        }

        let mut unrecorded = Vec::new();
        for (directory, name, inode) in [(to, new, moved)]
            .into_iter()
            .chain(exchanged.then_some((from, old, replaced)))
        {
            let Some(inode) = inode else {
                self.removed(directory, name);
                unrecorded.push(self.notice(directory, name.into()));
                continue;
            };
            // This may exceed `NAMES_MAX`, because the kernel already has the entry.
            self.insert_entry(directory, name, inode);
            if is_doubted {
                self.doubt(directory, name);
            }
            if let Some(known) = self.inodes.get_mut(&inode)
                && !known.parents.contains(&directory)
                && known.parents.len() <= PARENTS_MAX.get()
            {
                known.parents.push(directory);
            }
        }
        unrecorded
    }

    /// Records that an inode has been opened, so that the kernel may cache the given kind of contents.
    pub fn opened(&mut self, inode: u64, contents: Contents) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.contents = contents;
        }
    }

    /// Records whether home watches `inode` for changes (`lasting`). The cached attributes of a watched
    /// inode stay valid until home invalidates them.
    pub fn set_watched(&mut self, inode: u64, lasting: bool) {
        if let Some(known) = self.inodes.get_mut(&inode) {
            known.watched = lasting;
        }
    }

    /// Returns whether the kernel holds a lookup reference to the inode.
    pub fn is_known(&self, inode: u64) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// Returns whether home sends an invalidation when the inode changes.
    pub fn is_watched(&self, inode: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|known| known.watched)
    }

    /// Handles a FUSE `FORGET` by subtracting `lookups` from the lookup count of `inode`.
    pub fn forget(&mut self, inode: u64, lookups: u64) -> Forgotten {
        let Some(known) = self.inodes.get_mut(&inode) else {
            return Forgotten {
                is_gone: false,
                home_lookups: lookups,
            };
        };

        known.lookups = known.lookups.saturating_sub(lookups);
        let own = known.own_lookups.min(lookups);
        known.own_lookups -= own;
        let lookups = lookups - own;
        if known.lookups > 0 {
            return Forgotten {
                is_gone: false,
                home_lookups: lookups,
            };
        }

        let gone = self.inodes.remove(&inode);
        // An evicted inode has no cached names, and an evicted directory has no cached entries.
        for place in gone.into_iter().flat_map(|gone| gone.parents) {
            if let Some(directory) = self.directories.get_mut(&place) {
                let before = directory.names.len();
                if before <= 64 {
                    directory.names.retain(|_, of| *of != inode);
                    directory
                        .doubted
                        .retain(|name| directory.names.contains_key(name));
                }
                self.count -= before - directory.names.len();
            }
        }
        if let Some(directory) = self.directories.remove(&inode) {
            self.count -= directory.names.len();
        }
        Forgotten {
            is_gone: true,
            home_lookups: lookups,
        }
    }

    /// Returns the numbers of cached directory entries and inodes.
    pub fn counts(&self) -> (usize, usize) {
        (self.count, self.inodes.len())
    }

    /// Returns the directories in which the kernel may have an entry for `inode`.
    pub fn parents(&self, inode: u64) -> Vec<u64> {
        match self.inodes.get(&inode) {
            Some(known) if known.parents.len() > PARENTS_MAX.get() => {
                sorted(self.directories.keys().copied())
            }
            Some(known) => known.parents.clone(),
            None => Vec::new(),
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

/// Orders the keys of a hash table, so that the same input always gives the same invalidations.
fn sorted<T: Ord>(keys: impl Iterator<Item = T>) -> Vec<T> {
    let mut keys: Vec<T> = keys.collect();
    keys.sort_unstable();
    keys
}

#[cfg(test)]
mod tests {
    use super::*;

    fn forgotten(is_gone: bool, home_lookups: u64) -> Forgotten {
        Forgotten {
            is_gone,
            home_lookups,
        }
    }

    fn changed(kept: &mut KernelCache, change: Change<'_>) -> Vec<Invalidation> {
        let mut notices = Vec::new();
        kept.changed(change, &mut notices);
        notices
    }

    fn name(directory: u64, name: &[u8]) -> Invalidation {
        Invalidation::Name {
            directory,
            name: name.into(),
        }
    }

    #[test]
    fn uncached_inodes_are_not_invalidated() {
        let mut kept = KernelCache::default();
        assert!(changed(&mut kept, Change::Attributes { inode: 7 }).is_empty());
        let change = Change::Name {
            directory: 7,
            name: b"n",
        };
        assert!(changed(&mut kept, change).is_empty());
        kept.count(7, Some(ROOT_INODE), true);
        kept.opened(7, Contents::Listing);
        // The listing is invalidated whether or not the name is cached.
        let listing = Invalidation::Listing {
            inode: 7,
            parents: vec![ROOT_INODE],
        };
        assert_eq!(changed(&mut kept, change), vec![listing.clone()]);
        assert!(kept.cache_entry(7, b"n", 0));
        assert_eq!(changed(&mut kept, change), [name(7, b"n"), listing]);
        assert_eq!(kept.counts(), (0, 1));
    }

    #[test]
    fn the_name_of_an_open_file_is_dropped_only_when_it_changes() {
        let mut kept = KernelCache::default();
        kept.set_expires();
        kept.count(7, Some(ROOT_INODE), true);
        kept.opened(7, Contents::Pages);
        assert!(kept.cache_entry(ROOT_INODE, b"n", 7) && !kept.has_uncertain_name(7));

        let notices = changed(&mut kept, Change::Everything);
        assert!(matches!(notices[0], Invalidation::Expire { .. }));
        assert!(kept.has_uncertain_name(7) && !kept.leads_to(b"/n", 7));

        let change = Change::Name {
            directory: ROOT_INODE,
            name: b"n",
        };
        assert_eq!(changed(&mut kept, change)[0], name(ROOT_INODE, b"n"));
    }

    #[test]
    fn a_link_that_changes_is_read_again() {
        let mut kept = KernelCache::default();
        for (inode, contents) in [(7, Contents::Pages), (8, Contents::Target)] {
            kept.count(inode, Some(ROOT_INODE), true);
            kept.opened(inode, contents);
        }
        let places = || vec![ROOT_INODE];
        let (file, link) = (Change::Attributes { inode: 7 }, Change::Attributes { inode: 8 });
        assert_eq!(
            changed(&mut kept, file),
            [Invalidation::Attributes {
                inode: 7,
                parents: places()
            }]
        );
        assert_eq!(
            changed(&mut kept, link),
            [Invalidation::Contents {
                inode: 8,
                parents: places()
            }]
        );
    }

    #[test]
    fn mount_points_are_not_invalidated() {
        let mut kept = KernelCache::default();
        kept.count(5, Some(ROOT_INODE), true);
        kept.anchor(ROOT_INODE, b"mnt");
        // Not every kernel can expire an entry without dropping it.
        assert!(!kept.cache_entry(ROOT_INODE, b"mnt", 5));
        kept.set_expires();
        assert!(kept.cache_entry(ROOT_INODE, b"mnt", 5));
        assert_eq!(kept.entry_of(5), Some((ROOT_INODE, (*b"mnt").into())));
        let change = Change::Name {
            directory: ROOT_INODE,
            name: b"mnt",
        };
        let anchor = |name: &[u8]| Invalidation::Anchor {
            directory: ROOT_INODE,
            name: name.into(),
        };
        assert_eq!(changed(&mut kept, change)[0], anchor(b"mnt"));
        // A renamed entry keeps its mounts.
        assert!(kept.cache_entry(ROOT_INODE, b"mnt", 5));
        kept.moved((ROOT_INODE, b"mnt"), (ROOT_INODE, b"other"), false);
        let change = Change::Attributes { inode: ROOT_INODE };
        assert_eq!(changed(&mut kept, change)[0], anchor(b"other"));
        assert_eq!(kept.entry_of(5), None);
    }

    #[test]
    fn possibly_cached_entries_are_invalidated() {
        let mut kept = KernelCache::default();
        assert_eq!(kept.connections(ROOT_INODE), ConnectionSet::ROOT);
        assert_eq!(kept.connections(5), ConnectionSet::ALL);
        kept.count(5, Some(ROOT_INODE), true);
        kept.add_connection(5, 0);
        assert_eq!(kept.connections(5), ConnectionSet::ROOT);
        // A mount point is known on two connections.
        kept.count(5, None, true);
        kept.add_connection(5, 3);
        assert_eq!(kept.forget(5, 1), forgotten(false, 1));
        assert!(kept.connections(5).has(0) && kept.connections(5).has(3) && !kept.connections(5).has(1));
    }

    #[test]
    fn names_live_as_long_as_their_directory() {
        let mut kept = KernelCache::default();
        assert!(!kept.cache_entry(5, b"early", 0));
        kept.count(5, Some(ROOT_INODE), true);
        kept.count(5, Some(ROOT_INODE), true);
        kept.count(6, Some(5), true);
        assert!(kept.cache_entry(5, b"a", 6));
        assert!(kept.cache_entry(5, b"b", 0));
        assert_eq!(kept.forget(5, 1), forgotten(false, 1));
        assert_eq!(kept.counts().0, 2);
        assert_eq!(kept.forget(6, 1), forgotten(true, 1));
        assert_eq!(kept.counts(), (1, 1));
        assert_eq!(kept.forget(5, 1), forgotten(true, 1));
        assert_eq!(kept.counts(), (0, 0));
        assert_eq!(kept.forget(5, 1), forgotten(false, 1));
    }

    #[test]
    fn renamed_entry_is_tracked_at_its_new_location() {
        let mut kept = KernelCache::default();
        for inode in [2, 3] {
            kept.count(inode, Some(ROOT_INODE), true);
        }
        kept.count(9, Some(2), true);
        assert!(kept.cache_entry(2, b"x", 9));
        kept.moved((2, b"x"), (3, b"y"), false);
        assert_eq!(
            (kept.cached_entry(2, b"x"), kept.cached_entry(3, b"y")),
            (None, Some(9))
        );
        kept.count(8, Some(2), true);
        assert!(kept.cache_entry(2, b"z", 8));
        kept.moved((2, b"z"), (3, b"y"), true);
        assert_eq!(
            (kept.cached_entry(2, b"z"), kept.cached_entry(3, b"y")),
            (Some(9), Some(8))
        );
        let notices = changed(&mut kept, Change::Attributes { inode: 9 });
        assert_eq!(
            notices,
            [Invalidation::Attributes {
                inode: 9,
                parents: vec![2, 3]
            }]
        );
    }

    #[test]
    fn full_invalidation_spares_mount_points() {
        let mut kept = KernelCache::default();
        kept.anchor(ROOT_INODE, b"dev");
        assert!(!kept.cache_entry(ROOT_INODE, b"dev", 4));
        kept.count(4, Some(ROOT_INODE), true);
        kept.count(5, Some(ROOT_INODE), true);
        assert!(kept.cache_entry(ROOT_INODE, b"etc", 5));
        let notices = changed(&mut kept, Change::Everything);
        assert!(notices.contains(&name(ROOT_INODE, b"etc")));
        assert!(!notices.contains(&name(ROOT_INODE, b"dev")));
        assert_eq!(notices.len(), 4);
        // The directory's search permission may have changed.
        assert!(kept.cache_entry(5, b"hosts", 0));
        let notices = changed(&mut kept, Change::Attributes { inode: 5 });
        assert_eq!(notices[0], name(5, b"hosts"));
        assert_eq!(kept.counts().0, 0);
    }

    #[test]
    fn changed_file_is_revalidated() {
        let mut kept = KernelCache::default();
        kept.count(5, Some(ROOT_INODE), true);
        let now = |size| {
            let attributes = Attributes {
                size,
                ..Attributes::default()
            };
            vec![FreshAttributes { inode: 5, attributes }]
        };
        let revalidate = |size| {
            let FreshAttributes { inode, attributes } = now(size)[0];
            vec![Invalidation::Revalidate { inode, attributes }]
        };
        let none = Vec::new;
        let around = |before, after| Revalidations { before, after };
        // An attribute change leaves the kernel's cached size valid.
        changed(&mut kept, Change::Attributes { inode: 5 });
        assert_eq!(kept.revalidations(now(1)), around(none(), none()));
        changed(&mut kept, Change::Contents { inode: 5 });
        assert_eq!(kept.revalidations(now(2)), around(none(), revalidate(2)));
        // Home sent no attributes, so the next invalidation must be preceded by a revalidation.
        changed(&mut kept, Change::Contents { inode: 5 });
        assert_eq!(kept.revalidations(Vec::new()), around(none(), none()));
        changed(&mut kept, Change::Attributes { inode: 5 });
        assert_eq!(kept.revalidations(now(3)), around(revalidate(3), revalidate(3)));
        changed(&mut kept, Change::Attributes { inode: 5 });
        assert_eq!(kept.revalidations(now(3)), around(none(), none()));
        // Home counts neither revalidation lookups nor their forgets.
        assert!(kept.count_own(5, 0) && kept.count_own(5, 0) && !kept.count_own(6, 0));
        assert_eq!(kept.forget(5, 1), forgotten(false, 0));
        assert_eq!(kept.forget(5, 2), forgotten(true, 1));
    }
}

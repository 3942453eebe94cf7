//! Records the directory entries that the kernel caches, and those that lead to the sandbox's mounts.

use std::hash::BuildHasher;

use afield_abi::fuse::ROOT_INODE;
use afield_linux::Limit;

use super::{Directory, Invalidation, KernelCache, PARENTS_MAX};

/// Maximum number of directory entries that the kernel may cache. Further names are looked up on every use.
const NAMES_MAX: Limit = Limit::new(1 << 20, 256);

/// Maximum number of cached names to search for a second name of an inode that has had several. If a directory
/// has more, the inode is assumed to have one.
const NAMES_SEARCHED_MAX: Limit = Limit::new(4096, 2);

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

    /// Records that the kernel can mark a directory entry for revalidation without dropping it. Only then may
    /// paths to mount points be cached, since dropping an entry detaches the mounts below it.
    pub fn set_expires(&mut self) {
        self.expires = true;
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
}

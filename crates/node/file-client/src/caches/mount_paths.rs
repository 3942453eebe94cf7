//! The directories and devices that init has looked up in order to mount something.

use afield_abi::fuse::EntryReply;
use afield_fuse_device::tables::HashMap;

type Entries = HashMap<u64, HashMap<Box<[u8]>, EntryReply>>;

#[derive(Debug, Default)]
pub struct MountPaths {
    seen: Entries,
    /// The entries that lead to one of the node's own directories.
    pinned: Entries,
}

impl MountPaths {
    pub fn learn(&mut self, directory: u64, name: &[u8], entry: &EntryReply) {
        if entry.inode != 0
            && matches!(
                entry.attributes.mode & libc::S_IFMT,
                libc::S_IFDIR | libc::S_IFCHR
            )
        {
            self.seen
                .entry(directory)
                .or_default()
                .insert(name.into(), *entry);
        }
    }

    /// Returns the entry's inode, or `None` if home has not provided it.
    pub fn pin(&mut self, directory: u64, name: &[u8]) -> Option<u64> {
        let entry = *self.seen.get(&directory)?.get(name)?;
        self.pinned
            .entry(directory)
            .or_default()
            .insert(name.into(), entry);
        Some(entry.inode)
    }

    /// Forgets an entry, pinned or not, until init looks it up again.
    pub fn forget(&mut self, directory: u64, name: &[u8]) {
        for entries in [&mut self.seen, &mut self.pinned] {
            let Some(names) = entries.get_mut(&directory) else {
                continue;
            };
            names.remove(name);
            if names.is_empty() {
                entries.remove(&directory);
            }
        }
    }

    /// Lists the pinned entries, each with its directory, name and inode.
    pub fn all_pinned(&self) -> impl Iterator<Item = (u64, &[u8], u64)> {
        self.pinned.iter().flat_map(|(directory, names)| {
            names
                .iter()
                .map(|(name, entry)| (*directory, &**name, entry.inode))
        })
    }

    pub fn has_pinned(&self, directory: u64) -> bool {
        self.pinned.contains_key(&directory)
    }

    pub fn pinned(&self, directory: u64, name: &[u8]) -> Option<EntryReply> {
        self.pinned.get(&directory)?.get(name).copied()
    }
}

//! Caches the directory entries that lead to the sandbox's mount points in `/proc` and `/sys`.
//!
//! Home cannot watch those file systems, so it lets the kernel cache none of their entries. A guest would then
//! wait for each component of `/proc/meminfo` or `/sys/devices/system/cpu/online`, although the node provides
//! the file. These entries change only with home's mount table, and home then invalidates everything.
//!
//! The node answers the lookups itself, because kernels before Linux 6.2 cannot cache a path to a mount point.
//! The attributes in its replies are uncacheable, so `stat` still asks home.

use afield_abi::fuse::{EntryReply, ROOT_INODE};
use afield_fuse_device::tables::HashMap;

use crate::inodes::Cause;

/// The cached entries by directory. A directory other than the root is present if it is such an entry itself,
/// and every user may search it.
#[derive(Debug, Default)]
pub struct FixedEntries(HashMap<u64, HashMap<Box<[u8]>, EntryReply>>);

impl FixedEntries {
    /// Caches home's reply to a lookup, and returns true, if it qualifies. `is_anchored` tells whether the
    /// sandbox has a mount point at or below the entry.
    pub fn learn(
        &mut self,
        (directory, name): (u64, &[u8]),
        entry: &EntryReply,
        is_anchored: impl FnOnce() -> bool,
    ) -> bool {
        let kind = entry.attributes.mode & libc::S_IFMT;
        let is_fixed = match directory {
            ROOT_INODE => matches!(name, b"proc" | b"sys"),
            _ => self.0.contains_key(&directory) && is_anchored(),
        };
        if !is_fixed || entry.inode == 0 || !matches!(kind, libc::S_IFDIR | libc::S_IFREG) {
            return false;
        }

        self.0.entry(directory).or_default().insert(name.into(), *entry);
        if kind == libc::S_IFDIR && entry.attributes.mode & 0o111 == 0o111 {
            self.0.entry(entry.inode).or_default();
        } else {
            self.0.remove(&entry.inode);
        }
        true
    }

    pub fn get(&self, directory: u64, name: &[u8]) -> Option<EntryReply> {
        self.0.get(&directory)?.get(name).copied()
    }

    /// Drops the entries of the directory `inode` that `cause` makes stale.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn changed(&mut self, inode: u64, cause: Cause<'_>) {
        use Cause::*;
        match cause {
            Entry(name) | ForeignEntry(name) => _ = self.0.get_mut(&inode).map(|it| it.remove(name)),
            Linked | Unlinked | Written(_) | Modified | SetAttributes | SetXattr | Foreign => {
                self.0.get_mut(&inode).into_iter().for_each(HashMap::clear);
            }
            Everything => self.0.values_mut().for_each(HashMap::clear),
            Forgotten => _ = self.0.remove(&inode),
            Unknown | Failed => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn learn(fixed: &mut FixedEntries, place: (u64, &str), inode: u64, mode: u32, is_anchored: bool) -> bool {
        let mut entry = EntryReply {
            inode,
            ..EntryReply::default()
        };
        entry.attributes.mode = libc::S_IFDIR | mode;
        fixed.learn((place.0, place.1.as_bytes()), &entry, || is_anchored)
    }

    #[test]
    fn only_searchable_paths_to_mount_points_are_cached() {
        let fixed = &mut FixedEntries::default();
        assert!(!learn(fixed, (ROOT_INODE, "home"), 2, 0o755, true));
        assert!(!learn(fixed, (2, "user"), 3, 0o755, true));
        assert!(learn(fixed, (ROOT_INODE, "sys"), 4, 0o555, true));
        assert!(!learn(fixed, (4, "class"), 5, 0o755, false));
        assert!(learn(fixed, (4, "debug"), 6, 0o700, true));
        assert!(!learn(fixed, (6, "tracing"), 7, 0o755, true));

        assert_eq!(fixed.get(4, b"debug").map(|entry| entry.inode), Some(6));
        fixed.changed(0, Cause::Everything);
        assert!(fixed.get(4, b"debug").is_none());
        assert!(learn(fixed, (4, "debug"), 6, 0o700, true));
    }
}

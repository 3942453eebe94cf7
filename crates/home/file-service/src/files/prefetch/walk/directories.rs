//! Remembers the shape of the tree, and which of its listings a node has.
//!
//! The record only guides predictions. It misses the node's own changes, and the listings that the node drops.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use afield_abi::fuse::Entries as Listing;

use crate::files::prefetch::order::Entries;

/// Maximum number of names of subdirectories, and of changed inodes. At this limit, all are forgotten.
const RECORDS_MAX: usize = 1 << 17;

/// The parts of a directory that the node has been sent since its last change.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Sent {
    #[default]
    Nothing,
    /// The listing lacks the attributes of some files, usually because they have just changed.
    Part,
    All,
}

#[derive(Debug, Default)]
struct Directory {
    sent: Sent,
    /// The names of all subdirectories, unless they have yet to be read.
    subdirectories: Option<Arc<Entries>>,
    /// The inode IDs of some of them.
    inodes: HashMap<Box<[u8]>, u64>,
}

#[derive(Debug, Default)]
pub(super) struct Directories {
    by_inode: HashMap<u64, Directory>,
    /// An upper bound on the number of directories and names in `by_inode`.
    count: usize,
    /// The inodes whose attributes the node has had to drop. No listing restores those of an entry that its kernel has kept.
    changed: HashSet<u64>,
}

impl Directories {
    /// Returns the record of `directory`, which may then grow by `names`.
    fn entry(&mut self, directory: u64, names: usize) -> &mut Directory {
        if self.count >= RECORDS_MAX {
            let size = |it: &Directory| {
                1 + it.inodes.len() + it.subdirectories.as_ref().map_or(0, |all| all.count())
            };
            self.count = self.by_inode.values().map(size).sum();
            if self.count >= RECORDS_MAX / 4 * 3 {
                (self.by_inode, self.count) = Default::default();
            }
        }
        self.count += 1 + names;
        self.by_inode.entry(directory).or_default()
    }

    /// Records the subdirectories in a listing of `directory`, and returns them. If `has_attributes`, the listing has the format
    /// of `READDIRPLUS`, and is being sent.
    pub(super) fn learn(&mut self, directory: u64, listing: &[u8], has_attributes: bool) -> Arc<Entries> {
        let (mut names, mut inodes, mut sent) = (Vec::new(), HashMap::new(), Sent::All);
        for listed in Listing::new(listing, has_attributes).filter(|it| !matches!(it.name, b"." | b"..")) {
            let (entry, kind) = (listed.record.entry, listed.record.directory.kind);
            if kind == u32::from(libc::DT_DIR) || entry.attributes.mode & libc::S_IFMT == libc::S_IFDIR {
                names.push(Box::<[u8]>::from(listed.name));
                inodes.extend((entry.inode != 0).then(|| (Box::<[u8]>::from(listed.name), entry.inode)));
            } else if kind == u32::from(libc::DT_REG) && entry.inode == 0 {
                sent = Sent::Part;
            }
        }

        let record = self.entry(directory, names.len() + inodes.len());
        record.inodes.extend(inodes);
        if has_attributes {
            record.sent = sent;
        }
        Arc::clone(
            record
                .subdirectories
                .insert(Arc::new(Entries::new((0..).zip(names)))),
        )
    }

    pub(super) fn set_inode(&mut self, directory: u64, name: &[u8], inode: u64) {
        self.entry(directory, 1).inodes.insert(name.into(), inode);
    }

    pub(super) fn inode(&self, directory: u64, name: &[u8]) -> Option<u64> {
        self.by_inode.get(&directory)?.inodes.get(name).copied()
    }

    pub(super) fn subdirectories(&self, directory: u64) -> Option<Arc<Entries>> {
        self.by_inode.get(&directory)?.subdirectories.clone()
    }

    pub(super) fn sent(&self, directory: u64) -> Sent {
        self.by_inode
            .get(&directory)
            .map_or(Sent::Nothing, |record| record.sent)
    }

    /// Records a change to the entry `name` of `directory`, or without a name, to the attributes of one of its files.
    pub(super) fn outdate(&mut self, directory: u64, name: Option<&[u8]>) {
        let Some(record) = self.by_inode.get_mut(&directory) else {
            return;
        };
        record.sent = Sent::Nothing;
        if let Some(name) = name {
            record.inodes.remove(name);
            record.subdirectories = None;
        }
    }

    pub(super) fn set_changed(&mut self, inode: u64) {
        if self.changed.len() >= RECORDS_MAX {
            self.changed.clear();
        }
        self.changed.insert(inode);
    }

    /// Returns whether the node has had to drop the attributes of `inode` since the last call.
    pub(super) fn take_changed(&mut self, inode: u64) -> bool {
        self.changed.remove(&inode)
    }

    pub(super) fn has_changed_inodes(&self) -> bool {
        !self.changed.is_empty()
    }
}

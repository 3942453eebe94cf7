//! Determines what a guest's request modifies, in order to invalidate prefetched replies and cached
//! attributes.

use afield_abi::fuse::{
    AllocateRequest, CopyRangeRequest, LinkRequest, Opcode, OpenRequest, SetAttributesRequest, WriteRequest,
    set_flag, write_flag,
};
use afield_linux::Errno;

use super::attributes::AttributeCache;
use super::effects::ReplyEffect;
use super::prefetch::{HomeResource, PrefetchCache};
use crate::request::Request;
use afield_fuse_device::kernel_cache::KernelCache;

/// The effect of a request on the data that guests have written earlier.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum DataChange {
    /// None, apart from the request's own data at its offset.
    #[default]
    None,
    /// The file gets this size.
    Size(u64),
    Unknown,
}

impl DataChange {
    fn of(request: &Request<'_>) -> Result<Self, Errno> {
        let unless = |is_harmless| if is_harmless { Self::None } else { Self::Unknown };
        Ok(match request.opcode {
            Opcode::SetAttributes => match request.record()? {
                SetAttributesRequest { valid, size, .. } if valid & set_flag::SIZE != 0 => Self::Size(size),
                _ => Self::None,
            },
            Opcode::Allocate => {
                unless(request.record::<AllocateRequest>()?.mode as i32 & !libc::FALLOC_FL_KEEP_SIZE == 0)
            }
            Opcode::Open => unless(request.record::<OpenRequest>()?.flags as i32 & libc::O_TRUNC == 0),
            Opcode::Write => unless(request.record::<WriteRequest>()?.flags as i32 & libc::O_APPEND == 0),
            opcode => unless(!matches!(
                opcode,
                Opcode::Ioctl | Opcode::CopyRange | Opcode::CopyRange64
            )),
        })
    }
}

/// The names and inodes that a request modifies.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Modifications {
    /// The directory entries that a FUSE request modifies, each as directory inode and file name.
    names: Vec<(u64, Box<[u8]>)>,
    /// The inodes whose attributes change because the FUSE request links, unlinks or renames them.
    inodes: Vec<u64>,
    /// The inodes that the FUSE request modifies directly, such as the target of a `WRITE` or `SETATTR`. The
    /// guest may continue before home has executed such a request.
    own: Vec<u64>,
    /// If the FUSE request is a write at a known file offset, the file's inode and the offset at which the
    /// write ends.
    written: Option<(u64, u64)>,
    /// The effect on the data of the inodes in `own`.
    data: DataChange,
    is_link: bool,
    /// True if the node cannot tell which inodes the FUSE request modifies. All inodes must be treated as
    /// modified.
    all: bool,
}

impl Modifications {
    /// Determines which names and inodes a FUSE request modifies. `means` is the effect that its reply will
    /// have on the caches.
    pub fn by(request: &Request<'_>, means: &ReplyEffect, kept: &KernelCache) -> Self {
        let inode = request.header.inode;
        let mut touched = Self {
            data: DataChange::of(request).unwrap_or(DataChange::Unknown),
            ..Self::default()
        };

        match (request.opcode, means) {
            (
                Opcode::SetAttributes
                | Opcode::SetExtended
                | Opcode::RemoveExtended
                | Opcode::Allocate
                | Opcode::Ioctl,
                _,
            ) => touched.own.push(inode),
            (Opcode::Write, _) => {
                touched.own.push(inode);
                if let Ok(write) = request.record::<WriteRequest>()
                    && write.flags & libc::O_APPEND as u32 == 0
                    && let Some(end) = write.offset.checked_add(u64::from(write.size))
                {
                    // Writeback never extends a file: home truncates it at the end of the file.
                    let extends = write.write_flags & write_flag::CACHE == 0;
                    touched.written = Some((inode, if extends { end } else { 0 }));
                }
            }
            (Opcode::CopyRange | Opcode::CopyRange64, _) => match request.record::<CopyRangeRequest>() {
                Ok(record) => touched.own.push(record.inode_out),
                Err(_) => touched.all = true,
            },
            (Opcode::Open, _) => {
                let flags = request
                    .record::<OpenRequest>()
                    .map_or(u32::MAX, |open| open.flags);
                if flags & (libc::O_ACCMODE | libc::O_TRUNC) as u32 != libc::O_RDONLY as u32 {
                    touched.own.push(inode);
                }
            }
            (
                Opcode::Create
                | Opcode::MakeNode
                | Opcode::MakeDirectory
                | Opcode::SymbolicLink
                | Opcode::Link,
                ReplyEffect::Entry(Some(name)),
            ) => {
                touched.name(inode, name, kept, false);
                if let (Opcode::Link, Ok(LinkRequest { old_inode })) = (request.opcode, request.record()) {
                    touched.inodes.push(old_inode);
                    touched.is_link = true;
                }
            }
            (Opcode::Unlink | Opcode::RemoveDirectory, ReplyEffect::Removed(name)) => {
                touched.name(inode, name, kept, true);
            }
            (Opcode::Rename | Opcode::Rename2, ReplyEffect::Moved { old, to, new, .. }) => {
                touched.name(inode, old, kept, true);
                touched.name(*to, new, kept, true);
            }
            (opcode, _) if opcode.changes_names() => touched.all = true,
            _ => {}
        }
        touched
    }

    /// Returns the modifications made by a FUSE `SETATTR`, which affects only `inode`.
    pub fn set(inode: u64) -> Self {
        Self {
            own: vec![inode],
            ..Self::default()
        }
    }

    /// Returns the modifications made by a write that is known to end at the offset `end`.
    pub fn write(inode: u64, end: u64) -> Self {
        Self {
            written: Some((inode, end)),
            ..Self::set(inode)
        }
    }

    /// Returns whether the request is a write at a known offset.
    pub fn is_placed(&self) -> bool {
        self.written.is_some()
    }

    /// Records that a FUSE request modifies the entry `name` in `directory`. If the node has the entry
    /// cached, its inode is recorded too.
    ///
    /// Set `changes` if the request also modifies that inode, as `unlink` does. If `changes` is set and the
    /// inode is unknown, all inodes are marked as modified.
    fn name(&mut self, directory: u64, name: &[u8], kept: &KernelCache, changes: bool) {
        self.names.push((directory, name.into()));
        match kept.cached_entry(directory, name) {
            Some(0) => {}
            Some(inode) => self.inodes.push(inode),
            None => self.all |= changes,
        }
    }

    /// Returns whether the FUSE request modifies any inode or directory entry.
    pub fn modifies_anything(&self) -> bool {
        self.all || self.data != DataChange::None || self.inodes().next().is_some()
    }

    /// Returns all inodes whose attributes the FUSE request is known to change, including parent directories.
    pub fn inodes(&self) -> impl Iterator<Item = u64> {
        let directories = self.names.iter().map(|(directory, _)| directory);
        directories.copied().chain(self.targets())
    }

    /// Returns the directory entries that the FUSE request modifies. Each is a directory inode and a file
    /// name.
    pub fn names(&self) -> &[(u64, Box<[u8]>)] {
        &self.names
    }

    /// Returns the inodes that the FUSE request modifies. A directory that only gains or loses an entry is
    /// not included.
    pub fn targets(&self) -> impl Iterator<Item = u64> {
        self.inodes.iter().chain(&self.own).copied()
    }

    /// Returns the effect on the data of `inode`. Linking, renaming and unlinking have none.
    pub fn data_change(&self, inode: u64) -> DataChange {
        if self.own.contains(&inode) {
            self.data
        } else {
            DataChange::None
        }
    }

    /// Returns whether the request only gives a file another name.
    pub fn is_link(&self) -> bool {
        self.is_link
    }

    /// Returns true if the node cannot tell which inodes the FUSE request modifies. All inodes must be
    /// treated as modified.
    pub fn is_all(&self) -> bool {
        self.all
    }

    /// Drops the prefetched replies and cached attributes of the files that this FUSE request modifies.
    /// Returns the inode references and file handles to release at home. Call both before the request is sent
    /// and when home replies.
    pub fn invalidate(&self, early: &mut PrefetchCache, settled: &mut AttributeCache) -> Vec<HomeResource> {
        for inode in self.inodes() {
            match self.written {
                Some((written, end)) if written == inode => settled.written(inode, end),
                _ => settled.forget(inode),
            }
        }
        if self.all {
            settled.forget_all();
            return early.invalidate_all();
        }

        let mut back = Vec::new();
        for (directory, name) in &self.names {
            back.extend(early.invalidate_name(*directory, name));
        }
        for inode in &self.inodes {
            back.extend(early.invalidate(*inode));
        }
        for inode in &self.own {
            back.extend(early.mark_modified(*inode));
        }
        back
    }
}

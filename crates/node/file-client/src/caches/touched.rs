//! Determines what a guest's request modifies, and so which cached state it makes stale.

use afield_abi::fuse::{
    AllocateRequest, CopyRangeRequest, LinkRequest, Opcode, OpenRequest, SetAttributesRequest, WriteRequest,
    set_flag, write_flag,
};
use afield_linux::Errno;

use super::effects::ReplyEffect;
use crate::inodes::Cause;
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

/// The names and inodes that a request modifies.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Modifications {
    /// The directory entries that a FUSE request modifies, each as directory inode and file name.
    names: Vec<(u64, Box<[u8]>)>,
    /// The inodes that it modifies, links, unlinks or renames.
    targets: Vec<(u64, Cause<'static>)>,
    /// The effect on their data. Linking, renaming and unlinking have none.
    pub data: DataChange,
    /// True if the node cannot tell which inodes the FUSE request modifies. All inodes must be treated as
    /// modified.
    all: bool,
}

impl Modifications {
    /// Determines which names and inodes a FUSE request modifies. `means` is the effect that its reply will
    /// have on the caches.
    pub fn by(request: &Request<'_>, means: &ReplyEffect, kept: &KernelCache) -> Self {
        let (inode, mut touched) = (request.header.inode, Self::default());
        match means {
            _ if !request.opcode.changes_names() => match Self::of_inode(request) {
                Ok(modifications) => return modifications,
                Err(_) => touched.all = true,
            },
            ReplyEffect::Entry(Some(name)) => {
                touched.name(inode, name, kept, false);
                if let (Opcode::Link, Ok(LinkRequest { old_inode })) = (request.opcode, request.record()) {
                    touched.targets.push((old_inode, Cause::Linked));
                }
            }
            ReplyEffect::Removed(name) => touched.name(inode, name, kept, true),
            ReplyEffect::Moved { old, to, new, .. } => {
                touched.name(inode, old, kept, true);
                touched.name(*to, new, kept, true);
            }
            _ => touched.all = true,
        }
        touched
    }

    /// Like [`by`](Self::by), for a request that changes no name.
    fn of_inode(request: &Request<'_>) -> Result<Self, Errno> {
        let unless = |is_harmless| {
            if is_harmless {
                DataChange::None
            } else {
                DataChange::Unknown
            }
        };
        let mut inode = request.header.inode;
        let (cause, data) = match request.opcode {
            Opcode::SetAttributes => match request.record()? {
                SetAttributesRequest { valid, size, .. } if valid & set_flag::SIZE != 0 => {
                    (Cause::SetAttributes, DataChange::Size(size))
                }
                _ => (Cause::SetAttributes, DataChange::None),
            },
            Opcode::SetExtended | Opcode::RemoveExtended => (Cause::SetXattr, DataChange::None),
            Opcode::Allocate => {
                let mode = request.record::<AllocateRequest>()?.mode as i32;
                (Cause::Modified, unless(mode & !libc::FALLOC_FL_KEEP_SIZE == 0))
            }
            Opcode::Ioctl => (Cause::Modified, DataChange::Unknown),
            Opcode::Write => {
                let write: WriteRequest = request.record()?;
                let is_placed = write.flags as i32 & libc::O_APPEND == 0;
                match write.offset.checked_add(write.size.into()).filter(|_| is_placed) {
                    // Writeback never extends a file: home truncates it at the end of the file.
                    Some(_) if write.write_flags & write_flag::CACHE != 0 => {
                        (Cause::Written(0), DataChange::None)
                    }
                    end => (end.map_or(Cause::Modified, Cause::Written), unless(is_placed)),
                }
            }
            Opcode::CopyRange | Opcode::CopyRange64 => {
                inode = request.record::<CopyRangeRequest>()?.inode_out;
                (Cause::Modified, DataChange::Unknown)
            }
            Opcode::Open => match request.record::<OpenRequest>()?.flags as i32 {
                flags if flags & (libc::O_ACCMODE | libc::O_TRUNC) == libc::O_RDONLY => {
                    return Ok(Self::default());
                }
                flags => (Cause::Modified, unless(flags & libc::O_TRUNC == 0)),
            },
            _ => return Ok(Self::default()),
        };
        Ok(Self {
            data,
            ..Self::one(inode, cause)
        })
    }

    /// Returns the modifications of a request that affects only `inode`, and leaves its other data.
    pub fn one(inode: u64, cause: Cause<'static>) -> Self {
        Self {
            targets: vec![(inode, cause)],
            ..Self::default()
        }
    }

    /// Returns whether the request is a write at a known offset.
    pub fn is_placed(&self) -> bool {
        matches!(self.targets[..], [(_, Cause::Written(_))])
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
            Some(inode) => self.targets.push((inode, Cause::Unlinked)),
            None => self.all |= changes,
        }
    }

    /// Returns whether the FUSE request modifies any inode or directory entry.
    pub fn modifies_anything(&self) -> bool {
        self.all || self.inodes().next().is_some()
    }

    /// Returns all inodes whose attributes the FUSE request is known to change, including parent directories.
    pub fn inodes(&self) -> impl Iterator<Item = u64> {
        self.causes().map(|(inode, _)| inode)
    }

    /// Returns the directory entries that the FUSE request modifies. Each is a directory inode and a file
    /// name.
    pub fn names(&self) -> &[(u64, Box<[u8]>)] {
        &self.names
    }

    /// Returns the inodes that the FUSE request modifies. A directory that only gains or loses an entry is
    /// not included.
    pub fn targets(&self) -> impl Iterator<Item = u64> {
        self.targets.iter().map(|(inode, _)| *inode)
    }

    /// Returns true if the node cannot tell which inodes the FUSE request modifies. All inodes must be
    /// treated as modified.
    pub fn is_all(&self) -> bool {
        self.all
    }

    /// Returns each of those [inodes](Self::inodes) with what happens to it.
    pub fn causes(&self) -> impl Iterator<Item = (u64, Cause<'_>)> {
        let entries = self
            .names
            .iter()
            .map(|(directory, name)| (*directory, Cause::Entry(name)));
        entries.chain(self.targets.iter().map(|(inode, cause)| (*inode, *cause)))
    }
}

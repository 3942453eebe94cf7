//! Determines how home's FUSE replies affect the node's caches. Also records which directory entries and
//! attributes the kernel may have cached from those replies.

use afield_abi::fuse::{
    Attributes, CreateRequest, EntryReply, LinkRequest, MakeDirectoryRequest, MakeNodeRequest, Opcode,
    Rename2Request, RenameRequest, SetAttributesRequest, SetExtendedRequest, set_flag,
};

use afield_fuse_device::RESERVED_BITS;
use afield_fuse_device::kernel_cache::{Contents, KernelCache};
use afield_link::invalidation::FOREVER_SECONDS;

use crate::attribute_changes;
use crate::inodes::answers::InodeQuery;
use crate::request::{Request, is_special};

/// How home's reply to a FUSE request affects the node's file caches.
#[derive(Debug)]
pub enum ReplyEffect {
    Nothing,
    /// Home's FUSE reply describes a file that was looked up or created. The field is the file's name, or
    /// `None` for an `O_TMPFILE` file.
    Entry(Option<Box<[u8]>>),
    /// Home's FUSE reply answers an `unlink` or `rmdir`. The field is the name being removed.
    Removed(Box<[u8]>),
    Moved {
        old: Box<[u8]>,
        to: u64,
        new: Box<[u8]>,
        exchanged: bool,
    },
    Link,
    Listing,
    Attributes,
    Statx,
    Opened(Contents),
    /// The FUSE request may have changed the inode's permissions. `sets_owner` is true if it sets the inode's
    /// uid or gid.
    Permissions {
        sets_owner: bool,
    },
    /// Home's FUSE reply answers an access check or extended attribute lookup.
    ///
    /// The second field is the [generation](crate::inodes::Inodes::generation) at which the request was sent.
    Answer(InodeQuery, u64),
}

impl ReplyEffect {
    /// Returns whether the reply is the entry `name`.
    pub fn is_entry(&self, name: &[u8]) -> bool {
        matches!(self, Self::Entry(Some(own)) if **own == *name)
    }
}

pub fn reply_effect(request: &Request<'_>) -> ReplyEffect {
    parse_effect(request).unwrap_or(ReplyEffect::Nothing)
}

fn parse_effect(request: &Request<'_>) -> Option<ReplyEffect> {
    let names = |record: usize| Some(request.body().get(record..)?.split(|byte| *byte == 0));
    let entry =
        |record: usize| ReplyEffect::Entry(names(record).and_then(|mut it| it.next()).map(Into::into));
    let moved = |record: usize, to: u64, exchanged: bool| {
        let mut names = names(record)?;
        Some(ReplyEffect::Moved {
            old: names.next()?.into(),
            to,
            new: names.next()?.into(),
            exchanged,
        })
    };
    let xattr = |record: usize| {
        let is_acl = names(record)?.next()?.starts_with(b"system.");
        is_acl.then_some(ReplyEffect::Permissions { sets_owner: false })
    };

    Some(match request.opcode {
        Opcode::Lookup | Opcode::SymbolicLink => entry(0),
        Opcode::MakeNode => entry(size_of::<MakeNodeRequest>()),
        Opcode::MakeDirectory => entry(size_of::<MakeDirectoryRequest>()),
        Opcode::Link => entry(size_of::<LinkRequest>()),
        Opcode::Create => entry(size_of::<CreateRequest>()),
        Opcode::TemporaryFile => ReplyEffect::Entry(None),
        Opcode::Unlink | Opcode::RemoveDirectory => ReplyEffect::Removed(request.name().ok()?.into()),
        Opcode::Rename => {
            let record: RenameRequest = request.record().ok()?;
            moved(size_of_val(&record), record.new_directory, false)?
        }
        Opcode::Rename2 => {
            let record: Rename2Request = request.record().ok()?;
            let exchanged = record.flags & libc::RENAME_EXCHANGE != 0;
            moved(size_of_val(&record), record.new_directory, exchanged)?
        }
        Opcode::ReadLink => ReplyEffect::Link,
        Opcode::ReadDirectoryPlus => ReplyEffect::Listing,
        Opcode::GetAttributes => ReplyEffect::Attributes,
        Opcode::Statx => ReplyEffect::Statx,
        Opcode::Open => ReplyEffect::Opened(Contents::Pages),
        Opcode::OpenDirectory => ReplyEffect::Opened(Contents::Listing),
        Opcode::SetAttributes => match request.record::<SetAttributesRequest>() {
            Ok(record) if record.valid & (set_flag::MODE | set_flag::UID | set_flag::GID) != 0 => {
                ReplyEffect::Permissions {
                    sets_owner: attribute_changes::sets_owner(&record),
                }
            }
            _ => ReplyEffect::Attributes,
        },
        Opcode::SetExtended => xattr(size_of::<SetExtendedRequest>())?,
        Opcode::RemoveExtended => xattr(0)?,
        _ => ReplyEffect::Nothing,
    })
}

/// Records that the kernel may cache a directory entry from a FUSE reply.
///
/// `passing` is true if an earlier cache invalidation is still in progress. In that case, `entry` is marked
/// uncacheable instead.
pub fn note_entry(
    kept: &mut KernelCache,
    directory: u64,
    name: Option<&[u8]>,
    entry: &mut EntryReply,
    passing: bool,
) {
    if entry.inode & RESERVED_BITS != 0 {
        name.into_iter().for_each(|name| kept.doubt(directory, name));
        return;
    }

    let Attributes { mode, .. } = entry.attributes;
    // If it cached FIFOs and devices, the kernel would open them itself.
    let special = entry.inode != 0 && is_special(mode);
    if passing || special {
        (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
        (entry.attributes_valid, entry.attributes_valid_nanoseconds) = (0, 0);
    }

    if entry.inode != 0 {
        kept.count(entry.inode, Some(directory), entry.attributes_valid > 0);
    }
    let named = name.filter(|name| !matches!(*name, b"." | b".."));
    if (entry.entry_valid, entry.entry_valid_nanoseconds) != (0, 0)
        && !named.is_some_and(|name| kept.cache_entry(directory, name, entry.inode))
    {
        (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
    }
    if let Some(name) = named.filter(|_| entry.entry_valid != FOREVER_SECONDS) {
        kept.doubt(directory, name);
    }
}

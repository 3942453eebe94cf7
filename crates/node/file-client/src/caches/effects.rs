//! Determines how home's FUSE replies affect the node's caches. Also records which directory entries and
//! attributes the kernel may have cached from those replies.

use afield_abi::fuse::{
    ATTRIBUTES_ATIME_STABLE, Attributes, CreateRequest, EntryReply, LinkRequest, MakeDirectoryRequest,
    MakeNodeRequest, Opcode, Rename2Request, RenameRequest, SetAttributesRequest, SetExtendedRequest,
    set_flag,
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

pub fn reply_effect(request: &Request<'_>) -> ReplyEffect {
    let after = |record: usize| {
        let name = request
            .body()
            .get(record..)
            .and_then(|rest| rest.strip_suffix(&[0]));
        ReplyEffect::Entry(name.map(Into::into))
    };
    let moved = |record: usize, to: u64, exchanged: bool| {
        let mut names = request
            .body()
            .get(record..)
            .unwrap_or_default()
            .split(|byte| *byte == 0);
        match (names.next(), names.next()) {
            (Some(old), Some(new)) => ReplyEffect::Moved {
                old: old.into(),
                to,
                new: new.into(),
                exchanged,
            },
            _ => ReplyEffect::Nothing,
        }
    };

    match request.opcode {
        Opcode::Lookup => after(0),
        Opcode::MakeNode => after(size_of::<MakeNodeRequest>()),
        Opcode::MakeDirectory => after(size_of::<MakeDirectoryRequest>()),
        Opcode::Link => after(size_of::<LinkRequest>()),
        Opcode::Create => after(size_of::<CreateRequest>()),
        Opcode::SymbolicLink => {
            let name = request.body().split(|byte| *byte == 0).next();
            ReplyEffect::Entry(name.map(Into::into))
        }
        Opcode::TemporaryFile => ReplyEffect::Entry(None),
        Opcode::Unlink | Opcode::RemoveDirectory => match request.name() {
            Ok(name) => ReplyEffect::Removed(name.into()),
            Err(_) => ReplyEffect::Nothing,
        },
        Opcode::Rename => match request.record::<RenameRequest>() {
            Ok(record) => moved(size_of::<RenameRequest>(), record.new_directory, false),
            Err(_) => ReplyEffect::Nothing,
        },
        Opcode::Rename2 => match request.record::<Rename2Request>() {
            Ok(record) => moved(
                size_of::<Rename2Request>(),
                record.new_directory,
                record.flags & libc::RENAME_EXCHANGE != 0,
            ),
            Err(_) => ReplyEffect::Nothing,
        },
        Opcode::ReadLink => ReplyEffect::Link,
        Opcode::ReadDirectoryPlus => ReplyEffect::Listing,
        Opcode::GetAttributes => ReplyEffect::Attributes,
        Opcode::Statx => ReplyEffect::Statx,
        Opcode::Open => ReplyEffect::Opened(Contents::Pages),
        Opcode::OpenDirectory => ReplyEffect::Opened(Contents::Listing),
        Opcode::SetAttributes => {
            let rights = set_flag::MODE | set_flag::UID | set_flag::GID;
            match request.record::<SetAttributesRequest>() {
                Ok(record) if record.valid & rights != 0 => ReplyEffect::Permissions {
                    sets_owner: attribute_changes::sets_owner(&record),
                },
                _ => ReplyEffect::Attributes,
            }
        }
        Opcode::SetExtended | Opcode::RemoveExtended => {
            let record = match request.opcode {
                Opcode::SetExtended => size_of::<SetExtendedRequest>(),
                _ => 0,
            };
            let name = request.body().get(record..).unwrap_or_default();
            match name.starts_with(b"system.") {
                true => ReplyEffect::Permissions { sets_owner: false },
                false => ReplyEffect::Nothing,
            }
        }
        _ => ReplyEffect::Nothing,
    }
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
    entry.attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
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

//! Classifies requests by their effect on the caches, and records what their replies let the kernel cache.

use afield_abi::fuse::{
    ATTRIBUTES_SETTLED, Attributes, CreateRequest, DirectoryEntryPlus, EntryReply, LinkRequest,
    MakeDirectoryRequest, MakeNodeRequest, Opcode, Rename2Request, RenameRequest, SetAttributesRequest,
    SetExtendedRequest, entry_bytes, set_flag,
};
use zerocopy::{FromBytes, IntoBytes};

use super::async_setattr;
use super::kernel_cache::{Contents, Kept};
use super::opens::Way;
use super::query_cache::{Asked, Question};
use super::state::State;
use crate::fs::{OWN, Request, dev};

/// The effect that the reply to a request has on the caches.
#[derive(Debug)]
pub(super) enum Means {
    Nothing,
    /// The reply carries an inode with the given name, if it has a name.
    Entry(Option<Box<[u8]>>),
    /// The given name has been removed.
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
    /// The inode's permissions may have changed; `given` is set if the request sets its owner or group.
    Rights {
        given: bool,
    },
    /// The reply answers the given cacheable query.
    Answer(Question, Asked),
    /// Home has closed an open file at the session's own request.
    Closed,
    /// The reply says whether home has suspended the given idle file handle.
    Rested(u64),
    /// The reply carries an unshared home handle for the given local handle, as needed for locks.
    Own(u64, Way),
}

pub(super) fn means(request: &Request<'_>) -> Means {
    let after = |record: usize| {
        let name = request
            .body()
            .get(record..)
            .and_then(|rest| rest.strip_suffix(&[0]));
        Means::Entry(name.map(Into::into))
    };
    let moved = |record: usize, to: u64, exchanged: bool| {
        let mut names = request
            .body()
            .get(record..)
            .unwrap_or_default()
            .split(|byte| *byte == 0);
        match (names.next(), names.next()) {
            (Some(old), Some(new)) => Means::Moved {
                old: old.into(),
                to,
                new: new.into(),
                exchanged,
            },
            _ => Means::Nothing,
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
            Means::Entry(name.map(Into::into))
        }
        Opcode::TemporaryFile => Means::Entry(None),
        Opcode::Unlink | Opcode::RemoveDirectory => match request.name() {
            Ok(name) => Means::Removed(name.into()),
            Err(_) => Means::Nothing,
        },
        Opcode::Rename => match request.record::<RenameRequest>() {
            Ok(record) => moved(size_of::<RenameRequest>(), record.new_directory, false),
            Err(_) => Means::Nothing,
        },
        Opcode::Rename2 => match request.record::<Rename2Request>() {
            Ok(record) => moved(
                size_of::<Rename2Request>(),
                record.new_directory,
                record.flags & libc::RENAME_EXCHANGE != 0,
            ),
            Err(_) => Means::Nothing,
        },
        Opcode::ReadLink => Means::Link,
        Opcode::ReadDirectoryPlus => Means::Listing,
        Opcode::GetAttributes => Means::Attributes,
        Opcode::Statx => Means::Statx,
        Opcode::Open => Means::Opened(Contents::Pages),
        Opcode::OpenDirectory => Means::Opened(Contents::Listing),
        Opcode::SetAttributes => {
            let rights = set_flag::MODE | set_flag::UID | set_flag::GID;
            match request.record::<SetAttributesRequest>() {
                Ok(record) if record.valid & rights != 0 => Means::Rights {
                    given: async_setattr::gives(&record),
                },
                _ => Means::Attributes,
            }
        }
        Opcode::SetExtended | Opcode::RemoveExtended => {
            let record = match request.opcode {
                Opcode::SetExtended => size_of::<SetExtendedRequest>(),
                _ => 0,
            };
            let name = request.body().get(record..).unwrap_or_default();
            match name.starts_with(b"system.") {
                true => Means::Rights { given: false },
                false => Means::Nothing,
            }
        }
        _ => Means::Nothing,
    }
}

/// Records a directory entry that is passed to the kernel. If `passing` (the reply overtakes an
/// invalidation), makes the entry uncacheable.
pub(super) fn note_entry(
    kept: &mut Kept,
    directory: u64,
    name: Option<&[u8]>,
    entry: &mut EntryReply,
    passing: bool,
) {
    if entry.node & OWN != 0 {
        return;
    }
    let Attributes { mode, .. } = entry.attributes;
    entry.attributes.flags &= !ATTRIBUTES_SETTLED;
    // If it cached FIFOs and devices, the kernel would open them itself.
    let special = entry.node != 0 && dev::is_special(mode);
    if passing || special {
        (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
        (entry.attributes_valid, entry.attributes_valid_nanoseconds) = (0, 0);
    }
    if entry.node != 0 {
        kept.count(entry.node, Some(directory), entry.attributes_valid > 0);
    }
    let named = name.filter(|name| !matches!(*name, b"." | b".."));
    if (entry.entry_valid, entry.entry_valid_nanoseconds) != (0, 0)
        && !named.is_some_and(|name| kept.rely(directory, name, entry.node))
    {
        (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
    }
}

/// Records the entries and attributes in a `READDIRPLUS` reply. `changes` is the change counter at the time
/// of the request.
pub(super) fn note_listing(
    state: &mut State,
    (directory, connection): (u64, usize),
    body: &mut [u8],
    (passing, changes): (bool, u64),
) {
    let mut rest = body;
    while let Ok((mut record, after)) = DirectoryEntryPlus::read_from_prefix(rest) {
        let length = record.directory.name_length as usize;
        let Some(name) = after.get(..length) else { return };
        // An entry with inode ID zero carries only a name.
        if let EntryReply {
            node: node @ 1..,
            attributes_valid,
            ref mut attributes,
            ..
        } = record.entry
        {
            state.learn(node, attributes, !passing && attributes_valid > 0, changes);
            note_entry(&mut state.kept, directory, Some(name), &mut record.entry, passing);
            state.kept.reach(node, connection);
            rest[..size_of::<DirectoryEntryPlus>()].copy_from_slice(record.as_bytes());
        }
        let Some(after) = rest.get_mut(entry_bytes(size_of::<DirectoryEntryPlus>(), length)..) else {
            return;
        };
        rest = after;
    }
}

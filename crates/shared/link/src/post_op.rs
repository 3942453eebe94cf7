//! Encodes the file attributes that home appends to its reply to a modifying FUSE request. They save a round
//! trip, because the node's kernel usually asks for the new attributes next.
//!
//! Up to [`RECORDS_MAX`] records follow the FUSE reply in a
//! [`Kind::FileReply`](crate::frame::Kind::FileReply) frame. Each describes an inode just after the change. A
//! record is valid until home sends an [`invalidation`](crate::invalidation) or the node makes another
//! change.
//!
//! | bytes | field | meaning |
//! |---|---|---|
//! | 0..8 | inode | inode id |
//! | 8..12 | flags | [`ENTRIES_WATCHED`], [`NO_CAPABILITIES`], [`EMPTY`], [`HAS_BIRTH_TIME`], [`WRITABLE`], [`AREA`], [`DEFERRABLE`], [`SPARE`], [`HELD`], [`HAS_ACLS`], [`NO_XATTRS`], [`EXECUTES`], [`AWAITS_INDEX`], [`MOUNT`], [`OPENS`] |
//! | 12..16 | birth | nanoseconds |
//! | 16..24 | birth | seconds |
//! | 24.. | attributes | in FUSE format |
//!
//! Up to [`SPARES_MAX`] further records describe spare inodes. A record with [`HELD`] is the last, and the rest of the frame
//! has the directory's names, each followed by a NUL.
//!
//! The reply to an open or a lock may also have up to [`FILE_SYSTEMS_MAX`] of the shorter [`FileSystemRecord`]s.

use std::ffi::CStr;

use afield_abi::fuse::{Attributes, FileSystemReply};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::deferred::{NAMES_MAX, SPARES_MAX};
use crate::wire::WireError;

/// Maximum number of attribute records in one FUSE reply. After a request that modifies files, home appends
/// the new attributes of the affected inodes to its reply.
pub const RECORDS_MAX: usize = 3;

/// Maximum number of [`FileSystemRecord`]s in one reply.
pub const FILE_SYSTEMS_MAX: usize = 8;

/// Inode flag: home watches this directory's entries for changes. After removing a name, the node may
/// therefore cache that the name does not exist.
pub const ENTRIES_WATCHED: u32 = 1;

/// Inode flag: the file has no `security.capability` extended attribute.
pub const NO_CAPABILITIES: u32 = 2;

/// Inode flag: the directory is empty. The node may cache this fact, because home sends an invalidation when
/// an entry is created.
pub const EMPTY: u32 = 4;

/// Inode flag: the file's creation time (`stx_btime`) is known.
pub const HAS_BIRTH_TIME: u32 = 8;

/// Inode flag: the process that made the FUSE request has write permission on this directory. The node may
/// cache this fact, because home sends an invalidation if the permission changes.
pub const WRITABLE: u32 = 16;

/// Field of the flags, with [`HELD`]: the directory's [`Area`](crate::areas::Area).
pub const AREA: u32 = 7 << 5;

/// Inode flag: creating a file in this directory is expected to succeed, and its file system has ample free
/// space. The node may then [report success without waiting for home](crate::deferred).
pub const DEFERRABLE: u32 = 1 << 8;

/// Inode flag: the record describes a [spare inode](crate::deferred::Spares) in the directory `inode`.
pub const SPARE: u32 = 1 << 9;

/// Inode flag: the user has named this directory, or one above it, so the caller's job holds it.
pub const HELD: u32 = 1 << 10;

/// Inode flag, with [`DEFERRABLE`]: the file system supports ACLs, and a new file in this directory has none.
pub const HAS_ACLS: u32 = 1 << 11;

/// Inode flag, with [`DEFERRABLE`]: the directory has no extended attribute, such as a label, that a new file would get too.
pub const NO_XATTRS: u32 = 1 << 12;

/// Inode flag, with [`DEFERRABLE`]: only its mode decides whether a file in this directory may be executed.
pub const EXECUTES: u32 = 1 << 13;

/// Inode flag, with [`HELD`]: the job must wait when it replaces git's index, because home then fetches the tracked files in its volumes.
pub const AWAITS_INDEX: u32 = 1 << 14;

/// The flags of a [`FileSystemRecord`].
pub const FILE_SYSTEM: u32 = 1 << 15;

/// Field of the flags, with [`DEFERRABLE`]: a number for the directory's mount, or 0. Nothing about the file system or the
/// directory keeps a file from being linked or moved there from elsewhere on that mount.
pub const MOUNT: u32 = 0xff << 16;

/// Field of the flags, with [`DEFERRABLE`]: how many further files the node may open without waiting, in units of
/// [`OPENS_UNIT`]. Home has descriptors to spare for them.
pub const OPENS: u32 = 0xff << 24;

/// The number of files for which each unit of [`OPENS`] stands.
pub const OPENS_UNIT: usize = 16;

/// Extracts [`AREA`], [`MOUNT`] or [`OPENS`] from `flags`.
pub fn field(flags: u32, mask: u32) -> u8 {
    ((flags & mask) >> mask.trailing_zeros()) as u8
}

/// Returns the flags in which the field `mask` has this value.
pub fn with_field(mask: u32, value: u8) -> u32 {
    u32::from(value) << mask.trailing_zeros()
}

const ALL_FLAGS: u32 = ENTRIES_WATCHED
    | NO_CAPABILITIES
    | EMPTY
    | HAS_BIRTH_TIME
    | WRITABLE
    | AREA
    | DEFERRABLE
    | SPARE
    | HELD
    | HAS_ACLS
    | NO_XATTRS
    | EXECUTES
    | AWAITS_INDEX
    | MOUNT
    | OPENS;

/// Everything that follows a FUSE reply.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PostOp {
    /// The inodes that the request has changed.
    pub inodes: Vec<PostOpAttributes>,
    /// The records with [`SPARE`].
    pub spares: Vec<PostOpAttributes>,
    /// The entries of the directory with [`HELD`].
    pub names: Vec<Box<[u8]>>,
    pub file_systems: Vec<FileSystemRecord>,
}

/// The result of `statfs` on a file, just after the request. No invalidation follows when it changes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct FileSystemRecord {
    /// Home's inode id.
    pub inode: u64,
    /// Always [`FILE_SYSTEM`].
    pub flags: u32,
    pub padding: u32,
    pub figures: FileSystemReply,
}

/// An inode's attributes just after a modifying FUSE request. Home appends them to its reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct PostOpAttributes {
    /// Home's inode id.
    pub inode: u64,
    /// Any of this module's inode flags.
    pub flags: u32,
    /// The nanoseconds part of the file's creation time, or zero if that time is unknown.
    pub birth_nanoseconds: u32,
    /// Birth time in seconds, or zero if unknown.
    pub birth: i64,
    /// The inode's attributes just after home executed the FUSE request.
    pub attributes: Attributes,
}

/// The body of home's reply to an `UNLINK` after which the node may keep the file's data. The file has only holes
/// and no name, and only its creator has it open. The node removes this body before its kernel sees the reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
pub struct RetainableFile {
    /// Home's inode id.
    pub inode: u64,
    /// The size in bytes.
    pub size: u64,
}

/// Decodes the file attributes that home appends to its reply to a modifying FUSE request. They must span all
/// of `bytes`.
///
/// # Errors
/// The records are malformed or too many.
pub fn decode(mut bytes: &[u8]) -> Result<PostOp, WireError> {
    const MALFORMED: WireError = WireError::Malformed("aftermath");
    let mut all = PostOp::default();
    while !bytes.is_empty() {
        if let Ok((record, rest)) = FileSystemRecord::read_from_prefix(bytes)
            && record.flags == FILE_SYSTEM
            && all.file_systems.len() < FILE_SYSTEMS_MAX
        {
            all.file_systems.push(record);
            bytes = rest;
            continue;
        }

        let (after, rest) = PostOpAttributes::read_from_prefix(bytes).map_err(|_| MALFORMED)?;
        let is_born = after.flags & HAS_BIRTH_TIME != 0;
        let has_birth = (after.birth, after.birth_nanoseconds) != (0, 0);
        let (list, most) = match after.flags & SPARE {
            0 => (&mut all.inodes, RECORDS_MAX),
            _ => (&mut all.spares, SPARES_MAX),
        };
        if after.inode == 0 || after.flags & !ALL_FLAGS != 0 || has_birth && !is_born || list.len() == most {
            return Err(MALFORMED);
        }
        list.push(after);

        bytes = rest;
        while after.flags & HELD != 0 && !bytes.is_empty() {
            let name = CStr::from_bytes_until_nul(bytes).ok();
            let name = name.filter(|_| all.names.len() < NAMES_MAX).ok_or(MALFORMED)?;
            bytes = &bytes[name.count_bytes() + 1..];
            all.names.push(name.to_bytes().into());
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encoding_round_trips_and_rejects_invalid_input() {
        let one = PostOpAttributes {
            inode: 7,
            flags: ENTRIES_WATCHED,
            attributes: Attributes {
                size: 5,
                ..Attributes::default()
            },
            ..PostOpAttributes::default()
        };
        let two = PostOpAttributes {
            inode: 8,
            flags: NO_CAPABILITIES,
            ..one
        };
        let bytes = [one.as_bytes(), two.as_bytes()].concat();
        assert_eq!(decode(&bytes).unwrap().inodes, [one, two]);
        assert_eq!(decode(&[]).unwrap(), PostOp::default());
        let held = PostOpAttributes { flags: HELD, ..one };
        let names = |names: &[u8]| decode(&[held.as_bytes(), names].concat()).map(|all| all.names.concat());
        assert_eq!(names(b"a\0bc\0").unwrap(), b"abc");
        assert!(names(b"a\0bc").is_err());
        for length in 1..bytes.len() {
            assert_eq!(decode(&bytes[..length]).is_ok(), length == bytes.len() / 2);
        }
        assert!(decode(&bytes.repeat(2)).is_err());
        for bad in [
            PostOpAttributes { inode: 0, ..one },
            PostOpAttributes {
                flags: FILE_SYSTEM | 1,
                ..one
            },
            PostOpAttributes { birth: 1, ..one },
        ] {
            assert!(decode(bad.as_bytes()).is_err());
        }
    }

    #[test]
    fn file_system_records_are_bounded() {
        let record = FileSystemRecord {
            inode: 7,
            flags: FILE_SYSTEM,
            ..FileSystemRecord::default()
        };
        let repeat = |count| decode(&record.as_bytes().repeat(count)).map(|all| all.file_systems);
        assert_eq!(repeat(FILE_SYSTEMS_MAX).unwrap(), [record; FILE_SYSTEMS_MAX]);
        assert!(repeat(FILE_SYSTEMS_MAX + 1).is_err() && repeat(FILE_SYSTEMS_MAX + 2).is_err());
    }
}

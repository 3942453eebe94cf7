//! Translates file owners for a sandbox that does not map all of home's users and groups.
//!
//! The node's kernel refuses writes to files with an unmapped owner without asking home. So if the sandbox
//! maps only one user and group, every file is presented as the home user's, and the real owners are stored
//! here by file system and inode number to correct `stat` results. If the sandbox maps a range, owners outside it are
//! presented as `nobody`.
//!
//! A file that guests may see through another connection than its file system's is also found by its number alone. A file of the
//! user's with the same number then gets its owner. Home's `Devices::number_space` decides which files these are.
//!
//! They are the files on a network or FUSE file system, devices that are mounted by themselves, and the user's files
//! with another group in a job that has a private `/tmp`, `--scratch` or `--encrypt`. In a contained job without
//! subordinate ids, every file appears to be the user's to `statx` with `AT_STATX_DONT_SYNC`, and to a thread under gdb
//! or strace.

use afield_abi::fuse::{Attributes, AttributesReply, EntryReply, Opcode, StatxReply, edit_entries};
use afield_link::identity::NumberSpace;
use zerocopy::FromBytes;

use crate::tables::HashMap;

/// The user and group IDs of home that are mapped in the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ids {
    /// All of home's user and group IDs are mapped in the sandbox, so file owners need no translation.
    Range,
    /// The sandbox maps all uids and gids below this value, plus those of home's user. Files with other
    /// owners appear to belong to `nobody`.
    Below(u32),
    /// The sandbox maps only the home user's uid and gid. Any other file owner would appear as the kernel's
    /// overflow ID, so the node must correct the owners that guests see.
    Single,
}

/// The uid and gid of `nobody`.
const NOBODY: u32 = 65534;

/// A uid and a gid.
pub type Owner = (u32, u32);

/// The IDs that a sandbox maps, if it lacks some of home's.
#[derive(Debug, Clone, Copy)]
pub struct IdMap {
    /// The home user's uid and gid, which are always mapped in the sandbox.
    shown: Owner,
    /// If set, the sandbox maps all user and group IDs below this value in addition to the home user's.
    /// `stat` reports any other owner as `nobody`.
    below: Option<u32>,
}

impl IdMap {
    /// Returns `None` if owners need no translation. `shown` is the uid and gid of the user at home.
    pub fn new(ids: Ids, shown: Owner) -> Option<Self> {
        match ids {
            Ids::Range => None,
            Ids::Below(below) => Some(Self {
                shown,
                below: Some(below),
            }),
            Ids::Single => Some(Self { shown, below: None }),
        }
    }

    /// Returns whether every `stat` must be intercepted to restore the real owner.
    pub fn needs_correction(&self) -> bool {
        self.below.is_none()
    }

    /// Returns the owner that a process sees in a user namespace within the sandbox's. That can map only the sandbox's own IDs,
    /// which appear there as `mapped`.
    pub fn nested_owner(&self, (uid, gid): Owner, mapped: Owner) -> Owner {
        let translate = |id: u32, own: u32, mapped: u32| if id == own { mapped } else { NOBODY };
        (
            translate(uid, self.shown.0, mapped.0),
            translate(gid, self.shown.1, mapped.1),
        )
    }

    /// Returns true if the sandbox's user namespace maps both `uid` and `gid`. An ID of -1, which tells
    /// `chown` to make no change, counts as mapped.
    pub fn are_mapped(&self, (uid, gid): Owner) -> bool {
        let is_known =
            |id: u32, own: u32| id == u32::MAX || id == own || self.below.is_some_and(|below| id < below);
        is_known(uid, self.shown.0) && is_known(gid, self.shown.1)
    }
}

/// Translates the owners in file attributes from home. A uid or gid is replaced if the sandbox's user
/// namespace does not map it.
#[derive(Debug)]
pub struct Owners {
    /// `None` if the sandbox maps all IDs.
    map: Option<IdMap>,
    /// The real uid and gid of each file for which the kernel was given a substitute, by file system and inode number.
    real_owners: HashMap<(usize, u64), Owner>,
    /// The file systems of those files that guests may see through any connection, by inode number.
    elsewhere: HashMap<u64, usize>,
}

impl Owners {
    pub fn new(map: Option<IdMap>) -> Self {
        Self {
            map,
            real_owners: HashMap::default(),
            elsewhere: HashMap::default(),
        }
    }

    /// Returns the real owner of the file with this inode number on a FUSE connection, if the kernel was given a substitute.
    pub fn of(&self, connection: usize, inode: u64) -> Option<Owner> {
        let within = |file_system| self.real_owners.get(&(file_system, inode)).copied();
        within(connection).or_else(|| within(*self.elsewhere.get(&inode)?))
    }

    fn hide(&mut self, space: NumberSpace, inode: u64, owner: Owner) -> Owner {
        let Some(IdMap { shown, below }) = self.map else {
            return owner;
        };
        if let Some(below) = below {
            let or_nobody = |id: u32, own: u32| match id {
                _ if id < below || id == own => id,
                _ if NOBODY < below => NOBODY,
                _ => own,
            };
            return (or_nobody(owner.0, shown.0), or_nobody(owner.1, shown.1));
        }

        let file_system = space.file_system.into();
        if owner == shown {
            self.real_owners.remove(&(file_system, inode));
        } else {
            self.real_owners.insert((file_system, inode), owner);
        }

        if owner != shown && space.is_elsewhere {
            self.elsewhere.insert(inode, file_system);
        } else if owner == shown && self.elsewhere.get(&inode) == Some(&file_system) {
            self.elsewhere.remove(&inode);
        }
        shown
    }

    /// Replaces the uid and gid in a file's `attributes` if the sandbox's user namespace does not map them.
    /// The substitute is `nobody` if that ID is mapped, and otherwise the ID of home's user or group.
    pub fn hide_in(&mut self, attributes: &mut Attributes) {
        let (space, owner) = (
            NumberSpace::take_from(&mut attributes.flags),
            (attributes.uid, attributes.gid),
        );
        (attributes.uid, attributes.gid) = self.hide(space, attributes.inode, owner);
    }

    /// Returns whether replies to this opcode contain file owners.
    pub fn reply_has_owners(opcode: Opcode) -> bool {
        matches!(
            opcode,
            Opcode::Lookup
                | Opcode::GetAttributes
                | Opcode::SetAttributes
                | Opcode::Statx
                | Opcode::Create
                | Opcode::TemporaryFile
                | Opcode::MakeNode
                | Opcode::MakeDirectory
                | Opcode::SymbolicLink
                | Opcode::Link
                | Opcode::ReadDirectoryPlus
        )
    }

    /// Substitutes mapped uids and gids for unmapped ones in a FUSE reply's body. The sandbox's user
    /// namespace may not map all of home's IDs. A truncated body is left for the kernel to reject.
    pub fn hide_in_reply(&mut self, opcode: Opcode, body: &mut [u8]) {
        match opcode {
            Opcode::GetAttributes | Opcode::SetAttributes => {
                if let Ok((reply, _)) = AttributesReply::mut_from_prefix(body) {
                    self.hide_in(&mut reply.attributes);
                }
            }
            Opcode::Statx => {
                if let Ok((reply, _)) = StatxReply::mut_from_prefix(body) {
                    let statx = &mut reply.statx;
                    let space = NumberSpace::from_byte(std::mem::take(&mut statx.spare0) as u8);
                    (statx.uid, statx.gid) = self.hide(space, statx.inode, (statx.uid, statx.gid));
                }
            }
            Opcode::ReadDirectoryPlus => edit_entries(body, |entry, _| self.hide_in(&mut entry.attributes)),
            _ => {
                if let Ok((reply, _)) = EntryReply::mut_from_prefix(body) {
                    self.hide_in(&mut reply.attributes);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use afield_abi::fuse::DirectoryEntryPlus;
    use zerocopy::IntoBytes;

    use super::*;

    fn owners(shown: Owner, below: Option<u32>) -> Owners {
        Owners::new(Some(IdMap { shown, below }))
    }

    fn space(file_system: u8, is_elsewhere: bool) -> NumberSpace {
        NumberSpace {
            file_system,
            is_elsewhere,
        }
    }

    #[test]
    fn equal_numbers_on_two_file_systems_are_different_files() {
        let (own, root) = ((1000, 100), (0, 0));
        let mut owners = owners(own, None);
        owners.hide(space(1, false), 7, root);
        owners.hide(space(2, false), 7, own);
        assert_eq!((owners.of(1, 7), owners.of(2, 7)), (Some(root), None));

        owners.hide(space(3, true), 7, (5, 5));
        owners.hide(space(2, true), 7, own);
        assert_eq!((owners.of(1, 7), owners.of(0, 7)), (Some(root), Some((5, 5))));
        owners.hide(space(3, false), 7, own);
        assert_eq!(owners.of(0, 7), None);
    }

    #[test]
    fn owners_are_hidden_and_remembered() {
        let mut owners = owners((1000, 100), None);
        let mut reply = EntryReply::default();
        reply.attributes.inode = 7;
        (reply.attributes.uid, reply.attributes.gid) = (0, 5);
        reply.attributes.flags = space(0, true).to_flags() | 1;
        let mut body = reply.as_bytes().to_vec();
        owners.hide_in_reply(Opcode::Lookup, &mut body);
        let (shown, _) = EntryReply::read_from_prefix(&body).unwrap();
        assert_eq!((shown.attributes.uid, shown.attributes.gid), (1000, 100));
        assert_eq!((owners.of(0, 7), shown.attributes.flags), (Some((0, 5)), 1));
        assert!(owners.map.unwrap().are_mapped((u32::MAX, 100)));
        assert!(!owners.map.unwrap().are_mapped((0, u32::MAX)));
    }

    #[test]
    fn unmapped_owners_get_the_overflow_id() {
        let mut owners = owners((100_000, 100), Some(65536));
        for (owner, shown) in [
            ((0, 5), (0, 5)),
            ((100_000, 65535), (100_000, 65535)),
            ((100_001, 1 << 31), (65534, 65534)),
        ] {
            assert_eq!(owners.hide(space(0, false), 7, owner), shown);
            assert_eq!(owners.map.unwrap().are_mapped(owner), owner == shown);
        }
        assert_eq!(owners.of(0, 7), None);
        assert_eq!(
            self::owners((9, 8), Some(5000)).hide(space(0, false), 7, (1 << 20, 6000)),
            (9, 8)
        );
    }

    #[test]
    fn listings_of_any_length_are_survived() {
        let mut owners = owners((1, 1), None);
        let mut body = Vec::new();
        for inode in 0..3u64 {
            let mut record = DirectoryEntryPlus::default();
            record.entry.inode = inode;
            record.entry.attributes.inode = 40 + inode;
            record.directory.name_length = 3;
            body.extend_from_slice(record.as_bytes());
            body.extend_from_slice(b"abc\0\0\0\0\0");
        }
        for cut in 0..=body.len() {
            owners.hide_in_reply(Opcode::ReadDirectoryPlus, &mut body[..cut].to_vec());
        }
        owners.hide_in_reply(Opcode::ReadDirectoryPlus, &mut body);
        assert_eq!(owners.of(0, 40), None);
        assert_eq!(owners.of(0, 42), Some((0, 0)));
    }
}

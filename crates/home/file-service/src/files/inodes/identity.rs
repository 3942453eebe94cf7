//! Identifies inodes by their `statx` output.

use std::ffi::CStr;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::os::fd::AsFd;

use rustix::fs::{AtFlags, Statx, StatxFlags};

use crate::files::Result;

/// The `statx` fields needed to determine an inode's identity.
const STATX_WANTED: StatxFlags = StatxFlags::BASIC_STATS
    .union(StatxFlags::BTIME)
    .union(StatxFlags::MNT_ID);

/// Uniquely identifies an inode. The mount is included because permitted operations and submounts differ
/// between mounts of one file system. The birth time distinguishes inodes that reuse a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct InodeIdentity {
    /// The ID of the mount through which home reached the inode (`stx_mnt_id`).
    pub mount: u64,
    /// The file system's device number, with the major number in the upper 32 bits.
    pub device: u64,
    pub inode: u64,
    pub(super) birth_seconds: i64,
    pub(super) birth_nanoseconds: u32,
    /// The file type: the `S_IFMT` bits of the mode.
    pub kind: u32,
    /// Zero, or a hash of the name of a file that [only its name](crate::files::overlay_links) identifies.
    pub(super) link: u64,
}

impl InodeIdentity {
    pub fn of(stat: &Statx) -> Self {
        Self {
            mount: stat.stx_mnt_id,
            device: device_of(stat),
            inode: stat.stx_ino,
            birth_seconds: stat.stx_btime.tv_sec,
            birth_nanoseconds: stat.stx_btime.tv_nsec,
            kind: u32::from(stat.stx_mode) & libc::S_IFMT,
            link: 0,
        }
    }

    pub fn for_link(self, parent: u64, name: &CStr) -> Self {
        let link = BuildHasherDefault::<DefaultHasher>::default().hash_one((parent, name)) | 1;
        Self { link, ..self }
    }

    pub fn matches(self, stat: &Statx) -> bool {
        Self { link: 0, ..self } == Self::of(stat)
    }
}

/// Packs the major and minor device numbers into one value.
pub fn device_of(stat: &Statx) -> u64 {
    u64::from(stat.stx_dev_major) << 32 | u64::from(stat.stx_dev_minor)
}

/// Calls `statx` on the descriptor `file`, requesting the fields that identify its inode.
pub fn stat_descriptor(file: impl AsFd) -> Result<Statx> {
    rustix::fs::statx(file, c"", AtFlags::EMPTY_PATH, STATX_WANTED)
}

/// Like [`stat_descriptor`], but never waits for a file server.
pub(super) fn stat_cached(file: impl AsFd) -> Result<Statx> {
    rustix::fs::statx(
        file,
        c"",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        STATX_WANTED,
    )
}

/// Makes a file system's client ask its server for the attributes of `file`.
pub fn sync_attributes(file: impl AsFd) -> Result<()> {
    let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_FORCE_SYNC;
    rustix::fs::statx(file, c"", flags, STATX_WANTED).map(drop)
}

/// Calls `statx` on the entry `name` of `directory`, without following a symlink or triggering an automount.
pub fn stat_name(directory: impl AsFd, name: &CStr) -> Result<Statx> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT;
    rustix::fs::statx(directory, name, flags, STATX_WANTED)
}

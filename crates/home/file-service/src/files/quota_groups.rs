//! Detects the limits of btrfs quota groups, which neither `statfs` nor `quotactl` shows. Only root may ask the file
//! system for them, but sysfs lists them for all users.

use std::os::fd::BorrowedFd;
use std::path::Path;
use std::{fs, io};

use afield_linux::file_systems::BTRFS;

/// Returns whether a quota group limits writes to `file`, or might.
pub(super) fn may_limit(file: BorrowedFd<'_>) -> bool {
    if rustix::fs::fstatfs(file).is_ok_and(|figures| figures.f_type as u32 != BTRFS) {
        return false;
    }
    let find = || has_limit(Path::new("/sys/fs/btrfs"), rustix::fs::fstatvfs(file)?.f_fsid);
    find()
        .inspect_err(|error| tracing::debug!("cannot read the quota groups: {error}"))
        .unwrap_or(true)
}

/// btrfs makes `fsid` by folding its UUID to 64 bits, XORing the subvolume's ID, and swapping the halves.
fn has_limit(sysfs: &Path, fsid: u64) -> io::Result<bool> {
    let found = fs::read_dir(sysfs)?.flatten().find_map(|entry| {
        let uuid = u128::from_str_radix(&entry.file_name().to_str()?.replace('-', ""), 16).ok()?;
        let subvolume = u32::try_from((uuid >> 64) as u64 ^ uuid as u64 ^ fsid.rotate_left(32)).ok()?;
        Some((entry.path().join("qgroups"), format!("0_{subvolume}")))
    });
    let (groups, own) = found.ok_or(io::ErrorKind::NotFound)?;
    if !groups.try_exists()? {
        return Ok(false);
    }

    for group in fs::read_dir(groups)? {
        let group = group?;
        let name = group.file_name();
        // sysfs does not show which subvolumes a group of a higher level contains.
        if *name != *own && !matches!(name.as_encoded_bytes(), [b'1'..=b'9', ..]) {
            continue;
        }
        for limit in ["max_referenced", "max_exclusive"] {
            if fs::read(group.path().join(limit))? != b"0\n" {
                return Ok(true);
            }
        }
    }
    Ok(false)
}

//! Gives guests access to the directories of a node that runs as root.

use std::fs;
use std::io::{self, Read};
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;

use afield_guests::sys::process::wait_for_exit;
use afield_linux::{Pid, UserIds, clone};

use crate::sys;

/// Start and length of the range of host uids and gids that sandboxes use when the node runs as root. The
/// range avoids user accounts, common container ranges and the overflow ID (65534).
pub const SHIFTED_IDS: (u32, u32) = (0x8000_0000, 0x7fff_ffff);

/// Makes home's user and group the owner of `path`.
pub(crate) fn give(path: &Path, UserIds { uid, gid }: UserIds) -> io::Result<()> {
    let shifted = |id| SHIFTED_IDS.0.checked_add(id);
    std::os::unix::fs::chown(path, shifted(uid), shifted(gid))
}

/// Changes a detached mount so that guests see the node's ids in it, except that home's user and group take the place of
/// those that own its top directory.
pub(crate) fn map_owner(tree: &OwnedFd, UserIds { uid, gid }: UserIds) -> io::Result<()> {
    let top = rustix::fs::fstat(tree)?;
    let (mut reader, writer) = io::pipe()?;
    let child = clone::fork_with(libc::CLONE_NEWUSER as u64, libc::SIGCHLD, None)?;
    if child == Pid::NONE {
        drop(writer);
        afield_linux::process::exit(reader.read(&mut [0]).is_err().into());
    }

    let namespace = fs::write(format!("/proc/{child}/uid_map"), exchanging(top.st_uid, uid))
        .and_then(|()| fs::write(format!("/proc/{child}/gid_map"), exchanging(top.st_gid, gid)))
        .and_then(|()| fs::File::open(format!("/proc/{child}/ns/user")));
    drop(writer);
    wait_for_exit(child);

    sys::set_attributes(tree, libc::MOUNT_ATTR_IDMAP, Some(namespace?.as_fd()))
}

/// Returns a `uid_map` that shifts all ids, and exchanges two of them.
fn exchanging(one: u32, other: u32) -> String {
    let [first, count, low, high] =
        [SHIFTED_IDS.0, SHIFTED_IDS.1, one.min(other), one.max(other)].map(i64::from);
    let extents = [
        (0, 0, low),
        (low, high, 1),
        (low + 1, low + 1, high - low - 1),
        (high, low, i64::from(low != high)),
        (high + 1, high + 1, count - high - 1),
    ];

    let extents = extents.into_iter().filter(|(.., length)| *length > 0);
    extents
        .map(|(stored, shown, length)| format!("{stored} {} {length}\n", first + shown))
        .collect()
}

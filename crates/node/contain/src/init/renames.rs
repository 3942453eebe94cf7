//! Renames one of home's directories to the path of a volume that has been removed, by moving its files as `mv` would.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use afield_abi::syscalls::nr;
use afield_guests::contained::MemberCall;
use afield_guests::sys::memory;
use afield_linux::{Errno, proc};
use rustix::fs::OFlags;

use super::calls::{path_of, resolve};
use crate::storage::job::copy_entries;

/// Fails with `EXDEV` if only a real rename would do. The source is removed last, so a failure loses nothing.
pub(super) fn move_to_volume(call: &MemberCall, volume: &Path) -> Result<(), Errno> {
    let (directory, address) = match (call.number, call.arguments) {
        (nr::RENAME, [address, ..]) => (libc::AT_FDCWD, address),
        (_, [directory, address, ..]) => (directory as i32, address),
    };
    let mut name = memory::read_string(call.tid, address, libc::PATH_MAX as usize)?;
    if directory != libc::AT_FDCWD && !name.starts_with(b"/") {
        name = [format!("/proc/self/fd/{directory}/").as_bytes(), &name].concat();
    }

    let opened = resolve(call, &name, OFlags::NOFOLLOW | OFlags::DIRECTORY).map_err(|_| Errno::EXDEV)?;
    let source = path_of(&opened)?;
    let source = Path::new(OsStr::from_bytes(&source));
    let (status, expected) = (fs::symlink_metadata(source)?, rustix::fs::fstat(&opened)?);
    drop(opened);

    // The caller may have other mounts than init.
    let is_same = (status.dev(), status.ino()) == (expected.st_dev, expected.st_ino);
    if call.has_other_user || !is_same || is_in_use(source)? {
        return Err(Errno::EXDEV);
    }

    let names = fs::read_dir(source)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    DirBuilder::new().mode(0o700).create(volume)?;
    copy_entries(source, &names, volume)?;
    fs::set_permissions(volume, status.permissions())?;
    Ok(fs::remove_dir_all(source)?)
}

/// Returns whether a process of the container has a file open in `directory`, or works there. Its later writes would be lost.
fn is_in_use(directory: &Path) -> io::Result<bool> {
    let is_within = |link: &[u8]| Path::new(OsStr::from_bytes(link)).starts_with(directory);
    let uses = |pid| {
        // A process can end at any time.
        proc::link(&format!("{pid}/cwd")).is_ok_and(|link| is_within(&link))
            || proc::links(pid).is_ok_and(|links| links.iter().any(|(_, link)| is_within(link)))
    };
    Ok(proc::processes()?.into_iter().any(uses))
}

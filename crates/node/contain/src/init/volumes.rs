//! Init's part in removing a volume's directory and making it again.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_guests::contained::MemberCall;
use afield_guests::sys::memory;
use afield_linux::{Errno, proc};
use rustix::fs::OFlags;

use super::Init;
use super::calls::{EXECUTE, SUCCESS, Verdict, path_of, resolve};
use crate::storage::job::copy_entries;

/// Lets `rmdir` succeed for an empty directory above a removed volume. That directory stays, as if another process had made it again
/// at once: a new one would not have the volume, and hiding it would also hide what home puts there.
pub(super) fn remove_parent(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    match named_directory(call).filter(|path| is_parent(init, path)) {
        Some(path) if has_only_parents(init, &path)? => SUCCESS,
        Some(_) => Err(Errno::ENOTEMPTY),
        None => EXECUTE,
    }
}

fn is_parent(init: &Init, path: &Path) -> bool {
    (init.volumes.iter()).any(|volume| volume != path && volume.starts_with(path))
}

/// Returns whether `directory` has nothing but the directories that [`remove_parent`] leaves.
fn has_only_parents(init: &Init, directory: &Path) -> io::Result<bool> {
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if !is_parent(init, &path) || !has_only_parents(init, &path)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns init's path for the directory that a call's first path names, unless the caller has another user or other mounts.
fn named_directory(call: &MemberCall) -> Option<PathBuf> {
    let (directory, address) = match (call.number, call.arguments) {
        (nr::RENAME | nr::RMDIR, [address, ..]) => (libc::AT_FDCWD, address),
        (_, [directory, address, ..]) => (directory as i32, address),
    };
    let mut name = memory::read_string(call.tid, address, libc::PATH_MAX as usize).ok()?;
    if directory != libc::AT_FDCWD && !name.starts_with(b"/") {
        name = [format!("/proc/self/fd/{directory}/").as_bytes(), &name].concat();
    }
    // A final slash would follow a symbolic link.
    while name.pop_if(|byte| *byte == b'/').is_some() {}

    let opened = resolve(call, &name, OFlags::NOFOLLOW | OFlags::DIRECTORY).ok()?;
    let path = PathBuf::from(OsStr::from_bytes(&path_of(&opened).ok()?));
    let (found, expected) = (rustix::fs::lstat(&path).ok()?, rustix::fs::fstat(&opened).ok()?);
    let is_same = (found.st_dev, found.st_ino) == (expected.st_dev, expected.st_ino);
    (is_same && !call.has_other_user).then_some(path)
}

/// Renames one of home's directories to the path of a removed volume, by moving its files as `mv` would. Fails with `EXDEV` if only a
/// real rename would do. The source is removed last, so a failure loses nothing.
pub(super) fn move_to_volume(call: &MemberCall, volume: &Path) -> Result<(), Errno> {
    let source = &named_directory(call).ok_or(Errno::EXDEV)?;
    if is_in_use(source)? {
        return Err(Errno::EXDEV);
    }

    let status = fs::symlink_metadata(source)?;
    let names = fs::read_dir(source)?.map(|entry| Ok(entry?.file_name()));
    let names = names.collect::<io::Result<Vec<_>>>()?;
    DirBuilder::new().mode(0o700).create(volume)?;
    copy_entries(source, &names, volume)?;
    fs::set_permissions(volume, status.permissions())?;
    Ok(remove_copied(source, volume)?)
}

/// Removes `source`, but no entry that `copy` lacks. A process at home may have added one meanwhile.
fn remove_copied(source: &Path, copy: &Path) -> io::Result<()> {
    let mut pending = vec![(PathBuf::new(), false)];
    while let Some((member, is_emptied)) = pending.pop() {
        if is_emptied {
            fs::remove_dir(source.join(member))?;
            continue;
        }

        pending.push((member.clone(), true));
        for entry in fs::read_dir(source.join(&member))? {
            let entry = entry?;
            let inner = member.join(entry.file_name());
            match copy.join(&inner).symlink_metadata() {
                Ok(status) if status.is_dir() => pending.push((inner, false)),
                Ok(_) => fs::remove_file(entry.path())?,
                Err(_) => return Err(Errno::ENOTEMPTY.into()),
            }
        }
    }
    Ok(())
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

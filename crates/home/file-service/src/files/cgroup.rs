//! Recognizes the cgroup files whose contents the node supplies ([`LimitFile`]).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::ffi::{CStr, OsStr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::Arc;

use afield_abi::fuse::RequestHeader;
use afield_linux::Pid;
use afield_linux::cgroup::{Groups, LimitFile};
use afield_sync::{Mutex, rank};
use rustix::fs::{MemfdFlags, Mode, SealFlags, Statx};
use rustix::io::Errno;

use super::cache_policy::Cacheability;
use super::inodes::{Inode, InodeIdentity, stat_descriptor};
use super::{Result, Tree, proc_path};
use crate::chain::host_file;

/// Empty memfds that stand in for cgroup resource limit files missing at home. The node supplies the contents
/// when a guest reads one. The size must be 0, as for real cgroup files: `copy_file_range` and `splice` would
/// treat any other size as the end of the data.
#[derive(Debug, Default)]
pub(super) struct Placeholders(Mutex<HashMap<LimitFile, OwnedFd>, rank::FileTable>);

/// Recognizes an inode as a cgroup resource limit file, such as `memory.max`. Returns `None` unless the
/// file belongs to a cgroup of process `pid` or to an ancestor cgroup.
pub(super) fn limit_file(tree: &Tree, inode: &Inode, pid: Pid) -> Option<LimitFile> {
    let Some(name) = inode.name() else {
        // A guest that arrives from another node opens that session's placeholder by an alias.
        let link = rustix::fs::readlink(&*proc_path(&*inode.resident()?), Vec::new()).ok()?;
        return LimitFile::named(
            link.as_bytes()
                .strip_prefix(b"/memfd:")?
                .strip_suffix(b" (deleted)")?,
        );
    };
    let file = LimitFile::named(name.to_bytes())?;
    let directory = tree.descriptor(inode.parent()?).ok()?;
    version_of_own_group(&*directory, pid).map(|_| file)
}

/// Substitutes an empty memfd for a cgroup resource limit file that is missing at home. The node can then
/// supply its own limit as the contents. Fails with `ENOENT` unless the node asked for a substitute in
/// its FUSE `LOOKUP`.
pub(super) fn find_placeholder(
    placeholders: &Placeholders,
    tree: &Tree,
    header: &RequestHeader,
    directory: impl AsFd,
    name: &CStr,
) -> Result<(Arc<Inode>, Statx, Cacheability)> {
    let file = LimitFile::named(name.to_bytes()).ok_or(Errno::NOENT)?;
    if header.padding != LimitFile::LOOKUP_REQUIRED || version_of_own_group(directory, header.pid) != Some(2)
    {
        return Err(Errno::NOENT);
    }

    let mut placeholders = placeholders.0.lock();
    let placeholder = match placeholders.entry(file) {
        Entry::Occupied(known) => known.into_mut(),
        Entry::Vacant(slot) => {
            let new = rustix::fs::memfd_create(name, MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
            rustix::fs::fchmod(&new, Mode::from_raw_mode(0o444))?;
            rustix::fs::fcntl_add_seals(&new, SealFlags::WRITE | SealFlags::GROW | SealFlags::SHRINK)?;
            slot.insert(new)
        }
    };

    let descriptor = rustix::io::fcntl_dupfd_cloexec(placeholder, 0)?;
    let stat = stat_descriptor(&descriptor)?;
    let inode = tree
        .inodes
        .enter(InodeIdentity::of(&stat), Some((header.inode, name)));
    inode.set_unwatchable();
    tree.inodes.cache_descriptor(&inode, host_file(descriptor));
    tree.inodes.unlinked(&inode);
    Ok((inode, stat, Cacheability::Uncacheable))
}

/// Returns the cgroup version (1 or 2) if `directory` is the cgroup of process `pid`, or an ancestor of that
/// cgroup.
///
/// A guest sees the node's resource limits only in cgroups that contain the guest. Other cgroups show home's
/// values, so that programs can still monitor or manage them.
fn version_of_own_group(directory: impl AsFd, pid: Pid) -> Option<u8> {
    let version = version(&directory)?;
    let path = rustix::fs::readlink(&*proc_path(&directory), Vec::new()).ok()?;
    // Pid 0 is the helper that reopens the files of an arriving guest.
    (pid == Pid::NONE || Groups::of(pid).contains(Path::new(OsStr::from_bytes(path.as_bytes()))))
        .then_some(version)
}

/// Returns the cgroup version (1 or 2) if `directory` is a cgroup.
fn version(directory: impl AsFd) -> Option<u8> {
    match rustix::fs::fstatfs(directory).ok()?.f_type {
        libc::CGROUP_SUPER_MAGIC => Some(1),
        libc::CGROUP2_SUPER_MAGIC => Some(2),
        _ => None,
    }
}

//! Tells apart the hard links in a lower layer of overlayfs.
//!
//! Without `index=on`, each such link is an inode of its own, and a write separates it from the others. Until
//! then they have the same `statx` output and file handle, like true hard links. If they shared a FUSE inode, a
//! guest would read and write one name's file through the other's.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_sync::Mutex;
use rustix::fs::Statx;
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::inodes::{InodeIdentity, PathDescriptor};
use super::{Result, Tree, proc_path};
use crate::chain::File;

/// Returns whether `stat` may also describe a different file.
pub(super) fn is_ambiguous(directory: &PathDescriptor, stat: &Statx) -> bool {
    stat.stx_nlink > 1
        && u32::from(stat.stx_mode) & libc::S_IFMT == libc::S_IFREG
        && stat.stx_dev_major == 0
        && !rustix::fs::fstatfs(directory).is_ok_and(|figures| figures.f_type != libc::OVERLAYFS_SUPER_MAGIC)
}

/// Identifies an [ambiguous](is_ambiguous) file by its name, unless it is the first with this `statx` output
/// or a true hard link to the first.
pub(super) fn identify_link(
    tree: &Tree,
    file: &File,
    stat: &Statx,
    (parent, name): (u64, &CStr),
) -> InodeIdentity {
    let shared = InodeIdentity::of(stat);
    let own = shared.for_link(parent, name);

    let is_separate = tree.inodes.find(&own).is_some()
        || tree.inodes.find(&shared).is_some_and(|first| {
            let compare = || is_same_inode(tree.descriptor(first.id)?.as_fd(), file.as_fd());
            (first.parent(), first.name().as_deref()) != (Some(parent), Some(name)) && compare() != Ok(true)
        });
    if is_separate { own } else { shared }
}

/// Compares the kernel's inode objects: an inotify instance has one watch descriptor for each.
pub(super) fn is_same_inode(first: BorrowedFd<'_>, second: BorrowedFd<'_>) -> Result<bool> {
    // Closing an instance takes milliseconds.
    static INSTANCE: Mutex<Option<OwnedFd>> = Mutex::new(None);
    let mut slot = INSTANCE.lock();
    let instance = slot
        .take()
        .map_or_else(|| inotify::init(CreateFlags::CLOEXEC), Ok)?;

    // After an error, dropping the instance removes its watches.
    let watch = |file| inotify::add_watch(&instance, &*proc_path(file), WatchFlags::DELETE_SELF);
    let (first, second) = (watch(first)?, watch(second)?);
    inotify::remove_watch(&instance, first)?;
    if second != first {
        inotify::remove_watch(&instance, second)?;
    }

    *slot = Some(instance);
    Ok(first == second)
}

//! Mounts a snapshot and its layer.
//!
//! The overlay has two lower directories, both served by [`files`](super::files). `fixed` has what was sent at the submission, and
//! needs no `OPEN`, which would cost a short compilation a third of its time. `late` has the rest, whose version is decided by that
//! request.

use std::ffi::CString;
use std::fs::{self, File};
use std::hash::{BuildHasher, RandomState};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::process::Stdio;
use std::sync::Arc;

use afield_fuse_device::connections::Connections;
use afield_guests::sys::namespaces;
use afield_text::error_text;
use rustix::fs::{CWD, XattrFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};

use super::files::Files;
use crate::store::Snapshot;
use crate::{About, Error, Result, part};

/// The directories of a snapshot. The first two are in the order of their FUSE connections.
pub const DIRECTORIES: [&str; 5] = ["fixed", "late", "layer", "work", ROOT];
pub const ROOT: &str = "root";

/// With `xino`, all files have one device number. The paths are relative, since an absolute one may contain separators.
const OVERLAY: &std::ffi::CStr =
    c"lowerdir=fixed:late,upperdir=layer,workdir=work,userxattr,xino=on,index=off";

const NO_NAMESPACE: &str = "cannot create a user namespace (see `afield doctor NODE`)";

/// Makes the caller root in a new user namespace, so that the other parts keep their capabilities across `execve`.
pub fn become_root() -> Result<()> {
    enter_user_namespace(0, 0).about(NO_NAMESPACE)
}

/// Moves the caller into a new user namespace, in which it has these ids.
pub fn enter_user_namespace(uid: u32, gid: u32) -> std::io::Result<()> {
    let (outer_uid, outer_gid) = (rustix::process::geteuid(), rustix::process::getegid());
    namespaces::unshare(libc::CLONE_NEWUSER)?;
    fs::write("/proc/self/setgroups", "deny")?;
    fs::write("/proc/self/uid_map", format!("{uid} {} 1", outer_uid.as_raw()))?;
    fs::write("/proc/self/gid_map", format!("{gid} {} 1", outer_gid.as_raw()))
}

/// Makes all mounts, and starts the threads that serve them. The snapshot's directory must be the working directory.
pub fn mount(snapshot: &Snapshot) -> Result<Arc<Files>> {
    let guarded = libc::MS_NOSUID | libc::MS_NODEV;
    namespaces::mount(c"", c"/", c"", libc::MS_REC | libc::MS_PRIVATE, c"").about("making mounts private")?;
    mount_proc().about("mounting /proc")?;
    // Jobs of other snapshots may name files in a shared volume after their pids.
    afield_guests::pid_max::start_high("/proc", RandomState::new().hash_one(snapshot.id));

    let mut devices = Vec::<OwnedFd>::new();
    for name in &DIRECTORIES[..2] {
        let device = File::options()
            .read(true)
            .write(true)
            .open("/dev/fuse")
            .about("/dev/fuse")?;
        let options = format!(
            "fd={},rootmode=40000,user_id=0,group_id=0,allow_other",
            device.as_raw_fd()
        );
        let (target, options) = (
            CString::new(*name).about(name)?,
            CString::new(options).about(name)?,
        );
        namespaces::mount(c"afield", &target, c"fuse", guarded | libc::MS_RDONLY, &options)
            .about("mounting FUSE")?;
        devices.push(device.into());
    }
    let files = Files::serve(snapshot, Connections::new(devices).about("/dev/fuse")?)?;

    let helper = part("mount", snapshot).stdin(Stdio::null()).output();
    match helper.about("mounting the layer")? {
        helper if helper.status.success() => Ok(files),
        helper => {
            let text = String::from_utf8_lossy(&helper.stderr);
            Err(Error::Refused(
                text.trim().trim_start_matches("afield: ").to_owned(),
            ))
        }
    }
}

/// A container's runtime covers NVIDIA's directory, so that it lists only that container's GPUs. The new `/proc` keeps such a cover.
fn mount_proc() -> std::io::Result<()> {
    const DRIVERS: &str = "/proc/driver";

    let device = |path| fs::metadata(path).map(|it| it.dev()).ok();
    let is_covered = device("/proc/driver/nvidia").is_some_and(|it| Some(it) != device("/proc"));
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::AT_RECURSIVE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
    let cover = is_covered.then(|| open_tree(CWD, DRIVERS, flags)).transpose()?;

    namespaces::mount(
        c"proc",
        c"/proc",
        c"proc",
        libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC,
        c"",
    )?;
    Ok(cover.map_or(Ok(()), |it| {
        move_mount(it, "", CWD, DRIVERS, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
    })?)
}

/// The part of [`mount`] that sends FUSE requests, and so runs in another process.
pub fn mount_layer(snapshot: &Snapshot) -> Result<()> {
    // Without these attributes the mount succeeds, but the replacement of a directory fails later.
    let marked = rustix::fs::setxattr("work", "user.afield", b"", XattrFlags::empty());
    let mounted = marked.map_err(Into::into).and_then(|()| {
        namespaces::mount(
            c"afield",
            c"root",
            c"overlay",
            libc::MS_NOSUID | libc::MS_NODEV,
            OVERLAY,
        )
    });
    mounted.map_err(|error| {
        Error::Refused(format!(
            "{} cannot hold the job's changes, because overlayfs cannot use it ({}): set `volumes.directory` in afield's configuration \
             on the node to a local disk with ext4, XFS or Btrfs",
            snapshot.store.directory().display(),
            error_text(&error)
        ))
    })
}

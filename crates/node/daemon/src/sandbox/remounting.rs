//! Mounts a volume again while jobs run, after one of them has made its directory.
//!
//! Each job has its own mount namespace, to which no mount propagates. A child of init mounts the volume in the sandbox's, which
//! later jobs copy, and then in all others. Nested user namespaces keep the bare mount point, since they may be meant to hide the volume.

use std::collections::HashSet;
use std::ffi::OsString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use afield_devices::LentVolume;
use afield_fuse_device::grafts::is_graft;
use afield_guests::contained::Channel;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::sys::inodes::fuse_inode_of;
use afield_linux::process::{close_all_but, exit};
use afield_linux::{Errno, Pid, clone};
use afield_tree::Tree;
use rustix::fs::{Mode, OFlags};
use rustix::mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::thread::move_into_link_name_space;

use super::{Command, Sandbox};

/// Processes wait for the mount in uninterruptible sleep.
const MOUNT_TIME_MAX: Duration = Duration::from_secs(30);

impl Sandbox {
    /// Mounts `volume` on its new mount point, and gives it this `mode`.
    pub fn remount(&self, volume: LentVolume<'_>, mode: u32, tree: &Tree) -> io::Result<()> {
        let mount = volume.detach_with(|source| self.detach(source))?;
        let (helper, theirs) = Channel::<(), Result<Pid, Errno>>::pair()?;
        set_socket_timeout(&helper, Timeout::Recv, Some(MOUNT_TIME_MAX))?;
        self.command(&Command::Remount(volume.target().into(), mode), &theirs.into())?;

        tree.grafts.set_mounter(volume.target(), helper.receive()??);
        helper.send_with(&(), mount)?;
        helper.receive()??;
        Ok(())
    }

    /// Has a process in the sandbox make the directory of a removed volume, and waits until that is mounted.
    pub fn make_directory(&self, path: &Path) -> io::Result<()> {
        let (helper, theirs) = Channel::<(), Result<Pid, Errno>>::pair()?;
        self.command(&Command::MakeDirectory(path.into()), &theirs.into())?;
        helper.receive()??;
        Ok(())
    }
}

/// Runs `work` in a child of init, and reports the result. If the fork fails, the session sees the socket close.
fn in_helper(socket: UnixStream, work: impl FnOnce(&Channel<Result<Pid, Errno>, ()>) -> io::Result<()>) {
    if let Ok(Pid::NONE) = clone::fork_with(0, libc::SIGCHLD, None) {
        close_all_but(vec![socket.as_raw_fd()]);
        let session = Channel::from(OwnedFd::from(socket));
        let result = work(&session).map_err(|error| Errno::from(&error));
        exit(session.send(&result.map(|()| Pid::current())).is_err().into());
    }
}

/// Carries out [`Sandbox::make_directory`] in init.
pub(super) fn make_directory(path: OsString, socket: UnixStream) {
    in_helper(socket, |_| {
        // A job may have been quicker.
        match rustix::fs::mkdir(&path, Mode::from_raw_mode(0o755)) {
            Ok(()) | Err(rustix::io::Errno::EXIST) => fs::symlink_metadata(&path).map(drop),
            Err(errno) => Err(errno.into()),
        }
    });
}

/// Carries out [`Sandbox::remount`] in init.
pub(super) fn remount(path: OsString, mode: u32, socket: UnixStream) {
    in_helper(socket, |session| {
        session.send(&Ok(Pid::current()))?;
        let mount = session.receive_with()?.1.descriptor.ok_or(Errno::EMFILE)?;
        attach(&mount, path.as_ref())?;
        rustix::fs::chmod(&path, Mode::from_raw_mode(mode))?;

        // A mount can be copied only in its own namespace.
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let own = File::open(format!("/{HIDDEN_DIRECTORY}/proc/self/ns/mnt"))?;
        for namespace in mount_namespaces()? {
            let copy = open_tree(rustix::fs::CWD, &path, flags)?;
            move_into_link_name_space(namespace.as_fd(), None)?;
            attach(&copy, path.as_ref())?;
            move_into_link_name_space(own.as_fd(), None)?;
        }
        Ok(())
    });
}

/// Mounts a volume if `path` leads to its bare mount point.
fn attach(mount: &OwnedFd, path: &Path) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let point = match rustix::fs::open(path, flags, Mode::empty()) {
        // This job has mounted something above it.
        Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => return Ok(()),
        point => point?,
    };

    if fuse_inode_of(point.as_fd()).is_some_and(|it| is_graft(it.inode)) {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
        move_mount(mount, c"", &point, c"", flags)?;
    }
    Ok(())
}

/// Opens the mount namespaces of the processes in the caller's user namespace.
fn mount_namespaces() -> io::Result<Vec<File>> {
    let proc = Path::new("/").join(HIDDEN_DIRECTORY).join("proc");
    let users = fs::read_link(proc.join("self/ns/user"))?;

    let (mut seen, mut namespaces) = (HashSet::new(), Vec::new());
    for entry in fs::read_dir(proc)? {
        // Some entries are no processes, and a process can end at any time.
        let process = entry?.path();
        if fs::read_link(process.join("ns/user")).is_ok_and(|link| link == users)
            && let Ok(namespace) = File::open(process.join("ns/mnt"))
            && seen.insert(namespace.metadata()?.ino())
        {
            namespaces.push(namespace);
        }
    }
    Ok(namespaces)
}

//! Replaces the volumes of a sandbox that has no jobs, and keeps its caches.
//!
//! | process | step |
//! |---|---|
//! | stage | It makes a detached mount of each new volume, since it alone has both the node's files and the sandbox's capabilities. |
//! | session | It removes the old mount points, which detaches their mounts, and unpins the entries above them. |
//! | init | It has every entry on the path to each new mount point expired, and then walks that path. This gives the file client home's current entries, which home has prefetched. |
//! | init | It adds the mount points and attaches the volumes, as in a new sandbox. |
//! | session | It pins the entries, after which no change at home can detach a volume. |
//! | init | It checks that no earlier change has. |
//!
//! A job's container copies the mounts when it is created, and has the same volumes for as long as it lives.

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_devices::{Loan, detach_volume, install_volumes};
use afield_fuse_device::grafts::Graft;
use afield_fuse_server::FuseServer;
use afield_guests::contained::Channel;
use afield_guests::sys::inodes::{FuseInode, fuse_inode_of};
use afield_guests::sys::process::wait_for_exit;
use afield_linux::process::{close_all_but, exit};
use afield_linux::{Errno, Pid, clone};
use afield_tree::Tree;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

use super::{Command, Sandbox};

/// The session's end of the channel on which it names a volume's directory, along with a socket for the mount.
pub(super) type ToStage = Channel<OsString, ()>;

/// A message from init. The session confirms all but the last.
#[derive(Debug, Serialize, Deserialize)]
enum Progress {
    Expire { directory: u64, name: Vec<u8> },
    Add(Graft),
    Attached,
    Finished(Result<(), String>),
}

#[derive(Debug, thiserror::Error)]
pub enum ReplacementError {
    #[error("{} hides another mount, or a directory above it has changed", .0.display())]
    MountPoint(PathBuf),
    #[error("a volume is in the same top-level directory as a driver's files")]
    Driver,
    #[error("{0}")]
    Init(String),
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl Sandbox {
    /// Mounts the volumes of `loan` in place of the present ones. No job may start after a failure.
    pub fn replace_volumes(
        &self,
        loan: Loan,
        tree: &Tree,
        files: &Arc<FuseServer>,
    ) -> Result<(), ReplacementError> {
        let former = self.loan();
        let old: Vec<&Path> = former.directories().map(|(path, _)| path).collect();
        let new: Vec<&Path> = loan.directories().map(|(path, _)| path).collect();
        // Removing a mount point would also detach the mounts of home's that it hides.
        check(&old, |path| {
            !tree.mounts.has_point_within(path) && is_secured(tree, path)
        })?;
        check(&new, |path| !tree.mounts.has_point_within(path))?;
        if !tree.grafts.can_replace(&old, &new) {
            return Err(ReplacementError::Driver);
        }

        let mounts = loan.detach_with(|source| self.detach(source))?;
        remove_mount_points(&old, tree, files)?;

        tree.grafts.begin();
        let attached = self.attach(&new, mounts, tree, files);
        tree.grafts.finish();
        attached?;

        *self.loan.lock() = Arc::new(loan);
        Ok(())
    }

    pub(super) fn detach(&self, source: &Path) -> io::Result<OwnedFd> {
        let (ours, theirs) = Channel::<(), Result<(), Errno>>::pair()?;
        self.stage.send_with(&source.into(), theirs)?;

        let (result, received) = ours.receive_with()?;
        Ok(result.and(received.descriptor.ok_or(Errno::EMFILE))?)
    }

    fn attach(
        &self,
        paths: &[&Path],
        mounts: Vec<OwnedFd>,
        tree: &Tree,
        files: &Arc<FuseServer>,
    ) -> Result<(), ReplacementError> {
        let (init, theirs) = Channel::<(), Progress>::pair()?;
        let targets = paths.iter().map(OsString::from).collect();
        self.command(&Command::AttachVolumes(targets), &theirs.into())?;
        mounts
            .into_iter()
            .try_for_each(|mount| init.send_with(&(), mount))?;

        loop {
            match init.receive()? {
                Progress::Expire { directory, name } => {
                    files.change_tree(|client| client.expire_unless_pinned(directory, &name))?;
                }
                Progress::Add(graft) => {
                    tree.grafts.add(graft.clone());
                    files.change_tree(|client| {
                        client.cover(graft.parent, &graft.name);
                        client.invalidate_listing(graft.parent);
                    })?;
                }
                Progress::Attached => {
                    paths.iter().for_each(|path| super::pin(tree, path));
                    check(paths, |path| is_secured(tree, path))?;
                }
                Progress::Finished(result) => return result.map_err(ReplacementError::Init),
            }
            init.send(&())?;
        }
    }
}

fn check(paths: &[&Path], is_usable: impl Fn(&Path) -> bool) -> Result<(), ReplacementError> {
    match paths.iter().find(|path| !is_usable(path)) {
        Some(path) => Err(ReplacementError::MountPoint(path.into())),
        None => Ok(()),
    }
}

/// Returns whether a path consists of pinned entries, followed by grafts.
fn is_secured(tree: &Tree, path: &Path) -> bool {
    let pinned = tree.cached().pinned_entries(path).len();
    let grafts = tree.grafts.count_on(path);
    grafts > 0 && pinned + grafts == path.iter().skip(1).count()
}

/// Shows home's files at and above `paths` again.
fn remove_mount_points(paths: &[&Path], tree: &Tree, files: &Arc<FuseServer>) -> io::Result<()> {
    // The paths may begin with the same entries, so all are listed before any is unpinned.
    let mut entries = Vec::new();
    for path in paths {
        let (pinned, mut prefix) = (tree.cached().pinned_entries(path), PathBuf::from("/"));
        for ((directory, name), component) in pinned.into_iter().zip(path.iter().skip(1)) {
            prefix.push(component);
            let is_lasting = |point: &&str| Path::new(point).starts_with(&prefix);
            if !afield_contain::MOUNT_POINTS.iter().any(is_lasting) {
                tree.grafts.unpin(directory, &name);
                entries.push((directory, name, tree.mounts.has_point_within(&prefix)));
            }
        }
    }

    let grafts = tree.grafts.take(paths);
    files.change_tree(|client| {
        for graft in grafts {
            client.uncover(graft.parent, &graft.name);
        }
        for (directory, name, leads_to_mount) in entries {
            client.unpin(directory, &name, leads_to_mount);
        }
    })
}

/// Makes the mounts that the session asks for, until it closes the channel. Runs in the stage.
pub(super) fn serve_mounts(session: &Channel<(), OsString>) {
    while let Ok((source, received)) = session.receive_with() {
        // Closing the socket reports a failure.
        let Some(socket) = received.descriptor else {
            continue;
        };
        match clone::fork_with(libc::CLONE_NEWNS as u64, libc::SIGCHLD, None) {
            Ok(Pid::NONE) => send_mount(source.as_ref(), socket),
            Ok(child) => wait_for_exit(child),
            Err(_) => {}
        }
    }
}

fn send_mount(source: &Path, socket: OwnedFd) -> ! {
    close_all_but(vec![socket.as_raw_fd()]);
    let session = Channel::<Result<(), Errno>, ()>::from(socket);
    let sent = match detach_volume(source) {
        Ok(mount) => session.send_with(&Ok(()), mount),
        Err(error) => session.send(&Err(Errno::from(&error))),
    };
    exit(sent.is_err().into())
}

/// Attaches the session's mounts at `targets`, and reports the result. Runs in init, which must keep the returned
/// directories open for as long as the mounts are needed.
pub(super) fn attach_in_init(targets: Vec<OsString>, socket: UnixStream) -> Vec<OwnedFd> {
    let session = Channel::<Progress, ()>::from(OwnedFd::from(socket));
    let attached = attach_all(targets, &session);

    // A session that has closed the socket knows of a failure already.
    let result = attached.as_ref().map(drop).map_err(ToString::to_string);
    let _ = session.send(&Progress::Finished(result));
    attached.unwrap_or_default()
}

fn attach_all(targets: Vec<OsString>, session: &Channel<Progress, ()>) -> io::Result<Vec<OwnedFd>> {
    let tell = |progress| session.send(&progress).and_then(|()| session.receive());
    let mut volumes = Vec::new();
    for target in targets {
        let mount = session.receive_with()?.1.descriptor.ok_or(Errno::EMFILE)?;
        volumes.push((PathBuf::from(target), mount));
    }

    let mut visited = Vec::new();
    for (path, _) in &volumes {
        expire_path(path, &mut visited, tell)?;
    }
    let parents = install_volumes(&volumes, &mut |graft| tell(Progress::Add(graft)))
        .map_err(|error| io::Error::other(format!("{error}: {}", error.source)))?;
    tell(Progress::Attached)?;

    for (path, mount) in &volumes {
        let (found, expected) = (rustix::fs::lstat(path)?, rustix::fs::fstat(mount)?);
        if (found.st_dev, found.st_ino) != (expected.st_dev, expected.st_ino) {
            return Err(Errno::ESTALE.into());
        }
    }
    Ok(parents)
}

/// Has each entry of `path` expired, as far as home has it. Entries in `visited` are skipped.
fn expire_path(
    path: &Path,
    visited: &mut Vec<PathBuf>,
    tell: impl Fn(Progress) -> io::Result<()>,
) -> io::Result<()> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let mut prefix = PathBuf::from("/");
    for name in path.iter().skip(1) {
        let parent = match rustix::fs::open(&prefix, flags, Mode::empty()) {
            Err(rustix::io::Errno::NOENT) => break,
            parent => parent?,
        };
        prefix.push(name);
        if !visited.contains(&prefix) {
            let FuseInode { inode: directory, .. } = fuse_inode_of(parent.as_fd()).ok_or(Errno::EXDEV)?;
            let name = name.as_bytes().to_vec();
            tell(Progress::Expire { directory, name })?;
            visited.push(prefix.clone());
        }
    }
    Ok(())
}

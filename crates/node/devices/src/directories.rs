//! Opens the node's directories for `--node-dir` and `--node-volume`, as far as the node's owner has granted them.
//!
//! Paths are resolved once, below the granted directory. The sandbox then mounts that very inode. There, symbolic
//! links and `..` lead into home's tree, so they reach nothing else of the node.
//!
//! # Differences from Linux
//!
//! In such a directory or a volume, `chroot` fails with `EPERM`. Passing one of its files to a process at home fails
//! with `EOPNOTSUPP`. So may calls on ACLs, if a symbolic link at home leads there.

use std::fs::File;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use afield_link::resources::NodeDirectory;
use afield_linux::UserIds;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, fstat, openat2};
use rustix::io::Errno;

use crate::edits::check_path;
use crate::install::clone_tree;
use crate::{Lender, VolumeError, describe, shifted_ids, sys};

const DIRECTORY: OFlags = OFlags::PATH.union(OFlags::DIRECTORY).union(OFlags::CLOEXEC);

/// The directories that a node's owner lets one home use. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct DirectoryGrant {
    /// Each tree, and whether it is writable.
    trees: Vec<(PathBuf, bool)>,
    pub has_volumes: bool,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum DirectoryError {
    #[error("a directory of the node cannot appear at this path")]
    Target,
    #[error(
        "it is not granted to this home. If the node's owner agrees, run there: `afield trust limit {home} {limits}`"
    )]
    NotGranted { home: String, limits: String },
    #[error("it is granted only for reading: append `:ro`")]
    ReadOnly,
    #[error("a symbolic link or `..` in it leads out of the granted directory {}: name the real path", .0.display())]
    Escapes(PathBuf),
    #[error("the granted path {} has a symbolic link: the node's owner must grant the real path", .0.display())]
    LinkInGrant(PathBuf),
    #[error("{}; name a directory that the node's account can open", describe(.0))]
    Open(#[from] io::Error),
    #[error(transparent)]
    Volume(#[from] VolumeError),
}

impl DirectoryGrant {
    /// Adds the value of one `dirs=` option. Returns false if it is malformed.
    #[must_use]
    pub fn add(&mut self, value: &str) -> bool {
        let (path, access) = value.split_once(':').unwrap_or((value, "rw"));
        let writes = access.eq_ignore_ascii_case("rw");
        let is_valid = check_path(Path::new(path)).is_ok() && (writes || access.eq_ignore_ascii_case("ro"));
        self.trees.extend(is_valid.then(|| (path.into(), writes)));
        is_valid || value.eq_ignore_ascii_case("none")
    }

    fn open(&self, path: &Path, writes: bool, home: &str) -> Result<OwnedFd, DirectoryError> {
        let covering = || {
            let trees = self.trees.iter();
            trees.filter_map(|(tree, is_writable)| Some((tree, path.strip_prefix(tree).ok()?, *is_writable)))
        };
        let Some((tree, rest, _)) = covering().find(|(.., is_writable)| *is_writable || !writes) else {
            return Err(match covering().next() {
                Some(_) => DirectoryError::ReadOnly,
                None => DirectoryError::NotGranted {
                    home: home.to_owned(),
                    limits: self.limits_with(path, writes),
                },
            });
        };

        // Through another grant, a job could have replaced a component of this one.
        let top = match openat2(CWD, tree, DIRECTORY, Mode::empty(), ResolveFlags::NO_SYMLINKS) {
            Err(Errno::LOOP) => return Err(DirectoryError::LinkInGrant(tree.clone())),
            top => top.map_err(io::Error::from)?,
        };
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS;
        match openat2(top, Path::new(".").join(rest), DIRECTORY, Mode::empty(), beneath) {
            Err(Errno::XDEV) => Err(DirectoryError::Escapes(tree.clone())),
            directory => Ok(directory.map_err(io::Error::from)?),
        }
    }

    /// Returns the options that grant one more tree. `afield trust limit` replaces the whole list.
    fn limits_with(&self, path: &Path, writes: bool) -> String {
        let trees = self.trees.iter().cloned().chain([(path.to_owned(), writes)]);
        let options =
            trees.map(|(tree, writes)| format!("dirs={}{}", tree.display(), if writes { "" } else { ":ro" }));
        options.collect::<Vec<_>>().join(",")
    }
}

/// A directory that a sandbox mounts.
#[derive(Debug)]
pub(crate) struct Directory {
    pub request: NodeDirectory,
    /// An `O_PATH` descriptor, outside the sandbox.
    pub file: OwnedFd,
    /// The directory's real path on the node.
    pub source: PathBuf,
    /// Set for a volume. It is locked while jobs may use the volume.
    pub lock: Option<File>,
    /// A detached mount, if the node runs as root.
    tree: Option<OwnedFd>,
}

impl Directory {
    pub fn open(request: &NodeDirectory, lender: &Lender) -> Result<Self, DirectoryError> {
        if check_path(request.target()).is_err() || request.is_reserved() {
            return Err(DirectoryError::Target);
        }

        let open = |path: &Path| rustix::fs::open(path, DIRECTORY, Mode::empty()).map_err(io::Error::from);
        let (file, lock) = match (&request.source, &lender.directories) {
            (Some(path), None) => (open(path.as_ref())?, None),
            (Some(path), Some(grant)) => (
                grant.open(path.as_ref(), request.is_writable, &lender.home)?,
                None,
            ),
            (None, Some(grant)) if !grant.has_volumes => {
                let (home, limits) = (lender.home.clone(), "volumes=yes".to_owned());
                return Err(DirectoryError::NotGranted { home, limits });
            }
            (None, _) => {
                let (path, lock) = lender.volumes.open(request.target())?;
                (open(&path)?, Some(lock))
            }
        };

        Ok(Self {
            request: request.clone(),
            source: std::fs::read_link(format!("/proc/thread-self/fd/{}", file.as_raw_fd()))?,
            file,
            lock,
            tree: None,
        })
    }

    /// Makes the directory usable by the guests of a node that runs as root, which have ids that own nothing.
    pub fn share_with(&mut self, user: UserIds, has_account: bool) -> io::Result<()> {
        if self.lock.is_some() {
            shifted_ids::give(&self.source, user)?;
        }

        let tree = clone_tree(&self.file, Path::new(""))?;
        self.restrict(&tree)?;
        let tree = self.tree.insert(tree);

        // With the owner's rights, a stranger could leave set-user-ID programs of root.
        match has_account && self.lock.is_none() {
            true => shifted_ids::map_owner(tree, user),
            false => Ok(()),
        }
    }

    pub fn is_same(&self, other: &OwnedFd) -> bool {
        let identity = |file| fstat(file).map(|status| (status.st_dev, status.st_ino));
        identity(&self.file).is_ok_and(|own| identity(other) == Ok(own))
    }

    /// Returns a detached mount. The caller has a mount namespace of its own, so it must look the path up again.
    pub fn detach(&self) -> io::Result<OwnedFd> {
        let tree = match &self.tree {
            Some(tree) => return tree.try_clone(),
            None => clone_tree(CWD, &self.source)?,
        };
        if !self.is_same(&tree) {
            return Err(Errno::STALE.into());
        }
        self.restrict(&tree).map(|()| tree)
    }

    /// Returns the mount that `detach` makes from the directory's path on the node.
    pub fn detach_with(&self, detach: impl Fn(&Path) -> io::Result<OwnedFd>) -> io::Result<OwnedFd> {
        match detach(&self.source)? {
            tree if self.is_same(&tree) => Ok(tree),
            _ => Err(Errno::STALE.into()),
        }
    }

    fn restrict(&self, tree: &OwnedFd) -> io::Result<()> {
        sys::restrict_tree(tree, self.request.is_writable)?;
        sys::set_attributes(tree, libc::MOUNT_ATTR_NODEV, None)
    }
}

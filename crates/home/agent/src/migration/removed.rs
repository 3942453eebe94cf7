//! Handles files that a migrating process has open or mapped, but that were unlinked or are otherwise no
//! longer reachable by their path.

use std::ffi::OsStr;
use std::fs;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::files::FileService;
use afield_image::Image;
use afield_link::sharing::ALIAS_PREFIX;
use afield_linux::{Pid, proc};
use afield_sync::{Mutex, rank};
use rustix::fs::{Mode, OFlags};

use super::{MoveError, UnusableFile};
use crate::session::Session;
use crate::session::export::Export;

pub(crate) fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

pub(crate) fn open_path(path: impl AsRef<Path>) -> Option<OwnedFd> {
    rustix::fs::open(path.as_ref(), OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()
}

/// Returns whether `path` names the open `file`, without following a final symlink.
pub(super) fn leads_to(path: &Path, file: &OwnedFd) -> bool {
    let (Ok(found), Ok(open)) = (rustix::fs::lstat(path), rustix::fs::fstat(file)) else {
        return false;
    };
    (found.st_dev, found.st_ino) == (open.st_dev, open.st_ino)
}

pub(super) struct GuestPath {
    /// For an unlinked file, its last known path.
    pub path: PathBuf,
    /// Whether the path still refers to the file.
    pub is_linked: bool,
}

/// Returns the path of `file` as seen by the node's guests.
pub(super) fn path_for(files: &FileService, file: &OwnedFd) -> GuestPath {
    if let Some(shown) = files.tree.shown_as(file) {
        return GuestPath {
            path: shown.path,
            is_linked: shown.is_linked,
        };
    }
    let path = fs::read_link(format!("/proc/thread-self/fd/{}", file.as_raw_fd())).unwrap_or_default();
    let is_linked = leads_to(&path, file);
    GuestPath { path, is_linked }
}

/// Returns whether `path` has ceased to name the file for which a node [expects](Aliases::expected_inode) `inode`.
pub(super) fn is_replaced(files: &FileService, path: &[u8], inode: u64) -> bool {
    let found = files.tree.resolve(Pid::NONE, path, false);
    match found.and_then(|file| files.tree.layers_for(Pid::NONE).stat(&file)) {
        Ok(stat) => {
            let device = rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor);
            stat.stx_ino != inode && files.tree.inode_shown(device, stat.stx_ino) != inode
        }
        Err(errno) => errno == rustix::io::Errno::NOENT && !is_alias(as_path(path)),
    }
}

/// Returns the device number of the nearest existing ancestor directory of `path`.
pub(super) fn device_above(path: &Path) -> Option<u64> {
    let status = |path| fs::symlink_metadata(path).ok().filter(fs::Metadata::is_dir);
    path.ancestors()
        .skip(1)
        .find_map(|path| Some(status(path)?.dev()))
}

pub(super) fn has_name(file: &OwnedFd) -> bool {
    rustix::fs::fstat(file).is_ok_and(|status| status.st_nlink > 0)
}

/// Returns whether `path` is a temporary name that [`Aliases::path_to`] gave to an unlinked file.
pub(super) fn is_alias(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_bytes().starts_with(ALIAS_PREFIX.as_bytes()))
}

/// Opens a guest's file at home with `O_PATH`. `node` is the file's FUSE node id; if it is 0, the file is
/// found by `path` and `inode` instead.
pub(super) fn guests_file(
    session: &Session,
    node: u64,
    path: &[u8],
    inode: u64,
) -> Result<OwnedFd, UnusableFile> {
    let removed = || UnusableFile::Replaced(as_path(path).to_owned());
    match node {
        0 => mapped_file(&session.export, path, inode).ok_or_else(removed),
        node => session
            .export
            .files()
            .tree
            .path_descriptor(node)
            .map_err(UnusableFile::Unopenable),
    }
}

/// Opens one of a guest's mapped files with `O_PATH`. `path` and `inode` come from the guest's
/// `/proc/PID/maps`.
pub(crate) fn mapped_file(export: &Export, path: &[u8], inode: u64) -> Option<OwnedFd> {
    let inode = export.files().tree.resolve_placeholder(inode);
    if !export.view().is_plain() {
        return export.files().tree.find_mapped(as_path(path), inode);
    }
    let is_it = |file: &OwnedFd| {
        rustix::fs::fstat(file)
            .is_ok_and(|status| export.files().tree.inode_shown(status.st_dev, status.st_ino) == inode)
    };
    let by_number = || {
        export
            .files()
            .tree
            .find_in_use(device_above(as_path(path))?, inode)
    };
    open_path(as_path(path)).filter(is_it).or_else(by_number)
}

/// Looks for an unlinked, mapped file among the descriptors of process `pid`.
fn find_open(pid: Pid, file: &afield_image::MappedFile) -> Option<OwnedFd> {
    let shown = [&file.path[..], b" (deleted)"].concat();
    proc::links(pid)
        .ok()?
        .into_iter()
        .filter(|(_, link)| *link == shown)
        .filter_map(|(number, _)| open_path(format!("/proc/{pid}/fd/{number}")))
        .find(|open| rustix::fs::fstat(open).is_ok_and(|status| status.st_ino == file.inode))
}

/// Makes a migrating process's unlinked executable and libraries available to the target machine. The process
/// must be stopped at home. The callback `path_to` gives an open file a path that the target can use.
pub(super) fn carry_removed_code(
    pid: Pid,
    image: &mut Image,
    path_to: impl Fn(OwnedFd) -> Result<Vec<u8>, UnusableFile>,
) -> Result<(), MoveError> {
    if let Some(file) = image
        .files
        .get_mut(image.executable as usize)
        .filter(|file| file.deleted && !file.memory)
    {
        let executable = open_path(format!("/proc/{pid}/exe")).ok_or(MoveError::Ended)?;
        file.path = path_to(executable).map_err(MoveError::Executed)?;
    }

    // A copy would not reflect what the process writes through a descriptor.
    for file in image.files.iter_mut().filter(|file| file.deleted && !file.memory) {
        match find_open(pid, file).map(&path_to) {
            Some(Ok(path)) => (file.path, file.deleted) = (path, false),
            Some(Err(why)) => tracing::warn!(%pid, "its mapping becomes a copy of {why}"),
            None => {}
        }
    }

    Ok(image.copy_removed_files(pid)?)
}

/// Temporary names by which the target node opens unlinked files during one migration. Dropping this removes
/// them.
pub(super) struct Aliases {
    target: Arc<Session>,
    ids: Mutex<Vec<u64>, rank::SessionTask>,
}

impl Aliases {
    pub(super) fn new(target: &Arc<Session>) -> Self {
        Self {
            target: Arc::clone(target),
            ids: Mutex::default(),
        }
    }

    /// Returns the inode number that a migration's target node must find when it reopens `file`.
    ///
    /// On some file systems, afield translates home's inode numbers for guests. A directory is expected to
    /// have its untranslated number, because a program that walks a tree would notice a change.
    pub(super) fn expected_inode(&self, file: &OwnedFd) -> rustix::io::Result<u64> {
        if let Some(shown) = self.target.export.files().tree.shown_as(file) {
            return Ok(shown.inode);
        }
        let status = rustix::fs::fstat(file)?;
        Ok(match status.st_mode & libc::S_IFMT {
            libc::S_IFDIR => status.st_ino,
            _ => self
                .target
                .export
                .files()
                .tree
                .inode_shown(status.st_dev, status.st_ino),
        })
    }

    /// Returns a path by which the target node can open a file: its real path or, if it was unlinked, a
    /// temporary name.
    pub(super) fn path_to(&self, file: OwnedFd) -> Result<Vec<u8>, UnusableFile> {
        let GuestPath { mut path, is_linked } = path_for(self.target.export.files(), &file);
        if !is_linked {
            let nameless = || UnusableFile::Unlinked(path.clone());
            let is_regular =
                rustix::fs::fstat(&file).is_ok_and(|status| status.st_mode & libc::S_IFMT == libc::S_IFREG);
            // In its own file system, so that the node has one inode for the alias and for any other name of the file.
            let exists = |path: &&Path| {
                self.target
                    .export
                    .files()
                    .tree
                    .resolve(Pid::NONE, &[path.as_os_str().as_bytes(), b"/"].concat(), false)
                    .is_ok()
            };
            let directory = path
                .ancestors()
                .skip(1)
                .find(exists)
                .filter(|_| is_regular)
                .ok_or_else(nameless)?;
            let id = self
                .target
                .export
                .files()
                .names
                .aliases
                .add_alias(file)
                .map_err(|_| nameless())?;
            self.ids.lock().push(id);
            path = directory.join(format!("{ALIAS_PREFIX}{id}"));
        }
        Ok(path.into_os_string().into_vec())
    }
}

impl Drop for Aliases {
    fn drop(&mut self) {
        for id in self.ids.lock().drain(..) {
            self.target.export.files().names.aliases.remove_alias(id);
        }
    }
}

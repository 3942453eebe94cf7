//! Looks up the files named in a guest's forwarded calls through home's file server, so that options such as
//! `--hide` and `--scratch` also apply to the deputy.

use std::ffi::{CString, OsStr};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_abi::repositories::is_marker;
use afield_file_service::chain::{Entry, File, Intent, NewFile, Result};
use afield_file_service::files::FileService;
use afield_link::identity::Anchor;
use afield_linux::Pid;
use afield_view::{Access, Denial, Guard};
use rustix::fs::{self, AtFlags, FileType, Mode, OFlags};
use rustix::io::Errno;

use crate::targets::{Purpose, Target};

/// Opens the files named in one guest's forwarded calls, on behalf of its deputy. Each path or inode number
/// becomes an `O_PATH` descriptor. The lookup applies the job's access rules and options such as `--scratch`.
pub struct PathOpener<'a> {
    pub service: &'a FileService,
    pub guard: &'a Guard,
    /// The pid of the guest and its deputy.
    pub pid: Pid,
}

impl PathOpener<'_> {
    /// Checks that the guest may open `inode` with `flags`, and returns an `O_PATH` descriptor. The deputy
    /// then does the real open through that descriptor.
    pub fn open(&self, inode: u64, flags: u32) -> Result<OwnedFd> {
        self.open_with(flags, |intent| {
            self.service
                .open_files
                .expose(self.pid, inode, intent)
                .map_err(Errno::from)
        })
    }

    /// Resolves a path in a guest's forwarded call to an `O_PATH` descriptor. If the call creates a file,
    /// returns the parent directory's descriptor and the new name. `directory` is the guest's working
    /// directory, if that has changed since the job started.
    pub fn resolve(
        &self,
        target: Target<'_>,
        directory: Option<&OwnedFd>,
    ) -> Result<(OwnedFd, Option<Vec<u8>>)> {
        let given = Path::new(OsStr::from_bytes(target.path));
        let path = match (target.path, Anchor::split(target.path)) {
            ([], _) => return Err(Errno::NOENT),
            (_, Some((anchor, rest))) => self.anchored_path(anchor, rest)?,
            ([b'/', ..], None) => given.to_owned(),
            _ => self.working_directory(directory)?.join(given),
        };
        let layers = self.service.tree.layers_for(self.pid);
        let file = || {
            self.service
                .tree
                .resolve(self.pid, path.as_os_str().as_bytes(), target.follow)
        };
        let checked = |file: File, wanted| {
            self.check(&layers.path(&file)?, wanted)?;
            layers.expose(&file, Intent::Inspect)
        };
        let descriptor = match target.purpose {
            Purpose::MakeDevice => return self.new_entry(&path),
            Purpose::Bind(_) => {
                return self.new_entry(&path).map_err(|errno| {
                    if errno == Errno::EXIST {
                        Errno::ADDRINUSE
                    } else {
                        errno
                    }
                });
            }
            Purpose::ReadAttribute => match file()? {
                file if self.guard.access(&layers.path(&file)?) < Access::Read => Err(Errno::NODATA),
                file => checked(file, Access::Read),
            },
            // Events on other terminals would reveal the timing of keystrokes.
            Purpose::Watch
                if self.guard.view().is_restricted() && layers.path(&file()?)?.starts_with("/dev") =>
            {
                Err(Errno::ACCESS)
            }
            Purpose::Watch => {
                let file = file()?;
                self.check(&layers.path(&file)?, Access::Read)?;
                layers.watchable(&file)
            }
            Purpose::Connect => checked(file()?, Access::Write),
            Purpose::ChangeAttribute => self.expose(&file()?, Intent::Change),
            Purpose::Open(flags) => {
                file().and_then(|file| self.open_with(flags, |intent| self.expose(&file, intent)))
            }
        };
        Ok((descriptor?, None))
    }

    fn check(&self, path: &Path, wanted: Access) -> Result<()> {
        self.guard.check(path, wanted).map_err(Errno::from)
    }

    /// Returns an `O_PATH` descriptor through which the deputy can access `file` directly. If the job has a
    /// copy-on-write overlay (`--scratch`) and `intent` is to write, the descriptor refers to the overlay's
    /// copy.
    fn expose(&self, file: &File, intent: Intent) -> Result<OwnedFd> {
        let layers = self.service.tree.layers_for(self.pid);
        let inode = self
            .service
            .tree
            .inode_id_of(layers.expose(file, Intent::Inspect)?);
        let descriptor = layers.expose(file, intent)?;
        if let Some(inode) = inode {
            // The node may have forgotten the inode meanwhile.
            let _ = self.service.open_files.expose(self.pid, inode, intent);
        }
        Ok(descriptor)
    }

    fn open_with(&self, flags: u32, expose: impl Fn(Intent) -> Result<OwnedFd>) -> Result<OwnedFd> {
        let (flags, descriptor) = (OFlags::from_bits_retain(flags), expose(Intent::Inspect)?);
        let status = fs::fstat(&descriptor)?;
        let other_device = || Denial::Other("open devices".to_owned());
        match (
            FileType::from_raw_mode(status.st_mode),
            fs::major(status.st_rdev),
            fs::minor(status.st_rdev),
        ) {
            _ if flags.contains(OFlags::PATH) => Ok(descriptor),
            // null, zero, full, random, urandom, tty and ptmx, which store nothing
            (FileType::CharacterDevice, 1, 3 | 5 | 7..=9) | (FileType::CharacterDevice, 5, 0 | 2) => {
                expose(Intent::Read)
            }
            // Disks and physical memory contain all files.
            (FileType::BlockDevice, ..) | (FileType::CharacterDevice, 1, _)
                if self.guard.view().confines() =>
            {
                Err(Errno::ACCESS)
            }
            (FileType::CharacterDevice, ..) if !self.guard.permits(|_| false, other_device) => {
                Err(Errno::ACCESS)
            }
            _ => expose(Intent::of_open(flags)),
        }
    }

    /// Converts an anchored path to an ordinary one, because access rules apply to names.
    fn anchored_path(&self, anchor: Anchor, rest: &[u8]) -> Result<PathBuf> {
        let Anchor::Inode(inode) = anchor else {
            return Err(Errno::OPNOTSUPP);
        };
        let file = self
            .service
            .open_files
            .expose(self.pid, inode, Intent::Inspect)
            .map_err(Errno::from)?;
        let is_removed = self
            .service
            .tree
            .shown_as(&file)
            .is_some_and(|shown| !shown.is_linked);
        if is_removed || fs::fstat(&file)?.st_nlink == 0 {
            return Err(Errno::OPNOTSUPP);
        }

        let mut path = self.working_directory(Some(&file))?.into_os_string();
        path.push(OsStr::from_bytes(rest));
        Ok(path.into())
    }

    fn working_directory(&self, directory: Option<&OwnedFd>) -> Result<PathBuf> {
        let shown = |directory: &OwnedFd| {
            self.service
                .tree
                .shown_as(directory)
                .map_or_else(|| stored_path(directory), |shown| Ok(shown.path))
        };
        directory.map_or_else(
            || shown(&open_directory(format!("/proc/{}/cwd", self.pid).as_ref())?),
            shown,
        )
    }

    /// Checks that the guest may create `path`, and returns the real directory and name at home for the new
    /// file. With `--scratch` or `--encrypt`, they may differ from those in `path`.
    fn new_entry(&self, path: &Path) -> Result<(OwnedFd, Option<Vec<u8>>)> {
        let layers = self.service.tree.layers_for(self.pid);
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::EXIST)?;
        let directory = self
            .service
            .tree
            .resolve(self.pid, parent.as_os_str().as_bytes(), true)?;
        let path = layers.path(&directory)?.join(name);
        self.check(&path, Access::Write)?;
        // The deputy creates the entry later, when it might complete a bare repository.
        if is_marker(name.as_bytes()) && !self.guard.permits_repository(&path) {
            return Err(Errno::ROFS);
        }
        if !self.guard.view().is_layered(&path) {
            return Ok((
                layers.expose(&directory, Intent::Inspect)?,
                Some(name.as_bytes().to_vec()),
            ));
        }
        // Only the layers know where they store a name, so let them create a placeholder.
        let name = CString::new(name.as_bytes()).map_err(|_| Errno::INVAL)?;
        let entry = Entry::new(&directory, &name);
        layers.make(&entry, NewFile::Special(FileType::Socket, Mode::RUSR, 0))?;
        let _ = self.expose(&directory, Intent::Change);
        let placeholder = layers.expose(&layers.lookup(&entry)?, Intent::Inspect)?;
        let stored = stored_path(&placeholder)?;
        let (parent, name) = stored.parent().zip(stored.file_name()).ok_or(Errno::NOENT)?;
        let parent = open_directory(parent)?;
        let (expected, found) = (
            fs::fstat(&placeholder)?,
            fs::statat(&parent, name, AtFlags::SYMLINK_NOFOLLOW)?,
        );
        if (expected.st_dev, expected.st_ino) != (found.st_dev, found.st_ino) {
            return Err(Errno::EXIST);
        }
        fs::unlinkat(&parent, name, AtFlags::empty())?;
        Ok((parent, Some(name.as_bytes().to_vec())))
    }
}

fn open_directory(path: &Path) -> Result<OwnedFd> {
    fs::open(
        path,
        OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )
}

/// Returns the real path of `file` at home, as shown in `/proc/thread-self/fd`. With options such as
/// `--scratch`, the guest may know the file by another path.
pub fn stored_path(file: impl AsFd) -> Result<PathBuf> {
    let target = fs::readlink(
        format!("/proc/thread-self/fd/{}", file.as_fd().as_raw_fd()),
        Vec::new(),
    )?;
    Ok(OsStr::from_bytes(target.as_bytes()).into())
}

//! A home's volumes on this node.
//!
//! | path below the node's directory of volumes | contents |
//! |---|---|
//! | `HOME/` | one home's volumes: the fingerprint of its key in hexadecimal, or `embedded` |
//! | `HOME/ID/` | one volume: the first 32 hexadecimal digits of the BLAKE3 hash of its path in jobs |
//! | `HOME/ID/volume` | the line `afield-volume 1`, then that path |
//! | `HOME/ID/project` | the [directory at home](projects) for which it was made |
//! | `HOME/ID/absent` | present after a job has [removed the directory](crate::lent_volume) |
//! | `HOME/ID/identity` | the number that [tells it from other volumes](identity) |
//! | `HOME/ID/incoming/` | the files that home is [sending](writing) |
//! | `HOME/ID/data/` | the job's files |
//! | `HOME/ID/aside/`, `aside.lock` | those that it had before [the last clean at home](aside) |
//!
//! Sessions hold a shared `flock` on `volume`, and a removal an exclusive one. That file appears complete and is removed
//! last, so a volume stays listed if its removal is interrupted.

mod aside;
mod duplicates;
mod identity;
mod outdated;
mod projects;
mod reading;
mod writers;
mod writing;

use std::collections::HashSet;
use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::{self, ErrorKind, Read};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Instant;

use afield_link::resources::{Volume, VolumeRequest};
use afield_link::secure::Fingerprint;
use afield_linux::atomic_file::{self, Options};
use afield_linux::own_files;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2};

use crate::describe;
use crate::loan::{RELEASE_TIME_MAX, RETRY_INTERVAL};

const FORMAT: &[u8] = b"afield-volume 1\n";
const RECORD: &str = "volume";
const DATA: &str = "data";
const ID_DIGITS: usize = 32;

/// Maximum number of one home's volumes, whose list must fit in a frame.
const VOLUMES_MAX: usize = 1024;

#[derive(Debug, thiserror::Error)]
pub enum VolumeError {
    #[error("{}: {}", .0.display(), describe(.1))]
    File(PathBuf, #[source] io::Error),
    #[error("{} is damaged, or from a newer afield: upgrade afield, or delete its directory on the node", .0.display())]
    Format(PathBuf),
    #[error("{} is damaged: `afield node volumes` rewrites it with --adopt", .0.display())]
    Project(PathBuf),
    #[error("this home has no such volume there (see `afield node volumes`)")]
    Unknown,
    #[error("a job is using the volume (see `afield ps`): end it first")]
    InUse,
    #[error("the volume is being removed: try again afterwards")]
    Removing,
    #[error("another job is still emptying the volume: try again afterwards")]
    Cleaning,
    #[error("this home has {VOLUMES_MAX} volumes there: remove some with `afield node volumes`")]
    TooMany,
    #[error("a volume at this path already has files: delete it first with --remove")]
    NotEmpty,
}

fn at(path: &Path) -> impl Fn(io::Error) -> VolumeError {
    |error| VolumeError::File(path.to_owned(), error)
}

/// The directory with one home's volumes.
#[derive(Debug, Clone, Default)]
pub struct Volumes(PathBuf);

impl Volumes {
    /// `home` is `None` on the embedded node.
    pub fn new(directory: &Path, home: Option<Fingerprint>) -> Self {
        Self(directory.join(home.map_or("embedded".to_owned(), |key| key.to_hex())))
    }

    /// Returns the volumes whose [path](Self::path) is `directory`.
    pub fn at(directory: &Path) -> Self {
        Self(directory.to_owned())
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn is_empty(&self) -> Result<bool, VolumeError> {
        Ok(self.folders()?.is_empty())
    }

    pub fn serve(&self, request: &VolumeRequest) -> Result<Vec<Volume>, VolumeError> {
        match request {
            VolumeRequest::List => Ok(self.folders()?.iter().map(|folder| measure(folder)).collect()),
            VolumeRequest::Remove(target) => Ok(vec![self.remove(target.as_ref())?]),
            VolumeRequest::Claim(claims) => self.claim(claims),
            VolumeRequest::SetAside {
                target,
                former,
                project,
            } => self
                .set_aside(target.as_ref(), *former, *project)
                .map(|()| Vec::new()),
            VolumeRequest::DeleteAside(target) => self.delete_aside(target.as_ref()).map(|()| Vec::new()),
            VolumeRequest::Adopt {
                target,
                project,
                former,
            } => self
                .adopt(target.as_ref(), *project, former.as_deref().map(Path::new))
                .map(|()| Vec::new()),
        }
    }

    /// Lists the volumes' directories. The home's part of the content cache may be beside them.
    pub fn folders(&self) -> Result<Vec<PathBuf>, VolumeError> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(Vec::new());
            }
            entries => entries.map_err(at(&self.0))?,
        };
        let folders: io::Result<Vec<_>> = entries.map(|entry| Ok(entry?.path())).collect();

        let is_volume = |folder: &PathBuf| {
            own_files::has_hex_name(folder, "", ID_DIGITS)
                && (folder.join(RECORD).exists() || folder.join(DATA).exists())
        };
        Ok(folders
            .map_err(at(&self.0))?
            .into_iter()
            .filter(is_volume)
            .collect())
    }

    fn folder(&self, target: &Path) -> PathBuf {
        self.0
            .join(&blake3::hash(target.as_os_str().as_bytes()).to_hex()[..ID_DIGITS])
    }

    /// Returns the directory of a volume, which is created if necessary, and its locked record.
    pub(crate) fn open(&self, target: &Path) -> Result<(PathBuf, File), VolumeError> {
        let folder = self.folder(target);
        if !folder.join(RECORD).exists() {
            if self.folders()?.len() >= VOLUMES_MAX {
                return Err(VolumeError::TooMany);
            }
            create(&folder, target).map_err(at(&folder))?;
        }

        let (record, _) = read_record(&folder)?;
        if !share(&record).map_err(at(&folder))? {
            return Err(VolumeError::Removing);
        }
        let data = folder.join(DATA);
        fs::create_dir_all(&data).map_err(at(&data))?;
        Ok((data, record))
    }

    /// Returns the folder of a volume that no job uses, and the lock that keeps it so.
    fn seize(&self, target: &Path) -> Result<(PathBuf, File), VolumeError> {
        let folder = self.folder(target);
        if !folder.exists() {
            return Err(VolumeError::Unknown);
        }

        let (record, _) = read_record(&folder)?;
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        while !is_locked(record.try_lock()).map_err(at(&folder))? {
            if Instant::now() >= deadline {
                return Err(VolumeError::InUse);
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
        Ok((folder, record))
    }

    fn remove(&self, target: &Path) -> Result<Volume, VolumeError> {
        let (folder, _lock) = self.seize(target)?;
        let (mut volume, data) = (describe_folder(&folder, target.into()), folder.join(DATA));
        if data.exists() {
            // The removal itself reports what is still in its way.
            walk(&folder, DATA, &mut volume, true);
            fs::remove_dir_all(&data).map_err(at(&data))?;
        }
        aside::remove(&folder)?;
        forget(&folder).map_err(at(&folder))?;
        Ok(volume)
    }
}

/// Removes a volume whose files are gone.
fn forget(folder: &Path) -> io::Result<()> {
    writing::discard(&folder.join(writing::INCOMING))?;
    identity::remove(folder)?;
    projects::remove(folder)?;
    crate::lent_volume::forget_removal(folder)?;
    fs::remove_file(folder.join(RECORD))?;

    // A new job may be creating the volume again, and NFS keeps a name for a record that is open.
    match fs::remove_dir(folder) {
        Err(error) if error.kind() == ErrorKind::DirectoryNotEmpty => Ok(()),
        result => result,
    }
}

fn create(folder: &Path, target: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let record = [FORMAT, target.as_os_str().as_bytes()].concat();

    // Another session may have created and locked the record.
    atomic_file::create(&folder.join(RECORD), &record, Options::PLAIN.synced()).map(drop)
}

/// Returns a volume's open record, and the path in it.
fn read_record(folder: &Path) -> Result<(File, OsString), VolumeError> {
    let (path, mut bytes) = (folder.join(RECORD), Vec::new());
    // On NFS, an exclusive lock needs write access.
    let mut file = File::options()
        .read(true)
        .write(true)
        .open(&path)
        .map_err(at(&path))?;
    file.read_to_end(&mut bytes).map_err(at(&path))?;

    let target = bytes.strip_prefix(FORMAT).ok_or(VolumeError::Format(path))?;
    Ok((file, OsStr::from_bytes(target).into()))
}

/// Keeps a volume from being removed. Returns false if it is too late for that.
pub(crate) fn share(record: &File) -> io::Result<bool> {
    Ok(is_locked(record.try_lock_shared())? && record.metadata()?.nlink() > 0)
}

fn is_locked(attempt: Result<(), TryLockError>) -> io::Result<bool> {
    match attempt {
        Err(TryLockError::WouldBlock) => Ok(false),
        // Lustre may be mounted without locks.
        Err(TryLockError::Error(error)) if error.kind() != ErrorKind::Unsupported => Err(error),
        _ => Ok(true),
    }
}

fn describe_folder(folder: &Path, target: OsString) -> Volume {
    let project = projects::read(folder);
    Volume {
        target,
        source: folder.join(DATA).into(),
        bytes: 0,
        is_new: identity::is_new(folder),
        aside_bytes: None,
        is_empty: fs::read_dir(folder.join(DATA)).is_ok_and(|mut entries| entries.next().is_none()),
        problem: project.as_ref().err().map(ToString::to_string),
        project: project.unwrap_or_default(),
    }
}

fn measure(folder: &Path) -> Volume {
    let mut volume = describe_folder(folder, OsString::new());
    match read_record(folder) {
        Ok((_, target)) => volume.target = target,
        Err(error) => volume.problem = Some(error.to_string()),
    }
    walk(folder, DATA, &mut volume, false);
    aside::measure(folder, &mut volume);
    volume
}

/// Adds up the size of `top`. If it `unlocks`, it makes the directories writable, which Go's module cache is not.
fn walk(folder: &Path, top: &str, volume: &mut Volume, unlocks: bool) {
    let (mut pending, mut linked) = (vec![PathBuf::from(top)], HashSet::new());
    while let Some(path) = pending.pop() {
        let visited = open_below(folder, &path).and_then(|directory| {
            let link = format!("/proc/thread-self/fd/{}", directory.as_raw_fd());
            if unlocks {
                fs::set_permissions(&link, fs::Permissions::from_mode(0o700))?;
            }

            for entry in fs::read_dir(link)? {
                let entry = entry?;
                let file = match entry.metadata() {
                    Err(error) if error.kind() == ErrorKind::NotFound => continue,
                    file => file?,
                };
                pending.extend(file.is_dir().then(|| path.join(entry.file_name())));
                if file.is_dir() || file.nlink() == 1 || linked.insert(file.ino()) {
                    volume.bytes += file.blocks() * 512;
                }
            }
            Ok(())
        });

        if let Some(error) = visited.err().filter(|error| error.kind() != ErrorKind::NotFound) {
            volume
                .problem
                .get_or_insert_with(|| at(&folder.join(path))(error).to_string());
        }
    }
}

/// Opens a directory that a running job may be replacing with a symbolic link.
fn open_below(folder: &Path, path: &Path) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    Ok(openat2(
        File::open(folder)?,
        path,
        flags,
        Mode::empty(),
        ResolveFlags::NO_SYMLINKS,
    )?)
}

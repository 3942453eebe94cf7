//! File operations that follow no symbolic link, for trees that a node can change at any time.

use std::ffi::OsStr;
use std::fs::{File, Metadata};
use std::io::{self, ErrorKind, Read, Seek};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};

use afield_view::Guard;
use rustix::fs::{
    AtFlags, FileType, Mode, OFlags, SeekFrom, Timespec, Timestamps, mkdirat, mknodat, openat, seek, statat,
    symlinkat, utimensat,
};
use rustix::io::Errno;

const PATH: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens an absolute path. `missing` gets the parent, path and name of each directory that does not exist.
fn walk(path: &Path, missing: impl Fn(&OwnedFd, &Path, &OsStr) -> io::Result<()>) -> io::Result<OwnedFd> {
    let rest = path.strip_prefix("/").map_err(|_| ErrorKind::InvalidFilename)?;
    let (mut directory, mut reached) = (rustix::fs::open("/", PATH, Mode::empty())?, PathBuf::from("/"));

    for part in rest.components() {
        let Component::Normal(name) = part else {
            return Err(ErrorKind::InvalidFilename.into());
        };
        reached.push(name);
        let open = || openat(&directory, name, PATH | OFlags::DIRECTORY, Mode::empty());
        directory = match open() {
            Err(Errno::NOENT) => missing(&directory, &reached, name).and_then(|()| Ok(open()?))?,
            Err(Errno::NOTDIR) if reached.is_symlink() => {
                return Err(io::Error::other(format!("{reached:?} is a symbolic link")));
            }
            opened => opened?,
        };
    }
    Ok(directory)
}

pub fn directory(path: &Path) -> io::Result<OwnedFd> {
    walk(path, |_, _, _| Err(Errno::NOENT.into()))
}

/// Opens a directory, after creating it and its ancestors if necessary.
pub fn make_directory(path: &Path, mode: u32, guard: &Guard) -> io::Result<OwnedFd> {
    walk(path, |parent, path, name| {
        let _lock = admit(guard, parent, path)?;
        match mkdirat(parent, name, Mode::from_raw_mode(mode)) {
            Err(Errno::EXIST) => Ok(()),
            made => Ok(made?),
        }
    })
}

/// Calls [`Guard::admit_name`] for `path`, which is in `parent`.
pub fn admit(guard: &Guard, parent: &OwnedFd, path: &Path) -> io::Result<Option<File>> {
    Ok(guard.admit_name(path, |name| {
        Ok(statat(parent, name, AtFlags::SYMLINK_NOFOLLOW).map(drop)?)
    })?)
}

/// Returns a file's directory and name.
pub fn parent(path: &Path) -> io::Result<(OwnedFd, &OsStr)> {
    let (above, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(ErrorKind::InvalidFilename)?;
    Ok((directory(above)?, name))
}

/// Returns a path that leads to an open file, whatever happens to its name.
pub fn pinned(file: &impl AsRawFd) -> PathBuf {
    // The agent's threads do not share the descriptors of its first one.
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

/// Opens a regular file for reading. Opening a device or a FIFO would have effects.
pub fn open(path: &Path) -> io::Result<File> {
    let (directory, name) = parent(path)?;
    let file = File::from(openat(directory, name, PATH, Mode::empty())?);
    match file.metadata()?.is_file() {
        true => File::open(pinned(&file)),
        false => Err(io::Error::other("it is not a regular file")),
    }
}

/// Creates a private file under an unused name.
pub fn create(directory: &OwnedFd, name: &OsStr) -> io::Result<File> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    Ok(openat(directory, name, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// Copies a regular file, symbolic link or FIFO to an unused name, with its holes and the mode and time in `status`.
pub fn duplicate(source: &Path, status: &Metadata, directory: &OwnedFd, name: &OsStr) -> io::Result<()> {
    let mode = Mode::from_raw_mode(status.mode() & 0o777);
    if status.is_symlink() {
        symlinkat(source.read_link()?, directory, name)?;
    } else if status.is_file() {
        let copy = create(directory, name)?;
        copy_data(&File::open(source)?, &copy)?;
        rustix::fs::fchmod(copy, mode)?;
    } else {
        mknodat(directory, name, FileType::Fifo, mode, 0)?;
    }

    set_time(directory, name, (status.mtime(), status.mtime_nsec()))
}

/// Sets the times of a file or a symbolic link, in seconds and nanoseconds.
pub fn set_time(directory: impl AsFd, name: &OsStr, (tv_sec, tv_nsec): (i64, i64)) -> io::Result<()> {
    let time = Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time,
        last_modification: time,
    };
    Ok(utimensat(directory, name, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}

fn copy_data(mut source: &File, mut copy: &File) -> io::Result<()> {
    let mut end = 0;
    loop {
        let start = match seek(source, SeekFrom::Data(end)) {
            Err(Errno::NXIO) => return copy.set_len(source.metadata()?.len()),
            start => start?,
        };
        end = seek(source, SeekFrom::Hole(start))?;

        source.seek(io::SeekFrom::Start(start))?;
        copy.seek(io::SeekFrom::Start(start))?;
        io::copy(&mut source.take(end.saturating_sub(start)), &mut copy)?;
    }
}

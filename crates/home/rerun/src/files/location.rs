//! Access to the files that an undo log names.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, CWD, Gid, Mode, OFlags, Timespec, Timestamps, Uid};
use rustix::io::Errno;

use super::Status;

pub(super) fn proc_path(file: impl AsFd) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_fd().as_raw_fd()).into()
}

/// Gives `file` the further name `path`.
pub(super) fn link(file: impl AsFd, path: &Path) -> rustix::io::Result<()> {
    fs::linkat(CWD, proc_path(&file), CWD, path, AtFlags::SYMLINK_FOLLOW)
}

/// Opens the regular file behind a descriptor of any access mode.
pub(super) fn reopen(file: impl AsFd, flags: OFlags) -> io::Result<File> {
    // An open would wait for the lease, whose end waits for the write that is being logged.
    if let Some(description) = afield_file_service::files::lock_memory::leased(&file) {
        return description.as_fd().try_clone_to_owned().map(File::from);
    }

    let open = |more| fs::open(proc_path(&file), flags | more | OFlags::CLOEXEC, Mode::empty());
    with_access(&file, || open(OFlags::NOATIME).or_else(|_| open(OFlags::empty()))).map(File::from)
}

/// Runs `work`, if need be with the owner's read and write permission on `file`, which the job may have
/// removed after its changes.
pub(super) fn with_access<T>(file: impl AsFd, work: impl Fn() -> rustix::io::Result<T>) -> io::Result<T> {
    match work() {
        Err(Errno::ACCESS) => {}
        result => return Ok(result?),
    }

    let mode = Mode::from_raw_mode(Status::of(&file)?.mode);
    fs::chmod(proc_path(&file), mode | Mode::RUSR | Mode::WUSR).map_err(|_| Errno::ACCESS)?;
    let result = work();
    fs::chmod(proc_path(&file), mode)?;
    Ok(result?)
}

/// Sets a file's mode and, where permitted, its owner and modification time.
pub(crate) fn set_attributes(file: impl AsFd, status: &Status) -> io::Result<()> {
    let (mut mode, (user, group)) = (status.mode, status.owner);
    let (user, group) = (Uid::from_raw_unchecked(user), Gid::from_raw_unchecked(group));
    if Status::of(&file)?.owner != status.owner
        && fs::chownat(&file, c"", Some(user), Some(group), AtFlags::EMPTY_PATH).is_err()
    {
        // Another user's program must not gain this user's privileges.
        mode &= !(libc::S_ISUID | libc::S_ISGID);
    }

    if Status::of(&file)?.mode != mode {
        fs::chmod(proc_path(&file), Mode::from_raw_mode(mode))?;
    }

    let time = |tv_sec, tv_nsec| Timespec { tv_sec, tv_nsec };
    let times = Timestamps {
        last_access: time(0, fs::UTIME_OMIT),
        last_modification: time(status.modified.0, status.modified.1.into()),
    };
    match fs::utimensat(&file, c"", &times, AtFlags::EMPTY_PATH) {
        Ok(()) | Err(Errno::PERM) => Ok(()),
        Err(errno) => Err(errno.into()),
    }
}

/// The names and values of extended attributes, which include ACLs.
pub type Xattrs = Vec<(Vec<u8>, Vec<u8>)>;

pub(super) fn read_xattrs(file: impl AsFd) -> io::Result<Xattrs> {
    let path = proc_path(&file);
    let mut names = match fs::listxattr_query(&path) {
        Ok(0) | Err(Errno::OPNOTSUPP) => return Ok(Vec::new()),
        size => vec![0_u8; size?],
    };
    fs::listxattr(&path, &mut names[..])?;

    let read = |name: &[u8]| -> rustix::io::Result<(Vec<u8>, Vec<u8>)> {
        let mut value = vec![0_u8; fs::getxattr_query(&path, name)? + 1];
        let size = fs::getxattr(&path, name, &mut value[..])?;
        value.truncate(size);
        Ok((name.to_vec(), value))
    };
    let names = names.split(|byte| *byte == 0).filter(|name| !name.is_empty());
    names.map(|name| with_access(&file, || read(name))).collect()
}

pub(super) fn write_xattrs(file: impl AsFd, xattrs: &Xattrs) -> io::Result<()> {
    for (name, value) in xattrs {
        let set = || fs::setxattr(proc_path(&file), &name[..], value, fs::XattrFlags::empty());
        match with_access(&file, set) {
            // Labels and capabilities need privileges.
            Err(error) if name.starts_with(b"security.") => {
                let path = afield_linux::proc::shown_path(file.as_fd());
                tracing::warn!("cannot restore {} of {path:?}: {error}", name.escape_ascii());
            }
            result => result?,
        }
    }
    Ok(())
}

/// A directory and a name. The path is resolved without following symbolic links: logged paths contain none,
/// and a node could plant one to redirect the rollback.
pub(crate) struct Location<'a> {
    pub directory: OwnedFd,
    pub name: &'a OsStr,
}

fn pin(directory: impl AsFd, name: &OsStr) -> io::Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(fs::openat(directory, name, flags, Mode::empty())?)
}

impl<'a> Location<'a> {
    pub fn of(path: &'a Path) -> io::Result<Self> {
        let (parent, name) = path.parent().zip(path.file_name()).ok_or(Errno::INVAL)?;
        // The seccomp filter of a jailed job denies `openat2`.
        let directory = parent.iter().try_fold(pin(CWD, "/".as_ref())?, pin)?;
        Ok(Self { directory, name })
    }

    /// Returns an `O_PATH` descriptor of the file.
    pub fn pin(&self) -> io::Result<OwnedFd> {
        pin(&self.directory, self.name)
    }

    /// Runs `work`, which adds or removes the name, with a path for it.
    pub fn edit<T>(&self, work: impl Fn(&Path) -> rustix::io::Result<T>) -> io::Result<T> {
        with_access(&self.directory, || work(&self.path()))
    }

    pub fn path(&self) -> PathBuf {
        proc_path(&self.directory).join(self.name)
    }
}

//! Keeps home's ssh-agent reachable from a container that has its own `/tmp`.
//!
//! An unbound socket takes its place, and init leads the job's connections to that one to the same path at home. A mount of its directory
//! would also show other sockets, and one of the socket itself would not follow a restarted agent. Such placeholders stay in `/tmp`, but
//! lead nowhere for a job with another `SSH_AUTH_SOCK`.

use std::ffi::OsStr;
use std::os::fd::OwnedFd;
use std::path::{Component, Path};

use rustix::fs::{FileType, Mode, OFlags, fstat, mkdirat, mknodat, openat};
use rustix::io::{Errno, Result};

/// Follows no symbolic link, since other jobs write to `/tmp`, and init has more rights than they do.
const STEP: OFlags = OFlags::PATH.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

pub(super) struct Placeholder(OwnedFd);

impl Placeholder {
    /// `path` is relative to `/tmp`.
    pub fn create(path: &OsStr) -> Result<Self> {
        let path = Path::new(path);
        let is_plain = path.components().all(|part| matches!(part, Component::Normal(_)));
        let parts = path.parent().zip(path.file_name());
        let (parents, name) = parts.filter(|_| is_plain).ok_or(Errno::INVAL)?;
        let unless_present =
            |made: Result<()>| made.or_else(|it| (it == Errno::EXIST).then_some(()).ok_or(it));

        let mut directory = rustix::fs::open("/tmp", OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
        for parent in parents {
            unless_present(mkdirat(&directory, parent, Mode::RWXU))?;
            directory = openat(&directory, parent, STEP | OFlags::DIRECTORY, Mode::empty())?;
        }
        unless_present(mknodat(
            &directory,
            name,
            FileType::Socket,
            Mode::RUSR | Mode::WUSR,
            0,
        ))?;

        let file = openat(&directory, name, STEP, Mode::empty())?;
        match FileType::from_raw_mode(fstat(&file)?.st_mode) {
            FileType::Socket => Ok(Self(file)),
            _ => Err(Errno::EXIST),
        }
    }

    /// `file` must not be one of home's, whose attributes could take a round trip.
    pub fn is(&self, file: &OwnedFd) -> Result<bool> {
        let (own, other) = (fstat(&self.0)?, fstat(file)?);
        Ok((own.st_dev, own.st_ino) == (other.st_dev, other.st_ino))
    }
}

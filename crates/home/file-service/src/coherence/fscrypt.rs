//! Notices that fscrypt directories are locked or unlocked, which changes all their names without an event.
//!
//! Home asks for the status of each key before each frame. It keeps no descriptor for that, which would prevent an unmount.
//! A version 1 key in a process's keyring has no status, so its directories count as locked, and are not cached.
//!
//! An attempt to lock a directory may report files in use until the session rests, or the agent has stopped.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, fstat};
use rustix::io::{Errno, Result};

use super::sys::{self, KeyName};
use crate::files::proc_path;

/// The directories of further keys are not cached.
const KEYS_MAX: usize = 16;

/// The keys of the directories that nodes have seen, by device and name.
#[derive(Debug, Default)]
pub(super) struct Keys(HashMap<(u64, KeyName), Status>);

#[derive(Debug)]
struct Status {
    /// The topmost readable directory of the file system. An open encrypted one would keep its key in use.
    top: PathBuf,
    is_present: bool,
}

impl Keys {
    /// Begins to follow the key of `directory`, and returns whether it is present.
    pub fn add(&mut self, directory: &OwnedFd) -> Result<bool> {
        let key @ (device, name) = (fstat(directory)?.st_dev, sys::key_name(directory)?);
        let is_present = sys::has_key(directory, name)?;
        if let Some(known) = self.0.get(&key) {
            return Ok(is_present && known.is_present);
        }
        if self.0.len() >= KEYS_MAX {
            return Err(Errno::NOSPC);
        }

        let path = rustix::fs::readlink(&*proc_path(directory.as_fd()), Vec::new())?;
        let ancestors = Path::new(OsStr::from_bytes(path.as_bytes())).ancestors();
        let top = ancestors
            .filter(|path| open(path, device).is_ok())
            .last()
            .ok_or(Errno::NOENT)?
            .to_owned();
        self.0.insert(key, Status { top, is_present });
        Ok(is_present)
    }

    /// Forgets the keys whose status has changed or is unknown, and returns whether there were any.
    pub fn take_changed(&mut self) -> bool {
        let count = self.0.len();
        self.0.retain(|&(device, name), known| {
            open(&known.top, device).and_then(|top| sys::has_key(&top, name)) == Ok(known.is_present)
        });
        self.0.len() < count
    }
}

fn open(path: &Path, device: u64) -> Result<OwnedFd> {
    let directory = rustix::fs::open(path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    (fstat(&directory)?.st_dev == device)
        .then_some(directory)
        .ok_or(Errno::XDEV)
}

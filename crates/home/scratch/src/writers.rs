//! Finds out whether a process at home has a file open for writing. Its later writes would be lost if the file
//! were replaced.
//!
//! A lease gives an exact answer for the caller's files on a local file system. `/proc` is searched for the other
//! files, and to name the process.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::os::fd::AsFd;

use afield_linux::proc::{Census, Reference};
use afield_linux::{Pid, lease};
use rustix::fs::{AtFlags, CWD, FileType, OFlags, StatxFlags};

use crate::files::{self, Item};
use crate::{At, Change, Conflict, Error, ScratchStore};

/// A device's major and minor number, and an inode number.
type Key = (u32, u32, u64);

/// Caches one search of `/proc`.
#[derive(Default)]
pub struct Writers(OnceCell<Option<HashMap<Key, Pid>>>);

impl Writers {
    /// Returns whether `file` is open for writing, or if that is unknown.
    pub fn may_write(&self, file: impl AsFd) -> bool {
        Item::of(file).map_or(true, |file| self.conflict(&file).is_some())
    }

    pub(crate) fn conflict(&self, file: &Item) -> Option<Conflict> {
        if file.file_type() != FileType::RegularFile {
            return None;
        }

        let open = files::reopen(&file.fd, OFlags::RDONLY | OFlags::NONBLOCK);
        let is_written = open.ok().and_then(|open| lease::has_writers(open.as_fd()));
        if is_written == Some(false) {
            return None;
        }

        let key = (
            file.stat.stx_dev_major,
            file.stat.stx_dev_minor,
            file.stat.stx_ino,
        );
        let Some(writers) = self.0.get_or_init(search) else {
            return Some(Conflict::Open(None));
        };
        let pid = writers.get(&key).copied();
        (pid.is_some() || is_written.is_some()).then_some(Conflict::Open(pid))
    }
}

/// Maps the files that are open for writing to a process that may be inspected. Returns `None` if they are unknown.
fn search() -> Option<HashMap<Key, Pid>> {
    let census = Census::of_machine(|_| true);
    let entry = |open: &Reference| {
        let stat = rustix::fs::statx(CWD, open.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
        Some(((stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino), open.pid))
    };

    // The lowest pid is inserted last.
    let writers = census.references.iter().rev().filter(|open| open.access().writes);
    census
        .doubt(|_| false)
        .is_none()
        .then(|| writers.filter_map(entry).collect())
}

impl ScratchStore {
    /// Marks the changes to files that are open for writing as conflicts.
    pub(crate) fn mark_open_files(&self, changes: &mut [Change]) -> Result<(), Error> {
        let writers = Writers::default();
        for change in changes.iter_mut().filter(|change| change.home.is_some()) {
            let home = self.home.find(&change.path).at(&change.path)?;
            change.conflict = home.and_then(|home| writers.conflict(&home)).or(change.conflict);
        }
        Ok(())
    }
}

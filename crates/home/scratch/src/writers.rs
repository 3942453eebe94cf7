//! Finds out whether a process at home has a file open for writing. Its later writes would be lost if the file
//! were replaced.
//!
//! A lease gives an exact answer for the caller's files on a local file system. `/proc` is searched for the other
//! files, and to name the process.

use std::cell::OnceCell;
use std::collections::HashMap;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use afield_linux::Pid;
use rustix::fs::{AtFlags, CWD, FileType, OFlags, StatxFlags};
use rustix::io::Errno;

use crate::files::{self, Item};
use crate::{At, Change, Conflict, Error, Store, sys};

/// The magic numbers of NFS, CIFS and SMB2, which refuse a lease unless the server has granted one.
const NETWORK_FILE_SYSTEMS: [u32; 3] = [0x6969, 0xff53_4d42, 0xfe53_4d42];

/// A device's major and minor number, and an inode number.
type Key = (u32, u32, u64);

/// Caches one search of `/proc`.
#[derive(Default)]
pub(crate) struct Writers(OnceCell<HashMap<Key, Pid>>);

impl Writers {
    pub fn conflict(&self, file: &Item) -> Option<Conflict> {
        if file.file_type() != FileType::RegularFile {
            return None;
        }

        let open = files::reopen(&file.fd, OFlags::RDONLY | OFlags::NONBLOCK);
        let refusal = match open {
            Ok(open) => Some(sys::try_read_lease(open.as_fd()).err()?),
            Err(_) => None,
        };

        let key = (
            file.stat.stx_dev_major,
            file.stat.stx_dev_minor,
            file.stat.stx_ino,
        );
        let pid = self.0.get_or_init(search).get(&key).copied();
        let is_remote = rustix::fs::fstatfs(&file.fd)
            .is_ok_and(|stat| NETWORK_FILE_SYSTEMS.contains(&(stat.f_type as u32)));
        (pid.is_some() || refusal == Some(Errno::AGAIN) && !is_remote).then_some(Conflict::Open(pid))
    }
}

/// Maps the files that are open for writing to a process. Skips processes that exit or may not be inspected.
fn search() -> HashMap<Key, Pid> {
    let entries = |path: &Path| path.read_dir().into_iter().flatten().flatten();
    let mut writers = HashMap::new();
    for process in entries("/proc".as_ref()) {
        let Ok(pid) = process.file_name().to_string_lossy().parse() else {
            continue;
        };
        for descriptor in entries(&process.path().join("fd")) {
            // The link's mode shows the access mode.
            if descriptor.metadata().is_ok_and(|link| link.mode() & 0o200 != 0)
                && let Ok(stat) =
                    rustix::fs::statx(CWD, descriptor.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO)
            {
                writers
                    .entry((stat.stx_dev_major, stat.stx_dev_minor, stat.stx_ino))
                    .or_insert(pid);
            }
        }
    }
    writers
}

impl Store {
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

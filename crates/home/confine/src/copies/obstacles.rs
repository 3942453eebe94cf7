//! The reasons at home for which no copy, automatic or requested, may take a file's place.
//!
//! A database is known by its journals, since an encrypted one has no signature. Theirs are not encrypted.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_link::copies::Entry;
use afield_linux::proc::Census;
use afield_patterns::{JOURNALS, database_of};
use rustix::fs::{Access, AtFlags, CWD, StatxFlags, access, makedev, statx};

use super::{Cause, place};
use crate::no_follow;

/// The first bytes of SQLite's write-ahead log, of its index, and of a rollback journal. The last may also be empty or zeroed.
const SQLITE_JOURNALS: [&[u8]; 3] = [
    b"\x37\x7f\x06",
    &3_007_000_u32.to_ne_bytes(),
    b"\xd9\xd5\x05\xf9\x20\xa1\x63\xd7",
];

const HEAD_BYTES: u64 = 64;

pub(super) struct Obstacles<'a> {
    volume: &'a Path,
    written: LazyCell<HashSet<(u64, u64)>>,
}

impl<'a> Obstacles<'a> {
    pub fn new(volume: &'a Path) -> Self {
        Self {
            volume,
            written: LazyCell::new(written_files),
        }
    }

    /// Fails if home's file has a writer, which would continue in a file without a name.
    pub fn check_writers(&self, member: &Path) -> Result<(), Cause> {
        let old = place(self.volume, member).symlink_metadata();
        match old.is_ok_and(|old| self.written.contains(&(old.dev(), old.ino()))) {
            true => Err(Cause::OpenAtHome),
            false => Ok(()),
        }
    }

    /// Fails if copying a file would put a database and a journal of different versions side by side. `goes` says whether
    /// the same copy replaces or removes another of home's files.
    pub fn check_versions(&self, entry: &Entry, goes: impl Fn(&Path) -> bool) -> Result<(), Cause> {
        let stays = |other: &Path| {
            let status = self.volume.join(other).symlink_metadata().ok()?;
            (!status.is_dir() && !goes(other)).then_some(status)
        };
        // SQLite may keep an empty rollback journal for good. An empty log belongs to a program that may yet write to it.
        let is_live = |journal: &PathBuf| {
            let is_log = !journal.as_os_str().as_encoded_bytes().ends_with(b"-journal");
            stays(journal).is_some_and(|status| is_log || status.len() > 0)
        };

        let member = Path::new(&entry.path);
        let cause = match database_of(member, entry.mode) {
            Some(database) => stays(&database).map(|_| Cause::ForeignDatabase(self.volume.join(database))),
            None => {
                let journal = self.journals(member).into_iter().find(is_live);
                journal.map(|journal| Cause::ForeignJournal(self.volume.join(journal)))
            }
        };
        cause.map_or(Ok(()), Err)
    }

    /// Returns the journals that home has for a database.
    pub fn journals(&self, database: &Path) -> Vec<PathBuf> {
        let named = JOURNALS.iter().map(|suffix| {
            let mut journal = database.as_os_str().to_owned();
            journal.push(suffix);
            PathBuf::from(journal)
        });
        let is_journal = |journal: &PathBuf| {
            let status = self.volume.join(journal).metadata();
            status.is_ok_and(|status| !status.is_dir() && database_of(journal, status.mode()).is_some())
        };
        named
            .filter(is_journal)
            .filter(|journal| self.is_journal(journal) != Some(false))
            .collect()
    }

    /// Returns whether a file at home with a journal's name is one, if its database's name or its first bytes show that.
    pub fn is_journal(&self, member: &Path) -> Option<bool> {
        // Even a program is a journal beside a name such as `runs.db`.
        if database_of(member, 0o111).is_some() {
            return Some(true);
        }

        let mut head = Vec::new();
        let file = no_follow::open(&self.volume.join(member)).ok()?;
        file.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
        if head.iter().take(8).all(|&byte| byte == 0)
            || SQLITE_JOURNALS.iter().any(|magic| head.starts_with(magic))
        {
            return Some(true);
        }
        // No journal is text.
        (!head.contains(&0)).then_some(false)
    }
}

/// Fails unless the user may create `path` and the directories above it.
pub(super) fn check_writable(path: &Path) -> Result<(), Cause> {
    let directory = nearest_existing(path.parent().unwrap_or(path));
    Ok(access(directory, Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)?)
}

pub(super) fn nearest_existing(path: &Path) -> &Path {
    let exists = |above: &&Path| above.symlink_metadata().is_ok();
    path.ancestors().find(exists).unwrap_or(path)
}

/// Returns the device and inode numbers of the files that the user's processes have open for writing.
fn written_files() -> HashSet<(u64, u64)> {
    let census = Census::of_machine(|_| true);
    let writing = census.references.iter().filter(|open| open.access().writes);
    // A descriptor may have been closed since, and its file system's server may be down.
    let statuses =
        writing.flat_map(|open| statx(CWD, open.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO));
    statuses
        .map(|it| (makedev(it.stx_dev_major, it.stx_dev_minor), it.stx_ino))
        .collect()
}

//! Finds the containers of other sessions that use a volume.
//!
//! Each contained job holds a read lock on its session's byte of each volume's directory, `HOME/ID`. Such a lock ends with its holder, and
//! no job can reach that directory. On NFS it shows only on this machine.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use afield_link::contain::SessionMarks;

use crate::{Loan, sys};

/// One job's marks.
#[derive(Debug, Default)]
pub struct Marks {
    locks: Vec<OwnedFd>,
    /// The path in jobs of a volume that has the mark of an unknown session, and that mark.
    pub shared: Option<(PathBuf, u64)>,
}

impl Marks {
    /// Marks the volumes of `loan`.
    pub fn set(loan: &Loan, sessions: &SessionMarks) -> io::Result<Self> {
        let mut marks = Self::default();
        for volume in loan.directories.iter().filter(|it| it.lock.is_some()) {
            let folder = volume.source.parent().ok_or(io::ErrorKind::NotFound)?;
            let (lock, unknown) = mark(folder, sessions)?;

            marks.locks.push(lock);
            if let Some(mark) = unknown {
                marks
                    .shared
                    .get_or_insert_with(|| (volume.request.target().into(), mark));
            }
        }
        Ok(marks)
    }
}

/// Also returns the mark of an unknown session on `folder`. Of two that set theirs at once, at least one notices.
pub(crate) fn mark(folder: &Path, sessions: &SessionMarks) -> io::Result<(OwnedFd, Option<u64>)> {
    let offset = |mark: &u64| (mark % SessionMarks::END) as i64;
    let lock = OwnedFd::from(File::open(folder)?);
    sys::record_lock(&lock, libc::F_OFD_SETLK, libc::F_RDLCK, offset(&sessions.own))?;

    let known = sessions.known.iter().chain([&sessions.own]);
    let mut bounds = Vec::from_iter(known.map(offset).chain([-1, SessionMarks::END as i64]));
    bounds.sort_unstable();
    for gap in bounds
        .windows(2)
        .map(|pair| pair[0] + 1..pair[1])
        .filter(|gap| !gap.is_empty())
    {
        let found = sys::range_lock(&lock, libc::F_OFD_GETLK, libc::F_WRLCK, gap)?;
        if i32::from(found.l_type) != libc::F_UNLCK {
            return Ok((lock, Some(found.l_start as u64)));
        }
    }
    Ok((lock, None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_sessions_count() {
        for other in [0, 6, 8, SessionMarks::END - 1] {
            let folder = tempfile::tempdir().unwrap();
            let set = |own, known: &[u64]| {
                let known = known.into();
                mark(folder.path(), &SessionMarks { own, known }).unwrap()
            };

            let (_first, unknown) = set(other, &[]);
            assert_eq!([unknown, set(other, &[7]).1, set(7, &[9, other, 7]).1], [None; 3]);
            assert_eq!(set(7, &[5, 9]).1, Some(other));
        }
    }
}

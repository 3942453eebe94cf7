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

/// The first byte that no session has.
const END: i64 = 1 << u32::BITS;

/// One job's marks.
#[derive(Debug, Default)]
pub struct Marks {
    locks: Vec<OwnedFd>,
    /// The path in jobs of a volume that has the mark of an unknown session.
    pub shared: Option<PathBuf>,
}

impl Marks {
    /// Marks the volumes of `loan`.
    pub fn set(loan: &Loan, sessions: &SessionMarks) -> io::Result<Self> {
        let mut marks = Self::default();
        for volume in loan.directories.iter().filter(|it| it.lock.is_some()) {
            let folder = volume.source.parent().ok_or(io::ErrorKind::NotFound)?;
            let (lock, is_shared) = mark(folder, sessions)?;

            marks.locks.push(lock);
            if is_shared {
                marks.shared.get_or_insert_with(|| volume.request.target().into());
            }
        }
        Ok(marks)
    }
}

/// Also returns whether an unknown session has marked `folder`. Of two that do so at once, at least one notices.
fn mark(folder: &Path, sessions: &SessionMarks) -> io::Result<(OwnedFd, bool)> {
    let lock = OwnedFd::from(File::open(folder)?);
    sys::record_lock(&lock, libc::F_OFD_SETLK, libc::F_RDLCK, sessions.own.into())?;

    let known = sessions.known.iter().chain([&sessions.own]);
    let mut bounds = Vec::from_iter(known.map(|mark| i64::from(*mark)).chain([-1, END]));
    bounds.sort_unstable();
    for gap in bounds.windows(2).map(|pair| pair[0] + 1..pair[1]) {
        if !gap.is_empty() && sys::range_lock(&lock, libc::F_OFD_GETLK, libc::F_WRLCK, gap)? != libc::F_UNLCK
        {
            return Ok((lock, true));
        }
    }
    Ok((lock, false))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_unknown_sessions_count() {
        for other in [0, 6, 8, u32::MAX] {
            let folder = tempfile::tempdir().unwrap();
            let set = |own, known: &[u32]| {
                let known = known.into();
                mark(folder.path(), &SessionMarks { own, known }).unwrap()
            };

            let (_first, is_shared) = set(other, &[]);
            assert!(!is_shared && !set(other, &[7]).1 && !set(7, &[9, other, 7]).1);
            assert!(set(7, &[5, 9]).1);
        }
    }
}

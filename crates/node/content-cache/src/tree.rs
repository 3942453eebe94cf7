//! Measures and removes trees that jobs have made.
//!
//! Such a tree may have any depth and modes, and may be changing. The walk therefore has no recursion and one open directory,
//! and follows no symbolic link.

use std::collections::HashSet;
use std::ffi::{CStr, CString};
use std::io::{self, ErrorKind};
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{self, AtFlags, Dir, FileType, Mode, OFlags};
use rustix::io::{Errno, Result};

use crate::space::Amount;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::CLOEXEC);

/// Returns the size of a file or tree, without the directories that the caller may not read. It need not exist.
pub fn measure(top: &Path) -> io::Result<Amount> {
    Walk::default().run(top)
}

/// Removes a file or tree if it exists, and returns its size.
pub fn remove(top: &Path) -> io::Result<Amount> {
    let walk = Walk {
        removes: true,
        ..Walk::default()
    };
    walk.run(top)
}

/// Lists a directory, which need not exist.
pub fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    match std::fs::read_dir(directory) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            Ok(Vec::new())
        }
        entries => entries?.map(|entry| Ok(entry?.path())).collect(),
    }
}

#[derive(Default)]
struct Walk {
    removes: bool,
    total: Amount,
    /// The inodes with several names that have been counted.
    linked: HashSet<u64>,
}

impl Walk {
    fn run(mut self, top: &Path) -> io::Result<Amount> {
        let (parent, name) = top.parent().zip(top.file_name()).ok_or(Errno::INVAL)?;
        let Some(mut here) = existing(fs::open(parent, DIRECTORY | OFlags::PATH, Mode::empty()))? else {
            return Ok(Amount::ZERO);
        };

        let (mut pending, mut above) = (vec![CString::new(name.as_encoded_bytes())?], Vec::new());
        loop {
            if let Some(name) = pending.pop() {
                if let Some((below, names)) = existing(self.visit(&here, &name))?.flatten() {
                    above.push((identity(&here)?, name, std::mem::replace(&mut pending, names)));
                    here = below;
                }
                continue;
            }

            let Some((parent, name, rest)) = above.pop() else {
                return Ok(self.total);
            };
            (here, pending) = (
                fs::openat(&here, c"..", DIRECTORY | OFlags::PATH, Mode::empty())?,
                rest,
            );
            match (identity(&here)? == parent, self.removes) {
                (true, true) => _ = existing(fs::unlinkat(&here, &name, AtFlags::REMOVEDIR))?,
                (true, false) => {}
                (false, true) => return Err(io::Error::other("a directory in it has just been moved")),
                // The size of a changing tree is an estimate anyway.
                (false, false) => return Ok(self.total),
            }
        }
    }

    /// Counts an entry. Returns a directory with its names, and is done with any other file.
    fn visit(&mut self, parent: &OwnedFd, name: &CStr) -> Result<Option<(OwnedFd, Vec<CString>)>> {
        let status = fs::statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        let is_directory = FileType::from_raw_mode(status.st_mode) == FileType::Directory;
        // A removal counts the last name.
        if is_directory || status.st_nlink == 1 || !self.removes && self.linked.insert(status.st_ino) {
            self.total = self
                .total
                .plus(Amount::file((status.st_blocks as u64).saturating_mul(512)));
        }
        if !is_directory {
            if self.removes {
                fs::unlinkat(parent, name, AtFlags::empty())?;
            }
            return Ok(None);
        }

        let directory = fs::openat(
            parent,
            name,
            DIRECTORY | OFlags::PATH | OFlags::NOFOLLOW,
            Mode::empty(),
        )?;
        let open = || fs::openat(&directory, c".", DIRECTORY, Mode::empty());
        let readable = match open() {
            Err(Errno::ACCESS) if self.removes => {
                fs::chmod(
                    format!("/proc/thread-self/fd/{}", directory.as_raw_fd()),
                    Mode::RWXU,
                )?;
                open()?
            }
            Err(Errno::ACCESS) => return Ok(None),
            opened => opened?,
        };
        if self.removes && !Mode::from_raw_mode(status.st_mode).contains(Mode::WUSR) {
            fs::fchmod(&readable, Mode::RWXU)?;
        }

        let names = Dir::new(readable)?.map(|entry| Ok(entry?.file_name().to_owned()));
        let mut names = names.collect::<Result<Vec<_>>>()?;
        names.retain(|name| !matches!(name.as_bytes(), b"." | b".."));
        Ok(Some((directory, names)))
    }
}

fn identity(file: &OwnedFd) -> Result<(u64, u64)> {
    fs::fstat(file).map(|status| (status.st_dev, status.st_ino))
}

fn existing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Errno::NOENT | Errno::NOTDIR) => Ok(None),
        result => result.map(Some),
    }
}

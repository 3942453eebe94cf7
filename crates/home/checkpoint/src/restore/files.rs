//! Opens the saved processes' files, and recreates those that have no name.

use std::fs::{self, File};
use std::os::fd::OwnedFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{Mode, OFlags, SeekFrom};

use super::rewind::Rewind;
use super::unnamed::{directory_for, stays_unnamed};
use crate::Checkpoint;
use crate::container::temporary_name;
use crate::error::{Context, Error, item};
use crate::state::{SavedFile, as_path, shown, writes};

/// The output files that other processes write to as well, by index in the checkpoint.
#[derive(Default)]
pub(super) struct Writers {
    /// The logs of a calling script or batch system, which are treated like a terminal.
    pub logs: Vec<usize>,
    /// The files that the processes continue at their current end.
    pub continued: Vec<usize>,
}

/// The open and mapped files of the processes being restored. Files that were already unlinked at the
/// checkpoint are recreated under temporary names if they must be opened by path.
/// Dropping this value removes those names.
pub(super) struct LocatedFiles<'a> {
    saved: &'a [SavedFile],
    /// The path at which the restore opens each entry of the checkpoint's file table.
    pub paths: Vec<PathBuf>,
    pub rewind: Rewind,
    pub writers: Writers,
}

impl<'a> LocatedFiles<'a> {
    pub fn locate(checkpoint: &'a Checkpoint, rewind: Rewind, writers: Writers) -> Result<Self, Error> {
        let mut files = Self {
            saved: &checkpoint.state.files,
            paths: Vec::new(),
            writers,
            rewind,
        };
        for (index, saved) in files.saved.iter().enumerate() {
            let path = as_path(&saved.path);
            if saved.is_unlinked && saved.copy.is_some() && !stays_unnamed(&checkpoint.state, index) {
                let path = directory_for(saved).join(temporary_name());
                files.paths.push(path.clone());
                write_copy(
                    checkpoint,
                    saved,
                    File::options().create_new(true).mode(saved.mode & 0o100 | 0o600),
                    &path,
                )?;
                continue;
            }
            files.paths.push(path.to_owned());
        }
        Ok(files)
    }

    /// Opens entry `index` of the checkpoint's file table with a saved process's `flags` and `offset`.
    pub fn open(&self, index: usize, flags: u32, offset: i64) -> Result<OwnedFd, Error> {
        let (saved, path) = (item(self.saved, index)?, item(&self.paths, index)?);
        // Opening a FIFO for writing fails unless it has a reader.
        let _reader = (saved.mode & libc::S_IFMT == libc::S_IFIFO && writes(flags)).then(|| open(path, 0, 0));
        open(path, flags, self.offset(index, offset)?)
    }

    /// Returns the offset at which to continue a file that was at `saved`.
    pub fn offset(&self, index: usize, saved: i64) -> Result<i64, Error> {
        let path = item(&self.paths, index)?;
        match self.writers.continued.contains(&index) {
            true => Ok(rustix::fs::stat(path).context(path.display())?.st_size),
            false => Ok(saved),
        }
    }
}

impl Drop for LocatedFiles<'_> {
    fn drop(&mut self) {
        for (saved, path) in self.saved.iter().zip(&self.paths) {
            if path != as_path(&saved.path)
                && let Err(error) = fs::remove_file(path)
            {
                tracing::debug!("cannot remove {}: {error}", path.display());
            }
        }
    }
}

/// Opens an existing file without blocking, with the access mode and status flags in `flags`.
pub(super) fn open(path: &Path, flags: u32, offset: i64) -> Result<OwnedFd, Error> {
    let mut flags = OFlags::from_bits_retain(flags);
    if flags.contains(OFlags::TMPFILE) {
        flags -= OFlags::TMPFILE;
    }

    let kept =
        OFlags::ACCMODE | OFlags::APPEND | OFlags::SYNC | OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
    let open = || {
        let how = flags & kept | OFlags::CLOEXEC | OFlags::NOCTTY | OFlags::NONBLOCK;
        let file = rustix::fs::open(path, how, Mode::empty())?;
        if !flags.contains(OFlags::PATH) {
            rustix::fs::fcntl_setfl(&file, flags & (OFlags::APPEND | OFlags::NONBLOCK))?;
            afield_descriptors::recreate::set_hints(&file, flags.bits());
        }
        if offset > 0 {
            rustix::fs::seek(&file, SeekFrom::Start(offset as u64))?;
        }
        rustix::io::Result::Ok(file)
    };
    open().context(shown(path.as_os_str().as_encoded_bytes()))
}

pub(super) fn write_copy(
    checkpoint: &Checkpoint,
    saved: &SavedFile,
    how: &mut fs::OpenOptions,
    path: &Path,
) -> Result<(), Error> {
    let file = how.write(true).open(path).context(path.display())?;
    crate::copies::extract(&checkpoint.reader, saved, &file)
}

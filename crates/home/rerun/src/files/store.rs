//! The store of the bytes that restores and reruns have removed: a directory for each, with ordinary files.
//!
//! `N-NAME` is a removed file, and `N-NAME.from-OFFSET` holds a file's replaced parts from that offset on,
//! with holes between them. `index` lists the original paths.

use std::fs::{self, DirBuilder, File};
use std::io::{self, Seek, Write};
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use afield_linux::own_files;
use rustix::fs::{FlockOperation, flock};

use super::{Piece, shown};

/// The limits for earlier directories.
const BYTES_MAX: u64 = 1 << 30;
const AGE_MAX: Duration = Duration::from_hours(30 * 24);

/// A directory stays this long whatever its size. One lost node can produce many at once.
const AGE_MIN: Duration = Duration::from_hours(24);

/// Returns whether a directory is named for a time in microseconds, and has an index.
fn is_backup(directory: &Path) -> bool {
    own_files::has_hex_name(directory, "", 16) && directory.join("index").is_file()
}

/// One restore's or rerun's part of the store. Its directory is created on first use.
#[derive(Debug)]
pub struct BackupStore {
    root: PathBuf,
    /// The directory and its index, which is locked against trimming.
    open: Option<(PathBuf, File)>,
    count: u64,
}

impl BackupStore {
    pub fn new(root: PathBuf) -> Self {
        Self {
            root,
            open: None,
            count: 0,
        }
    }

    /// Returns the directory, if anything has been saved.
    pub fn directory(&self) -> Option<&Path> {
        self.open.as_ref().map(|(directory, _)| &**directory)
    }

    fn create(&self) -> io::Result<(PathBuf, File)> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.root)?;
        let mut time_us = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_micros();
        let directory = loop {
            let directory = self.root.canonicalize()?.join(time_us.to_string());
            match DirBuilder::new().mode(0o700).create(&directory) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => time_us += 1,
                result => break result.map(|()| directory)?,
            }
        };

        let index = File::create_new(directory.join("index"))?;
        if let Err(errno) = flock(&index, FlockOperation::NonBlockingLockExclusive) {
            tracing::debug!("{} is not locked: {errno}", directory.display());
        }
        Ok((directory, index))
    }

    fn failed(&self, error: io::Error) -> io::Error {
        io::Error::other(format!("saving its contents in {}: {error}", shown(&self.root)))
    }

    /// Creates the directory if necessary, and returns it with its index.
    pub(crate) fn open(&mut self) -> io::Result<&mut (PathBuf, File)> {
        let open = self.open.take().map_or_else(|| self.create(), Ok);
        let open = open.map_err(|error| self.failed(error))?;
        Ok(self.open.insert(open))
    }

    /// Returns an unused path for the file `original`, or for its parts from `offset` on.
    pub(crate) fn reserve(&mut self, original: &Path, offset: Option<u64>) -> io::Result<PathBuf> {
        self.count += 1;
        let stem = shown(original.file_name().unwrap_or_default().as_ref());
        let suffix = offset.map(|offset| format!(".from-{offset}")).unwrap_or_default();
        let name = format!("{}-{stem:.50}{suffix}", self.count);
        let (directory, index) = self.open()?;
        writeln!(index, "{name}\t{}", shown(original))?;
        Ok(directory.join(name))
    }

    /// Replaces the index. Each entry has the place of some data, and the path that it belongs to.
    pub(crate) fn rewrite_index<'a>(
        &mut self,
        entries: impl Iterator<Item = (&'a Path, &'a Path)>,
    ) -> io::Result<()> {
        let (directory, index) = self.open()?;
        let mut text = Vec::new();
        for (place, original) in entries {
            let place = place.strip_prefix(&directory).unwrap_or(place);
            writeln!(text, "{}\t{}", shown(place), shown(original))?;
        }
        index.rewind()?;
        index.write_all(&text)?;
        index.set_len(text.len() as u64)
    }

    /// Saves parts of `file` on disk, and returns the pieces that put them back.
    pub(super) fn save_parts(
        &mut self,
        path: &Path,
        file: &Arc<File>,
        ranges: impl Iterator<Item = Range<u64>>,
    ) -> io::Result<Vec<Piece>> {
        let ranges: Vec<_> = ranges.filter(|range| !range.is_empty()).collect();
        let Some(first) = ranges.iter().map(|range| range.start).min() else {
            return Ok(Vec::new());
        };
        let path = self.reserve(path, Some(first))?;

        let save = || {
            let (saved, mut pieces) = (Arc::new(File::create_new(path)?), Vec::new());
            for Range { start, end } in ranges {
                let (length, offset) = (end - start, start - first);
                Piece {
                    source: Arc::clone(file),
                    start,
                    length,
                    offset,
                }
                .write_to(&saved)?;
                pieces.push(Piece {
                    source: Arc::clone(&saved),
                    start: offset,
                    length,
                    offset: start,
                });
            }
            saved.sync_all().map(|()| pieces)
        };
        save().map_err(|error| self.failed(error))
    }

    /// Removes what this restore has saved. Call once all of it is back in place.
    pub fn discard(self) -> io::Result<()> {
        self.open
            .map(|(directory, _)| directory)
            .map_or(Ok(()), fs::remove_dir_all)
    }

    /// Removes links to files that still have another name, and the oldest directories of other restores that
    /// exceed the limits.
    pub fn trim(self) -> io::Result<()> {
        let Some(own) = self.directory() else {
            return Ok(());
        };

        // Such a link saves nothing, and tools such as gzip refuse a file that has one.
        for entry in fs::read_dir(own)? {
            let entry = entry?;
            let status = entry.metadata()?;
            if status.is_file() && status.nlink() > 1 {
                fs::remove_file(entry.path())?;
            }
        }

        let mut others = Vec::new();
        for entry in fs::read_dir(self.root.canonicalize()?)? {
            let entry = entry?;
            if let Ok(time_us) = entry.file_name().to_string_lossy().parse()
                && entry.path() != own
                && is_backup(&entry.path())
            {
                others.push((Duration::from_micros(time_us), entry.path()));
            }
        }
        others.sort();

        let (now, mut bytes) = (SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default(), 0);
        for (time, directory) in others.iter().rev() {
            for entry in fs::read_dir(directory)? {
                bytes += entry?.metadata()?.blocks() * 512;
            }
            let is_locked = |index| {
                flock(index, FlockOperation::NonBlockingLockShared) == Err(rustix::io::Errno::WOULDBLOCK)
            };
            let age = now.saturating_sub(*time);
            if (bytes > BYTES_MAX && age > AGE_MIN || age > AGE_MAX)
                && !File::open(directory.join("index")).is_ok_and(is_locked)
            {
                fs::remove_dir_all(directory)?;
            }
        }
        Ok(())
    }
}

//! The lasting list of files whose former contents a job has read during an outage, and which still need a new time.
//!
//! Each record is a file of its own, so that agents and commands need no lock. It holds the modification time, a space and the path.
//! Build tools go by that time, so a record applies for as long as it stays the same.
//!
//! The records are in `stale-reads` in the store of saved bytes, under any name. The time is `SECONDS.NANOSECONDS`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_linux::own_files;

use crate::{existing, make_directory, remove};

/// How long the record of a missing file stays. The file may only be unmounted, or outside the caller's sandbox.
const MISSING_AGE_MAX: Duration = Duration::from_hours(30 * 24);

const RECORD_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug)]
pub struct StaleReads(PathBuf);

impl StaleReads {
    /// `root` is the store of saved bytes.
    pub fn new(root: &Path) -> Self {
        Self(root.join("stale-reads"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    pub fn add(&self, file: &Path) -> io::Result<()> {
        let Some(record) = existing(record_of(file))? else {
            return Ok(());
        };
        make_directory(&self.0)?;
        fs::write(self.0.join(&blake3::hash(&record).to_hex()[..32]), record)
    }

    /// Returns the files that have not changed again, and forgets the others.
    pub fn files(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut files = BTreeSet::new();
        for (path, record) in self.records()? {
            let Some(file) = file_in(&record) else {
                continue;
            };

            let is_over = match existing(record_of(file)) {
                Ok(Some(current)) if current != record => true,
                Ok(None) => path
                    .metadata()
                    .and_then(|it| it.modified())
                    .is_ok_and(|time| time.elapsed().is_ok_and(|age| age > MISSING_AGE_MAX)),
                Ok(Some(_)) | Err(_) => {
                    files.insert(file.to_owned());
                    false
                }
            };
            if is_over && let Err(error) = fs::remove_file(&path) {
                tracing::debug!("{}: {error}", path.display());
            }
        }
        Ok(files)
    }

    pub fn dismiss(&self) -> io::Result<()> {
        for (path, _) in self
            .records()?
            .iter()
            .filter(|(_, record)| file_in(record).is_some())
        {
            remove(path)?;
        }
        own_files::remove_if_empty(&self.0).map(drop)
    }

    /// Returns the path and contents of each file that may be a record.
    fn records(&self) -> io::Result<Vec<(PathBuf, Vec<u8>)>> {
        let mut records = Vec::new();
        for entry in existing(fs::read_dir(&self.0))?.into_iter().flatten() {
            let path = entry?.path();
            if path
                .metadata()
                .is_ok_and(|it| it.is_file() && it.len() <= RECORD_BYTES_MAX)
            {
                records.extend(existing(fs::read(&path))?.map(|record| (path, record)));
            }
        }
        Ok(records)
    }
}

/// Returns the file that a record is about, or `None` for other contents.
fn file_in(record: &[u8]) -> Option<&Path> {
    let (time, path) = record.split_at(record.iter().position(|byte| *byte == b' ')?);
    let (seconds, nanoseconds) = str::from_utf8(time).ok()?.split_once('.')?;
    let is_time = seconds.parse::<i64>().is_ok() && nanoseconds.parse::<u32>().is_ok();
    Some(Path::new(OsStr::from_bytes(&path[1..]))).filter(|path| is_time && path.is_absolute())
}

fn record_of(file: &Path) -> io::Result<Vec<u8>> {
    let status = file.metadata()?;
    let time = format!("{}.{:09} ", status.mtime(), status.mtime_nsec());
    Ok([time.as_bytes(), file.as_os_str().as_bytes()].concat())
}

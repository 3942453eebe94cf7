//! The lasting list of files whose former contents a job has read during an outage.
//!
//! Each record is a file of its own, so that agents and commands need no lock. It holds the modification time, a space and the path.
//! Build tools go by that time, so a record applies for as long as it stays the same.
//!
//! The records are in `stale-reads` in the store of saved bytes, under any name. The time is `SECONDS.NANOSECONDS`.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_linux::own_files;
use afield_text::{counted, printable, shell_word};

use crate::{existing, make_directory, remove};

/// Maximum number of files that a warning names.
const SHOWN_MAX: usize = 10;

/// How long the record of a missing file stays. The file may only be unmounted, or outside the caller's sandbox.
const MISSING_AGE_MAX: Duration = Duration::from_secs(30 * 86_400);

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

    /// Adds a file, and returns whether it is new in the list.
    pub fn add(&self, file: &Path) -> io::Result<bool> {
        let Some(record) = existing(record_of(file))? else {
            return Ok(false);
        };
        let path = self.0.join(&blake3::hash(&record).to_hex()[..32]);
        if existing(fs::read(&path))?.as_ref() == Some(&record) {
            return Ok(false);
        }

        make_directory(&self.0)?;
        fs::write(path, record).map(|()| true)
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

    /// Returns what a new job must say.
    pub fn reminder(&self) -> Option<String> {
        match self.files() {
            Ok(files) => warning(&files),
            // The agent cannot have recorded any there either.
            Err(error) if error.kind() == ErrorKind::PermissionDenied => None,
            Err(error) => Some(format!(
                "cannot read the list of files that were edited during an outage: {}: {error}",
                self.0.display()
            )),
        }
    }
}

/// Returns the warning about `files`, if there are any.
pub fn warning(files: &BTreeSet<PathBuf>) -> Option<String> {
    let words = Vec::from_iter(
        files
            .iter()
            .take(SHOWN_MAX)
            .map(|file| printable(&shell_word(file))),
    )
    .join(" ");
    let remedy = match files.len() {
        0 => return None,
        1..=SHOWN_MAX => format!("Run `touch {words}`"),
        _ => format!(r"They include {words}. Run `afield recover --stale | xargs -d '\n' touch -c`"),
    };
    Some(format!(
        "{} changed during an outage, and a job may have read the old contents, so its results may be stale but look up to date. \
         {remedy} and build again, or end this warning with `afield recover --dismiss`",
        counted(files.len(), "file", "files")
    ))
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

//! Files of records, which several processes append to without a lock.
//!
//! A record is one line: the Base64 of a checksum and of its wire encoding. Each write begins a new line, so a record that a crash or
//! a full disk has cut short spoils no other.

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom, Write};
use std::marker::PhantomData;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_snapshot::{frames, hash};
use base64::Engine;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use rustix::fs::FallocateFlags;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{About, Result};

const CHECKSUM_BYTES: usize = 8;

fn encode(record: &impl Serialize) -> io::Result<String> {
    let body = frames::encode(record)?;
    Ok(STANDARD_NO_PAD.encode([&hash(&body)[..CHECKSUM_BYTES], &body].concat()) + "\n")
}

fn decode<T: DeserializeOwned>(line: &[u8]) -> Option<T> {
    let bytes = STANDARD_NO_PAD.decode(line).ok()?;
    let (checksum, body) = bytes.split_at_checked(CHECKSUM_BYTES)?;
    hash(body)
        .starts_with(checksum)
        .then(|| frames::decode(body).ok())?
}

/// Allocates disk space after a file's end, so that writing there succeeds on a full disk. Not every file system can.
pub fn reserve(file: &File, bytes: u64) {
    let allocate = || -> io::Result<()> {
        let end = file.metadata()?.len();
        Ok(rustix::fs::fallocate(
            file,
            FallocateFlags::KEEP_SIZE,
            end,
            bytes,
        )?)
    };
    allocate().unwrap_or_else(|error| tracing::debug!("no space is reserved: {error}"));
}

pub struct Log<T> {
    pub file: File,
    path: PathBuf,
    /// The end of the lines that have been read.
    offset: u64,
    records: PhantomData<fn(T) -> T>,
}

impl<T: Serialize + DeserializeOwned> Log<T> {
    pub fn open(path: PathBuf) -> Result<Self> {
        let mut options = File::options();
        let file = options
            .read(true)
            .append(true)
            .create(true)
            .mode(0o600)
            .open(&path);
        Ok(Self {
            file: file.at(&path)?,
            path,
            offset: 0,
            records: PhantomData,
        })
    }

    pub fn append(&self, records: &[T]) -> Result<()> {
        if records.is_empty() {
            return Ok(());
        }
        let lines: io::Result<String> = records.iter().map(encode).collect();
        let written = lines.and_then(|lines| (&self.file).write_all(format!("\n{lines}").as_bytes()));
        written.at(&self.path)
    }

    pub fn sync(&self) -> Result<()> {
        self.file.sync_data().at(&self.path)
    }

    /// Returns the records that were appended since the last call.
    pub fn read(&mut self) -> Result<Vec<T>> {
        let mut bytes = Vec::new();
        self.file.seek(SeekFrom::Start(self.offset)).at(&self.path)?;
        self.file.read_to_end(&mut bytes).at(&self.path)?;

        let length = bytes
            .iter()
            .rposition(|byte| *byte == b'\n')
            .map_or(0, |end| end + 1);
        self.offset += length as u64;
        Ok(bytes[..length]
            .split(|byte| *byte == b'\n')
            .filter_map(decode)
            .collect())
    }
}

/// Replaces the only record of a file in place, which needs no new space.
pub fn overwrite(file: &File, record: &impl Serialize) -> io::Result<()> {
    file.write_all_at(encode(record)?.as_bytes(), 0)
}

/// Reads such a record. Returns `None` if there is none, or during a write.
pub fn read_only_record<T: DeserializeOwned>(path: &Path) -> Option<T> {
    decode(std::fs::read(path).ok()?.split(|byte| *byte == b'\n').next()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cut_record_spoils_no_other() {
        let (directory, mut random) = (tempfile::tempdir().unwrap(), fastrand::Rng::with_seed(1));
        let mut log = Log::<Vec<u32>>::open(directory.path().join("log")).unwrap();
        let (mut whole, mut read) = (Vec::new(), Vec::new());
        for _ in 0..2000 {
            let record = Vec::from_iter((0..random.usize(..9)).map(|_| random.u32(..)));
            let line = format!("\n{}", encode(&record).unwrap());
            match random.u8(..4) {
                0 => log
                    .file
                    .write_all(&line.as_bytes()[..random.usize(..line.len() - 1)])
                    .unwrap(),
                1 => read.extend(log.read().unwrap()),
                _ => {
                    log.append(std::slice::from_ref(&record)).unwrap();
                    whole.push(record);
                }
            }
        }
        read.extend(log.read().unwrap());
        assert_eq!(read, whole);
    }
}

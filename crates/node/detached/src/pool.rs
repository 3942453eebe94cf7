//! The blobs of all of a home's snapshots, each in a file that is named by its hash.
//!
//! The content cache cannot serve for that: it evicts, and it may lie in `/tmp`. Its chunks are linked from here instead.

use std::fs;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use afield_linux::atomic_file::{self, Options};
use afield_snapshot::calls::Packed;
use afield_snapshot::{CHUNK_BYTES, Entry, Hash, Listing, frames, hash};
use afield_text::hexadecimal;

use crate::{About, Result};

#[derive(Debug, Clone)]
pub struct Pool(pub PathBuf);

impl Pool {
    pub fn path(&self, blob: &Hash) -> PathBuf {
        let digits = hexadecimal(blob);
        self.0.join(&digits[..2]).join(&digits[2..])
    }

    pub fn has(&self, blob: &Hash) -> bool {
        self.path(blob).exists()
    }

    /// Returns `None` if the blob is missing. One that a crash has damaged is removed, so that it is sent again.
    pub fn read(&self, blob: &Hash) -> io::Result<Option<Vec<u8>>> {
        let path = self.path(blob);
        match fs::read(&path) {
            Ok(data) if hash(&data) == *blob => Ok(Some(data)),
            Ok(_) => fs::remove_file(path).map(|()| None),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn require(&self, blob: &Hash) -> io::Result<Vec<u8>> {
        let missing = || io::Error::new(ErrorKind::NotFound, "a part of the snapshot is missing");
        self.read(blob)?.ok_or_else(missing)
    }

    pub fn listing(&self, blob: &Hash) -> io::Result<Listing> {
        frames::decode(&self.require(blob)?)
    }

    /// Returns the hashes of a file's chunks, or none if its contents have stayed at home.
    pub fn chunks(&self, file: &Entry) -> io::Result<Vec<Hash>> {
        Ok(match file.blob().filter(|_| file.stamp.size > 0) {
            None => Vec::new(),
            Some(only) if file.stamp.size <= CHUNK_BYTES as u64 => vec![only],
            Some(list) => self.require(&list)?.as_chunks().0.to_vec(),
        })
    }

    /// Has `create` make the file of a blob.
    pub fn add_with(&self, blob: &Hash, create: impl Fn(&Path) -> io::Result<()>) -> io::Result<()> {
        let path = self.path(blob);
        match path.parent() {
            Some(folder) if !folder.exists() => fs::create_dir_all(folder).and_then(|()| create(&path)),
            _ => create(&path),
        }
    }

    pub fn add(&self, data: &[u8]) -> Result<()> {
        let added = self.add_with(&hash(data), |path| {
            atomic_file::replace(path, data, Options::PRIVATE)
        });
        added.at(&self.0)
    }

    pub fn add_all(&self, blobs: &Packed) -> Result<()> {
        let blobs = blobs.unpack().about("home's data")?;
        blobs.iter().try_for_each(|blob| self.add(blob))
    }
}

//! Cuts an archive's members into chunks, and stores those that home has named.
//!
//! Names, links and modes are ignored. A chunk of a member is also a chunk of the installed file, wherever that is.

use std::collections::HashSet;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::thread;

use afield_content_cache::Store;
use afield_link::contents::{CHUNK_BYTES, Hash, hash};
use afield_link::downloads::{Prefix, prefix};
use afield_sync::Mutex;
use zip::ZipArchive;

use crate::Download;
use crate::error::Error;

/// Maximum number of threads that unpack one zip archive. More would wait for the cache's lock.
const THREADS_MAX: usize = 4;

/// Number of chunks that are stored under one lock of the cache.
const BATCH_CHUNKS: usize = 16;

/// The least size that a member counts as, so that endless empty ones reach the limit too.
const MEMBER_BYTES_MIN: u64 = 512;

pub(crate) struct Unpacker<'a> {
    download: Download<'a>,
    store: &'a Store,
    /// The named chunks that have not been found yet.
    wanted: Mutex<HashSet<Prefix>>,
    unpacked_bytes: AtomicU64,
    bytes_max: u64,
}

type Batch = Vec<(Hash, Vec<u8>)>;

impl<'a> Unpacker<'a> {
    /// Waits for home's names. The members may have `bytes_max` together.
    pub(crate) fn new(download: Download<'a>, store: &'a Store, bytes_max: u64) -> Result<Self, Error> {
        Ok(Self {
            wanted: Mutex::new(download.take_named()?),
            unpacked_bytes: AtomicU64::new(0),
            download,
            store,
            bytes_max,
        })
    }

    pub(crate) fn file(&self, file: impl Read) -> Result<(), Error> {
        self.batched(|batch| self.member(file, batch))
    }

    pub(crate) fn tar_gzip(&self, archive: impl BufRead) -> Result<(), Error> {
        self.tar(flate2::bufread::MultiGzDecoder::new(archive))
    }

    pub(crate) fn conda(&self, file: &File) -> Result<(), Error> {
        let mut archive = open_zip(file)?;
        for index in 0..archive.len() {
            let member = archive.by_index(index)?;
            if member.name_raw().starts_with(b"pkg-") {
                self.tar(zstd::Decoder::new(member)?)?;
            }
        }
        Ok(())
    }

    pub(crate) fn zip(&self, file: &File) -> Result<(), Error> {
        let mut archive = open_zip(file)?;

        // One library is often most of a wheel, so the largest members must not come last.
        let mut order = Vec::new();
        for index in 0..archive.len() {
            order.push((archive.by_index_raw(index)?.size(), index));
        }
        order.sort_unstable_by(|one, other| other.cmp(one));

        // A second thread begins with the smallest, which a starting program needs first.
        let (taken, ends) = (AtomicUsize::new(0), [0, 0].map(AtomicUsize::new));
        let work = |mut archive: ZipArchive<_>, end: usize| {
            self.batched(|batch| {
                while taken.fetch_add(1, Ordering::Relaxed) < order.len() {
                    let step = ends[end].fetch_add(1, Ordering::Relaxed);
                    let (_, index) = order[if end == 0 { step } else { order.len() - 1 - step }];
                    self.member(archive.by_index(index)?, batch)?;
                }
                Ok(())
            })
        };

        let count = thread::available_parallelism()?.get().clamp(2, THREADS_MAX);
        thread::scope(|scope| {
            let start = |number: usize| {
                let (archive, end) = (archive.clone(), usize::from(number == 1));
                let thread = thread::Builder::new().name("unpacking".into());
                thread.spawn_scoped(scope, move || work(archive, end))
            };
            let threads = (0..count).map(start).collect::<io::Result<Vec<_>>>()?;
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or(Err(Error::Abandoned)))
        })
    }

    fn tar(&self, archive: impl Read) -> Result<(), Error> {
        self.batched(|batch| {
            // Otherwise an extended header of any size would be read into memory.
            for member in tar::Archive::new(archive).entries()?.raw(true) {
                self.member(member?, batch)?;
            }
            Ok(())
        })
    }

    /// Stores what `unpack` leaves in its batch, also if it fails.
    fn batched(&self, unpack: impl FnOnce(&mut Batch) -> Result<(), Error>) -> Result<(), Error> {
        let mut batch = Batch::new();
        let unpacked = unpack(&mut batch);
        unpacked.and(self.store(&mut batch))
    }

    fn member(&self, mut member: impl Read, batch: &mut Batch) -> Result<(), Error> {
        loop {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let count = member.by_ref().take(CHUNK_BYTES as u64).read_to_end(&mut chunk)?;
            let bytes = MEMBER_BYTES_MIN.max(count as u64);
            if self.unpacked_bytes.fetch_add(bytes, Ordering::Relaxed) > self.bytes_max {
                return Err(Error::TooLarge);
            }
            self.download.check()?;

            let hash = hash(&chunk);
            if self.wanted.lock().remove(&prefix(&hash)) {
                batch.push((hash, chunk));
            }
            if batch.len() >= BATCH_CHUNKS {
                self.store(batch)?;
            }
            if count < CHUNK_BYTES {
                return Ok(());
            }
        }
    }

    fn store(&self, batch: &mut Batch) -> Result<(), Error> {
        let batch = std::mem::take(batch);
        if !self.store.has_room((batch.len() * CHUNK_BYTES) as u64)? {
            return Err(Error::FullDisk);
        }

        // A chunk that home has uploaded meanwhile has saved nothing.
        let (new, uploaded): (Batch, Batch) = batch.into_iter().partition(|(hash, _)| !self.store.has(hash));
        self.store
            .add(new.iter().map(|(hash, data)| (*hash, &data[..])))?;
        self.download.note_stored(&new, &uploaded);
        Ok(())
    }
}

fn open_zip(file: &File) -> Result<ZipArchive<Cursor<'_>>, Error> {
    Ok(ZipArchive::new(Cursor::new(file, 0))?)
}

/// A buffered reader whose clones have their own positions in the file.
struct Cursor<'a>(BufReader<Position<'a>>);

struct Position<'a> {
    file: &'a File,
    offset: u64,
}

impl<'a> Cursor<'a> {
    fn new(file: &'a File, offset: u64) -> Self {
        Self(BufReader::new(Position { file, offset }))
    }
}

impl Clone for Cursor<'_> {
    fn clone(&self) -> Self {
        let Position { file, offset } = *self.0.get_ref();
        Self::new(file, offset - self.0.buffer().len() as u64)
    }
}

impl Read for Cursor<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer)
    }
}

impl Seek for Cursor<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        self.0.seek(to)
    }

    fn stream_position(&mut self) -> io::Result<u64> {
        self.0.stream_position()
    }
}

impl Read for Position<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.file.read_at(buffer, self.offset)?;
        self.offset += count as u64;
        Ok(count)
    }
}

impl Seek for Position<'_> {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::Current(step) => self.offset.checked_add_signed(step),
            SeekFrom::End(step) => self.file.metadata()?.len().checked_add_signed(step),
        };
        self.offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}

#[cfg(test)]
mod tests;

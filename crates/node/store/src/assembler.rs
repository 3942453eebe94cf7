//! Collects the data that guests write to new files into chunks for the node's disk cache, so that it need
//! not be fetched back from home. Does no I/O.
//!
//! A chunk may differ from what home stores, because a write can fail and other processes can change the
//! file. It is therefore used only if home reports the same hash.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::ops::Range;

use afield_link::contents::{CHUNK_BYTES, DATA_BYTES_MAX, INLINE_BYTES_MAX};

/// Maximum number of chunks buffered for all open files (32 MiB).
const CHUNKS_MAX: usize = 512;

const CHUNK: u64 = CHUNK_BYTES as u64;

#[derive(Debug, Default)]
struct File {
    size: u64,
    /// The data written to the file, in fixed-size chunks keyed by chunk number. Bytes that were never
    /// written count as zero.
    chunks: BTreeMap<u64, Vec<u8>>,
    /// The indices of this file's chunks that were evicted to limit memory use. Later writes to these chunks
    /// are not buffered.
    evicted: HashSet<u64>,
}

/// Buffers the data that guests write to initially empty files. The data later goes into the node's disk
/// cache, so that it need not be fetched back from home.
#[derive(Debug, Default)]
pub struct Assembler {
    files: HashMap<u64, File>,
    chunk_count: usize,
}

/// Splits a byte range of a file into chunk indices, each with the range within that chunk.
fn split(bytes: Range<u64>) -> impl Iterator<Item = (u64, Range<usize>)> {
    (bytes.start / CHUNK..bytes.end.div_ceil(CHUNK)).map(move |index| {
        let within = |offset: u64| offset.saturating_sub(index * CHUNK).min(CHUNK) as usize;
        (index, within(bytes.start)..within(bytes.end))
    })
}

/// Truncates or zero-pads one chunk of a file's data to its correct length. `index` is the chunk's position
/// in the file, and `size` is the file's size in bytes.
fn padded(size: u64, (index, mut chunk): (u64, Vec<u8>)) -> Vec<u8> {
    chunk.resize(size.saturating_sub(index * CHUNK).min(CHUNK) as usize, 0);
    chunk
}

impl Assembler {
    /// Starts collecting the data that guests write to an empty file, so that it can later be added to the
    /// disk cache.
    pub fn begin(&mut self, inode: u64) {
        self.forget(inode);
        self.files.insert(inode, File::default());
    }

    /// Buffers the data that a guest writes to a new file, for the disk cache. Returns any chunks of data
    /// that were evicted to stay within the memory limit.
    pub fn write(&mut self, inode: u64, offset: u64, mut data: &[u8]) -> Vec<Vec<u8>> {
        let end = offset.saturating_add(data.len() as u64);
        self.extend(inode, end);
        let Some(file) = self.files.get_mut(&inode) else {
            return Vec::new();
        };

        for (index, range) in split(offset..end) {
            let part;
            (part, data) = data.split_at(range.len());
            if file.evicted.contains(&index) {
                continue;
            }
            let chunk = file.chunks.entry(index).or_insert_with(|| {
                self.chunk_count += 1;
                Vec::with_capacity(CHUNK_BYTES)
            });
            chunk.resize(chunk.len().max(range.end), 0);
            chunk[range].copy_from_slice(part);
        }

        (CHUNKS_MAX..self.chunk_count)
            .filter_map(|_| self.evict())
            .collect()
    }

    /// Frees memory by removing and returning one chunk of buffered file data, taken from the file with the
    /// most chunks. Prefers the second chunk to the first, because programs often write a file's header last.
    fn evict(&mut self) -> Option<Vec<u8>> {
        let file = self.files.values_mut().max_by_key(|file| file.chunks.len())?;
        let index = *file.chunks.keys().take(2).max()?;
        let chunk = file.chunks.remove_entry(&index)?;
        file.evicted.insert(index);
        self.chunk_count -= 1;
        Some(padded(file.size, chunk))
    }

    /// Records that a new file has grown to at least `size` bytes.
    ///
    /// If `size` exceeds `DATA_BYTES_MAX`, discards the data buffered for the disk cache. The cache finds
    /// data by hash, and home does not hash such large files.
    pub fn extend(&mut self, inode: u64, size: u64) {
        if size > DATA_BYTES_MAX {
            self.forget(inode);
        } else if let Some(file) = self.files.get_mut(&inode) {
            file.size = file.size.max(size);
        }
    }

    /// Records that a new file was truncated or extended to `size` bytes. Discards any buffered data beyond
    /// the new end.
    pub fn resize(&mut self, inode: u64, size: u64) {
        self.extend(inode, size);
        let Some(file) = self.files.get_mut(&inode) else {
            return;
        };
        file.size = size;
        self.chunk_count -= file.chunks.split_off(&size.div_ceil(CHUNK)).len();
        if let Some(last) = file.chunks.get_mut(&(size / CHUNK)) {
            last.truncate((size % CHUNK) as usize);
        }
    }

    /// Reads up to `size` bytes at `offset` from the node's in-memory copy of a newly written file. Returns
    /// `None` if there is no such copy, or if part of the range was evicted.
    #[cfg(test)]
    fn read(&self, inode: u64, offset: u64, size: usize) -> Option<Vec<u8>> {
        let file = self.files.get(&inode)?;
        let end = offset.saturating_add(size as u64).min(file.size);
        let mut data = Vec::new();
        for (index, range) in split(offset.min(end)..end) {
            if file.evicted.contains(&index) {
                return None;
            }
            let chunk = file.chunks.get(&index).map_or(&[][..], Vec::as_slice);
            let length = data.len() + range.len();
            data.extend_from_slice(&chunk[range.start.min(chunk.len())..range.end.min(chunk.len())]);
            data.resize(length, 0);
        }
        Some(data)
    }

    /// Stops buffering writes to a new file, and returns its chunks for the disk cache. A small file yields
    /// no chunks, because home sends the contents of small files when they are opened.
    pub fn finish(&mut self, inode: u64) -> Vec<Vec<u8>> {
        match self.remove(inode) {
            Some(File { size, chunks, .. }) if size > INLINE_BYTES_MAX as u64 => {
                chunks.into_iter().map(|chunk| padded(size, chunk)).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Stops collecting a new file's written data for the disk cache, and discards what was collected.
    pub fn forget(&mut self, inode: u64) {
        self.remove(inode);
    }

    fn remove(&mut self, inode: u64) -> Option<File> {
        let file = self.files.remove(&inode)?;
        self.chunk_count -= file.chunks.len();
        Some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn random_changes_match_a_model() {
        for seed in 1..20_u64 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (mut assembler, mut model) = (Assembler::default(), Vec::new());
            assembler.begin(7);
            for step in 1..40 {
                let (offset, length) = (
                    random.usize(..4 * CHUNK_BYTES),
                    1 + random.usize(..2 * CHUNK_BYTES),
                );
                let expected = &model[offset.min(model.len())..(offset + length).min(model.len())];
                assert!(
                    assembler.read(7, offset as u64, length).unwrap() == expected,
                    "seed {seed}"
                );
                if random.usize(..4) == 0 {
                    assembler.resize(7, offset as u64);
                    model.resize(offset, 0_u8);
                } else {
                    assert!(assembler.write(7, offset as u64, &vec![step; length]).is_empty());
                    model.resize(model.len().max(offset + length), 0);
                    model[offset..offset + length].fill(step);
                }
            }
            let chunks = assembler.finish(7);
            for chunk in model
                .chunks(CHUNK_BYTES)
                .filter(|_| model.len() > INLINE_BYTES_MAX)
            {
                let is_hole = chunk.iter().all(|byte| *byte == 0);
                assert!(
                    is_hole || chunks.iter().any(|other| other == chunk),
                    "seed {seed}"
                );
            }
            assert_eq!(assembler.chunk_count, 0);
        }
    }

    #[test]
    fn a_large_file_is_evicted_except_for_its_header() {
        let mut assembler = Assembler::default();
        assembler.begin(7);
        let write = |index| assembler.write(7, index * CHUNK, b"x").len();
        assert_eq!((0..CHUNKS_MAX as u64 + 3).map(write).sum::<usize>(), 3);
        assert_eq!(assembler.read(7, 0, 2).unwrap(), b"x\0");
        assert_eq!(assembler.read(7, CHUNK, 2), None);
        assert!(assembler.write(7, u64::MAX, b"x").is_empty());
        assert_eq!(assembler.chunk_count, 0);
    }
}

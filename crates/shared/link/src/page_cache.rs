//! Sends a page of memory only once, however many migrating processes contain it.
//!
//! Forked workers have nearly the same heap. The node stores the pages that it receives ([`PageStore`]), and home
//! remembers their hashes ([`PageIndex`]). Both number the pages in the order of the link's frames, so home knows
//! what the node has without asking.
//!
//! The payload of a [`Kind::CachedMemory`](crate::frame::Kind::CachedMemory) frame is a [`Batch`] of chunks. Each is its
//! length, a code for each whole page (all little-endian `u32`), the pages that the node lacks, and the rest of the chunk.
//! An empty payload clears the store. Nothing is evicted before that: each process is read in the same order, so a heap
//! that does not fit would evict every page just before its next use.
//!
//! Each side uses its own page size, so home does without the store of a node that has another.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use thiserror::Error;
use twox_hash::XxHash3_128;

use crate::migration::FRAME_BYTES_MAX;

/// The code of a page that is in the frame.
const LITERAL: u32 = u32::MAX;

/// The code of a page that is in the frame, and is to be stored. Lower codes are numbers of stored pages.
const NEW: u32 = u32::MAX - 1;

/// Limits home's index to about 300 MiB, and a store of 4K pages to 16 GiB.
const PAGES_MAX: u64 = 4 << 20;

const BATCH_CHUNKS_MAX: usize = 32;

/// Encoded chunks that have not been sent yet. A frame costs more than a chunk whose pages are all stored.
#[derive(Debug, Default)]
pub struct Batch {
    payload: Vec<u8>,
    chunks: usize,
}

impl Batch {
    /// Empties the batch, and returns its payload if it had any chunks.
    pub fn take(&mut self) -> Option<Vec<u8>> {
        (self.chunks > 0).then(|| std::mem::take(self).payload)
    }
}

/// A chunk of memory with the hash of each page.
#[derive(Debug)]
pub struct HashedChunk<'a> {
    bytes: &'a [u8],
    hashes: Vec<u128>,
}

impl<'a> HashedChunk<'a> {
    /// Every worker's whole heap passes through here, and BLAKE3 is several times slower on single pages. The seed
    /// and the hashes never leave this process.
    pub fn new(bytes: &'a [u8]) -> Self {
        static SEED: LazyLock<u64> = LazyLock::new(|| RandomState::new().hash_one(0));

        let pages = bytes.chunks_exact(page_bytes());
        let hashes = pages
            .map(|page| XxHash3_128::oneshot_with_seed(*SEED, page))
            .collect();
        Self { bytes, hashes }
    }
}

/// Home's record of the pages in a node's [`PageStore`].
#[derive(Debug)]
pub struct PageIndex {
    numbers: HashMap<u128, u32>,
    pages_max: usize,
}

impl PageIndex {
    /// Creates the index of an empty store, of which it will use at most `bytes_max`.
    pub fn new(bytes_max: u64) -> Self {
        Self {
            numbers: HashMap::new(),
            pages_max: pages_in(bytes_max),
        }
    }

    /// Adds a chunk to `batch`, and returns the batch's payload if it is due. Every payload must be sent, in the order of
    /// the calls. What remains in a batch must be sent before the store is cleared.
    pub fn encode(&mut self, chunk: &HashedChunk<'_>, batch: &mut Batch) -> Option<Vec<u8>> {
        let pages = chunk.bytes.chunks_exact(page_bytes());
        let rest = pages.remainder();
        batch.chunks += 1;
        batch.payload.extend((chunk.bytes.len() as u32).to_le_bytes());
        let mut missing: Vec<&[u8]> = Vec::new();

        for (page, hash) in pages.zip(&chunk.hashes) {
            let code = self.numbers.get(hash).copied().unwrap_or_else(|| {
                missing.push(page);
                if self.numbers.len() == self.pages_max {
                    return LITERAL;
                }
                self.numbers.insert(*hash, self.numbers.len() as u32);
                NEW
            });
            batch.payload.extend(code.to_le_bytes());
        }

        // Other batches may refer to a new page at once.
        let is_due = !missing.is_empty() || batch.chunks == BATCH_CHUNKS_MAX;
        batch.payload.reserve(missing.len() * page_bytes() + rest.len());
        for bytes in missing.into_iter().chain([rest]) {
            batch.payload.extend_from_slice(bytes);
        }
        is_due.then(|| batch.take())?
    }
}

/// Why a node rejects a frame of memory.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum PageError {
    #[error("a frame of memory has the wrong length")]
    Length,
    #[error("page {0} of memory was never sent")]
    Unknown(u32),
    #[error("too many pages of memory to store")]
    Full,
    #[error("a stored page was freed before its use")]
    Cleared,
}

/// Identifies the contents of a stored page. An id is never used again, even after the store is cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageId(u64);

/// A chunk of memory that a node has received. Its stored pages are copied only [on demand](PageStore::expand).
#[derive(Debug, PartialEq, Eq)]
pub struct Chunk {
    /// The chunk without the pages that have an id.
    unstored: Vec<u8>,
    ids: Vec<Option<PageId>>,
}

impl Chunk {
    /// Returns the id of each whole page that is in the store.
    pub fn ids(&self) -> &[Option<PageId>] {
        &self.ids
    }
}

/// The pages that a node has received.
#[derive(Debug)]
pub struct PageStore {
    /// One allocation, so that clearing it returns the memory to the kernel.
    pages: Vec<u8>,
    /// The number of pages that have been cleared.
    cleared: u64,
    pages_max: usize,
}

impl PageStore {
    pub fn new(bytes_max: u64) -> Self {
        Self {
            pages: Vec::new(),
            cleared: 0,
            pages_max: pages_in(bytes_max),
        }
    }

    /// Returns the chunks in a payload. There are none if it clears the store.
    pub fn decode(&mut self, mut payload: &[u8]) -> Result<Vec<Chunk>, PageError> {
        if payload.is_empty() {
            self.cleared += (std::mem::take(&mut self.pages).len() / page_bytes()) as u64;
        }

        // Only the last chunk of a batch has pages.
        let bytes_max = FRAME_BYTES_MAX + BATCH_CHUNKS_MAX * 2 * page_bytes();
        let mut chunks = Vec::new();
        while !payload.is_empty() {
            if chunks.len() == BATCH_CHUNKS_MAX || payload.len() > bytes_max {
                return Err(PageError::Length);
            }
            chunks.push(self.decode_chunk(&mut payload)?);
        }
        Ok(chunks)
    }

    fn decode_chunk(&mut self, payload: &mut &[u8]) -> Result<Chunk, PageError> {
        let length = take(payload, size_of::<u32>())?
            .first_chunk()
            .ok_or(PageError::Length)?;
        let length = u32::from_le_bytes(*length) as usize;
        if length > FRAME_BYTES_MAX {
            return Err(PageError::Length);
        }
        let codes = take(payload, length / page_bytes() * 4)?;

        let (mut unstored, mut ids) = (Vec::new(), Vec::with_capacity(length / page_bytes()));
        for code in codes.as_chunks().0.iter().copied().map(u32::from_le_bytes) {
            let count = self.pages.len() / page_bytes();
            let number = match code {
                LITERAL => {
                    unstored.extend_from_slice(take(payload, page_bytes())?);
                    None
                }
                NEW => {
                    if count == self.pages_max || self.pages.try_reserve(page_bytes()).is_err() {
                        return Err(PageError::Full);
                    }
                    self.pages.extend_from_slice(take(payload, page_bytes())?);
                    Some(count)
                }
                _ if code as usize >= count => return Err(PageError::Unknown(code)),
                _ => Some(code as usize),
            };
            ids.push(number.map(|number| PageId(self.cleared + number as u64)));
        }

        unstored.extend_from_slice(take(payload, length % page_bytes())?);
        Ok(Chunk { unstored, ids })
    }

    /// Rebuilds a chunk in `buffer`. The pages for whose index `is_wanted` returns false get arbitrary contents.
    pub fn expand(
        &self,
        chunk: &Chunk,
        buffer: &mut Vec<u8>,
        is_wanted: impl Fn(usize) -> bool,
    ) -> Result<(), PageError> {
        let stored = |PageId(id)| {
            self.pages
                .chunks_exact(page_bytes())
                .nth(u64::checked_sub(id, self.cleared)? as usize)
        };
        let mut unstored = chunk.unstored.as_slice();
        buffer.resize(chunk.ids.len() * page_bytes(), 0);

        for (index, (place, id)) in buffer.chunks_exact_mut(page_bytes()).zip(&chunk.ids).enumerate() {
            let page = match *id {
                Some(id) => stored(id).ok_or(PageError::Cleared)?,
                None => take(&mut unstored, page_bytes())?,
            };
            if is_wanted(index) {
                place.copy_from_slice(page);
            }
        }

        buffer.extend_from_slice(unstored);
        Ok(())
    }
}

/// Removes the first `count` bytes from `bytes`.
fn take<'a>(bytes: &mut &'a [u8], count: usize) -> Result<&'a [u8], PageError> {
    bytes.split_off(..count).ok_or(PageError::Length)
}

fn page_bytes() -> usize {
    afield_linux::arch::page_bytes() as usize
}

fn pages_in(bytes: u64) -> usize {
    (bytes / page_bytes() as u64).min(PAGES_MAX) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_survive_and_damaged_payloads_do_not_panic() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let bytes_max = random.u64(..30) * page_bytes() as u64;
            let (mut index, mut store) = (PageIndex::new(bytes_max), PageStore::new(bytes_max));
            let (mut batch, mut unsent, mut buffer) = (Batch::default(), Vec::new(), Vec::new());

            for _ in 0..100 {
                let pages: Vec<_> = (0..random.u8(..8))
                    .map(|_| vec![random.u8(..20); page_bytes()])
                    .collect();
                let chunk = [pages.concat(), vec![7; random.usize(..99)]].concat();
                unsent.push(chunk.clone());
                let Some(mut payload) = index.encode(&HashedChunk::new(&chunk), &mut batch) else {
                    continue;
                };

                let chunks = store.decode(&payload).unwrap();
                assert_eq!(chunks.len(), unsent.len(), "seed {seed}");
                for (chunk, sent) in chunks.iter().zip(unsent.drain(..)) {
                    store.expand(chunk, &mut buffer, |_| true).unwrap();
                    assert_eq!(buffer, sent, "seed {seed}");
                }

                let place = random.usize(..payload.len().min(32));
                payload[place] = random.u8(..);
                payload.truncate(random.usize(1..=payload.len()));
                assert_ne!(
                    PageStore::new(bytes_max).decode(&payload),
                    Ok(Vec::new()),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn a_page_is_sent_once_until_the_store_is_cleared() {
        let (mut index, mut store) = (PageIndex::new(1 << 20), PageStore::new(1 << 20));
        let page = vec![1; page_bytes()];
        let (chunk, mut batch) = (HashedChunk::new(&page), Batch::default());
        let payloads: Vec<_> = (0..=BATCH_CHUNKS_MAX)
            .filter_map(|_| index.encode(&chunk, &mut batch))
            .collect();
        let [first, second] = <[_; 2]>::try_from(payloads).unwrap();
        assert_eq!(
            (first.len(), second.len()),
            (8 + page_bytes(), 8 * BATCH_CHUNKS_MAX)
        );
        assert_eq!(batch.take(), None);

        let before = store.decode(&first).unwrap();
        assert_eq!(before[0], store.decode(&second).unwrap()[0]);
        assert_eq!(store.decode(&second.repeat(2)), Err(PageError::Length));

        assert_eq!(store.decode(&[]), Ok(Vec::new()));
        assert_eq!(store.decode(&second), Err(PageError::Unknown(0)));
        assert_ne!(before, store.decode(&first).unwrap(), "an id was used again");
        assert_eq!(
            store.expand(&before[0], &mut Vec::new(), |_| true),
            Err(PageError::Cleared)
        );
        assert_eq!(PageStore::new(0).decode(&first), Err(PageError::Full));
    }
}

//! Sends a page of memory only once, however many migrating processes contain it.
//!
//! Forked workers have nearly the same heap. The node stores the pages that it receives ([`PageStore`]), and home
//! remembers their hashes ([`PageIndex`]). Both number the pages in the order of the link's frames, so home knows
//! what the node has without asking.
//!
//! The payload of a [`Kind::CachedMemory`](crate::frame::Kind::CachedMemory) frame is the number of whole pages in a
//! chunk, a code for each (all little-endian `u32`), the pages that the node lacks, and the rest of the chunk. An
//! empty payload clears the store. Nothing is evicted before that: each process is read in the same order, so a heap
//! that does not fit would evict every page just before its next use.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::LazyLock;

use thiserror::Error;
use twox_hash::XxHash3_128;

use crate::migration::FRAME_BYTES_MAX;

const PAGE_BYTES: usize = afield_linux::arch::PAGE_BYTES as usize;

/// The code of a page that is in the frame.
const LITERAL: u32 = u32::MAX;

/// The code of a page that is in the frame, and is to be stored. Lower codes are numbers of stored pages.
const NEW: u32 = u32::MAX - 1;

/// Limits a store to 16 GiB, and thereby home's index to about 300 MiB.
const PAGES_MAX: u64 = 4 << 20;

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

        let pages = bytes.chunks_exact(PAGE_BYTES);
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

    /// Returns the payload for a chunk. Every payload must be sent, in the order of the calls.
    pub fn encode(&mut self, chunk: &HashedChunk<'_>) -> Vec<u8> {
        let (pages, rest) = chunk.bytes.as_chunks::<PAGE_BYTES>();
        let mut codes = (pages.len() as u32).to_le_bytes().to_vec();
        let mut missing: Vec<&[u8]> = Vec::new();

        for (page, hash) in pages.iter().zip(&chunk.hashes) {
            let code = self.numbers.get(hash).copied().unwrap_or_else(|| {
                missing.push(page);
                if self.numbers.len() == self.pages_max {
                    return LITERAL;
                }
                self.numbers.insert(*hash, self.numbers.len() as u32);
                NEW
            });
            codes.extend(code.to_le_bytes());
        }

        missing.insert(0, &codes);
        missing.push(rest);
        missing.concat()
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
}

/// Identifies the contents of a stored page. An id is never used again, even after the store is cleared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageId(u64);

/// A chunk of memory that a node has received.
#[derive(Debug, PartialEq, Eq)]
pub struct Chunk {
    pub bytes: Vec<u8>,
    /// The id of each page that is in the store. Empty for a chunk that was sent without using the store.
    pub ids: Vec<Option<PageId>>,
}

/// The pages that a node has received.
#[derive(Debug)]
pub struct PageStore {
    /// One allocation, so that clearing it returns the memory to the kernel.
    pages: Vec<[u8; PAGE_BYTES]>,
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

    /// Returns the chunk in a payload, or `None` if the payload only clears the store.
    pub fn decode(&mut self, payload: &[u8]) -> Result<Option<Chunk>, PageError> {
        if payload.is_empty() {
            self.cleared += std::mem::take(&mut self.pages).len() as u64;
            return Ok(None);
        }

        let (count, rest) = payload.split_first_chunk().ok_or(PageError::Length)?;
        let count = u32::from_le_bytes(*count) as usize;
        if count > FRAME_BYTES_MAX / PAGE_BYTES {
            return Err(PageError::Length);
        }
        let (codes, mut rest) = rest.split_at_checked(4 * count).ok_or(PageError::Length)?;

        let mut chunk = Vec::with_capacity((count + 1) * PAGE_BYTES);
        let mut ids = Vec::with_capacity(count);
        for code in codes.as_chunks().0.iter().copied().map(u32::from_le_bytes) {
            ids.push(match code {
                LITERAL => None,
                NEW => Some(PageId(self.cleared + self.pages.len() as u64)),
                number => Some(PageId(self.cleared + u64::from(number))),
            });
            if code < NEW {
                chunk.extend_from_slice(self.pages.get(code as usize).ok_or(PageError::Unknown(code))?);
                continue;
            }

            let (page, after) = rest.split_first_chunk::<PAGE_BYTES>().ok_or(PageError::Length)?;
            chunk.extend_from_slice(page);
            rest = after;
            if code == NEW {
                if self.pages.len() == self.pages_max || self.pages.try_reserve(1).is_err() {
                    return Err(PageError::Full);
                }
                self.pages.push(*page);
            }
        }

        chunk.extend_from_slice(rest);
        Ok(Some(Chunk { bytes: chunk, ids }))
    }
}

fn pages_in(bytes: u64) -> usize {
    (bytes / PAGE_BYTES as u64).min(PAGES_MAX) as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chunks_survive_and_damaged_payloads_do_not_panic() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let bytes_max = random.u64(..30) * PAGE_BYTES as u64;
            let (mut index, mut store) = (PageIndex::new(bytes_max), PageStore::new(bytes_max));

            for _ in 0..20 {
                let pages: Vec<_> = (0..random.u8(..8))
                    .map(|_| [random.u8(..20); PAGE_BYTES])
                    .collect();
                let chunk = [pages.as_flattened(), &vec![7; random.usize(..99)]].concat();
                let mut payload = index.encode(&HashedChunk::new(&chunk));
                assert_eq!(
                    store.decode(&payload).unwrap().unwrap().bytes,
                    chunk,
                    "seed {seed}"
                );

                let place = random.usize(..payload.len().min(32));
                payload[place] = random.u8(..);
                payload.truncate(random.usize(1..=payload.len()));
                assert_ne!(
                    PageStore::new(bytes_max).decode(&payload),
                    Ok(None),
                    "seed {seed}"
                );
            }
        }
    }

    #[test]
    fn a_page_is_sent_once_until_the_store_is_cleared() {
        let (mut index, mut store) = (PageIndex::new(1 << 20), PageStore::new(1 << 20));
        let [first, second] = [(); 2].map(|()| index.encode(&HashedChunk::new(&[1; PAGE_BYTES])));
        assert_eq!((first.len(), second.len()), (8 + PAGE_BYTES, 8));
        let before = store.decode(&first);
        assert_eq!(before, store.decode(&second));

        assert_eq!(store.decode(&[]), Ok(None));
        assert_eq!(store.decode(&second), Err(PageError::Unknown(0)));
        assert_ne!(before, store.decode(&first), "an id was used again");
        assert_eq!(PageStore::new(0).decode(&first), Err(PageError::Full));
    }
}

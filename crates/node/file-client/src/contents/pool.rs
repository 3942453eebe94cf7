//! An in-memory cache of recently received or recently read file chunks.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use afield_link::contents::Hash;
use afield_linux::Limit;

/// Maximum total size of the in-memory cache of file chunks. It only needs to hold data that is not yet in
/// the kernel's page cache.
const BYTES_MAX: Limit = Limit::new(24 << 20, 128 << 10);

/// An in-memory cache of file chunks. They are keyed by content hash, so they cannot become stale.
#[derive(Debug, Default)]
pub struct Pool {
    pieces: HashMap<Hash, Arc<[u8]>>,
    /// The hashes of the cached file chunks in insertion order, oldest first.
    order: VecDeque<Hash>,
    bytes: usize,
}

impl Pool {
    /// Adds a file chunk to the in-memory cache, evicting the oldest chunks if the cache is full.
    pub fn add(&mut self, hash: Hash, piece: Arc<[u8]>) {
        let bytes = piece.len();
        if self.pieces.insert(hash, piece).is_some() {
            return;
        }
        self.order.push_back(hash);
        self.bytes += bytes;
        while self.bytes > BYTES_MAX.get()
            && let Some(oldest) = self.order.pop_front()
        {
            let bytes = self.pieces.remove(&oldest).map_or(0, |piece| piece.len());
            self.bytes -= bytes;
        }
    }

    /// Returns the file chunk with this hash, if it is cached in memory.
    pub fn get(&self, hash: &Hash) -> Option<Arc<[u8]>> {
        self.pieces.get(hash).cloned()
    }

    /// Returns the cached file chunks with these hashes, or `None` if any is missing.
    pub fn all(&self, hashes: &[(u64, Hash)]) -> Option<Vec<Arc<[u8]>>> {
        hashes.iter().map(|(_, hash)| self.get(hash)).collect()
    }
}

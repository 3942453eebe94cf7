//! The size, per-chunk content hashes and read-ahead state of one file.

use std::sync::Arc;

use afield_content_cache::direct::DirectFile;
use afield_content_cache::installed::Installed;
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::contents::{ContentInfo, Contents, DATA_BYTES_MAX, Hash, chunk_count, hash};

use super::readahead::Readahead;
use super::{CHUNK, Found, Load, Version};

#[derive(Debug)]
pub struct Manifest {
    pub(super) version: Version,
    /// The hash of each chunk, where known.
    pub hashes: HashMap<u64, Hash>,
    /// The segments whose hashes home has sent or refused on request.
    pub answered: HashSet<u64>,
    /// Whether the file may have changed. Nothing is served until home has confirmed its size.
    pub is_unconfirmed: bool,
    /// Whether this is a large file other than a program. Only what is read, or follows a sequential read, is fetched.
    pub is_bulk: bool,
    /// Whether the user knows that the file [exceeds](Self::exceeds) the cache.
    pub has_warned: bool,
    /// The chunks in flight, and the IDs of the reads that wait for them.
    pub readahead: Readahead<u64>,
    /// The node's own copy of the file, if it may have one.
    pub installed: Option<Arc<Installed>>,
    /// Whether chunks are being read from that copy.
    pub is_installed: bool,
    /// Set if the node mounts the file too. It then has no chunks.
    pub direct: Option<Arc<DirectFile>>,
    /// Whether any chunk was missing from the disk cache.
    pub is_absent: bool,
}

impl Manifest {
    /// Creates the record for a file that home has described, without any hashes yet.
    pub(super) fn new(version: Version, told: &Contents<'_>) -> Self {
        let direct = match told.info {
            ContentInfo::Direct(found) => Some(DirectFile::new(told.path, *found)),
            _ => None,
        };
        Self {
            version,
            hashes: HashMap::default(),
            answered: HashSet::default(),
            is_unconfirmed: false,
            has_warned: false,
            is_bulk: version.size > DATA_BYTES_MAX && !matches!(told.info, ContentInfo::Hashes(_)),
            direct,
            readahead: Readahead::default(),
            installed: Installed::at(told.path, version.size).map(Arc::new),
            is_installed: false,
            is_absent: false,
        }
    }

    /// Forgets all that a change could outdate, and begins version `number`. Returns the reads that have waited.
    pub fn reset(&mut self, number: u64) -> impl Iterator<Item = u64> + use<> {
        self.version.number = number;
        (self.hashes, self.answered, self.direct) = Default::default();
        self.is_unconfirmed = true;
        std::mem::take(&mut self.readahead).into_waiting()
    }

    /// Returns whether one pass over the file would evict its own start from a cache of `cache_bytes`.
    pub fn exceeds(&self, cache_bytes: u64) -> bool {
        self.is_bulk && self.version.size > cache_bytes
    }

    pub fn piece_count(&self) -> u64 {
        match self.direct {
            Some(_) => 0,
            None => chunk_count(self.version.size),
        }
    }

    pub fn hash_of(&self, index: u64) -> Option<Hash> {
        self.hashes.get(&index).copied()
    }

    /// Returns whether the hashes of all chunks are known.
    pub fn is_complete(&self) -> bool {
        self.direct.is_none() && !self.is_unconfirmed && self.hashes.len() as u64 == self.piece_count()
    }

    pub fn set_hashes(&mut self, hashes: &[Hash]) {
        self.hashes
            .extend((0..self.piece_count()).zip(hashes.iter().copied()));
    }

    /// Returns whether home's latest description of the file agrees with this one. If home has sent neither hashes nor
    /// data, only the size is compared.
    pub fn matches(&self, announced: &Contents<'_>) -> bool {
        let is_known = |received: &[Hash]| {
            (0..)
                .zip(received)
                .all(|(index, hash)| self.hashes.get(&index) == Some(hash))
        };
        !self.is_unconfirmed
            && self.version.size == announced.size
            && self.version.is_private == announced.is_private
            && match announced.info {
                ContentInfo::Nothing => self.direct.is_none(),
                ContentInfo::Direct(version) => self.direct.as_ref().is_some_and(|file| file.covers(version)),
                ContentInfo::Hashes(hashes) => is_known(hashes),
                ContentInfo::Inline(whole) => is_known(&[hash(whole)]),
            }
    }

    /// Records the hash of a chunk from home. Returns false if it differs from the known hash, so that the chunk belongs
    /// to another version of the file.
    pub fn learn(&mut self, index: u64, hash: &Hash) -> bool {
        index < self.piece_count() && self.hashes.entry(index).or_insert(*hash) == hash
    }

    /// Returns the indices and hashes of the chunks that cover `size` bytes at `offset`, up to the end of the file.
    /// Returns `None` if any hash is unknown.
    pub fn hashes(&self, offset: u64, size: usize) -> Option<Vec<(u64, Hash)>> {
        let end = offset.checked_add(size as u64)?.min(self.version.size);
        if offset >= end {
            return Some(Vec::new());
        }
        let indices = offset / CHUNK..end.div_ceil(CHUNK);
        indices.map(|index| Some((index, self.hash_of(index)?))).collect()
    }

    /// Records what a load has found out about the node's disk.
    pub fn loaded(&mut self, load: &Load) {
        self.is_absent |= load
            .chunks
            .iter()
            .any(|chunk| matches!(chunk.found, Found::Nothing));
        self.direct.take_if(|direct| direct.has_failed());
        self.installed.take_if(|_| load.installed.is_none());
        self.is_installed = self.installed.is_some() && (self.is_installed || load.is_installed);
    }
}

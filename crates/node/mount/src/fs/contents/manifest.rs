//! The size, per-chunk content hashes and read-ahead state of one file.

use std::fs::File;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};

use afield_link::contents::{CHUNK_BYTES, ContentInfo, Contents, Hash, chunk_count, hash};
use afield_store::direct::DirectFile;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::readahead::Readahead;
use super::{QueuedRead, lock};

/// The directory searched on the node for identical copies of home's files. Reading such a copy, for example
/// of a library, saves fetching the data.
const SYSTEM: &str = "/usr/";

/// Whether one of home's files is also installed on the node. A library in `/usr`, for example, is often
/// identical on both machines and need not be fetched.
#[derive(Debug)]
enum LocalCopy {
    /// The node may have its own installed copy of the file, at this path relative to [`SYSTEM`].
    Possible(Vec<u8>),
    /// The node's own copy of the file is open, and all chunks compared so far have matched home's hashes.
    Open(File),
    /// The node has no usable copy of the file among its own installed files.
    None,
}

/// The size and chunk hashes of one version of a file, as reported by home. Each new version gets a new
/// instance.
#[derive(Debug)]
pub struct FileManifest {
    size: u64,
    /// The hash of each fixed-size chunk of the file, where known.
    hashes: Mutex<Box<[Option<Hash>]>>,
    local: Mutex<LocalCopy>,
    /// Set if the node mounts the file too. It then has no chunks.
    pub direct: Option<Arc<DirectFile>>,
    /// The file chunks being fetched from home, and the reads waiting for them.
    pub readahead: Mutex<Readahead<QueuedRead>>,
    /// At least one chunk of the file was missing from the disk cache.
    absent: AtomicBool,
    /// The file may have changed, so its recorded size and hashes are no longer valid.
    ended: AtomicBool,
}

impl FileManifest {
    /// Creates the cache record for a file of `size` bytes, with no content hashes yet. If `path` is under
    /// `/usr`, the node may have an identical file there to read instead.
    pub fn new(size: u64, path: &[u8]) -> Self {
        let local = match path.strip_prefix(SYSTEM.as_bytes()) {
            Some(path) => LocalCopy::Possible(path.to_vec()),
            None => LocalCopy::None,
        };
        Self {
            size,
            hashes: Mutex::new(vec![None; chunk_count(size) as usize].into()),
            local: Mutex::new(local),
            direct: None,
            readahead: Mutex::default(),
            absent: AtomicBool::new(false),
            ended: AtomicBool::new(false),
        }
    }

    /// Creates the record for a file that home has described, with no content hashes yet.
    pub fn of(announced: &Contents<'_>) -> Self {
        match announced.info {
            ContentInfo::Direct(version) => Self {
                size: announced.size,
                direct: Some(DirectFile::new(announced.path, *version)),
                ..Self::new(0, b"")
            },
            _ => Self::new(announced.size, announced.path),
        }
    }

    /// Returns the file size in bytes.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns the number of pieces (separately hashed, fixed-size chunks) in the file.
    pub fn piece_count(&self) -> usize {
        lock(&self.hashes).len()
    }

    /// Invalidates the recorded size and hashes because the file may have changed.
    pub fn invalidate(&self) {
        self.ended.store(true, Ordering::Relaxed);
    }

    /// Returns whether the recorded size and hashes are invalid because the file may have changed.
    pub fn is_invalidated(&self) -> bool {
        self.ended.load(Ordering::Relaxed)
    }

    /// Records that a chunk of this file was not found in the disk cache.
    pub fn note_absent(&self) {
        self.absent.store(true, Ordering::Relaxed);
    }

    /// Returns whether any chunk of this file was looked for in the disk cache and not found.
    pub fn is_absent(&self) -> bool {
        self.absent.load(Ordering::Relaxed)
    }

    /// Returns the hash of the file's chunk at `index`, if known.
    pub fn hash_of(&self, index: u64) -> Option<Hash> {
        *lock(&self.hashes).get(index as usize)?
    }

    /// Returns whether the hashes of all chunks are known.
    pub fn is_complete(&self) -> bool {
        self.direct.is_none() && lock(&self.hashes).iter().all(Option::is_some)
    }

    /// Stores the hashes of all chunks of the file, as sent by home.
    pub fn set_hashes(&self, hashes: &[Hash]) {
        for (slot, hash) in lock(&self.hashes).iter_mut().zip(hashes) {
            *slot = Some(*hash);
        }
    }

    /// Returns whether home's latest description of this file matches the cached size and content hashes. If
    /// home sent neither hashes nor data, only the size is compared.
    pub fn matches(&self, announced: &Contents<'_>) -> bool {
        let is_known = |received: &[Hash]| {
            let known = lock(&self.hashes);
            known.iter().flatten().eq(received) && known.len() == received.len()
        };
        self.size == announced.size
            && match announced.info {
                ContentInfo::Nothing => self.direct.is_none(),
                ContentInfo::Direct(version) => self.direct.as_ref().is_some_and(|file| file.covers(version)),
                ContentInfo::Hashes(hashes) => is_known(hashes),
                ContentInfo::Inline(whole) => is_known(&[hash(whole)]),
            }
    }

    /// Records the hash of a file chunk received from home. Returns false if it differs from the known hash,
    /// meaning that the chunk belongs to another version of the file.
    pub fn learn(&self, index: u64, hash: &Hash) -> bool {
        match lock(&self.hashes).get_mut(index as usize) {
            Some(slot) => slot.get_or_insert(*hash) == hash,
            None => false,
        }
    }

    /// Returns the indices and hashes of the file chunks that cover `size` bytes at `offset`, up to the end
    /// of the file. Returns `None` if any hash is unknown.
    pub fn hashes(&self, offset: u64, size: usize) -> Option<Vec<(u64, Hash)>> {
        let end = offset.checked_add(size as u64)?.min(self.size);
        if offset >= end {
            // The range is empty or beyond the end of the file.
            return Some(Vec::new());
        }
        let hashes = lock(&self.hashes);
        let indices = offset / CHUNK_BYTES as u64..=(end - 1) / CHUNK_BYTES as u64;
        indices
            .map(|index| Some((index, (*hashes.get(index as usize)?)?)))
            .collect()
    }

    /// Returns the length in bytes of the file's chunk at `index`. Only the last chunk may be short.
    fn bytes_of(&self, index: u64) -> usize {
        let begin = index * CHUNK_BYTES as u64;
        self.size.saturating_sub(begin).min(CHUNK_BYTES as u64) as usize
    }

    /// Returns the index and data of each complete file chunk in `bytes`, which starts at file offset `from`.
    pub fn whole_pieces<'a>(&self, from: u64, bytes: &'a [u8]) -> impl Iterator<Item = (u64, &'a [u8])> {
        let first = from.div_ceil(CHUNK_BYTES as u64);
        let skipped = (first.saturating_mul(CHUNK_BYTES as u64) - from) as usize;
        // Data beyond the described size comes from another version of the file.
        let fits = from.saturating_add(bytes.len() as u64) <= self.size;
        let pieces = bytes.get(skipped..).filter(|_| fits).unwrap_or_default();
        (first..)
            .zip(pieces.chunks(CHUNK_BYTES))
            .filter(|(index, piece)| piece.len() == self.bytes_of(*index))
    }

    /// Returns whether this file is being read from a matching copy installed on the node. A library in
    /// `/usr`, for example, is often identical on both machines.
    pub fn is_local(&self) -> bool {
        matches!(*lock(&self.local), LocalCopy::Open(_))
    }

    /// Like [`Self::is_local`], but also true if the node has yet to look for such a copy.
    pub fn may_be_local(&self) -> bool {
        !matches!(*lock(&self.local), LocalCopy::None)
    }

    /// Reads the chunk at `index` from the node's own installed copy of the file. Returns it only if its hash
    /// is `wanted`.
    pub fn local(&self, index: u64, wanted: &Hash) -> Option<Vec<u8>> {
        let mut local = lock(&self.local);
        if let LocalCopy::Possible(path) = &*local {
            *local = open(path, self.size).map_or(LocalCopy::None, LocalCopy::Open);
        }
        let LocalCopy::Open(file) = &*local else {
            return None;
        };
        let mut piece = vec![0; self.bytes_of(index)];
        let read = file.read_exact_at(&mut piece, index * CHUNK_BYTES as u64);
        if read.is_ok() && hash(&piece) == *wanted {
            return Some(piece);
        }
        // The local copy is a different version; do not try it again.
        *local = LocalCopy::None;
        None
    }
}

/// Opens the node's own file at `path`, relative to [`SYSTEM`]. Returns `None` unless the file has `size`
/// bytes, is world-readable, and is writable only by root.
fn open(path: &[u8], size: u64) -> Option<File> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let system = rustix::fs::open(SYSTEM, flags, Mode::empty()).ok()?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    let file = File::from(rustix::fs::openat2(&system, path, flags, Mode::empty(), within).ok()?);
    let status = file.metadata().ok()?;
    let public = status.uid() == 0 && status.mode() & 0o004 != 0 && status.mode() & 0o022 == 0;
    (status.is_file() && public && status.len() == size).then_some(file)
}

//! The content cache's work that takes too long for the thread that serves requests.

use std::sync::Arc;

use afield_abi::fuse::ReplyHeader;
use afield_content_cache::direct::DirectFile;
use afield_content_cache::installed::Installed;
use afield_link::contents::{CHUNK_BYTES, Hash, hash};

use super::manifest::Manifest;
use super::pool::Pool;
use super::{CHUNK, Fetch, Reader, Version};

/// Chunks with their hashes.
pub type Chunks = Vec<(Hash, Arc<[u8]>)>;

/// A task to look for chunks on the node's disk. Fill in [`Chunk::found`], and pass it to
/// [`Client::handle_loaded`](crate::Client::handle_loaded).
#[derive(Debug)]
pub struct Load {
    pub chunks: Vec<Chunk>,
    /// The node's own copy of the file, if it may have one. Clear this if it turns out to differ.
    pub installed: Option<Arc<Installed>>,
    /// Set this if a chunk has come from that copy.
    pub is_installed: bool,
    /// Set instead of `chunks` if the node mounts the file too.
    pub direct: Option<Box<DirectRead>>,
    /// The job that reads, or `NONE` for the chunks that home has proposed.
    pub job: afield_linux::Pid,
    pub(super) version: Version,
    pub(crate) purpose: LoadPurpose,
}

/// A read from the node's own mount.
#[derive(Debug)]
pub struct DirectRead {
    pub file: Arc<DirectFile>,
    pub offset: u64,
    pub size: usize,
    /// The result. Without one, the read goes to home.
    pub data: Option<Vec<u8>>,
}

#[derive(Debug)]
pub struct Chunk {
    /// The position in the file, in chunks.
    pub index: u64,
    pub hash: Hash,
    pub found: Found,
}

#[derive(Debug)]
pub enum Found {
    Nothing,
    /// The chunk is in the disk cache, and the kernel is reading it. This suffices unless the load [wants data](Load::wants_data).
    Stored,
    Data(Arc<[u8]>),
}

#[derive(Debug)]
pub(crate) enum LoadPurpose {
    /// The kernel's request with this ID waits for the data.
    Read(u64),
    /// The chunks are expected to be read. The missing ones are fetched.
    Fetch {
        fetch: Fetch,
        reader: Reader,
        wants_data: bool,
    },
}

impl Load {
    pub(super) fn new(file: &Manifest, purpose: LoadPurpose, hashes: Vec<(u64, Hash)>, pool: &Pool) -> Self {
        let chunk = |(index, hash)| Chunk {
            index,
            hash,
            found: pool.get(&hash).map_or(Found::Nothing, Found::Data),
        };
        Self {
            chunks: hashes.into_iter().map(chunk).collect(),
            installed: file.installed.clone(),
            is_installed: false,
            direct: None,
            job: match purpose {
                LoadPurpose::Fetch { reader, .. } => reader.job,
                LoadPurpose::Read(_) => afield_linux::Pid::NONE,
            },
            version: file.version,
            purpose,
        }
    }

    /// Returns whether the chunks must be read, rather than only looked for.
    pub fn wants_data(&self) -> bool {
        !matches!(
            self.purpose,
            LoadPurpose::Fetch {
                wants_data: false,
                ..
            }
        )
    }
}

/// A task to hash data from home. [Run](Self::run) it, and pass it to
/// [`Client::handle_digested`](crate::Client::handle_digested).
#[derive(Debug)]
pub struct Digest {
    pub(super) fetch: Fetch,
    /// The offset of the data in the file.
    from: u64,
    /// Home's reply, with its header.
    pub(super) reply: Vec<u8>,
    pub(super) chunks: Vec<(u64, Hash, Arc<[u8]>)>,
}

impl Digest {
    pub(super) fn new(fetch: Fetch, from: u64, reply: Vec<u8>) -> Self {
        Self {
            fetch,
            from,
            reply,
            chunks: Vec::new(),
        }
    }

    pub fn run(&mut self) {
        let data = &self.reply[size_of::<ReplyHeader>()..];
        let pieces = whole_pieces(self.fetch.version.size, self.from, data);
        self.chunks = pieces
            .map(|(index, piece)| (index, hash(piece), piece.into()))
            .collect();
    }
}

/// Returns the index and data of each complete chunk in `bytes`, which start at offset `from` of a file of `size` bytes.
pub(super) fn whole_pieces(size: u64, from: u64, bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    let first = from.div_ceil(CHUNK);
    let skipped = (first.saturating_mul(CHUNK) - from) as usize;
    // Data beyond the described size comes from another version of the file.
    let fits = from.saturating_add(bytes.len() as u64) <= size;
    let pieces = bytes.get(skipped..).filter(|_| fits).unwrap_or_default();
    (first..)
        .zip(pieces.chunks(CHUNK_BYTES))
        .filter(move |(index, piece)| piece.len() as u64 == (size - index * CHUNK).min(CHUNK))
}

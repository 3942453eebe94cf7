//! Serves reads of home's files from the node's content cache or from identical files installed on the node.
//!
//! When a guest opens a file that home watches for changes, home sends a hash of each chunk of the file. For
//! a small file, home sends the data instead. The node serves the chunks that it has until home reports a
//! change. It fetches and caches missing chunks.
//!
//! While a guest has a file open for writing, all reads of the file go to home, because the hashes may be
//! stale. The `written` module caches the written data.
//!
//! | thread | task |
//! |---|---|
//! | FUSE server | serves reads from memory, or passes them on |
//! | `contents` (two) | serve reads from disk |
//! | `keeper` | hashes received data and wakes waiting reads |
//! | `disk` | writes received chunks to disk |
//!
//! This module does its own read-ahead, because an unprivileged user cannot enlarge the kernel's. The window
//! grows from 256 KiB to 8 MiB. Read-ahead requests are asynchronous, and are split so that other traffic can
//! pass.

mod manifest;
mod pool;
mod queue;
mod readahead;
mod written;

use std::collections::HashMap;
use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    OPEN_HAS_HASHES, Opcode, OpenReply, OpenRequest, ReadRequest, ReplyHeader, RequestHeader, open_reply_flag,
};
use afield_link::contents::{self, CHUNK_BYTES, ContentInfo, Hash, hash};
use afield_link::frame::{FILE_ID, Kind};
use afield_link::stream::LinkError;
use afield_linux::{Errno, Pid};
use afield_store::Store;
use afield_store::writers::Writers;
use tracing::{debug, warn};
use zerocopy::{FromBytes, IntoBytes};

use super::home::PendingRequest;
use super::{Pending, Request, TRANSFER_BYTES_MAX, data_reply, error_reply, lock};
use crate::session::{self, Shared};
use manifest::FileManifest;
use pool::Pool;
use queue::Queue;

/// Number of threads that read from the disk cache.
const READERS: usize = 2;

/// Their number if they also read from a shared file system, whose latency is higher.
const DIRECT_READERS: usize = 16;

/// Maximum number of reads queued for the disk threads. Further reads go to home.
const READS_MAX: usize = 256;

/// Maximum number of bytes in each queue of file data received from home. One queue feeds hashing, and the
/// other feeds the disk cache. Data that does not fit is not cached.
const QUEUED_BYTES_MAX: usize = 64 << 20;

/// Maximum number of read-ahead bytes in flight. Smaller than the in-memory cache of file chunks, which would
/// otherwise evict that data before it is read.
const READAHEAD_BYTES_MAX: usize = 16 << 20;

/// Maximum number of bytes in flight when prefetching files for program startup. This may exceed the
/// in-memory cache, because evicted chunks can still be read from the disk cache.
const STARTING_BYTES_MAX: usize = 32 << 20;

/// Maximum time to wait at exit for writes to the node's disk cache. Pending writes are bounded by
/// [`QUEUED_BYTES_MAX`], so a working disk finishes much sooner.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

/// The bits set in the FUSE request ID of a read-ahead request. They distinguish the node's own reads from
/// those of the kernel.
const OWN_REQUEST: u64 = 3 << 61;

/// Maximum number of file chunk hashes kept in memory, across all files.
const HASHES_MAX: usize = 1 << 20;

/// Minimum size at which a guest's read is enlarged to whole chunks for caching. Smaller reads count as
/// random access. This minimum applies only to files larger than [`SMALL_BYTES`].
const WIDENED_BYTES_MIN: usize = 16 << 10;
const SMALL_BYTES: u64 = 1 << 20;

#[derive(Debug, Default)]
struct Table {
    /// The size and content hashes of each cacheable file, by inode. The node uses the hashes to find the
    /// file's data in its cache.
    files: HashMap<u64, Arc<FileManifest>>,
    writers: Writers,
    /// Number of file chunk hashes stored since the `files` table was last cleared. Removing a single file
    /// from the table does not decrease this count.
    hashes: usize,
}

/// A read of a file whose contents can be cached on the node.
#[derive(Debug)]
pub struct CachedRead {
    unique: u64,
    known: Arc<FileManifest>,
    offset: u64,
    size: usize,
    /// The file offset from which home is asked to read. It may be below `offset` if the guest's read was
    /// expanded to whole cache chunks.
    from: u64,
    /// The indices of the whole file chunks that this read fetches from home. The node may enlarge a read to
    /// whole chunks so that it can cache them. If it did not, the range is empty.
    pieces: Range<u64>,
}

/// A run of consecutive chunks of a file that is being fetched from home.
#[derive(Debug)]
pub struct Fetch {
    known: Arc<FileManifest>,
    pieces: Range<u64>,
}

/// A FUSE read waiting for the disk cache, or for data already requested from home. The original request is
/// kept so that it can be forwarded to home on a cache miss.
#[derive(Debug)]
pub struct QueuedRead {
    reading: CachedRead,
    request: Vec<u8>,
}

/// File data that has arrived from home and has yet to be hashed and cached. The data starts at index `head`
/// of `bytes`, and belongs at file offset `from`.
#[derive(Debug)]
struct ReceivedData {
    flight: Fetch,
    from: u64,
    bytes: Vec<u8>,
    head: usize,
}

/// File chunks to write to the disk cache, with their hashes.
type DiskBatch = Vec<(Hash, Arc<[u8]>)>;

/// The decision whether to answer a FUSE read from the node's cache or from home.
#[derive(Debug)]
pub enum Step {
    /// The data was in the node's in-memory cache. The field is the FUSE reply for the kernel.
    Reply(Vec<u8>),
    /// A worker thread will answer the FUSE read later. The data must first arrive from the disk cache or
    /// from home.
    Later,
    /// Send the FUSE read to home, and cache the returned data on the node.
    Ask(CachedRead),
    /// Forward the read to home without using the node's cache of file contents.
    Pass,
}

/// The node's memory and disk cache of home's file contents.
#[derive(Debug)]
pub struct ContentCache {
    store: Store,
    table: Mutex<Table>,
    pool: Mutex<Pool>,
    disk_reads: Queue<QueuedRead>,
    received: Queue<ReceivedData>,
    disk_writes: Queue<DiskBatch>,
    /// The file chunks waiting to be written to the disk cache, by hash. Reads find the chunks here until
    /// they are on disk.
    unsaved: Mutex<HashMap<Hash, Arc<[u8]>>>,
    written: written::WrittenData,
    /// Number of read-ahead bytes in flight.
    in_flight_bytes: AtomicUsize,
    next: AtomicU64,
    /// A write to the disk cache has failed, so no more file chunks are written to it.
    full: AtomicBool,
}

impl ContentCache {
    /// Creates a content cache backed by `store`.
    pub fn new(store: Store) -> Self {
        Self {
            store,
            table: Mutex::default(),
            pool: Mutex::default(),
            disk_reads: Queue::new(READS_MAX),
            received: Queue::new(QUEUED_BYTES_MAX),
            disk_writes: Queue::new(QUEUED_BYTES_MAX),
            unsaved: Mutex::default(),
            written: written::WrittenData::default(),
            in_flight_bytes: AtomicUsize::new(0),
            next: AtomicU64::new(1),
            full: AtomicBool::new(false),
        }
    }

    /// Sets `OPEN_HAS_HASHES` in a FUSE `OPEN` if the node has the hashes of all chunks of the file, so that
    /// home does not send them again.
    pub fn annotate_open(&self, request: &mut Request<'_>) {
        let known = lock(&self.table).files.get(&request.header.inode).cloned();
        if known.is_some_and(|known| known.is_complete())
            && let Ok((open, _)) =
                OpenRequest::mut_from_prefix(&mut request.bytes[size_of::<RequestHeader>()..])
        {
            open.open_flags |= OPEN_HAS_HASHES;
        }
    }

    /// Drops the cached size, content hashes and buffered writes of `inode`. Called when the kernel
    /// sends `FUSE_FORGET` for it.
    pub fn forget(&self, inode: u64) {
        self.changed(inode);
        self.discard_written(inode);
        lock(&self.table).writers.forget(inode);
    }

    /// Invalidates the recorded size and hashes of a file whose contents have changed at home.
    pub fn changed(&self, inode: u64) {
        end(lock(&self.table).files.remove(&inode));
    }

    /// Discards the cached size and content hashes of every file. Used when any file at home may have
    /// changed.
    pub fn all_changed(&self) {
        lock(&self.table).forget_known();
    }

    /// Caches the file information that home appends to an [`OpenReply`], and strips it from `reply`. The
    /// information is the file's size, with either its chunk hashes or its entire contents. `requested_at` is
    /// when the open was sent, or `None` for a prefetched reply.
    pub fn opened(
        &self,
        inode: u64,
        reply: &mut Vec<u8>,
        read_only: bool,
        requested_at: Option<Instant>,
    ) -> Result<(), LinkError> {
        let at = size_of::<ReplyHeader>() + size_of::<OpenReply>();
        let Some((open, received)) = reply
            .get(size_of::<ReplyHeader>()..)
            .and_then(|body| OpenReply::read_from_prefix(body).ok())
        else {
            return Ok(());
        };

        let keeps = open.open_flags & open_reply_flag::KEEP_CACHE != 0;
        if received.is_empty() || !keeps || !read_only {
            if read_only {
                self.changed(inode);
            }
        } else {
            let received = contents::decode(received)?;
            let mut table = lock(&self.table);
            match table.files.get(&inode) {
                _ if !table.writers.is_current(inode, requested_at) => {}
                Some(known) if known.matches(&received) => {}
                _ => {
                    let known = Arc::new(FileManifest::of(&received));
                    match received.info {
                        ContentInfo::Nothing | ContentInfo::Direct(_) => {}
                        ContentInfo::Hashes(hashes) => known.set_hashes(hashes),
                        // At most half a piece, so hashing it here costs no more than passing it to another
                        // thread.
                        ContentInfo::Inline(whole) => self.cache_inline_file(&known, whole),
                    }
                    table.insert(inode, known);
                }
            }
        }

        reply.truncate(at);
        let length = (reply.len() as u32).to_ne_bytes();
        reply[..length.len()].copy_from_slice(&length);
        Ok(())
    }

    fn cache_inline_file(&self, known: &Arc<FileManifest>, whole: &[u8]) {
        let hash = hash(whole);
        known.set_hashes(&[hash]);
        lock(&self.pool).add(hash, whole.into());
        let flight = Fetch {
            known: Arc::clone(known),
            pieces: 0..0,
        };
        self.queue_received(flight, 0, whole.to_vec(), 0);
    }

    /// Queues file data received from home for a worker thread, which hashes and caches it.
    fn queue_received(&self, flight: Fetch, from: u64, bytes: Vec<u8>, head: usize) {
        let weight = bytes.len();
        let came = ReceivedData {
            flight,
            from,
            bytes,
            head,
        };
        // If the queue is full, the data is fetched again when needed.
        if let Err(ReceivedData { flight, .. }) = self.received.push(came, weight) {
            self.complete_fetch(&flight);
        }
    }

    /// Retries the reads that were waiting for a fetch of file chunks from home. Called both when the fetch
    /// succeeds and when it fails.
    fn complete_fetch(&self, flight: &Fetch) {
        if flight.pieces.is_empty() {
            return;
        }
        for wanted in lock(&flight.known.readahead).complete(flight.pieces.clone()) {
            self.disk_reads.push_always(wanted, 1);
        }
    }

    /// Decides whether a FUSE `READ` is answered from the node's cache of file contents or sent to home. Also
    /// returns the file chunks that the caller must request from home as read-ahead.
    pub fn read(&self, request: &mut Request<'_>) -> (Step, Vec<Fetch>) {
        let Ok(read) = request.record::<ReadRequest>() else {
            return (Step::Pass, Vec::new());
        };
        let known = match lock(&self.table).files.get(&request.header.inode) {
            Some(known) => Arc::clone(known),
            _ => return (Step::Pass, Vec::new()),
        };
        let reading = CachedRead {
            unique: request.header.unique,
            offset: read.offset,
            size: (read.size as usize).min(TRANSFER_BYTES_MAX),
            from: read.offset,
            pieces: 0..0,
            known,
        };
        if let Some(file) = &reading.known.direct {
            let (has_failed, request) = (file.has_failed(), request.bytes.to_vec());
            let is_queued = !has_failed && self.disk_reads.push(QueuedRead { reading, request }, 1).is_ok();
            return (if is_queued { Step::Later } else { Step::Pass }, Vec::new());
        }
        let flights = self.look_ahead(&reading);
        (self.step(reading, request), flights)
    }

    fn step(&self, reading: CachedRead, request: &mut Request<'_>) -> Step {
        let hashes = reading.known.hashes(reading.offset, reading.size);
        let held = hashes.as_ref().and_then(|hashes| lock(&self.pool).all(hashes));
        if let Some(pieces) = held {
            return Step::Reply(reading.reply(&pieces));
        }

        let (known, pieces) = (Arc::clone(&reading.known), reading.covered());
        let wanted = QueuedRead {
            request: request.bytes.to_vec(),
            reading,
        };
        let wanted = match pieces {
            Some(pieces) => match lock(&known.readahead).wait(pieces, wanted) {
                Ok(()) => return Step::Later,
                Err(wanted) => wanted,
            },
            None => wanted,
        };

        let unsent = match hashes {
            Some(_) => match self.disk_reads.push(wanted, 1) {
                Ok(()) => return Step::Later,
                Err(wanted) => wanted,
            },
            None => wanted,
        };
        Step::Ask(unsent.reading.widen(request.bytes))
    }

    /// Returns the file chunks to fetch from home as read-ahead after this read.
    fn look_ahead(&self, reading: &CachedRead) -> Vec<Fetch> {
        let known = &reading.known;
        let is_wanted = |piece, may_be_absent: bool| {
            let at_hand = known.hash_of(piece).is_some_and(|hash| {
                !may_be_absent || self.in_memory(&hash).is_some() || self.store.has(&hash)
            });
            !at_hand && self.try_reserve(READAHEAD_BYTES_MAX)
        };
        let range = (reading.offset, reading.size as u64);
        let mut readahead = lock(&known.readahead);
        let mut ranges = readahead.follow(range, known.size(), |piece| is_wanted(piece, known.is_absent()));

        // The file is in use, so the rest of its record is worth fetching now.
        if !readahead.postponed.is_empty() && !known.may_be_local() {
            let own = reading.covered().unwrap_or_default();
            let room = READAHEAD_BYTES_MAX.saturating_sub(self.in_flight_bytes.load(Ordering::Relaxed));
            let due = std::iter::from_fn(|| readahead.postponed.pop_first()).take(room / CHUNK_BYTES);
            let due: Vec<u64> = due.filter(|piece| !own.contains(piece)).collect();
            ranges.extend(readahead.reserve(due, |piece| is_wanted(piece, true)));
        }
        split_fetches(known, ranges)
    }

    /// Selects the chunks of a file that need prefetching. `inode` is the file's inode, and `pieces` is the
    /// range of chunks to consider.
    ///
    /// The returned chunks are marked as in flight, so guests' reads wait for them. The caller must load them
    /// from disk ([`absent`](Self::absent)) or from home.
    pub fn reserve_pieces(&self, inode: u64, pieces: Range<u64>) -> Vec<Fetch> {
        let known = match lock(&self.table).files.get(&inode) {
            Some(known) => Arc::clone(known),
            _ => return Vec::new(),
        };
        let pieces = pieces.start..pieces.end.min(known.piece_count() as u64);
        let mut excess = Vec::new();
        let is_wanted = |piece| {
            let hash = known.hash_of(piece);
            let is_missing = hash.is_none_or(|hash| lock(&self.pool).get(&hash).is_none());
            let has_room = is_missing && self.try_reserve(STARTING_BYTES_MAX);
            excess.extend((is_missing && !has_room).then_some(piece));
            has_room
        };

        let mut readahead = lock(&known.readahead);
        let ranges = readahead.reserve(pieces, is_wanted);
        readahead.postponed.extend(excess);
        split_fetches(&known, ranges)
    }

    /// Arranges to fetch the missing ones of `pieces` when a guest next reads `inode`.
    pub fn postpone(&self, inode: u64, pieces: Range<u64>) {
        let known = lock(&self.table).files.get(&inode).cloned();
        if let Some(known) = known.filter(|_| !self.full.load(Ordering::Relaxed)) {
            let pieces = pieces.start..pieces.end.min(known.piece_count() as u64);
            lock(&known.readahead).postponed.extend(pieces);
        }
    }

    /// Loads the file chunks in `wanted` from the node's disk, where possible. Returns the missing chunks,
    /// which must be fetched from home. Must not be called on the thread that receives home's messages.
    pub fn absent(&self, wanted: Vec<Fetch>) -> Vec<Fetch> {
        let mut absent = Vec::new();
        for Fetch { known, pieces } in wanted {
            let mut ranges: Vec<Range<u64>> = Vec::new();
            for index in pieces {
                let hash = known.hash_of(index);
                if hash.is_some_and(|hash| self.piece(&known, index, &hash).is_some()) {
                    let flight = Fetch {
                        known: Arc::clone(&known),
                        pieces: index..index + 1,
                    };
                    self.release_budget(&flight);
                    self.complete_fetch(&flight);
                    continue;
                }
                match ranges.last_mut() {
                    Some(range) if range.end == index => range.end += 1,
                    _ => ranges.push(index..index + 1),
                }
            }
            absent.extend(split_fetches(&known, ranges));
        }
        absent
    }

    /// Adds one file chunk to the count of read-ahead bytes being fetched. Returns false, and adds nothing,
    /// if the count has already reached `most`.
    fn try_reserve(&self, most: usize) -> bool {
        let add = |bytes: usize| (bytes < most).then_some(bytes + CHUNK_BYTES);
        let flying = &self.in_flight_bytes;
        flying
            .fetch_update(Ordering::Relaxed, Ordering::Relaxed, add)
            .is_ok()
    }

    /// Caches the file data in home's reply to a read, and trims `reply` to the range that the kernel
    /// requested.
    ///
    /// `passing` is true if an earlier cache invalidation is still in progress. The data may then be from
    /// another version of the file, and is not cached.
    pub fn read_completed(&self, reading: CachedRead, error: i32, reply: &mut Vec<u8>, passing: bool) {
        let CachedRead {
            known, from, pieces, ..
        } = reading;
        let flight = Fetch { known, pieces };
        if error != 0 {
            return self.complete_fetch(&flight);
        }
        let head = size_of::<ReplyHeader>();
        let skipped = (reading.offset - from) as usize;
        let begin = (head + skipped).min(reply.len());
        let end = (begin + reading.size).min(reply.len());
        let answer = data_reply(reading.unique, &[&reply[begin..end]]);
        let bytes = std::mem::replace(reply, answer);
        match passing {
            true => self.complete_fetch(&flight),
            false => self.queue_received(flight, from, bytes, head),
        }
    }

    /// Handles the completion or failure of a read-ahead request.
    pub fn readahead_completed(&self, flight: Fetch, error: i32, reply: &mut Vec<u8>, passing: bool) {
        self.release_budget(&flight);
        match error != 0 || passing {
            true => self.complete_fetch(&flight),
            false => {
                let from = flight.pieces.start * CHUNK_BYTES as u64;
                self.queue_received(flight, from, std::mem::take(reply), size_of::<ReplyHeader>());
            }
        }
    }

    fn release_budget(&self, flight: &Fetch) {
        let bytes = (flight.pieces.end - flight.pieces.start) as usize * CHUNK_BYTES;
        self.in_flight_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Builds the reply to a read, if all file chunks that it covers are available in memory or on disk.
    fn answer(&self, reading: &CachedRead) -> Option<Vec<u8>> {
        if reading.known.is_invalidated() {
            return None;
        }
        if let Some(file) = &reading.known.direct {
            let data = self.store.direct.read(file, reading.offset, reading.size)?;
            return Some(data_reply(reading.unique, &[&data]));
        }
        let hashes = reading.known.hashes(reading.offset, reading.size)?;
        // Try every piece even after a miss, so that corrupt ones are removed now and replaced by the fetch.
        let pieces: Vec<_> = hashes
            .iter()
            .map(|(index, hash)| self.piece(&reading.known, *index, hash))
            .collect();
        let pieces: Vec<_> = pieces.into_iter().collect::<Option<_>>()?;
        Some(reading.reply(&pieces))
    }

    fn in_memory(&self, hash: &Hash) -> Option<Arc<[u8]>> {
        let pooled = lock(&self.pool).get(hash);
        pooled.or_else(|| lock(&self.unsaved).get(hash).cloned())
    }

    /// Loads one chunk of a home file from the in-memory cache, a copy of the file installed on the node, or
    /// the disk cache.
    fn piece(&self, known: &FileManifest, index: u64, hash: &Hash) -> Option<Arc<[u8]>> {
        if let Some(piece) = self.in_memory(hash) {
            return Some(piece);
        }
        let Some(piece) = known.local(index, hash).or_else(|| self.store.read(hash)) else {
            known.note_absent();
            return None;
        };
        let piece: Arc<[u8]> = piece.into();
        // Keep the piece in memory: kernel read-ahead does not always reach its end.
        lock(&self.pool).add(*hash, Arc::clone(&piece));
        Some(piece)
    }

    /// Returns whether any file data has yet to reach the node's disk cache.
    pub fn is_busy(&self) -> bool {
        self.received.is_busy() || self.disk_writes.is_busy()
    }

    /// Writes all queued file chunks to the node's disk cache. Gives up after `FINISH_TIME_MAX`. Call before
    /// exiting.
    pub fn finish(&self) {
        let until = Instant::now() + FINISH_TIME_MAX;
        self.received.finish(until, |came| self.process_received(came));
        self.disk_writes.finish(until, |kept| self.write(&kept));
    }

    /// Hashes file chunks received from home, caches them in memory and wakes the reads that wait for them.
    /// Also queues the chunks for the disk cache, unless the same file is installed on the node.
    fn process_received(&self, came: ReceivedData) {
        let ReceivedData {
            flight,
            from,
            bytes,
            head,
        } = came;

        let known = &flight.known;
        let mut pieces = Vec::new();
        for (index, piece) in known.whole_pieces(from, &bytes[head..]) {
            let hash = hash(piece);
            if known.learn(index, &hash) {
                let piece: Arc<[u8]> = piece.into();
                lock(&self.pool).add(hash, Arc::clone(&piece));
                pieces.push((hash, piece));
            }
        }

        self.complete_fetch(&flight);
        if !known.is_local() {
            self.save(pieces);
        }
    }

    /// Queues file chunks to be written to the disk cache. If the queue is full, the chunks are not saved,
    /// and are fetched from home again when needed.
    fn save(&self, batch: DiskBatch) {
        if batch.is_empty() || self.full.load(Ordering::Relaxed) {
            return;
        }
        let weight = batch.iter().map(|(_, piece)| piece.len()).sum();
        let mut unsaved = lock(&self.unsaved);
        if self.disk_writes.push(batch.clone(), weight).is_ok() {
            unsaved.extend(batch);
        }
    }

    /// Writes a batch of file chunks to the disk cache. The first error disables further writes.
    fn write(&self, batch: &DiskBatch) {
        if !self.full.load(Ordering::Relaxed)
            && let Err(error) = self
                .store
                .add(batch.iter().map(|(hash, piece)| (*hash, &piece[..])))
        {
            warn!("content caching is disabled for the rest of this session: {error}");
            self.full.store(true, Ordering::Relaxed);
        }
        let mut unsaved = lock(&self.unsaved);
        for (hash, _) in batch {
            unsaved.remove(hash);
        }
    }
}

impl Table {
    fn insert(&mut self, inode: u64, known: Arc<FileManifest>) {
        self.hashes += known.piece_count();
        if self.hashes > HASHES_MAX {
            // Overflow is rare, and descriptions that are still needed are received again.
            self.forget_known();
            self.hashes = known.piece_count();
        }
        end(self.files.insert(inode, known));
    }

    fn forget_known(&mut self) {
        self.files.drain().for_each(|(_, known)| known.invalidate());
        self.hashes = 0;
    }
}

/// Marks a file's recorded size and content hashes as stale. The record has been removed from the cache, but
/// reads in progress may still refer to it.
fn end(entry: Option<Arc<FileManifest>>) {
    if let Some(known) = entry {
        known.invalidate();
    }
}

impl CachedRead {
    /// Builds the FUSE reply to this read from consecutive file chunks, the first of which contains the
    /// read's first byte.
    fn reply(&self, pieces: &[Arc<[u8]>]) -> Vec<u8> {
        let mut skipped = (self.offset % CHUNK_BYTES as u64) as usize;
        let mut left = self.size;
        let mut parts = Vec::with_capacity(pieces.len());
        for piece in pieces {
            let begin = skipped.min(piece.len());
            let end = (begin + left).min(piece.len());
            parts.push(&piece[begin..end]);
            left -= end - begin;
            skipped = 0;
        }
        data_reply(self.unique, &parts)
    }

    /// Returns the indices of the file chunks that the read covers.
    fn covered(&self) -> Option<Range<u64>> {
        let end = self.offset.checked_add(self.size as u64)?;
        Some(self.offset / CHUNK_BYTES as u64..end.div_ceil(CHUNK_BYTES as u64))
    }

    /// Expands a read request to whole cache chunks, unless it is a small read from a large file or would
    /// become too long.
    fn widen(mut self, request: &mut [u8]) -> Self {
        let piece = CHUNK_BYTES as u64;
        let from = self.offset - self.offset % piece;
        let until = self
            .offset
            .checked_add(self.size as u64)
            .and_then(|end| end.checked_next_multiple_of(piece));
        let Some(until) = until else { return self };
        let small = self.size < WIDENED_BYTES_MIN && self.known.size() > SMALL_BYTES;
        if small || until - from > TRANSFER_BYTES_MAX as u64 {
            return self;
        }

        let body = request.get_mut(size_of::<RequestHeader>()..);
        if let Some(Ok((read, _))) = body.map(ReadRequest::mut_from_prefix) {
            read.offset = from;
            read.size = (until - from) as u32;
            self.from = from;
            self.pieces = from / piece..until / piece;
            lock(&self.known.readahead).mark_in_flight(self.pieces.clone());
        }
        self
    }
}

/// Splits ranges of file chunks into fetches that each fit in one read request to home.
fn split_fetches(known: &Arc<FileManifest>, ranges: Vec<Range<u64>>) -> Vec<Fetch> {
    let most = TRANSFER_BYTES_MAX / CHUNK_BYTES;
    let cut = |range: Range<u64>| {
        let starts = range.clone().step_by(most);
        starts.map(move |start| start..(start + most as u64).min(range.end))
    };
    ranges
        .into_iter()
        .flat_map(cut)
        .map(|pieces| Fetch {
            known: Arc::clone(known),
            pieces,
        })
        .collect()
}

/// Sends home the read-ahead requests `flights` for `inode`, which home has open as `handle`.
pub fn send_readahead_with(
    shared: &Shared,
    contents: &ContentCache,
    flights: Vec<Fetch>,
    inode: u64,
    handle: u64,
) {
    if flights.is_empty() {
        return;
    }
    let header = RequestHeader {
        opcode: Opcode::Read as u32,
        inode,
        ..RequestHeader::default()
    };
    let read = ReadRequest {
        handle,
        ..ReadRequest::default()
    };
    send_readahead(
        shared,
        contents,
        flights,
        &[header.as_bytes(), read.as_bytes()].concat(),
    );
}

/// Sends read-ahead requests to home with the credentials and file handle of the read in `request`.
pub fn send_readahead(shared: &Shared, contents: &ContentCache, flights: Vec<Fetch>, request: &[u8]) {
    let Ok((header, rest)) = RequestHeader::read_from_prefix(request) else {
        return;
    };
    let Ok((read, _)) = ReadRequest::read_from_prefix(rest) else {
        return;
    };

    for flight in flights {
        let unique = OWN_REQUEST | contents.next.fetch_add(1, Ordering::Relaxed);
        let read = ReadRequest {
            offset: flight.pieces.start * CHUNK_BYTES as u64,
            size: ((flight.pieces.end - flight.pieces.start) as usize * CHUNK_BYTES) as u32,
            read_flags: 0,
            ..read
        };
        let header = RequestHeader {
            length: (size_of::<RequestHeader>() + size_of::<ReadRequest>()) as u32,
            unique,
            // Read-ahead has no caller.
            pid: Pid::NONE,
            extension_length: 0,
            ..header
        };
        shared
            .files
            .expect(unique, Pending::Home(PendingRequest::Readahead(flight)));
        let parts = [header.as_bytes(), read.as_bytes()];
        if let Err(error) = shared.writer.write_frame(Kind::File, unique | FILE_ID, &parts) {
            debug!("reading ahead: {error}");
            if let Some(Pending::Home(PendingRequest::Readahead(flight))) = shared.files.take(unique) {
                contents.release_budget(&flight);
                contents.complete_fetch(&flight);
            }
        }
    }
}

/// Forwards a FUSE read to home because the node's disk cache lacks the data.
fn ask(shared: &Shared, reading: CachedRead, request: &[u8]) {
    let unique = reading.unique;
    shared
        .files
        .expect(unique, Pending::Home(PendingRequest::Read(reading)));
    if let Err(error) = shared
        .writer
        .write_frame(Kind::File, unique | FILE_ID, &[request])
    {
        debug!("relaying a read: {error}");
        // The session is ending, so other reads waiting for these pieces fail too.
        shared.files.take(unique);
        shared.files.coherent.untrack(unique);
        shared.files.reply(&error_reply(unique, Errno::EIO));
    }
}

/// Starts the content cache's threads, if the cache is enabled.
pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let Some(contents) = &shared.files.contents else {
        return Ok(());
    };

    let readers = if contents.store.direct.is_enabled() {
        DIRECT_READERS
    } else {
        READERS
    };
    for _ in 0..readers {
        let shared = Arc::clone(shared);
        session::start("contents", move || read_disk(&shared))?;
    }

    let keeping = Arc::clone(shared);
    session::start("cache writer", move || {
        let Some(contents) = &keeping.files.contents else {
            return;
        };
        contents.received.serve(|came| contents.process_received(came))
    })?;

    let shared = Arc::clone(shared);
    session::start("disk", move || {
        let Some(contents) = &shared.files.contents else {
            return;
        };
        // At a low priority, this thread would starve during a build, and its queue would overflow.
        contents.disk_writes.serve(|kept| contents.write(&kept))
    })
}

fn read_disk(shared: &Arc<Shared>) {
    let Some(contents) = &shared.files.contents else {
        return;
    };
    contents.disk_reads.serve(|wanted| {
        let QueuedRead { reading, mut request } = wanted;
        if let Some(reply) = contents.answer(&reading) {
            shared.files.coherent.untrack(reading.unique);
            shared.files.reply(&reply);
        } else {
            ask(shared, reading.widen(&mut request), &request);
        }
    })
}

#[cfg(test)]
mod tests;

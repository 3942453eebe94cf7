//! Decides which reads the node's content cache can serve.
//!
//! When a guest opens a file that home watches for changes, home sends a hash of each chunk of the file. For a small
//! file, home sends the data instead. The node serves the chunks that it has until home reports a change. It fetches
//! and caches missing chunks. Chunks are addressed by their hash, so only a file's list of hashes can become stale.
//! The hashes of a large file arrive in `segments`, as it is read.
//!
//! While a guest has a file open for writing, all reads of the file go to home, because the hashes may be stale. The
//! `changes` module caches the written data. Of a file over [`DATA_BYTES_MAX`](afield_link::contents::DATA_BYTES_MAX) that is not
//! a program, neither small scattered reads nor the written data are cached. A small file that only its owner may read is cached in
//! memory alone: home marks those that guests read, and the node goes by the mode of those that they write.
//!
//! This module does its own read-ahead, because an unprivileged user cannot enlarge the kernel's. The window grows
//! from 256 KiB to 8 MiB, or less on a slow link. Reading the disk and hashing are [tasks](Load) for other threads.
//! Ahead of a sequential reader, they load and verify the chunks that the node has, so that its reads are answered from memory.

mod bandwidth;
mod changes;
mod manifest;
mod pool;
mod readahead;
mod schedule;
mod segments;
mod tasks;
#[cfg(test)]
mod tests;

use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{OPEN_HAS_HASHES, OpenRequest, ReadRequest, RequestHeader};
use afield_content_cache::writers::Writers;
use afield_fuse_device::TRANSFER_BYTES_MAX;
use afield_fuse_device::tables::HashMap;
use afield_link::contents::{self, CHUNK_BYTES, ContentInfo, Hash, INLINE_BYTES_MAX, hash};
use afield_linux::Limit;
use zerocopy::IntoBytes;

use self::bandwidth::Bandwidth;
use self::manifest::Manifest;
use self::pool::Pool;
use self::schedule::Schedule;
pub(crate) use self::segments::{Query, Waiter};
pub(crate) use self::tasks::LoadPurpose;
pub use self::tasks::{Chunk, Chunks, Digest, DirectRead, Found, Load};
use crate::request::{Request, data_reply, encode};

/// Maximum number of loads from disk that reads wait for. Further reads go to home.
const LOADS_MAX: Limit = Limit::new(256, 1);

/// Maximum number of received bytes that wait to be hashed. Further data is not cached.
const DIGEST_BYTES_MAX: Limit = Limit::new(64 << 20, 256 << 10);

/// Maximum number of read-ahead bytes in flight. Smaller than the in-memory cache of file chunks, which would
/// otherwise evict that data before it is read.
const READAHEAD_BYTES_MAX: Limit = Limit::new(16 << 20, 128 << 10);

/// Maximum number of bytes in flight when prefetching files for program startup. This may exceed the
/// in-memory cache, because evicted chunks can still be read from the disk cache.
const STARTING_BYTES_MAX: Limit = Limit::new(32 << 20, 256 << 10);

/// Maximum number of file chunk hashes kept in memory, across all files.
const HASHES_MAX: Limit = Limit::new(1 << 20, 256);

/// Maximum number of files whose hashes are requested again after all have been dropped.
const UNCONFIRMED_MAX: Limit = Limit::new(1 << 16, 1);

/// Minimum size at which a guest's read is enlarged to whole chunks for caching. Smaller reads count as
/// random access. This minimum applies only to files larger than [`SMALL_BYTES`].
const WIDENED_BYTES_MIN: usize = 16 << 10;
const SMALL_BYTES: u64 = 1 << 20;

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The least that a chunk in flight counts, so that the limits on bytes also bound the number of requests.
const WEIGHT_BYTES_MIN: u64 = 4 << 10;

/// One version of a file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Version {
    inode: u64,
    number: u64,
    size: u64,
    /// Whether its chunks stay in memory.
    is_private: bool,
}

/// A guest's read of a file whose contents can be cached.
#[derive(Debug, Clone)]
pub(crate) struct CachedRead {
    unique: u64,
    offset: u64,
    size: usize,
    /// The offset from which home is asked to read. It is below `offset` if the read was widened.
    from: u64,
    /// The chunks that the read fetches from home. The range is empty unless it was widened.
    fetch: Fetch,
    /// Whether a request for its hashes has failed, so that it goes to home.
    pub forgoes_hashes: bool,
    pub job: afield_linux::Pid,
}

/// Consecutive chunks of a file that are on their way to the node's memory.
#[derive(Debug, Clone)]
pub(crate) struct Fetch {
    version: Version,
    pieces: Range<u64>,
}

/// The data to get ahead of a read.
#[derive(Debug, Default)]
pub(crate) struct Ahead {
    /// The chunks that a sequential reader is about to need in memory.
    pub next: Vec<Fetch>,
    /// The chunks that only have to be on the node.
    pub likely: Vec<Fetch>,
    /// The requests for the hashes that a sequential reader needs after those.
    pub queries: Vec<Query>,
}

/// The credentials and the open file with which the node reads ahead.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Reader {
    pub header: RequestHeader,
    pub record: ReadRequest,
    /// `NONE` for the chunks that home has proposed.
    pub job: afield_linux::Pid,
}

/// A fetch for which the link has capacity.
#[derive(Debug)]
pub(crate) struct DueFetch {
    pub fetch: Fetch,
    pub reader: Reader,
    pub sent: Departure,
}

/// The state of the link when a fetch was sent.
#[derive(Debug, Clone, Copy)]
pub struct Departure(bandwidth::BandwidthSample, afield_link::window::Departure);

/// How to serve a read.
#[derive(Debug)]
pub(crate) enum Step {
    Reply(Vec<u8>),
    /// The data is on its way. The read will be among the [woken](Contents::take_woken).
    Wait,
    Load(Load),
    /// The read needs home's [answer](Contents::await_hashes) first.
    Query(Query),
    Ask,
}

#[derive(Debug, Default)]
pub(crate) struct Contents {
    files: HashMap<u64, Manifest>,
    version_last: u64,
    /// Number of hashes stored since all were last dropped.
    hashes: usize,
    /// The requests for hashes that are in flight.
    queries: HashMap<Query, Vec<Waiter>>,
    /// The size limit of the disk cache.
    pub cache_bytes: u64,
    pool: Pool,
    writers: Writers,
    /// Whether written data may be put on the node's disk. Home allows this if the guests' jobs have no encrypted or
    /// private files.
    is_storable: bool,
    /// Whether the disk cache has stopped accepting chunks.
    pub is_full: bool,
    bandwidth: Bandwidth,
    pub schedule: Schedule,
    in_flight_bytes: usize,
    loads: usize,
    digest_bytes: usize,
    /// The reads whose wait is over.
    woken: Vec<u64>,
}

/// Returns the manifest of `version`, unless the file has changed since.
fn current(files: &mut HashMap<u64, Manifest>, version: Version) -> Option<&mut Manifest> {
    files
        .get_mut(&version.inode)
        .filter(|file| file.version == version)
}

impl Version {
    /// Returns how much the chunk `index` counts while it is in flight.
    fn weight(self, index: u64) -> usize {
        let rest = self.size.saturating_sub(index.saturating_mul(CHUNK));
        rest.clamp(WEIGHT_BYTES_MIN, CHUNK) as usize
    }
}

/// Counts `bytes` more as in flight, unless `bytes_max` is reached.
fn try_reserve(in_flight_bytes: &mut usize, bytes: usize, bytes_max: usize) -> bool {
    let has_room = *in_flight_bytes < bytes_max;
    *in_flight_bytes += usize::from(has_room) * bytes;
    has_room
}

impl Contents {
    /// Tells home not to send a file's hashes again if the node has them all.
    pub fn annotate_open(&self, request: &mut Request<'_>) {
        if self
            .files
            .get(&request.header.inode)
            .is_some_and(Manifest::is_complete)
            && let Some(open) = request.edit::<OpenRequest>()
        {
            open.open_flags |= OPEN_HAS_HASHES;
        }
    }

    /// Drops everything about an inode that the kernel has forgotten.
    pub fn forget(&mut self, inode: u64) {
        self.changed(inode);
        self.writers.forget(inode);
    }

    /// Drops a file's size and hashes.
    pub fn changed(&mut self, inode: u64) {
        if let Some(file) = self.files.remove(&inode) {
            self.woken.extend(file.readahead.into_waiting());
        }
    }

    /// Drops all hashes. Files that are open get them again when they are next read.
    pub fn all_changed(&mut self) {
        self.version_last += 1;
        for (inode, mut file) in std::mem::take(&mut self.files) {
            self.woken.extend(file.reset(self.version_last));
            if file.version.size > INLINE_BYTES_MAX as u64 && self.files.len() < UNCONFIRMED_MAX.get() {
                self.files.insert(inode, file);
            }
        }
        self.hashes = 0;
    }

    /// Accounts for `count` new hashes. Overflow is rare, and those that are still needed are received again.
    fn count_hashes(&mut self, count: usize) {
        if self.hashes + count > HASHES_MAX.get() {
            self.all_changed();
        }
        self.hashes += count;
    }

    /// Returns the IDs of the reads that must be tried again.
    pub fn take_woken(&mut self) -> Vec<u64> {
        self.woken.sort_unstable();
        std::mem::take(&mut self.woken)
    }

    /// Records what home's reply to a read-only open says about the contents. `requested_at` is when the open was sent,
    /// or `None` for a prefetched reply. Returns the chunks to save.
    pub fn opened(
        &mut self,
        inode: u64,
        told: &contents::Contents<'_>,
        requested_at: Option<Instant>,
    ) -> Chunks {
        let is_known = self.files.get(&inode).is_some_and(|file| file.matches(told));
        if is_known || !self.writers.is_current(inode, requested_at) {
            return Chunks::new();
        }

        self.version_last += 1;
        let version = Version {
            inode,
            number: self.version_last,
            size: told.size,
            is_private: told.is_private,
        };
        let mut file = Manifest::new(version, told);
        let mut chunks = Chunks::new();
        match told.info {
            ContentInfo::Nothing | ContentInfo::Direct(_) => {}
            ContentInfo::Hashes(hashes) => file.set_hashes(hashes),
            // At most half a chunk, so hashing it here costs no more than passing it to another thread.
            ContentInfo::Inline(whole) => {
                let (hash, data) = (hash(whole), Arc::from(whole));
                file.set_hashes(&[hash]);
                self.pool.add(hash, Arc::clone(&data));
                chunks.extend((!whole.is_empty() && !told.is_private).then_some((hash, data)));
            }
        }

        self.changed(inode);
        self.count_hashes(file.hashes.len().max(1));
        self.files.insert(inode, file);
        chunks
    }

    /// Like [`opened`](Self::opened), for a reply that may describe another version. The first read asks home for the hashes again.
    pub fn opened_unconfirmed(&mut self, inode: u64, told: &contents::Contents<'_>, requested_at: Instant) {
        if told.size <= INLINE_BYTES_MAX as u64 || self.files.contains_key(&inode) {
            return;
        }

        let size_only = contents::Contents {
            info: ContentInfo::Nothing,
            ..*told
        };
        self.opened(inode, &size_only, Some(requested_at));
        if let Some(file) = self.files.get_mut(&inode) {
            file.is_unconfirmed = true;
        }
    }

    /// Returns `None` unless the node knows the size of the file that `request` reads.
    pub fn begin_read(&self, request: &Request<'_>) -> Option<CachedRead> {
        let read: ReadRequest = request.record().ok()?;
        let version = self.files.get(&request.header.inode)?.version;
        Some(CachedRead {
            unique: request.header.unique,
            offset: read.offset,
            size: (read.size as usize).min(TRANSFER_BYTES_MAX),
            from: read.offset,
            forgoes_hashes: false,
            job: afield_linux::Pid::NONE,
            fetch: Fetch {
                version,
                pieces: 0..0,
            },
        })
    }

    /// Returns the size of a file that is not cached, once so much of it has been fetched that the user should know.
    pub fn take_warning(&mut self, inode: u64) -> Option<u64> {
        let file = self
            .files
            .get_mut(&inode)
            .filter(|file| file.exceeds(self.cache_bytes) && file.installed.is_none())?;
        let is_due = file.hashes.len() as u64 * CHUNK > contents::DATA_BYTES_MAX;
        (is_due && !std::mem::replace(&mut file.has_warned, true)).then_some(file.version.size)
    }

    pub fn step(&mut self, read: &CachedRead) -> Step {
        match self.query_for_read(read) {
            Some(_) if read.forgoes_hashes => return Step::Ask,
            Some(query) => return Step::Query(query),
            None => {}
        }

        let Some(file) = current(&mut self.files, read.fetch.version) else {
            return Step::Ask;
        };
        if let Some(direct) = file.direct.clone().filter(|_| self.loads < LOADS_MAX.get()) {
            self.loads += 1;
            let mut load = Load::new(file, LoadPurpose::Read(read.unique), Vec::new(), &self.pool);
            load.direct = Some(Box::new(DirectRead {
                file: direct,
                offset: read.offset,
                size: read.size,
                data: None,
            }));
            return Step::Load(load);
        }

        let hashes = file.hashes(read.offset, read.size);
        if let Some(pieces) = hashes.as_ref().and_then(|hashes| self.pool.all(hashes)) {
            return Step::Reply(read.reply(&pieces));
        }
        if let Some(pieces) = read.covered()
            && file.readahead.wait(pieces.clone(), read.unique).is_ok()
        {
            self.schedule.expedite(&Fetch { pieces, ..read.fetch });
            return Step::Wait;
        }

        let Some(hashes) = hashes.filter(|_| self.loads < LOADS_MAX.get()) else {
            return Step::Ask;
        };
        self.loads += 1;
        let purpose = LoadPurpose::Read(read.unique);
        Step::Load(Load::new(file, purpose, hashes, &self.pool))
    }

    /// Returns whether a read is too small a part of its file to be worth a whole chunk.
    fn is_sparse(&self, read: &CachedRead) -> bool {
        let is_busy = self
            .manifest(read.fetch.version)
            .is_some_and(|file| file.readahead.is_busy() && !file.is_bulk);
        read.size < WIDENED_BYTES_MIN && read.fetch.version.size > SMALL_BYTES && !is_busy
    }

    fn manifest(&self, version: Version) -> Option<&Manifest> {
        self.files
            .get(&version.inode)
            .filter(|file| file.version == version)
    }

    /// Expands a read for home to whole chunks, unless it is one of few small reads from a large file, or too long.
    pub fn widen(&mut self, mut read: CachedRead, request: &mut Request<'_>) -> CachedRead {
        let Some((pieces, record)) = read.covered().zip(request.edit::<ReadRequest>()) else {
            return read;
        };
        let is_small = self.is_sparse(&read);
        let is_long = pieces.end - pieces.start > (TRANSFER_BYTES_MAX / CHUNK_BYTES) as u64;
        if is_small || is_long || pieces.end.checked_mul(CHUNK).is_none() {
            return read;
        }

        if let Some(file) = current(&mut self.files, read.fetch.version) {
            file.readahead.mark_in_flight(pieces.clone());
        }
        read.fetch.pieces = pieces;
        (record.offset, record.size) = read.fetch.range();
        read.from = record.offset;
        read
    }

    /// Returns the chunks to get after `read`, which are then in flight.
    pub fn look_ahead(&mut self, read: &CachedRead) -> Ahead {
        let Some(file) = current(&mut self.files, read.fetch.version).filter(|file| file.direct.is_none())
        else {
            return Ahead::default();
        };
        let (version, is_streaming) = (file.version, file.readahead.is_streaming(read.offset));
        let room = READAHEAD_BYTES_MAX.get().saturating_sub(self.in_flight_bytes);
        let (hashes, readahead) = (&file.hashes, &mut file.readahead);
        let mut is_wanted = |piece: u64, may_be_absent: bool| {
            let hash = hashes.get(&piece).copied();
            let at_hand = hash.is_some_and(|hash| !may_be_absent || self.pool.get(&hash).is_some());
            let bytes = version.weight(piece);
            !at_hand && try_reserve(&mut self.in_flight_bytes, bytes, READAHEAD_BYTES_MAX.get())
        };
        let (range, block) = ((read.offset, read.size as u64), self.bandwidth.block_chunks());
        let block = if file.is_bulk { 1 } else { block };
        readahead.limit(self.schedule.window_bytes());
        let ranges = readahead.follow(range, version.size, block, |piece| {
            is_wanted(piece, file.is_absent || is_streaming)
        });
        let room = (room / CHUNK_BYTES).saturating_sub(ranges.iter().cloned().flatten().count());
        let mut ahead = Ahead::default();
        match is_streaming {
            true => ahead.next = split_fetches(version, ranges),
            false => ahead.likely = split_fetches(version, ranges),
        }

        // The file is in use, so the rest of its record is worth fetching now.
        if !readahead.postponed.is_empty() && !file.is_installed {
            let own = read.covered().unwrap_or_default();
            let due = std::iter::from_fn(|| readahead.postponed.pop_first()).take(room);
            let due: Vec<u64> = due.filter(|piece| !own.contains(piece)).collect();
            let ranges = readahead.reserve(due, |piece| is_wanted(piece, true));
            ahead.likely.extend(split_fetches(version, ranges));
        }

        if is_streaming {
            ahead.queries = self.queries_ahead_of(read);
        }
        ahead
    }

    /// Returns those of `pieces` that a starting program needs from disk or from home. They are then in flight, so
    /// guests' reads wait for them.
    pub fn reserve_pieces(&mut self, inode: u64, pieces: Range<u64>) -> Vec<Fetch> {
        let Some(file) = self.files.get_mut(&inode).filter(|file| !file.is_bulk) else {
            return Vec::new();
        };
        let pieces = pieces.start..pieces.end.min(file.piece_count());
        let mut excess = Vec::new();
        let is_wanted = |piece: u64| {
            let is_missing = file
                .hashes
                .get(&piece)
                .is_none_or(|hash| self.pool.get(hash).is_none());
            let bytes = file.version.weight(piece);
            let has_room =
                is_missing && try_reserve(&mut self.in_flight_bytes, bytes, STARTING_BYTES_MAX.get());
            excess.extend((is_missing && !has_room).then_some(piece));
            has_room
        };

        let ranges = file.readahead.reserve(pieces, is_wanted);
        file.readahead.postponed.extend(excess);
        split_fetches(file.version, ranges)
    }

    /// Arranges to fetch the missing ones of `pieces` when a guest next reads `inode`.
    pub fn postpone(&mut self, inode: u64, pieces: Range<u64>) {
        if let Some(file) = self
            .files
            .get_mut(&inode)
            .filter(|file| !self.is_full && !file.is_bulk)
        {
            let pieces = pieces.start..pieces.end.min(file.piece_count());
            file.readahead.postponed.extend(pieces);
        }
    }

    /// Returns a task that looks for the chunks of `fetch` on disk, unless none of their hashes is known.
    pub fn search_disk(&mut self, fetch: &Fetch, reader: Reader, wants_data: bool) -> Option<Load> {
        let file = current(&mut self.files, fetch.version)?;
        let known = fetch
            .pieces
            .clone()
            .filter_map(|index| Some((index, file.hash_of(index)?)));
        let known: Vec<(u64, Hash)> = known.collect();
        let purpose = LoadPurpose::Fetch {
            fetch: fetch.clone(),
            reader,
            wants_data,
        };
        (!known.is_empty()).then(|| Load::new(file, purpose, known, &self.pool))
    }

    /// Records the result of a load. Returns the part of its fetch that must come from home.
    pub fn loaded(&mut self, load: &Load) -> Vec<Fetch> {
        for chunk in &load.chunks {
            // The kernel's read-ahead does not always reach the end of a chunk.
            if let Found::Data(data) = &chunk.found {
                self.pool.add(chunk.hash, Arc::clone(data));
            }
        }
        let file = current(&mut self.files, load.version);
        let is_current = file.map(|file| file.loaded(load)).is_some();

        let LoadPurpose::Fetch { fetch, .. } = &load.purpose else {
            self.loads -= 1;
            return Vec::new();
        };
        let mut missing: Vec<Range<u64>> = Vec::new();
        for index in fetch.pieces.clone() {
            let is_found = |chunk: &Chunk| chunk.index == index && !matches!(chunk.found, Found::Nothing);
            if !is_current || load.chunks.iter().any(is_found) {
                let pieces = index..index + 1;
                let found = Fetch { pieces, ..*fetch };
                self.release(&found);
                self.complete(&found);
                continue;
            }
            match missing.last_mut() {
                Some(range) if range.end == index => range.end += 1,
                _ => missing.push(index..index + 1),
            }
        }
        split_fetches(fetch.version, missing)
    }

    /// Builds the reply to `read` from a load for it, unless a chunk is missing or the file has changed.
    pub fn reply_from(&mut self, read: &CachedRead, load: &Load) -> Option<Vec<u8>> {
        current(&mut self.files, load.version)?;
        if let Some(direct) = &load.direct {
            return Some(data_reply(read.unique, &[direct.data.as_ref()?]));
        }

        let data = |chunk: &Chunk| match &chunk.found {
            Found::Data(data) => Some(Arc::clone(data)),
            _ => None,
        };
        let pieces: Vec<_> = load.chunks.iter().map(data).collect::<Option<_>>()?;
        Some(read.reply(&pieces))
    }

    /// Queues a fetch from home.
    pub fn enqueue(&mut self, fetch: Fetch, reader: Reader) {
        let version = fetch.version;
        self.schedule.push(fetch, reader);

        // Reads may have begun to wait during the search on disk.
        if let Some(file) = current(&mut self.files, version) {
            for pieces in file.readahead.awaited() {
                self.schedule.expedite(&Fetch { version, pieces });
            }
        }
    }

    /// Returns the next fetch to send.
    pub fn poll_fetch(&mut self, now: Instant) -> Option<DueFetch> {
        loop {
            let (fetch, reader) = self.schedule.pop()?;
            if current(&mut self.files, fetch.version).is_some() {
                let sent = Departure(self.bandwidth.sent(now), self.schedule.sent(&fetch, now));
                return Some(DueFetch { fetch, reader, sent });
            }
            self.release(&fetch);
        }
    }

    /// Records the end of a fetch that was sent, with the size of a usable reply.
    pub fn answered(&mut self, fetch: &Fetch, sent: Departure, bytes: Option<usize>, now: Instant) {
        self.release(fetch);
        self.schedule.answered(fetch, sent.1, now);
        if let Some(bytes) = bytes {
            self.bandwidth.received(sent.0, bytes, now);
        }
    }

    /// Returns the read-ahead budget of `fetch`.
    fn release(&mut self, fetch: &Fetch) {
        self.in_flight_bytes -= fetch.weight();
    }

    /// Wakes the reads that wait for `fetch`, whether it has succeeded or not.
    pub fn complete(&mut self, fetch: &Fetch) {
        if let Some(file) = current(&mut self.files, fetch.version) {
            self.woken.extend(file.readahead.complete(fetch.pieces.clone()));
        }
    }

    /// Returns the task that hashes home's `reply` with data from offset `from`. Without a usable reply, or with too
    /// many waiting, the data is fetched again when needed.
    pub fn received(&mut self, fetch: Fetch, from: u64, reply: Option<Vec<u8>>) -> Option<Digest> {
        let Some(reply) = reply.filter(|reply| self.digest_bytes + reply.len() <= DIGEST_BYTES_MAX.get())
        else {
            self.complete(&fetch);
            return None;
        };
        self.digest_bytes += reply.len();
        Some(Digest::new(fetch, from, reply))
    }

    /// Caches hashed chunks in memory. Returns those to save.
    pub fn digested(&mut self, digest: Digest) -> Chunks {
        self.digest_bytes -= digest.reply.len();
        let mut file = current(&mut self.files, digest.fetch.version);
        let mut chunks = Chunks::new();
        for (index, hash, data) in digest.chunks {
            if file.as_mut().is_none_or(|file| file.learn(index, &hash)) {
                self.pool.add(hash, Arc::clone(&data));
                chunks.push((hash, data));
            }
        }

        let count = chunks.len();
        if digest.fetch.version.is_private
            || file.is_some_and(|file| file.is_installed || file.exceeds(self.cache_bytes))
        {
            chunks.clear();
        }
        self.complete(&digest.fetch);
        self.count_hashes(count);
        chunks
    }
}

impl CachedRead {
    pub fn version(&self) -> Version {
        self.fetch.version
    }

    /// Builds the reply from consecutive chunks, the first of which contains the read's first byte.
    fn reply(&self, pieces: &[Arc<[u8]>]) -> Vec<u8> {
        let mut skipped = (self.offset % CHUNK) as usize;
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

    /// Builds the reply from the `data` that home has sent for the widened read.
    pub fn trim(&self, data: &[u8]) -> Vec<u8> {
        let data = data.get((self.offset - self.from) as usize..).unwrap_or_default();
        data_reply(self.unique, &[&data[..data.len().min(self.size)]])
    }

    /// Returns what home was asked for, and its offset.
    pub fn into_fetch(self) -> (Fetch, u64) {
        (self.fetch, self.from)
    }

    /// Returns the indices of the chunks that the read covers.
    fn covered(&self) -> Option<Range<u64>> {
        let end = self.offset.checked_add(self.size as u64)?;
        Some(self.offset / CHUNK..end.div_ceil(CHUNK))
    }
}

impl Fetch {
    /// Returns the offset and size in bytes.
    pub fn range(&self) -> (u64, u32) {
        let Range { start, end } = self.pieces;
        (start * CHUNK, ((end - start) * CHUNK) as u32)
    }

    /// Returns how much the chunks count while they are in flight. Most small files fill only a fraction of one.
    fn weight(&self) -> usize {
        self.pieces.clone().map(|index| self.version.weight(index)).sum()
    }

    /// Removes and returns the chunks from `index` on.
    fn split_off(&mut self, index: u64) -> Self {
        let index = index.clamp(self.pieces.start, self.pieces.end);
        let pieces = index..std::mem::replace(&mut self.pieces.end, index);
        Self { pieces, ..*self }
    }

    /// Builds the request for home. It has no caller, so the unused lock owner names the job.
    pub fn request(&self, reader: Reader, unique: u64) -> Vec<u8> {
        let (offset, size) = self.range();
        let record = ReadRequest {
            offset,
            size,
            read_flags: 0,
            lock_owner: reader.job.get().into(),
            ..reader.record
        };
        let header = RequestHeader {
            unique,
            pid: afield_linux::Pid::NONE,
            extension_length: 0,
            ..reader.header
        };
        encode(header, &[record.as_bytes()])
    }
}

/// Splits ranges of chunks into fetches that each fit in one read request.
fn split_fetches(version: Version, ranges: Vec<Range<u64>>) -> Vec<Fetch> {
    let most = TRANSFER_BYTES_MAX / CHUNK_BYTES;
    let cut = |range: Range<u64>| {
        let starts = range.clone().step_by(most);
        starts.map(move |start| start..(start + most as u64).min(range.end))
    };
    let fetch = |pieces| Fetch { version, pieces };
    ranges.into_iter().flat_map(cut).map(fetch).collect()
}

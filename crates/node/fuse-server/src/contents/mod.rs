//! Runs the [content cache's tasks](afield_file_client::contents) on the node's disk.
//!
//! | thread | task |
//! |---|---|
//! | `contents` (several) | load chunks from the disk cache, or data from identical files that the node has installed or mounted |
//! | `cache writer` | hashes received data |
//! | `written data` | hashes what guests have written |
//! | `disk` | writes chunks to the disk cache |
//! | `download` (several), `downloads` | fill the disk cache from public archives, and report on that |

mod downloads;
mod queue;

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_content_cache::{Piece, Store};
use afield_context::threads;
use afield_downloads::{Downloads, Permission};
use afield_file_client::Excerpt;
use afield_file_client::contents::{Chunks, Digest, Found, Load};
use afield_link::contents::Hash;
use afield_linux::{Limit, Pid};
use afield_sync::{Mutex, rank};
use tracing::warn;

pub use self::downloads::start_download;
use self::queue::Queue;
use crate::FuseServer;
use crate::home::{Sending, step};

/// Number of threads that load chunks if they also read from a shared file system, whose latency is high.
const DIRECT_READERS: usize = 16;

/// Maximum number of bytes that wait to be written to the disk cache. Data that does not fit is not cached.
const UNSAVED_BYTES_MAX: Limit = Limit::new(64 << 20, 256 << 10);

/// Number of evicted chunks, about 4 MiB, that are fetched again before a job is notified.
const EVICTED_CHUNKS_MIN: usize = 64;

/// Maximum time for which a load waits until written chunks are hashed. It then asks home.
const HASHING_TIME_MAX: Duration = Duration::from_secs(1);

/// Maximum time to wait at exit for writes to the disk cache. A working disk finishes much sooner.
const FINISH_TIME_MAX: Duration = Duration::from_secs(10);

/// The disk cache of home's file contents, and the queues of the threads that use it.
#[derive(Debug)]
pub struct DiskCache {
    pub store: Store,
    pub downloads: Downloads,
    /// The file client bounds these two.
    loads: Queue<Load>,
    digests: Queue<Digest>,
    written: Queue<Vec<Excerpt>>,
    writes: Queue<Chunks>,
    /// The chunks in `writes`. Loads find them here until they are on disk.
    unsaved: Mutex<HashMap<Hash, Arc<[u8]>>, rank::FuseTable>,
    /// A write has failed, so no more are tried.
    is_full: AtomicBool,
    /// The number of evicted chunks that loads have missed since the last notice.
    evicted: AtomicUsize,
}

impl DiskCache {
    pub fn new(store: Store) -> Self {
        Self {
            store,
            downloads: Downloads::default(),
            loads: Queue::default(),
            digests: Queue::default(),
            written: Queue::default(),
            writes: Queue::default(),
            unsaved: Mutex::default(),
            is_full: AtomicBool::new(false),
            evicted: AtomicUsize::new(0),
        }
    }

    /// Allows downloads to a home that has logged in to the node's account, or whose jobs may use the node's network.
    pub fn permit_downloads(&self, lends_network: bool) {
        self.downloads.permit(match self.store.account {
            Some(_) => Permission::NamedHosts,
            None if lends_network => Permission::PublicHosts,
            None => Permission::Nothing,
        });
    }

    pub(super) fn load(&self, load: Load) {
        self.loads.push(load, 0);
    }

    pub(super) fn digest(&self, digest: Digest) {
        self.digests.push(digest, 0);
    }

    /// Queues chunks for the disk. If too many wait, they are fetched from home again when needed.
    pub(super) fn save(&self, chunks: Chunks) {
        let bytes: usize = chunks.iter().map(|(_, data)| data.len()).sum();
        let mut unsaved = self.unsaved.lock();
        if !self.is_full.load(Ordering::Acquire) && self.writes.weight() + bytes <= UNSAVED_BYTES_MAX.get() {
            unsaved.extend(chunks.iter().cloned());
            self.writes.push(chunks, bytes);
        }
    }

    /// Queues written chunks for hashing, unless too many wait.
    pub(super) fn save_written(&self, chunks: Vec<Excerpt>) {
        if self.written.weight() < UNSAVED_BYTES_MAX.get() {
            let bytes = chunks.iter().map(Excerpt::size).sum();
            self.written.push(chunks, bytes);
        }
    }

    pub(super) fn report_too_large(&self, server: &FuseServer, pid: Pid, bytes: u64) {
        let text = format!(
            "a file of {} MiB exceeds its cache of {} MiB, and will be sent again; raise its `cache=`, or copy the file to a --node-volume",
            bytes.div_ceil(1 << 20),
            self.store.bytes_max() >> 20
        );
        notify(server, pid, text);
    }

    /// Tells a job once enough of the chunks that are missing have been here before. Home shows it only the first of equal notices.
    fn report_evicted(&self, server: &FuseServer, load: &Load) {
        let mut missing = load
            .chunks
            .iter()
            .filter(|chunk| matches!(chunk.found, Found::Nothing))
            // Home has never sent a chunk that was downloaded, and evicted before its first use.
            .filter(|chunk| !self.downloads.is_unused(&chunk.hash))
            .peekable();
        let count = match missing.peek() {
            Some(_) => self.store.count_evicted(missing.map(|chunk| &chunk.hash)),
            None => 0,
        };
        let total = self.evicted.fetch_add(count, Ordering::Relaxed) + count;

        // Prefetching has no job of its own, so the next one that reads is notified.
        if total >= EVICTED_CHUNKS_MIN && load.job != Pid::NONE {
            self.evicted.store(0, Ordering::Relaxed);
            let text = format!(
                "it had no space to keep this job's files, which are being sent again; raise its `cache=` above {} MiB, or free its disk",
                self.store.bytes_max() >> 20
            );
            notify(server, load.job, text);
        }
    }

    fn hash_written(&self, chunks: &[Excerpt]) {
        self.save(chunks.iter().map(Excerpt::to_chunk).collect());
    }

    /// Looks for the chunks of `load`, also among those that guests have just written.
    fn load_chunks(&self, load: &mut Load) {
        let is_hashing = self.written.is_busy();
        self.find(load);

        if is_hashing
            && load
                .chunks
                .iter()
                .any(|chunk| matches!(chunk.found, Found::Nothing))
        {
            let until = Instant::now() + HASHING_TIME_MAX;
            self.written.finish(until, |chunks| self.hash_written(&chunks));
            self.find(load);
        }

        let found = load
            .chunks
            .iter()
            .filter(|chunk| !matches!(chunk.found, Found::Nothing));
        found.for_each(|chunk| self.downloads.note_use(&chunk.hash));
    }

    /// Tries every chunk even after a miss, so that corrupt ones are removed now and replaced by the fetch.
    fn find(&self, load: &mut Load) {
        if let Some(read) = &mut load.direct {
            read.data = self.store.direct.read(&read.file, read.offset, read.size);
        }

        // The disk works on all chunks while the first are hashed.
        let (wants_data, mut requested) = (load.wants_data(), Vec::new());
        for chunk in load
            .chunks
            .iter_mut()
            .filter(|chunk| matches!(chunk.found, Found::Nothing))
        {
            let unsaved = self.unsaved.lock().get(&chunk.hash).cloned();
            match unsaved {
                Some(data) if wants_data => chunk.found = Found::Data(data),
                Some(_) => chunk.found = Found::Stored,
                None => match self.store.request(&chunk.hash) {
                    Some(_) if !wants_data => chunk.found = Found::Stored,
                    piece => requested.push((chunk, piece)),
                },
            }
        }

        let mut copy = None;
        for (chunk, piece) in requested {
            let data = piece.and_then(Piece::read).or_else(|| {
                let data = (load.installed.as_ref()?).read(chunk.index, &chunk.hash, &self.store, &mut copy);
                load.is_installed = data.is_some();
                load.installed.take_if(|_| data.is_none());
                data
            });
            if let Some(data) = data {
                chunk.found = Found::Data(data.into());
            }
        }
    }

    /// Writes chunks to the disk. The first error disables further writes.
    fn write(&self, server: &FuseServer, chunks: &Chunks) {
        if !self.is_full.load(Ordering::Acquire)
            && let Err(error) = self
                .store
                .add(chunks.iter().map(|(hash, data)| (*hash, &data[..])))
        {
            warn!("content caching is disabled for the rest of this session: {error}");
            self.is_full.store(true, Ordering::Release);
            server.tree.client().handle_disk_full();
        }

        let mut unsaved = self.unsaved.lock();
        for (hash, _) in chunks {
            unsaved.remove(hash);
        }
    }

    /// Returns whether any file data has yet to reach the disk.
    pub fn is_busy(&self) -> bool {
        self.digests.is_busy() || self.written.is_busy() || self.writes.is_busy()
    }

    /// Writes all queued chunks to the disk. Gives up after `FINISH_TIME_MAX`. Call before exiting.
    pub fn finish(&self, server: &Arc<FuseServer>) {
        let until = Instant::now() + FINISH_TIME_MAX;
        self.digests.finish(until, |digest| run_digest(server, digest));
        self.written.finish(until, |chunks| self.hash_written(&chunks));
        self.writes.finish(until, |chunks| self.write(server, &chunks));
    }
}

fn notify(server: &FuseServer, pid: Pid, text: String) {
    server.with_memory(Box::new(move |server| {
        if let Err(error) = server.context.home.notice(pid, text) {
            tracing::debug!("notifying home: {error}");
        }
    }));
}

fn run_digest(server: &Arc<FuseServer>, mut digest: Digest) {
    digest.run();
    step(server, Sending::Later, |client| client.handle_digested(digest));
}

/// Starts the content cache's threads, if the cache is enabled.
pub(super) fn start(server: &Arc<FuseServer>) -> io::Result<()> {
    let Some(disk) = &server.contents else {
        return Ok(());
    };
    server.tree.client().set_cache_size(disk.store.bytes_max());

    let readers = if disk.store.direct.is_enabled() {
        DIRECT_READERS
    } else {
        super::readers::count()
    };
    let start = |name: &str, body: fn(&Arc<FuseServer>, &DiskCache)| {
        let server = Arc::clone(server);
        threads::start(name, move || {
            server.contents.iter().for_each(|disk| body(&server, disk))
        })
    };

    for index in 1..=readers {
        start(&format!("contents {index}"), |server, disk| {
            disk.loads.serve(|mut load| {
                disk.load_chunks(&mut load);
                disk.report_evicted(server, &load);
                step(server, Sending::Now, |client| client.handle_loaded(&load));
            })
        })?;
    }
    start("cache writer", |server, disk| {
        disk.digests.serve(|digest| run_digest(server, digest))
    })?;
    start("written data", |_, disk| {
        disk.written.serve(|chunks| disk.hash_written(&chunks))
    })?;
    // At a low priority, this thread would starve during a build, and its queue would overflow.
    start("disk", |server, disk| {
        disk.writes.serve(|chunks| disk.write(server, &chunks))
    })
}

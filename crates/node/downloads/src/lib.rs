//! Downloads the public archives that home [offers](afield_link::downloads), and puts their members' chunks into the content cache.
//!
//! A download does nothing else. No member is written under its own name, only chunks that home has named are stored, and a read
//! uses a chunk only if its whole hash is home's. A wrong archive therefore costs time, but cannot change a result.
//!
//! Home keeps uploading meanwhile, so a download must only avoid getting in its way. It ends if it is slower than home's link, if it
//! is far larger than home's files from it, or if the session's jobs have ended. It evicts nothing to make room on the disk.
//!
//! This crate starts no lasting thread. The caller [runs](Downloads::run) each download on its own, and [reports](Downloads::changes) on another.

mod body;
mod error;
mod requests;
mod unpacking;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::fs::File;
use std::io::{self, BufReader};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_archives::{Format, Hosts};
use afield_content_cache::Store;
use afield_link::contents::{CHUNK_BYTES, Hash};
use afield_link::downloads::{DOWNLOADS_MAX, End, NAMED_MAX, Offer, Prefix, Progress, RUNNING_MAX, prefix};
use afield_sync::{Condvar, Mutex};

use self::body::Body;
use self::error::Error;
use self::requests::Client;
use self::unpacking::Unpacker;

/// Maximum time that home may take to hash its files.
const NAMING_TIME_MAX: Duration = Duration::from_mins(5);

/// How long a download continues without guests. The next command often needs the same files.
const IDLE_TIME_MAX: Duration = Duration::from_secs(5);

/// Maximum number of stored chunks whose first use is counted.
const UNUSED_MAX: usize = 1 << 19;

/// The hosts from which a session may download.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Permission {
    #[default]
    Nothing,
    /// For a lent node. Its borrower's settings could name the node's own addresses.
    PublicHosts,
    NamedHosts,
}

/// Home has broken the rules of [`afield_link::downloads`].
#[derive(Debug, thiserror::Error)]
#[error("home has exceeded a limit on downloads")]
pub struct Excess;

/// The downloads of one session.
#[derive(Debug, Default)]
pub struct Downloads {
    state: Mutex<State>,
    changed: Condvar,
    /// Spares the reads of a session without downloads the lock.
    has_begun: AtomicBool,
    /// Built on first use, since reading the certificates takes milliseconds.
    client: OnceLock<Client>,
}

#[derive(Debug, Default)]
struct State {
    permission: Permission,
    /// Indexed by ID.
    progress: Vec<Progress>,
    /// The chunks that home has named for each running download, and whether those are all.
    named: HashMap<usize, (HashSet<Prefix>, bool)>,
    /// The download and size of each stored chunk that no guest has needed yet.
    unused: HashMap<Prefix, (u32, u32)>,
    unreported: BTreeSet<usize>,
    /// The size of the files of all downloads that run or have succeeded.
    reserved_bytes: u64,
    idle_since: Option<Instant>,
}

impl Downloads {
    /// Applies to running downloads too.
    pub fn permit(&self, permission: Permission) {
        self.state.lock().permission = permission;
    }

    /// Registers the session's next download, which the caller must [run](Self::run). Returns its ID.
    pub fn add(&self) -> Result<usize, Excess> {
        let mut state = self.state.lock();
        let id = state.progress.len();
        let running = state.progress.iter().filter(|it| it.end.is_none()).count();
        if id >= DOWNLOADS_MAX || running >= RUNNING_MAX {
            return Err(Excess);
        }

        state.progress.push(Progress::default());
        state.named.insert(id, Default::default());
        state.idle_since = None;
        self.has_begun.store(true, Ordering::Release);
        Ok(id)
    }

    /// Adds chunks that download `id` may store, unless it has ended.
    pub fn name(&self, id: usize, chunks: Vec<Prefix>, is_last: bool) -> Result<(), Excess> {
        if let Some((named, is_complete)) = self.state.lock().named.get_mut(&id) {
            if named.len() + chunks.len() > NAMED_MAX {
                return Err(Excess);
            }
            named.extend(chunks);
            *is_complete = is_last;
        }
        self.changed.notify_all();
        Ok(())
    }

    /// Records that a guest needs a chunk which the cache has.
    pub fn note_use(&self, hash: &Hash) {
        if !self.has_begun.load(Ordering::Acquire) {
            return;
        }

        let found = self.state.lock().unused.remove(&prefix(hash));
        if let Some((id, bytes)) = found {
            self.update(id as usize, |progress| progress.used_bytes += u64::from(bytes));
        }
    }

    /// Returns whether a download has stored this chunk, and no guest has needed it since.
    pub fn is_unused(&self, hash: &Hash) -> bool {
        self.has_begun.load(Ordering::Acquire) && self.state.lock().unused.contains_key(&prefix(hash))
    }

    /// Records whether the session has guests. Call with each report.
    pub fn note_guests(&self, has_guests: bool) {
        let mut state = self.state.lock();
        state.idle_since = (!has_guests).then(|| state.idle_since.unwrap_or_else(Instant::now));
    }

    /// Returns the size of all that downloads have stored.
    pub fn stored_bytes(&self) -> u64 {
        self.state.lock().progress.iter().map(|it| it.stored_bytes).sum()
    }

    /// Waits until downloads have made progress, and returns that with their IDs.
    pub fn changes(&self) -> Vec<(u32, Progress)> {
        let state = self.state.lock();
        let mut state = self
            .changed
            .wait_while(state, |state| state.unreported.is_empty());
        let ids = std::mem::take(&mut state.unreported).into_iter();
        ids.map(|id| (id as u32, state.progress[id].clone())).collect()
    }

    /// Carries out download `id`.
    pub fn run(&self, id: usize, offer: Offer, store: &Store) {
        let end = match self.reserve(&offer, store) {
            Ok(()) => self.fetch(id, &offer, store).inspect_err(|_| {
                let mut state = self.state.lock();
                let stored = state.progress[id].stored_bytes;
                state.reserved_bytes -= offer.installed_bytes.saturating_sub(stored);
            }),
            refused => refused,
        };
        self.end(id, end.map_or_else(Error::into_end, |()| End::Complete));
    }

    /// Ends a download for which no thread could be started.
    pub fn fail(&self, id: usize, error: io::Error) {
        self.end(id, Error::Io(error).into_end());
    }

    fn end(&self, id: usize, end: End) {
        tracing::info!(id, ?end, "a download has ended");
        self.state.lock().named.remove(&id);
        self.update(id, |progress| progress.end = Some(end));
    }

    /// Leaves a quarter of the cache to what guests read from home, so that downloads do not evict that or each other.
    fn reserve(&self, offer: &Offer, store: &Store) -> Result<(), Error> {
        let mut state = self.state.lock();
        let reserved = state.reserved_bytes.saturating_add(offer.installed_bytes);
        if reserved > store.bytes_max() / 4 * 3 {
            return Err(Error::SmallCache);
        }
        state.reserved_bytes = reserved;
        Ok(())
    }

    fn fetch(&self, id: usize, offer: &Offer, store: &Store) -> Result<(), Error> {
        let download = Download { all: self, id };
        download.check()?;
        let hosts = match self.state.lock().permission {
            Permission::NamedHosts => offer.hosts.clone(),
            _ => Hosts::default(),
        };
        if !store.has_room(offer.installed_bytes)? {
            return Err(Error::FullDisk);
        }

        let response = self.client.get_or_init(Client::new).open(&offer.source, &hosts)?;
        let total_bytes = response.content_length();
        self.update(id, |progress| progress.total_bytes = total_bytes);

        // An archive may have members that home lacks, such as a wheel's scripts.
        let bytes_max = offer.installed_bytes.saturating_mul(2).saturating_add(16 << 20);
        if total_bytes.is_some_and(|total| total > bytes_max) {
            return Err(Error::TooLarge);
        }
        let body = Body::new(
            response.into_reader(),
            download,
            bytes_max,
            offer.bytes_per_second_min,
        );
        let mut body = BufReader::with_capacity(CHUNK_BYTES, body);

        let unpacker = || Unpacker::new(download, store, bytes_max.saturating_mul(2));
        let mut spool = || -> Result<File, Error> {
            // The index of a zip archive is at its end.
            let needed = offer
                .installed_bytes
                .saturating_add(total_bytes.unwrap_or(bytes_max));
            if !store.has_room(needed)? {
                return Err(Error::FullDisk);
            }
            let mut file = store.temporary_file()?;
            io::copy(&mut body, &mut file)?;
            Ok(file)
        };
        match offer.format {
            Format::Zip => spool().and_then(|file| unpacker()?.zip(&file))?,
            Format::Conda => spool().and_then(|file| unpacker()?.conda(&file))?,
            Format::TarGzip => unpacker()?.tar_gzip(body)?,
            Format::File => unpacker()?.file(body)?,
        }

        match self.state.lock().progress[id].stored_bytes {
            0 => Err(Error::Unrelated),
            _ => Ok(()),
        }
    }

    fn update(&self, id: usize, change: impl FnOnce(&mut Progress)) {
        let mut state = self.state.lock();
        change(&mut state.progress[id]);
        if state.unreported.insert(id) {
            self.changed.notify_all();
        }
    }
}

/// One running download.
#[derive(Debug, Clone, Copy)]
struct Download<'a> {
    all: &'a Downloads,
    id: usize,
}

impl Download<'_> {
    /// Fails if the download is no longer wanted or allowed.
    fn check(self) -> Result<(), Error> {
        let state = self.all.state.lock();
        match state.idle_since {
            _ if state.permission == Permission::Nothing => Err(Error::Forbidden),
            Some(since) if since.elapsed() > IDLE_TIME_MAX => Err(Error::Abandoned),
            _ => Ok(()),
        }
    }

    /// Waits until home has named all chunks.
    fn take_named(self) -> Result<HashSet<Prefix>, Error> {
        let is_incomplete =
            |state: &mut State| state.named.get(&self.id).is_some_and(|(_, is_last)| !is_last);
        let Downloads { state, changed, .. } = self.all;
        let (mut state, _) = changed.wait_timeout_while(state.lock(), NAMING_TIME_MAX, is_incomplete);
        match state.named.remove(&self.id) {
            Some((named, true)) => Ok(named),
            _ => Err(Error::Abandoned),
        }
    }

    fn note_received(self, bytes: u64, time: Duration) {
        self.all.update(self.id, |progress| {
            (progress.received_bytes, progress.receiving_time) = (bytes, time);
        });
    }

    /// Records named chunks that were `new` to the cache, and others that it has `had`.
    fn note_stored(self, new: &[(Hash, Vec<u8>)], had: &[(Hash, Vec<u8>)]) {
        let mut state = self.all.state.lock();
        let room = UNUSED_MAX.saturating_sub(state.unused.len());
        let entries = new.iter().take(room);
        let entries = entries.map(|(hash, data)| (prefix(hash), (self.id as u32, data.len() as u32)));
        state.unused.extend(entries);
        drop(state);

        let bytes: usize = new.iter().chain(had).map(|(_, data)| data.len()).sum();
        self.all
            .update(self.id, |progress| progress.stored_bytes += bytes as u64);
    }
}

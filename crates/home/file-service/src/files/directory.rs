//! Lists home's directories for a node's FUSE `READDIR` requests.
//!
//! The `readdir` offsets (cookies) come from home's file system unchanged, so a listing can resume at any
//! position at any time, however large the directory. Entries that do not fit in a reply are buffered for the
//! next sequential request. If a file-system layer such as encryption supplies the entries, the offsets are
//! hashes of the names, which are just as stable.

use std::ffi::CStr;
use std::hash::{DefaultHasher, Hasher};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use afield_abi::fuse::{DirectoryEntry, DirectoryEntryPlus, EntryReply, ReadRequest, entry_bytes};
use afield_linux::Timer;
use afield_sync::{Mutex, rank};
use rustix::fs::{FileType, SeekFrom, Statx, StatxAttributes};
use rustix::io::Errno;

use super::cache_policy::Cacheability;
use super::decode::{Reply, RequestCursor};
use super::inodes::{Inode, InodeIdentity, PathDescriptor, Pin};
use super::{CachePolicy, DATA_BYTES_MAX, OpenFiles, Result, Tree, sys};
use crate::chain::{Level, Listed};
use crate::coherence::LogPosition;

/// Buffer size for one `getdents64` call.
const RECORDS_BYTES: usize = 32 << 10;

/// Offset of the name in a `linux_dirent64`.
const RECORD_HEAD_BYTES: usize = 19;

/// Maximum ctime age at which a file is assumed to be in active use. Prefetched directory listings omit the
/// attributes of such files.
const RECENT_CHANGE_TIME: Timer = Timer::new("recent-changes", Duration::from_secs(2), Duration::ZERO);

/// An open directory.
#[derive(Debug)]
pub struct OpenDirectory {
    descriptor: OwnedFd,
    /// Replaces `descriptor` in a prefetch, if reading that would update the atime.
    pub quiet: OnceLock<OwnedFd>,
    /// Whether a lock has been requested on the directory.
    pub locks: AtomicBool,
    /// Keeps the inode's `O_PATH` descriptor open, so that it stays accessible after a rename or removal.
    pub inode: Pin,
    /// Whether the node may cache the listing.
    pub cached: bool,
    /// Whether home is listing this directory as a prefetch, without a request from the node. A prefetched
    /// listing omits the attributes of recently changed files.
    pub is_prefetch: AtomicBool,
    listing: Mutex<Listing, rank::Listing>,
}

impl OpenDirectory {
    /// Wraps a directory that home has opened for a node. `descriptor` must be positioned at the first entry.
    /// `cached` says whether the node may cache the listing.
    pub fn new(descriptor: OwnedFd, inode: Pin, cached: bool) -> Self {
        Self {
            descriptor,
            quiet: OnceLock::new(),
            locks: AtomicBool::new(false),
            inode,
            cached,
            is_prefetch: AtomicBool::new(false),
            listing: Mutex::default(),
        }
    }

    /// Returns the position that home's log of file changes had reached when this directory was last read.
    /// Changes logged after that position may have made the buffered entries stale.
    pub fn filled(&self) -> Option<LogPosition> {
        self.listing.lock().filled
    }
}

impl AsFd for OpenDirectory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.quiet.get().unwrap_or(&self.descriptor).as_fd()
    }
}

/// Read position and buffered entries of an open directory.
#[derive(Debug, Default)]
struct Listing {
    /// The `readdir` offset of the next directory entry to send to the node.
    position: u64,
    /// Buffered `getdents64` records; those before `start` have been consumed.
    records: Vec<u8>,
    start: usize,
    /// Whether the kernel has reported the end of the directory.
    ended: bool,
    /// When `records` was read from the directory, as a position in home's log of file changes. Any change
    /// logged later may have made `records` stale.
    filled: Option<LogPosition>,
}

/// A parsed `linux_dirent64`.
#[derive(Debug, Clone, Copy)]
struct Record<'a> {
    inode: u64,
    /// The `readdir` offset of the next directory entry (`d_off`).
    next: u64,
    kind: u8,
    name: &'a CStr,
    /// The length of this `linux_dirent64` in bytes, including padding (`d_reclen`).
    bytes: usize,
}

impl<'a> Record<'a> {
    /// Parses the first directory entry in a `getdents64` buffer.
    fn parse(records: &'a [u8]) -> Option<Self> {
        let (inode, rest) = records.split_first_chunk()?;
        let (next, rest) = rest.split_first_chunk()?;
        let (bytes, rest) = rest.split_first_chunk()?;
        let bytes = usize::from(u16::from_ne_bytes(*bytes));
        let (&kind, _) = rest.split_first()?;
        let name = records.get(RECORD_HEAD_BYTES..bytes)?;
        Some(Self {
            inode: u64::from_ne_bytes(*inode),
            next: u64::from_ne_bytes(*next),
            kind,
            name: CStr::from_bytes_until_nul(name).ok()?,
            bytes,
        })
    }
}

impl Listing {
    /// Refills the buffer from `entries`, a complete directory listing, instead of from `getdents64`. Only
    /// entries after the `readdir` offset `position` are included.
    fn replace(&mut self, entries: &[Listed], position: u64) {
        let all = entries.iter().map(|entry| (cookie_after(&entry.name), entry));
        let mut rest: Vec<_> = all.filter(|(cookie, _)| *cookie > position).collect();
        rest.sort_unstable_by_key(|(cookie, _)| *cookie);
        self.records.clear();
        for (cookie, entry) in rest {
            let name = entry.name.to_bytes_with_nul();
            self.records.extend(entry.inode.to_ne_bytes());
            self.records.extend(cookie.to_ne_bytes());
            self.records
                .extend(((RECORD_HEAD_BYTES + name.len()) as u16).to_ne_bytes());
            self.records.push(match entry.kind {
                FileType::Unknown => libc::DT_UNKNOWN,
                kind => (kind.as_raw_mode() >> 12) as u8,
            });
            self.records.extend(name);
        }
        (self.position, self.start, self.ended) = (position, 0, true);
    }

    /// Seeks `directory` to the `readdir` offset `position`, and discards the entries buffered from it.
    fn seek(&mut self, directory: BorrowedFd<'_>, position: u64) -> Result<()> {
        // If a descriptor's first read is at the end, ext4 also finds the directory empty after a rewind. The node makes
        // such a read when it has had the entries from a prefetch.
        if self.position == 0 && position != 0 {
            self.fill(directory)?;
        }

        self.start = 0;
        self.records.clear();
        self.ended = false;
        rustix::fs::seek(directory, SeekFrom::Start(position))?;
        self.position = position;
        Ok(())
    }

    /// Reads more entries from `directory` with `getdents64` if all buffered ones have been consumed. Returns
    /// false at the end of the directory.
    fn fill(&mut self, directory: BorrowedFd<'_>) -> Result<bool> {
        if self.start < self.records.len() {
            return Ok(true);
        }
        if self.ended {
            return Ok(false);
        }
        self.start = 0;
        self.records.resize(RECORDS_BYTES, 0);
        let result = sys::directory_records(directory, &mut self.records);
        self.records.truncate(*result.as_ref().unwrap_or(&0));
        if result? == 0 {
            self.ended = true;
            self.records = Vec::new();
        }
        Ok(!self.ended)
    }
}

/// Handles `READDIR`, or `READDIRPLUS` if `plus` is set.
pub(super) fn read_directory(
    tree: &Tree,
    cache: &CachePolicy,
    open_files: &OpenFiles,
    request: &mut RequestCursor<'_>,
    reply: &mut Reply<'_>,
    plus: bool,
) -> Result<()> {
    let record: ReadRequest = request.record()?;
    let directory = open_files.open_listing(record.handle, request.header.inode)?;
    let capacity = (record.size as usize).min(DATA_BYTES_MAX);
    let mut listing = directory.listing.lock();
    let file = tree.descriptor_of(&directory.inode.0)?;

    // Seeking to the start always rereads the directory, as `rewinddir` requires.
    if record.offset != listing.position || record.offset == 0 {
        listing.filled = cache.coherence().map(|session| session.begin());
        match tree.layers_for(request.header.pid).list(&file.file)? {
            Some(entries) => listing.replace(&entries, record.offset),
            None => listing.seek(directory.as_fd(), record.offset)?,
        }
    }

    let head = if plus {
        size_of::<DirectoryEntryPlus>()
    } else {
        size_of::<DirectoryEntry>()
    };
    let named = plus && cache.are_entries_cacheable(&directory.inode.0, &file);
    loop {
        if listing.start >= listing.records.len() && !listing.ended {
            listing.filled = cache.coherence().map(|session| session.begin());
        }
        match listing.fill(directory.as_fd()) {
            Ok(true) => {}
            Ok(false) => return Ok(()),
            // Return the entries read so far; the error will recur on the next request.
            Err(_) if reply.body_bytes() > 0 => return Ok(()),
            Err(errno) => return Err(errno),
        }
        let entry = Record::parse(&listing.records[listing.start..]).ok_or(Errno::IO)?;
        let name = entry.name.to_bytes();
        let bytes = entry_bytes(head, name.len());
        if reply.body_bytes() + bytes > capacity {
            // An empty reply would signal the end of the directory.
            return if reply.body_bytes() > 0 {
                Ok(())
            } else {
                Err(Errno::INVAL)
            };
        }
        if plus {
            reply.record(&entry_of(tree, cache, &directory, &file, entry.name, named));
        }
        reply.record(&DirectoryEntry {
            inode: tree.devices.inode(directory.inode.0.identity.device, entry.inode),
            offset: entry.next,
            name_length: name.len() as u32,
            kind: entry.kind.into(),
        });
        reply.bytes(name);
        let padding = bytes - head - name.len();
        reply.bytes(&[0; 8][..padding]);
        let (next, bytes) = (entry.next, entry.bytes);
        listing.position = next;
        listing.start += bytes;
    }
}

/// Looks up the directory entry `name` for a `READDIRPLUS` reply. Increments the inode's FUSE lookup
/// count.
///
/// Skips "." and "..", mount points, and entries that cannot be examined. For these, the result has inode
/// ID zero, and the node's kernel looks them up on demand.
fn entry_of(
    tree: &Tree,
    cache: &CachePolicy,
    directory: &OpenDirectory,
    file: &PathDescriptor,
    name: &CStr,
    named: bool,
) -> EntryReply {
    let nothing = EntryReply::default();
    if matches!(name.to_bytes(), b"." | b"..") || tree.is_mount_point(name.to_bytes()) {
        return nothing;
    }
    // An observing layer must see which of the entries a guest looks up.
    if tree.inodes.chain.has(Level::Observe) {
        return nothing;
    }

    let (stamp, begun) = (cache.stamp(), Instant::now());
    let Ok(stat) = tree.layers().stat_entry(&file.entry(name)) else {
        return nothing;
    };
    // Probing for writers opens the file, which watchers at home would see. That is acceptable for a
    // guest's request, but not for a prefetch.
    let unasked = directory.is_prefetch.load(Ordering::Acquire);
    if stat.stx_attributes.contains(StatxAttributes::AUTOMOUNT)
        || unasked && is_recently_changed(&stat)
        || super::overlay_links::is_ambiguous(file, &stat)
    {
        return nothing;
    }

    let place = Some((directory.inode.0.id, name));
    let identity = InodeIdentity::of(&stat);
    let inode = match tree
        .has_ambiguous_numbers(directory.inode.0.id)
        .then(|| tree.layers().lookup(&file.entry(name)))
    {
        None => tree.inodes.enter(identity, place),
        Some(Ok(found)) => tree.enter(identity, found.as_fd(), place),
        Some(Err(_)) => return nothing,
    };
    super::lost_names::check(tree, cache, &inode);
    let named = named
        && cache
            .poller
            .track_name(&directory.inode.0, name, Some(identity), begun);

    let (stat, cacheability) = watch_and_stat_by_name(tree, cache, file, name, &inode, stat, stamp);
    cache.entry(inode.id, &stat, cacheability, named)
}

/// Watches `inode` with fanotify and returns its attributes. If no descriptor is cached for the
/// inode, looks it up as `name` in `directory`. On failure, returns `stat` and marks it uncacheable.
fn watch_and_stat_by_name(
    tree: &Tree,
    cache: &CachePolicy,
    directory: &PathDescriptor,
    name: &CStr,
    inode: &Arc<Inode>,
    stat: Statx,
    stamp: u64,
) -> (Statx, Cacheability) {
    if cache.coherence().is_none() || inode.is_unwatchable() {
        return (stat, Cacheability::Uncacheable);
    }

    let layers = tree.layers();
    let file = inode
        .resident()
        .map(|resident| resident.file.clone())
        .or_else(|| {
            let file = layers.lookup(&directory.entry(name)).ok()?;
            (InodeIdentity::of(&layers.stat(&file).ok()?) == inode.identity).then_some(file)
        });
    let Some(file) = file else {
        return (stat, Cacheability::Uncacheable);
    };

    if !tree.inodes.chain.is_transparent() {
        // Watching needs the layers' file, and would look it up again.
        tree.inodes.cache_descriptor(inode, file.clone());
    }
    cache
        .watch_and_stat(inode, &file, stat, stamp)
        .unwrap_or((stat, Cacheability::Uncacheable))
}

/// Returns true if a file's ctime is very recent or in the future.
fn is_recently_changed(stat: &Statx) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = i64::try_from(now.as_secs())
        .unwrap_or(i64::MAX)
        .saturating_sub(stat.stx_ctime.tv_sec);
    age <= RECENT_CHANGE_TIME.get().as_secs() as i64
}

/// Returns the `readdir` offset at which a directory listing continues after `name`. Used when the entries
/// come from a feature such as encryption instead of the kernel. The offset is a hash of the name, so it
/// stays valid when the directory changes.
fn cookie_after(name: &CStr) -> u64 {
    match name.to_bytes() {
        b"." => 1,
        b".." => 2,
        name => {
            let mut hasher = DefaultHasher::new();
            hasher.write(name);
            (hasher.finish() >> 2) + 3
        }
    }
}

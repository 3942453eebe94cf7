//! Directory listing.
//!
//! Cookies come from home's file system unchanged, so any position can be resumed at any time, however large
//! the directory. Entries that were read from the kernel but did not fit in a reply are buffered for the next
//! sequential request.

use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{SystemTime, UNIX_EPOCH};

use afield_abi::fuse::{DirectoryEntry, DirectoryEntryPlus, EntryReply, ReadRequest, entry_bytes};
use rustix::fs::{SeekFrom, Statx, StatxAttributes};
use rustix::io::Errno;

use super::decode::{Reply, Request};
use super::inodes::{Identity, Inode, Pin, open_path, stat_descriptor, stat_name};
use super::validity::Cacheability;
use super::{DATA_BYTES_MAX, FileService, Result, sys};
use crate::coherence::LogPosition;

/// Buffer size for one `getdents64` call.
const RECORDS_BYTES: usize = 32 << 10;

/// Offset of the name in a `linux_dirent64`.
const RECORD_HEAD_BYTES: usize = 19;

/// Maximum ctime age at which a file is assumed to be in active use. Prefetched directory listings omit the
/// attributes of such files.
const RECENT_CHANGE_SECONDS: i64 = 2;

/// An open directory.
#[derive(Debug)]
pub struct OpenDirectory {
    descriptor: OwnedFd,
    /// Whether a lock has been requested on the directory.
    pub locks: AtomicBool,
    /// Keeps the inode's `O_PATH` descriptor open, so that it stays accessible after a rename or removal.
    pub node: Pin,
    /// Whether the node may cache the listing.
    pub cached: bool,
    /// Whether the listing is a prefetch, in which case recently changed entries get no attributes.
    pub is_prefetch: AtomicBool,
    listing: Mutex<Listing>,
}

impl OpenDirectory {
    /// Takes ownership of a directory descriptor positioned at the start.
    pub fn new(descriptor: OwnedFd, node: Pin, cached: bool) -> Self {
        Self {
            descriptor,
            locks: AtomicBool::new(false),
            node,
            cached,
            is_prefetch: AtomicBool::new(false),
            listing: Mutex::default(),
        }
    }

    /// Returns the position in the log of file changes at which the buffered entries were read. Later changes
    /// may have made them stale.
    pub fn filled(&self) -> Option<LogPosition> {
        self.listing.lock().unwrap_or_else(PoisonError::into_inner).filled
    }
}

impl AsFd for OpenDirectory {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.descriptor.as_fd()
    }
}

/// Read position and buffered entries of an open directory.
#[derive(Debug, Default)]
struct Listing {
    /// Cookie of the next entry to return.
    position: u64,
    /// Buffered `getdents64` records; those before `start` have been consumed.
    records: Vec<u8>,
    start: usize,
    /// Whether the kernel has reported the end of the directory.
    ended: bool,
    /// The position in the log of file changes at which `records` was read. Later changes may have made them
    /// stale.
    filled: Option<LogPosition>,
}

/// A parsed `linux_dirent64`.
#[derive(Debug, Clone, Copy)]
struct Record<'a> {
    inode: u64,
    /// Cookie of the entry after this one.
    next: u64,
    kind: u8,
    name: &'a CStr,
    /// Record length, including padding.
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
    /// Seeks to a cookie. Seeking to the start always rereads the directory, as `rewinddir` requires.
    fn seek(&mut self, directory: BorrowedFd<'_>, position: u64) -> Result<()> {
        if position == self.position && position != 0 {
            return Ok(());
        }
        self.start = 0;
        self.records.clear();
        self.ended = false;
        rustix::fs::seek(directory, SeekFrom::Start(position))?;
        self.position = position;
        Ok(())
    }

    /// Refills the buffer if it is exhausted. Returns false at the end of the directory.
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

impl FileService {
    /// Handles `READDIR`, or `READDIRPLUS` if `plus` is set.
    pub(super) fn read_directory(
        &self,
        request: &mut Request<'_>,
        reply: &mut Reply<'_>,
        plus: bool,
    ) -> Result<()> {
        let record: ReadRequest = request.record()?;
        let directory = self.open_listing(record.handle, request.header.node)?;
        let capacity = (record.size as usize).min(DATA_BYTES_MAX);
        let mut listing = directory.listing.lock().unwrap_or_else(PoisonError::into_inner);
        listing.seek(directory.as_fd(), record.offset)?;
        let head = if plus {
            size_of::<DirectoryEntryPlus>()
        } else {
            size_of::<DirectoryEntry>()
        };
        let named = plus
            && self
                .inodes
                .descriptor(&directory.node.0, &self.credentials)
                .is_ok_and(|file| self.are_entries_cacheable(&directory.node.0, &file));
        loop {
            if listing.start >= listing.records.len() {
                listing.filled = self.coherence().map(|session| session.begin());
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
                reply.record(&self.entry_of(&directory, entry.name, named));
            }
            reply.record(&DirectoryEntry {
                inode: self.devices.inode(directory.node.0.identity.device, entry.inode),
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

    /// Looks up a listed entry and increments its lookup count. Returns inode ID zero for "." and "..", mount
    /// points and entries that cannot be examined; the kernel looks those up on demand.
    fn entry_of(&self, directory: &OpenDirectory, name: &CStr, named: bool) -> EntryReply {
        let nothing = EntryReply::default();
        if matches!(name.to_bytes(), b"." | b"..") || self.is_mount_point(name.to_bytes()) {
            return nothing;
        }
        let stamp = self.stamp();
        let Ok(stat) = stat_name(directory.as_fd(), name) else {
            return nothing;
        };
        // Probing for writers opens the file, which watchers at home would see. That is acceptable for a
        // guest's request, but not for a prefetch.
        let unasked = directory.is_prefetch.load(Ordering::Relaxed);
        if stat.stx_attributes.contains(StatxAttributes::AUTOMOUNT) || unasked && is_recently_changed(&stat) {
            return nothing;
        }
        let place = Some((directory.node.0.id, name));
        let identity = Identity::of(&stat);
        self.inodes.supersede(&identity);
        let node = self.inodes.enter(identity, place);
        let (stat, standing) = self.watch_and_stat_by_name(directory, name, &node, stat, stamp);
        self.entry(node.id, &stat, standing, named)
    }

    /// Like [`watch_and_stat`](Self::watch_and_stat), but opens the inode by name if it has no descriptor.
    /// The name must still refer to the same inode.
    fn watch_and_stat_by_name(
        &self,
        directory: &OpenDirectory,
        name: &CStr,
        node: &Arc<Inode>,
        stat: Statx,
        stamp: u64,
    ) -> (Statx, Cacheability) {
        if self.coherence().is_none() || node.is_unwatchable() {
            return (stat, Cacheability::default());
        }
        let resident = node.resident();
        let opened = match &resident {
            Some(_) => None,
            None => open_path(directory.as_fd(), name).ok(),
        };
        let file = match (&resident, &opened) {
            (Some(file), _) => file.as_fd(),
            (None, Some(file)) => file.as_fd(),
            (None, None) => return (stat, Cacheability::default()),
        };
        let same = |stat: &Statx| Identity::of(stat) == node.identity;
        if opened.is_some() && !stat_descriptor(file).is_ok_and(|stat| same(&stat)) {
            return (stat, Cacheability::default());
        }
        self.watch_and_stat(node, file, stat, stamp)
            .unwrap_or((stat, Cacheability::default()))
    }
}

/// Returns true if a file's ctime is very recent or in the future.
fn is_recently_changed(stat: &Statx) -> bool {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let age = i64::try_from(now.as_secs())
        .unwrap_or(i64::MAX)
        .saturating_sub(stat.stx_ctime.tv_sec);
    age <= RECENT_CHANGE_SECONDS
}

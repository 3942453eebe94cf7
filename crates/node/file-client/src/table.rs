//! The requests that are not complete, by FUSE request ID.
//!
//! A request of the kernel is here from when the client finds that it cannot answer at once until it has answered. A
//! request that the client has made itself, or has already answered, is here only if home's reply matters.

use std::any::Any;
use std::collections::BTreeMap;
use std::time::Instant;

use afield_abi::fuse::{Attributes, Opcode, RequestHeader};
use afield_link::invalidation::Change;
use afield_link::wire::has_directory_mark;
use afield_linux::Pid;

use crate::caches::effects::ReplyEffect;
use crate::caches::holdings::Creator;
use crate::caches::opens::OpenKey;
use crate::caches::touched::Modifications;
use crate::contents::{CachedRead, Departure, Fetch, Query};
use crate::page_snapshots::PageFill;
use crate::read_ahead::EnlargedRead;
use crate::request::header_of;
use crate::spares::Order;
use crate::write_behind::SyncPoint;

/// The bit that marks the IDs of the client's own requests.
const OWN_REQUEST: u64 = 1 << 62;

/// A value that the client's user gets back when home replies to a request.
pub type Note = Box<dyn Any + Send + Sync>;

#[derive(Debug)]
pub enum Entry {
    /// A request that waits for home's reply, or for the content cache.
    Forwarded(Box<Forwarded>),
    /// A request that waits until home has opened the file with this handle of the node.
    Parked { handle: u64, request: Vec<u8> },
    /// A change whose success the node has already reported.
    Deferred(Unconfirmed),
    /// An open that gives the file with this handle of the node its own handle at home. Either the guest's `open` has
    /// returned already, or the guest wants to lock the file.
    Open { handle: u64, key: OpenKey },
    /// The open of a dormant file, sent at this logical time.
    Reopen { key: OpenKey, sent_at: u64 },
    /// A request to close the idle file with this handle of home until its next use.
    Suspend(u64),
    /// A request for the lease of this inode.
    Lease(u64),
    /// A request for the hashes of a part of a file.
    Hashes(Query),
    /// A read for the content cache.
    Fetch(Fetch, Departure),
}

/// A request that the node has reported to the guest as successful, but that home has not answered yet.
#[derive(Debug, Default)]
pub struct Unconfirmed {
    /// The inodes that the request changes, including the directories whose entries it changes.
    pub changed: Vec<u64>,
    pub changes_names: bool,
    /// The inode that the request creates, if any, and the directory in which it adds a name.
    pub created: Option<u64>,
    pub parent: Option<u64>,
    pub order: Order,
    /// The logical time of the request. If a guest modifies a file later, its attributes in home's reply are stale.
    pub changes: u64,
}

#[derive(Debug)]
pub struct Forwarded {
    /// The calling thread's ID in the sandbox.
    pub thread: Pid,
    pub opcode: Opcode,
    pub inode: u64,
    /// Whether the caller has the same rights as the others whose answers are cached.
    pub is_like_service: bool,
    /// Whether the caller is making the sandbox's mounts, and whether these are its first.
    pub is_mounter: bool,
    pub is_building: bool,
    /// Set if the node keeps a record of what the request creates.
    pub creator: Option<Creator>,
    pub effect: ReplyEffect,
    pub touched: Modifications,
    /// The complete attributes before the request, in case the node answers it after all.
    pub bases: Vec<(u64, Attributes)>,
    /// The logical time of the request, by which a stale reply is recognized.
    pub sent_at: u64,
    /// Whether a name in the reply has changed while the request was in flight.
    pub is_contested: bool,
    /// Whether a prefetched reply answers the request, which home therefore does not execute.
    pub is_prefetched: bool,
    pub purpose: Purpose,
    /// The offset and data of a write, to be kept once home has executed it.
    pub written: Option<(u64, Vec<u8>)>,
    pub note: Option<Note>,
}

impl Forwarded {
    pub fn job(&self) -> Pid {
        self.creator.map_or(Pid::NONE, |creator| creator.job)
    }

    /// Returns whether the request may change `inode`, or move it out of a held tree.
    pub fn may_disturb(&self, inode: u64) -> bool {
        let touched = &self.touched;
        touched.is_all() || touched.names().len() == 2 || touched.inodes().any(|other| other == inode)
    }

    /// Returns whether this is a lookup of one of the names in `touched`.
    pub fn looks_up(&self, touched: &Modifications) -> bool {
        let (Opcode::Lookup, ReplyEffect::Entry(Some(name))) = (self.opcode, &self.effect) else {
            return false;
        };
        touched
            .names()
            .iter()
            .any(|(directory, other)| (*directory, other) == (self.inode, name))
    }
}

/// The use of the reply, apart from caching.
#[derive(Debug, Default)]
pub enum Purpose {
    #[default]
    Plain,
    Open(PendingOpen),
    /// A write, `FLUSH` or `FSYNC`, whose reply confirms the earlier writes.
    Confirms(SyncPoint),
    /// A read of pages that may be mapped, which need a snapshot.
    Fill(PageFill),
    /// An `fallocate` that zeroes this range.
    Zeroes(std::ops::Range<u64>),
    Enlarged(EnlargedRead),
    /// A read whose data goes into the content cache.
    Chunks(CachedRead),
    /// A read that has not gone home, because its data is on the node's disk or on its way.
    Queued {
        read: CachedRead,
        request: Vec<u8>,
    },
    /// The `RELEASE` of a locked file, after which this handle of home may return to the cache.
    Keeps(u64),
    /// A request for a lock, which may block at home.
    Lock {
        is_interrupted: bool,
        /// The kernel expects the reply to an `ioctl`, because the lock is on a directory.
        is_ioctl: bool,
    },
}

/// Returns whether an `open` with these flags is meant to rewrite a file or to append to it.
pub fn is_output(flags: i32) -> bool {
    flags & libc::O_ACCMODE == libc::O_WRONLY || flags & libc::O_TRUNC != 0
}

#[derive(Debug, Clone, Copy)]
pub struct PendingOpen {
    /// It opens an older file as [an output](is_output).
    pub is_output: bool,
    pub is_read_only: bool,
    pub is_exclusive: bool,
    /// The file is opened read-write, which allows shared writable mappings.
    pub is_mappable: bool,
    /// The file must bypass the page cache even if home declares it cacheable.
    pub is_uncached: bool,
    /// Set if later opens can share home's handle.
    pub key: Option<OpenKey>,
    /// Home's reply reflects all writes to the files that guests had closed by this time.
    pub requested_at: Instant,
}

impl PendingOpen {
    pub fn new(opcode: Opcode, flags: u32, requested_at: Instant) -> Self {
        let access = flags as i32 & libc::O_ACCMODE;
        Self {
            is_output: opcode == Opcode::Open && is_output(flags as i32),
            is_exclusive: opcode == Opcode::Create && flags & libc::O_EXCL as u32 != 0,
            is_read_only: opcode == Opcode::OpenDirectory
                || opcode == Opcode::Open && access == libc::O_RDONLY,
            is_mappable: access == libc::O_RDWR,
            // Only home knows the file's current end, and thus where an append goes. The server must see each listing of a shared directory.
            is_uncached: flags as i32 & (libc::O_APPEND | libc::O_DIRECT) != 0
                || opcode == Opcode::OpenDirectory && has_directory_mark(flags),
            key: None,
            requested_at,
        }
    }
}

#[derive(Debug, Default)]
pub struct Table {
    /// The kernel's IDs precede the client's own, and grow on each connection.
    entries: BTreeMap<u64, Entry>,
    /// Number of [`Entry::Deferred`].
    deferred: usize,
    own_last: u64,
}

/// Returns whether the kernel waits for a reply to the request `unique`.
pub fn is_from_kernel(unique: u64) -> bool {
    unique & OWN_REQUEST == 0
}

impl Table {
    pub fn new_id(&mut self) -> u64 {
        self.own_last += 1;
        OWN_REQUEST | self.own_last
    }

    pub fn insert(&mut self, unique: u64, entry: Entry) {
        self.deferred += usize::from(matches!(entry, Entry::Deferred(_)));
        let previous = self.entries.insert(unique, entry);
        debug_assert!(previous.is_none(), "request {unique:#x} is entered twice");
    }

    pub fn remove(&mut self, unique: u64) -> Option<Entry> {
        let entry = self.entries.remove(&unique)?;
        self.deferred -= usize::from(matches!(entry, Entry::Deferred(_)));
        Some(entry)
    }

    pub fn get_mut(&mut self, unique: u64) -> Option<&mut Entry> {
        self.entries.get_mut(&unique)
    }

    pub fn forwarded(&self, unique: u64) -> Option<&Forwarded> {
        match self.entries.get(&unique)? {
            Entry::Forwarded(request) => Some(request),
            _ => None,
        }
    }

    pub fn asks_for_lease(&self, unique: u64) -> bool {
        matches!(self.entries.get(&unique), Some(Entry::Lease(_)))
    }

    /// Removes a request if it is a forwarded one.
    pub fn take_forwarded(&mut self, unique: u64) -> Option<Box<Forwarded>> {
        self.forwarded(unique)?;
        match self.remove(unique)? {
            Entry::Forwarded(request) => Some(request),
            _ => None,
        }
    }

    /// Returns the forwarded requests for which the kernel waits.
    pub fn in_flight(&self) -> impl Iterator<Item = &Forwarded> {
        self.entries
            .range(..OWN_REQUEST)
            .filter_map(|(_, entry)| match entry {
                Entry::Forwarded(request) => Some(&**request),
                _ => None,
            })
    }

    /// Marks the lookups that overlap with a change to their name, now that the request `new` begins. The kernel holds no
    /// lock when it revalidates an entry, and home may execute and answer the two in any order.
    pub fn note_contest(&mut self, new: &mut Forwarded) {
        if new.opcode != Opcode::Lookup && new.touched.names().is_empty() {
            return;
        }
        for (_, entry) in self.entries.range_mut(..OWN_REQUEST) {
            if let Entry::Forwarded(other) = entry {
                other.is_contested |= other.looks_up(&new.touched);
                new.is_contested |= new.looks_up(&other.touched);
            }
        }
    }

    /// Marks the requests whose reply may predate another process's `change` to a name. Home repeats the invalidation
    /// after such a reply, but guests may have learned of the change by then.
    pub fn note_change(&mut self, change: Change<'_>) {
        for (_, entry) in self.entries.range_mut(..OWN_REQUEST) {
            let Entry::Forwarded(request) = entry else {
                continue;
            };
            request.is_contested |= match (change, &request.effect) {
                (Change::Everything, _) => true,
                (Change::Name { directory, name }, ReplyEffect::Entry(Some(own))) => {
                    (directory, name) == (request.inode, own)
                }
                (
                    Change::Name { directory: inode, .. }
                    | Change::Attributes { inode }
                    | Change::Contents { inode },
                    _,
                ) => inode == request.inode,
            };
        }
    }

    /// Returns the IDs of the requests that wait for the file `handle` to be opened.
    pub fn parked_on(&self, handle: u64) -> Vec<u64> {
        let waits = |entry: &Entry| matches!(entry, Entry::Parked { handle: of, .. } if *of == handle);
        let parked = self
            .entries
            .range(..OWN_REQUEST)
            .filter(|(_, entry)| waits(entry));
        parked.map(|(unique, _)| *unique).collect()
    }

    /// Returns the requests that wait for any file to be opened.
    pub fn parked(&self) -> impl Iterator<Item = RequestHeader> {
        self.entries.values().filter_map(|entry| match entry {
            Entry::Parked { request, .. } => header_of(request),
            _ => None,
        })
    }

    /// Returns whether home has yet to confirm a deferred change to `inode`.
    pub fn has_deferred(&self, inode: u64) -> bool {
        let changes =
            |entry: &Entry| matches!(entry, Entry::Deferred(request) if request.changed.contains(&inode));
        self.entries.values().any(changes)
    }

    pub fn deferred_count(&self) -> usize {
        self.deferred
    }

    pub fn ids(&self) -> Vec<u64> {
        self.entries.keys().copied().collect()
    }
}

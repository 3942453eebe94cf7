//! The client's state, and the interface through which it is driven.
//!
//! | module | job |
//! |---|---|
//! | [`stages`] | the ordered list through which each request of the kernel passes |
//! | [`answers`], [`opens`], [`locking`], [`file_systems`], [`deferral`], [`writes`], [`reads`], [`xattrs`], [`prefetched`] | the stages |
//! | [`mounting`] | the lookups of the sandbox's init |
//! | [`delegation`] | what the node answers about held files, and their return |
//! | [`leased`] | the locks and opens of the files that the user has named |
//! | [`predictions`], [`listings`] | their attributes and entries while changes are on their way |
//! | [`replies`], [`record`], [`changes`] | home's replies, what they leave in the caches, and its invalidations |
//! | [`outage`], [`lateness`] | what changes while home is away, and how home learns what a request could know |
//! | [`wal_headers`] | the order in which SQLite's mapped index is written back |
//! | [`proc_sizes`] | the attributes that the kernel must ask for each time |
//! | [`outbox`] | the requests to home |
//! | [`status`] | the answers to `stat` |
//! | [`queries`] | what the rest of the node asks |

mod answers;
mod changes;
mod deferral;
mod delegation;
mod file_systems;
mod hashes;
mod interface;
mod lateness;
mod leased;
mod listings;
mod locking;
mod mounting;
mod opens;
mod outage;
mod outbox;
mod pinned;
mod predictions;
mod prefetched;
mod proc_sizes;
mod queries;
mod reads;
mod record;
mod replies;
mod repositories;
mod stages;
mod status;
mod wal_headers;
mod watchers;
mod writes;
mod xattrs;

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use afield_abi::fuse::{Attributes, Opcode, RequestHeader, init_flag};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_fuse_device::owners::{IdMap, Owner, Owners};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::deferred::Delegation;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::invalidation;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_link::wire::WireError;
use afield_linux::Errno;

pub use self::interface::{Awaited, CallKind, Caller, Event, HomeReply, Question, RequestContext, Treatment};
pub use self::lateness::FormerView;
pub use self::opens::LocalReply;
pub use self::status::{StatCall, Status};
use crate::caches::Caches;
use crate::clock::HomeClock;
use crate::contents::Contents;
use crate::dates::Dates;
use crate::free_space::FreeSpace;
use crate::gate::Gate;
use crate::inodes::{InodeEvent, Record, Validity};
use crate::lock_leases::LockLeases;
use crate::locks::Locks;
use crate::page_snapshots::PageSnapshots;
use crate::read_ahead::ReadAhead;
use crate::request::error_reply;
use crate::spares::SpareInodes;
use crate::table::{Entry, Purpose, Table, is_from_kernel};
use crate::write_behind::WriteBehind;

/// The node's view of home's tree.
///
/// 1. [Set the time](Self::set_time).
/// 2. Pass one input to a `handle_*` method. A frame from home must be [admitted](Self::admit) first.
/// 3. Take the [events](Self::poll_events), and the [requests for home](Self::poll_transmit). Send those in order,
///    and before any reply that [`handle_request`](Self::handle_request) has produced: the guest may otherwise cause
///    a later frame that overtakes a change which it has seen succeed.
/// 4. After a frame, pass the [invalidations](Self::poll_invalidations) to the kernel. When it has
///    [applied](Self::handle_invalidated) them, handle the [frames that have waited](Self::poll_frame).
///
/// Call [`handle_tick`](Self::handle_tick) once per second.
///
/// [`handle_local`](Self::handle_local), [`status`](Self::status) and [`describe_foreign`](Self::describe_foreign) need none of these
/// steps, so that several threads can call them at once. Their time is as old as the last tick.
#[derive(Debug)]
pub struct Client {
    now: Instant,
    /// The uid and gid of the user at home.
    owner: Owner,
    /// Set if the sandbox does not map all of home's IDs.
    owners: Owners,
    /// True once a guest may have lost privileges without changing its uid, as when root drops capabilities. Guests
    /// with the same IDs may then get different replies.
    rights_differ: bool,
    /// Whether the kernel can map files that are open for direct I/O.
    maps_direct_files: bool,
    /// Whether [`Invalidation::Revalidate`] can be applied.
    can_revalidate: bool,
    disabled: Shortcuts,
    hits: [AtomicU64; Shortcut::ALL.len()],

    table: Table,
    gate: Gate,
    caches: Caches,
    /// Set if the node has a content cache.
    contents: Option<Contents>,
    write_behind: WriteBehind,
    outage: outage::Outage,
    read_ahead: ReadAhead,
    pub free_space: FreeSpace,
    spares: SpareInodes,
    clock: HomeClock,
    /// The latest [view](Delegation::View) that home has recalled.
    view: u64,
    dates: Dates,
    /// The time since which home has owed a reply to a deferred request and sent none.
    unconfirmed_since: Instant,
    /// When home has last answered `ESTALE`, after which the kernel looks the path up again.
    stale_at: Option<Instant>,
    /// The number of open files up to which home allows further opens to be deferred.
    opens_max: usize,
    /// Whether home has rejected a deferred request. The job that has made it runs on until it is killed.
    has_rejection: bool,
    pub locks: Locks,
    lock_leases: LockLeases,
    pub snapshots: PageSnapshots,
    wal_headers: wal_headers::WalHeaders,
    /// Home's read-only handles, whose `FLUSH` need not be sent.
    readers: HashSet<u64>,
    /// The inode and handle of each open file that had a writer at home when it was opened.
    written_elsewhere: BTreeSet<(u64, u64)>,
    /// The `inotify` instances with watches, by handle.
    watchers: HashMap<u64, watchers::Watcher>,
    /// The directory and name under which each inode was found while the sandbox's mounts were made.
    mount_entries: HashMap<u64, (u64, Box<[u8]>)>,
    /// Whether the sandbox's first mounts are complete.
    has_mounted: bool,
    /// For each thread and inode, how many names the file had lost to other processes at the thread's last lookup.
    lost_names: HashMap<(afield_linux::Pid, u64), u64>,

    outbox: VecDeque<Vec<u8>>,
    events: Vec<Event>,
}

impl Client {
    /// Creates a client with empty caches. `owner` is the user at home.
    pub fn new(owner: Owner, ids: Option<IdMap>, has_content_cache: bool, now: Instant) -> Self {
        Self {
            now,
            owner,
            owners: Owners::new(ids),
            rights_differ: false,
            maps_direct_files: false,
            can_revalidate: false,
            disabled: Shortcuts::NONE,
            hits: [const { AtomicU64::new(0) }; Shortcut::ALL.len()],
            table: Table::default(),
            gate: Gate::default(),
            caches: Caches::default(),
            contents: has_content_cache.then(Contents::default),
            write_behind: WriteBehind::default(),
            outage: outage::Outage::default(),
            read_ahead: ReadAhead::default(),
            free_space: FreeSpace::default(),
            spares: SpareInodes::default(),
            clock: HomeClock::default(),
            view: 0,
            dates: Dates::default(),
            unconfirmed_since: now,
            stale_at: None,
            opens_max: 0,
            has_rejection: false,
            locks: Locks::default(),
            lock_leases: LockLeases::default(),
            snapshots: PageSnapshots::default(),
            wal_headers: wal_headers::WalHeaders::default(),
            readers: HashSet::default(),
            written_elsewhere: BTreeSet::new(),
            watchers: HashMap::default(),
            mount_entries: HashMap::default(),
            has_mounted: false,
            lost_names: HashMap::default(),
            outbox: VecDeque::new(),
            events: Vec::new(),
        }
    }

    pub fn set_time(&mut self, now: Instant) {
        self.now = self.now.max(now);
    }

    /// Records the capabilities that were negotiated in `FUSE_INIT`. `expires` is true if the kernel can mark a
    /// directory entry as stale without removing it.
    pub fn set_kernel(&mut self, flags: u64, expires: bool) {
        self.maps_direct_files = flags & init_flag::DIRECT_IO_ALLOW_MMAP != 0;
        if expires {
            self.caches.kernel_cache.set_expires();
        }
    }

    /// Records whether the helper that refreshes the kernel's attributes is available.
    pub fn set_can_revalidate(&mut self, can_revalidate: bool) {
        self.can_revalidate = can_revalidate;
    }

    /// Records that a matching uid does not prove any more that a guest may use cached replies.
    pub fn set_rights_differ(&mut self) {
        self.rights_differ = true;
    }

    /// Switches shortcuts off. Call before the first guest starts.
    pub fn disable(&mut self, shortcuts: Shortcuts) {
        self.disabled = shortcuts;
        self.caches.ignores_own_changes = shortcuts.contains(Shortcut::OwnChanges);
    }

    pub fn uses(&self, shortcut: Shortcut) -> bool {
        !self.disabled.contains(shortcut)
    }

    /// Counts a request that `shortcut` has answered.
    pub fn count(&self, shortcut: Shortcut) {
        self.hits[shortcut as usize].fetch_add(1, Ordering::Relaxed);
    }

    /// Returns the counts, in the order of [`Shortcut::ALL`].
    pub fn hits(&self) -> Vec<u64> {
        self.hits
            .iter()
            .map(|hits| hits.load(Ordering::Relaxed))
            .collect()
    }

    /// Returns any frame from home that has just arrived, unless it must wait for an invalidation or needs nothing more. A frame that
    /// `is_paging` a mapped descriptor never waits, because the invalidation may need it.
    ///
    /// # Errors
    /// Fails if too many frames wait, or if an invalidation is malformed.
    pub fn admit(&mut self, frame: Frame, is_paging: bool) -> Result<Option<Frame>, WireError> {
        // An invalidation may wait for a guest, whose request waits for another node, which waits for this recall.
        if frame.kind == Kind::Invalidate {
            for recall in invalidation::decode(&frame.payload)?.recalls {
                match recall {
                    Delegation::Files => self.return_files(),
                    Delegation::Locks(inode) => self.recall_lease(inode),
                    // A reply may overtake this frame.
                    Delegation::Reading(reading) => self.dates.observe(reading, self.now),
                    _ => {}
                }
            }
        }

        self.read_ahead.invalidate();
        self.outdate_free_space(&frame);
        self.caches.begin_frame();
        if is_paging {
            return Ok(Some(frame));
        }

        // A thread that waits for a file lock holds no kernel lock, and may rely on what the previous holder did.
        let request = self.table.forwarded(frame.id & !FILE_ID);
        let waits_for_lock = request.is_some_and(|request| matches!(request.purpose, Purpose::Lock { .. }));
        let may_overtake = frame.kind == Kind::FileReply && !waits_for_lock;
        let admitted = self.gate.admit(frame, may_overtake)?;
        debug_assert!(
            admitted.is_none() || may_overtake || !self.is_invalidating(),
            "a frame passes an invalidation"
        );
        Ok(admitted)
    }

    /// Returns the next batch for the kernel, unless it is still applying one.
    pub fn poll_invalidations(&mut self) -> Option<Vec<Invalidation>> {
        self.gate.next_batch()
    }

    /// Records that the kernel has applied the last batch.
    pub fn handle_invalidated(&mut self) {
        self.gate.applied();
    }

    /// Returns whether the kernel has yet to apply an invalidation.
    pub fn is_invalidating(&self) -> bool {
        self.gate.is_invalidating()
    }

    /// Returns the next frame that has waited. If there is none and nothing [is invalidating](Self::is_invalidating),
    /// the guests that were [stopped](Treatment::Stop) may resume.
    pub fn poll_frame(&mut self) -> Option<Frame> {
        let frame = self.gate.next_frame()?;
        debug_assert!(!self.is_invalidating(), "a queued frame passes an invalidation");
        debug_assert!(self.gate.is_behind(), "a queued frame is taken for a current one");

        self.read_ahead.invalidate();
        self.caches.begin_frame();
        Some(frame)
    }

    /// Takes what the inputs so far have left to do.
    pub fn poll_events(&mut self) -> Vec<Event> {
        self.resume_reads();
        self.send_fetches();
        std::mem::take(&mut self.events)
    }

    /// Takes the FUSE requests for home, oldest first.
    pub fn poll_transmit(&mut self) -> VecDeque<Vec<u8>> {
        self.check_free_space();
        std::mem::take(&mut self.outbox)
    }

    pub fn has_transmit(&self) -> bool {
        !self.outbox.is_empty()
    }

    /// Fails a request that could not be sent, or that home will never answer.
    pub fn handle_unsent(&mut self, unique: u64) {
        let request = match self.table.remove(unique) {
            Some(Entry::Fetch(fetch, sent)) => return self.fetched(fetch, sent, None),
            Some(Entry::Open { handle, key }) => return self.opened_behind(handle, key, Err(Errno::EIO)),
            Some(Entry::Hashes(query)) => return self.hashed(query, None),
            request => request,
        };
        if request.is_some() && is_from_kernel(unique) {
            self.reply(error_reply(unique, Errno::EIO));
        }
    }

    /// Fails all requests, once the link is gone. This releases kernel locks that may block afield's own threads.
    pub fn handle_disconnect(&mut self) {
        for unique in self.table.ids() {
            self.handle_unsent(unique);
        }
    }

    /// Handles `FUSE_INTERRUPT`. Returns true if home must be asked to cancel the request `unique`.
    pub fn handle_interrupt(&mut self, unique: u64) -> bool {
        match self.table.get_mut(unique) {
            Some(Entry::Forwarded(request)) => match &mut request.purpose {
                Purpose::Lock { is_interrupted, .. } => !std::mem::replace(is_interrupted, true),
                _ => false,
            },
            _ => false,
        }
    }

    fn inode(&self, inode: u64) -> &Record {
        self.caches.inodes.get(inode)
    }

    /// Returns the attributes of `inode` if its size is accurate. Its times may not be.
    fn known(&self, inode: u64) -> Option<Attributes> {
        self.caches.inodes.attributes(inode, Validity::Size, self.now)
    }

    /// Like [`known`](Self::known), or else those of a held inode, whose size may be wrong too.
    fn known_or_held(&self, inode: u64) -> Option<Attributes> {
        let held = || Some(self.caches.recent(inode, self.now)?.attributes);
        self.known(inode).or_else(held)
    }

    /// Returns the attributes of `inode` if they are home's, and current.
    fn current(&self, inode: u64) -> Option<Attributes> {
        self.caches
            .inodes
            .attributes(inode, Validity::UntilRead, self.now)
    }

    fn apply(&mut self, inode: u64, event: InodeEvent<'_>) {
        self.caches.inodes.apply(inode, event);
    }

    /// Records the attributes that a change will leave, which the node has answered itself.
    fn assume(&mut self, inode: u64, attributes: &Attributes, validity: Validity) {
        self.apply(inode, InodeEvent::Assumed(attributes, validity, self.now));
    }

    fn reply(&mut self, bytes: Vec<u8>) {
        self.events.push(Event::Reply {
            bytes,
            treatment: Treatment::Plain,
        });
    }

    /// Returns whether the caller has the same privileges as home's file service, so that it gets the same replies.
    fn has_service_credentials(&self, header: &RequestHeader) -> bool {
        self.owner.0 != 0 || (header.uid, header.gid) == self.owner && !self.rights_differ
    }
}

fn is_reading(opcode: Opcode) -> bool {
    use Opcode::{Read, ReadDirectory, ReadDirectoryPlus, ReadLink};
    matches!(opcode, Read | ReadDirectory | ReadDirectoryPlus | ReadLink)
}

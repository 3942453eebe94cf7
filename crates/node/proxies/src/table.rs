//! The node's table of the sockets, pipes and files that are open at home, with their cached poll events,
//! polling processes and open counts.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, Hasher, RandomState};
use std::mem::offset_of;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_abi::fuse::Attributes;
use afield_fuse_device::HANDLE;
use afield_fuse_device::owners::Owner;
use afield_guests::descriptors::Descriptor;
use afield_guests::sys::signals;
use afield_link::wire::{HandleReply, INHERITED_EPOLL, Inherited, NODE_HANDLE, reply_flags, tty_signals};
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard, rank};

use crate::closing::DescriptorScanner;
use crate::editing::Editors;
use crate::keys::Keys;
use crate::mapped::MappedObjects;
use crate::offsets::Transfers;
use crate::streams::Streams;
use crate::terminals::Terminals;

/// The file status flags that apply only to the deputy's open file at home. The guest's descriptor refers to
/// a FUSE proxy file, which is opened without these flags.
const HOME_FLAGS: u32 = (libc::O_ASYNC | libc::O_DIRECT | libc::O_NOATIME | libc::O_SYNC | libc::O_NOFOLLOW)
    as u32
    | INHERITED_EPOLL;

/// What an object at home is, as far as the node treats it differently.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum ObjectKind {
    /// Has a file offset. Every other kind is a stream.
    #[default]
    File,
    /// A pipe, socket, device or event descriptor of none of the kinds below.
    Stream,
    /// Job control (`SIGTTIN`, `SIGTTOU`) applies to operations on it.
    Terminal,
    /// A netlink socket that one of this node's guests has created.
    Netlink,
    /// One end of a guest's socket pair that lives at home. Its `SO_PEERCRED` names a guest, even if another process holds the other end.
    Pair,
}

impl ObjectKind {
    pub(super) fn is_stream(self) -> bool {
        self != Self::File
    }
}

/// The node's state for an object that is open at home, such as a socket, pipe or inherited file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct ObjectState {
    pub(super) kind: ObjectKind,
    /// The status flags of the open file at home. Only the bits in [`HOME_FLAGS`] are recorded.
    flags: u32,
    /// No other machine can change the status flags: a guest has created the object, and it has not left this node.
    has_local_flags: bool,
    /// A guest has reopened this stream through `/proc`. Home has only the first open file, and so only its flags.
    pub(super) is_aliased: bool,
    /// The inode number at home, once a `stat` has shown it.
    pub(super) home_inode: Option<u64>,
    /// The block size of a regular file, once a `stat` has shown it.
    pub(super) block_size: Option<u32>,
    /// The file position in the node's kernel after the last operation that moved it.
    pub(super) offset: i64,
    /// A guest's `lseek` may escape interception, so a read or write that starts at another position needs a seek at home.
    misses_seeks: bool,
    /// The position in the node's kernel when home executed an `lseek`, until the next read or write. One that
    /// starts there needs no seek. It cannot replace `offset`: it is stale if another thread was writing.
    pub(super) superseded: Option<i64>,
    /// True if several FUSE files on the node represent this one open file at home. This happens when guests
    /// that share the file arrive on the node. Each FUSE file has its own offset, which may differ from
    /// home's.
    pub(super) several: bool,
    /// The file's size in bytes as last reported by home; unused for sockets and pipes. The node's kernel
    /// denies access to mapped pages beyond it.
    pub(super) size: u64,
    /// The pid of a process that has the file mapped. Its deputy performs the writeback.
    pub(super) mapper: Pid,
    /// Follows the output to a terminal.
    pub(super) scanner: super::escapes::Scanner,
    /// True once home has reported that this open file is not a terminal. That cannot change, so the node
    /// fails later terminal probes with `ENOTTY` itself.
    pub(super) no_terminal: bool,
    /// Number of open FUSE files in the sandbox that represent this socket, pipe or file at home.
    pub(super) opens: u32,
    /// The cached poll events (`POLL*`) of this file or socket; home reports new ones without being asked.
    /// `None` if the next poll must be sent to home.
    pub(super) ready: Option<u32>,
    /// The pid of the guest whose deputy polls this file or socket and reports new events to the node.
    pub(super) watcher: Pid,
    /// Sequence number of the latest poll result from the deputy that watches this file or socket. Older
    /// results are ignored.
    pub(super) sample_number: u32,
    /// The latest readiness notification from each deputy for this file or socket, as `(pid, sequence
    /// number)`. The node uses the numbers to detect a stale poll reply that a notification has overtaken.
    last_notifications: [(Pid, u32); NOTIFIERS_MAX],
    /// Whether a deputy has been dropped from that list, so that a reply from an unlisted one may be stale.
    has_more_notifiers: bool,
    /// The object is polled edge-triggered (`EPOLLET`), so home must report every arrival of data.
    pub(super) edge: bool,
    /// True if home keeps a duplicate descriptor for this file or socket. When one guest passes the file or
    /// socket to another, the receiver's deputy obtains it from that duplicate.
    pub(super) shared: bool,
    /// The pid of the guest that reopened this file to get a separate file offset. Zero if the file was not
    /// reopened.
    pub(super) opener: Pid,
    /// How many of `opens` are reopened files, which have their own handles but use this object's inode.
    pub(super) reopens: u32,
    /// Home has reported that the object's `fdinfo` has only the common fields.
    pub(super) lacks_details: bool,
}

/// Maximum number of deputies whose last readiness notification is remembered for one file or socket.
const NOTIFIERS_MAX: usize = 8;

impl ObjectState {
    /// Returns true if a read or write at `offset` needs no preceding seek at home. `offset` is the file
    /// position in the node's kernel.
    pub(super) fn is_at(&self, offset: i64) -> bool {
        !self.misses_seeks || self.several || self.offset == offset
    }

    fn record_notification(&mut self, pid: Pid, sample: ReadinessSample) {
        let place = self
            .last_notifications
            .iter()
            .position(|(process, _)| *process == pid);
        self.has_more_notifiers |=
            place.is_none() && self.last_notifications[NOTIFIERS_MAX - 1].0 != Pid::NONE;
        self.last_notifications[..=place.unwrap_or(NOTIFIERS_MAX - 1)].rotate_right(1);
        self.last_notifications[0] = (pid, sample.number);
    }

    /// Returns whether the poll result `sample` may be obsolete. It is if the deputy of `pid` has sent a
    /// readiness notification with the same or a later sequence number.
    fn was_notified_since(&self, pid: Pid, sample: ReadinessSample) -> bool {
        match self
            .last_notifications
            .iter()
            .find(|(process, _)| *process == pid)
        {
            Some(&(_, number)) => !sample.is_newer_than(number),
            // The watcher's notifications are in `sample_number` too.
            None => self.has_more_notifiers && self.watcher != pid,
        }
    }
}

/// The result of a deputy polling a file or socket at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReadinessSample {
    /// The ready events (`POLL*`).
    pub events: u32,
    /// The sequence number of this poll result. Each deputy counts separately, and the number wraps around.
    pub number: u32,
}

impl ReadinessSample {
    fn is_newer_than(self, number: u32) -> bool {
        (self.number.wrapping_sub(number) as i32) > 0
    }
}

/// Extracts the poll events and their sequence number from a deputy's reply, if it carries them.
pub fn readiness_of(reply: &HandleReply) -> Option<ReadinessSample> {
    (reply.notes.get() & reply_flags::READY != 0).then(|| ReadinessSample {
        events: reply.ready.get(),
        number: reply.poll_sequence.get(),
    })
}

/// The node's table of objects that are open at home, such as sockets, pipes and inherited files.
#[derive(Debug)]
pub struct Handles {
    /// The uid and gid reported for every socket, pipe and file in this table. Both must be mapped in the
    /// sandbox's user namespace.
    owner: Owner,
    handle_next: AtomicU64,
    known: Mutex<HashMap<u64, ObjectState>>,
    /// The handles of the files and sockets at home that a starting or arriving guest inherits. They must
    /// stay in `known` even while the guest has no descriptors for them yet.
    inherited: Mutex<Vec<u64>, rank::InheritedHandles>,
    /// The FUSE poll handles that await a wake-up, keyed by the handle of the polled file or socket.
    watchers: Mutex<HashMap<u64, Vec<u64>>>,
    /// The pids of the guests that have polled each file or socket, by handle. When the file or socket
    /// becomes ready, the node sends one wake-up per guest.
    pollers: Mutex<HashMap<u64, Vec<Pid>>>,
    /// The read-ahead buffers and write flow-control state of the sockets and pipes at home.
    pub(super) streams: Streams,
    pub(super) terminals: Terminals,
    pub(super) keys: Keys,
    pub(super) editors: Editors,
    pub(super) transfers: Transfers,
    /// The state of memory-mapped files that guests have received from processes at home.
    pub(super) mapped: MappedObjects,
    /// The thread that scans a guest's descriptor table on `close`. The deputy may close a file only if the
    /// guest has no other descriptor for it.
    pub(super) closings: DescriptorScanner,
}

impl Handles {
    /// Creates an empty table of the sockets, pipes and inherited files that are open at home.
    pub(crate) fn new(owner: Owner) -> Self {
        Self {
            owner,
            handle_next: AtomicU64::new(first_handle()),
            known: Mutex::default(),
            inherited: Mutex::default(),
            watchers: Mutex::default(),
            pollers: Mutex::default(),
            streams: Streams::default(),
            terminals: Terminals::default(),
            keys: Keys::default(),
            editors: Editors::default(),
            transfers: Transfers::default(),
            mapped: MappedObjects::default(),
            closings: DescriptorScanner::default(),
        }
    }

    /// Allocates `count` consecutive handles (ids for files and sockets open at home) and returns the first.
    pub fn allocate(&self, count: u64) -> u64 {
        self.handle_next.fetch_add(count, Ordering::Relaxed)
    }

    /// Returns the dummy attributes that the node's kernel sees for a file or socket open at home. Guests'
    /// `stat` results are corrected at system call exit.
    pub(super) fn placeholder_attributes(&self, inode: u64) -> Attributes {
        let known = self.get(inode & !HANDLE).filter(|_| inode & HANDLE != 0);
        Attributes {
            inode,
            size: known.map_or(0, |known| known.size.max(self.transfers.size_for(inode))),
            mode: libc::S_IFREG | 0o666,
            links: 1,
            block_size: 4096,
            uid: self.owner.0,
            gid: self.owner.1,
            ..Attributes::default()
        }
    }

    pub(super) fn known(&self) -> MutexGuard<'_, HashMap<u64, ObjectState>> {
        self.known.lock()
    }

    /// Registers a file, pipe or socket that is open at home under the ID `handle`. `offset` is the position of a
    /// file.
    pub fn add(&self, handle: u64, kind: ObjectKind, offset: i64) {
        let known = ObjectState {
            kind,
            offset,
            ..ObjectState::default()
        };
        let heirs = self
            .inherited
            .lock()
            .iter()
            .filter(|other| **other == handle)
            .count();
        {
            let mut all = self.known();
            // A new guest may share the object with a guest that is already here, or is starting.
            if let Some(known) = all.get_mut(&handle)
                && (known.opens > 0 || heirs > 1)
            {
                known.several = true;
                if (known.kind, kind) == (ObjectKind::Stream, ObjectKind::Terminal) {
                    known.kind = kind;
                }
                return;
            }
            all.insert(handle, known);
        }

        // Home also grants write credit for files that a job has inherited.
        if kind.is_stream() || handle & NODE_HANDLE == 0 {
            self.streams.opened(handle);
        }
    }

    /// Registers `file` if it is open at home. The inverse of [`Self::export`].
    pub fn import(&self, file: &Inherited) {
        let Inherited::Handle {
            handle,
            flags,
            stream,
            offset,
            size,
            terminal,
            device,
        } = *file
        else {
            return;
        };

        let kind = match (stream, terminal) {
            (false, _) => ObjectKind::File,
            (true, false) => ObjectKind::Stream,
            (true, true) => ObjectKind::Terminal,
        };
        self.add(handle, kind, offset);
        self.set_size(handle, size);
        self.set_flags(handle, flags, !0);
        if !terminal && !device {
            self.mark_no_terminal(handle);
        }
    }

    pub fn is_epoll(&self, handle: u64) -> bool {
        self.get(handle)
            .is_some_and(|known| known.flags & INHERITED_EPOLL != 0)
    }

    /// Returns what `handle` refers to, if it is known.
    pub fn kind(&self, handle: u64) -> Option<ObjectKind> {
        Some(self.get(handle)?.kind)
    }

    /// Records a more specific kind for the stream `handle`.
    pub fn set_kind(&self, handle: u64, kind: ObjectKind) {
        debug_assert!(kind.is_stream(), "only streams have several kinds");
        self.change(handle, |known| known.kind = kind);
    }

    /// Returns whether a guest has `handle` open, or is about to.
    pub fn is_known(&self, handle: u64) -> bool {
        self.get(handle).is_some()
    }

    /// Returns whether open files with other handles use the inode of `handle`.
    pub fn is_reopened(&self, handle: u64) -> bool {
        self.get(handle).is_some_and(|known| known.reopens > 0)
    }

    /// Describes a migrating guest's descriptor for a file or socket at home. The destination node recreates
    /// the descriptor from the returned flags, offset, size and type.
    pub fn export(&self, handle: u64, file: &Descriptor) -> Option<Inherited> {
        let known = self.get(handle)?;
        self.streams.export(handle);
        Some(Inherited::Handle {
            handle,
            flags: self.status_flags(handle, file),
            stream: known.kind.is_stream(),
            offset: file.offset,
            size: known.size,
            terminal: known.kind == ObjectKind::Terminal,
            device: !known.no_terminal,
        })
    }

    /// Records that guest `pid` maps the open file `handle` at home, so that its deputy can read and write the pages.
    pub fn set_mapper(&self, handle: u64, pid: Pid) {
        self.change(handle, |known| known.mapper = pid);
    }

    /// Updates the node's record of the status flags of the open file `handle` at home. `mask` selects the
    /// bits to take from `flags`. Only flags in `HOME_FLAGS`, such as `O_ASYNC`, are recorded.
    pub fn set_flags(&self, handle: u64, flags: u32, mask: u32) {
        self.change(handle, |known| {
            known.flags = known.flags & !mask | flags & mask & HOME_FLAGS
        });
    }

    /// Returns the flags that `file`, a proxy for `handle`, has natively. The proxy lacks some, and gets `O_DIRECT` for a
    /// `splice`.
    pub fn status_flags(&self, handle: u64, file: &Descriptor) -> u32 {
        file.flags as u32 & !(libc::O_DIRECT as u32) | self.get(handle).map_or(0, |known| known.flags)
    }

    /// Records whether only this node's guests have `handle` open.
    pub fn set_local_flags(&self, handle: u64, are_local: bool) {
        self.change(handle, |known| known.has_local_flags = are_local);
    }

    /// Returns whether [`status_flags`](Self::status_flags) can answer `F_GETFL`.
    pub fn knows_flags(&self, handle: u64) -> bool {
        self.get(handle)
            .is_some_and(|known| known.has_local_flags || known.is_aliased)
    }

    /// Returns the inode number that a regular file has at home, if it is known.
    pub fn home_inode(&self, handle: u64) -> Option<u64> {
        self.get(handle)?.home_inode
    }

    /// Records the inode number and size in `status`, a `struct stat` from home, and returns the size.
    pub fn record_status(&self, handle: u64, status: &[u8]) -> Option<u64> {
        let field = |offset: usize| Some(u64::from_ne_bytes(*status.get(offset..)?.first_chunk()?));
        let size = field(offset_of!(libc::stat, st_size))?;
        let is_regular = field(offset_of!(libc::stat, st_mode))? as u32 & libc::S_IFMT == libc::S_IFREG;
        self.change(handle, |known| {
            known.home_inode = field(offset_of!(libc::stat, st_ino));
            known.block_size = field(offset_of!(libc::stat, st_blksize))
                .filter(|_| is_regular)
                .map(|size| size as u32);
        });
        self.set_size(handle, size);
        Some(size)
    }

    /// Records that a guest may seek in any of the files that are now open, without being intercepted.
    pub fn expect_missed_seeks(&self) {
        self.known()
            .values_mut()
            .for_each(|known| known.misses_seeks = true);
    }

    /// Updates the node's cached size of the open file `handle` at home. Does nothing for a socket or pipe.
    pub fn set_size(&self, handle: u64, size: u64) {
        self.change(handle, |known| {
            if !known.kind.is_stream() {
                known.size = size;
            }
        });
    }

    /// Records that the open file `handle` at home is not a terminal, which cannot change.
    pub(crate) fn mark_no_terminal(&self, handle: u64) {
        self.change(handle, |known| known.no_terminal = true);
    }

    /// Returns the [`tty_signals`] flags for an operation on a terminal: whether the thread blocks or ignores
    /// `SIGTTIN` and `SIGTTOU`.
    pub(crate) fn job_control_flags(&self, tid: Pid, handle: u64) -> u32 {
        if !self
            .get(handle)
            .is_some_and(|known| known.kind == ObjectKind::Terminal)
        {
            return 0;
        }
        let Ok(state) = signals::State::of(tid) else {
            return 0;
        };
        let deaf_to = state.blocked | state.ignored;
        let mut flags = 0;
        for (signal, flag) in [
            (libc::SIGTTIN, tty_signals::SIGTTIN_MASKED),
            (libc::SIGTTOU, tty_signals::SIGTTOU_MASKED),
        ] {
            if deaf_to & signals::bit(signal) != 0 {
                flags |= flag;
            }
        }
        flags
    }

    pub(super) fn get(&self, handle: u64) -> Option<ObjectState> {
        self.known().get(&handle).copied()
    }

    pub(super) fn change<T>(&self, handle: u64, change: impl FnOnce(&mut ObjectState) -> T) -> Option<T> {
        self.known().get_mut(&handle).map(change)
    }

    /// Drops the node's state for a socket, pipe or file at home, including its read-ahead data and the list
    /// of processes that poll it.
    pub fn forget(&self, handle: u64) {
        self.known().remove(&handle);
        self.streams.closed(handle);
        self.terminals.forget(handle);
        self.keys.forget(handle);
        self.editors.forget(handle);
        self.transfers.forget(handle);
        self.take_watchers(handle);
        self.pollers.lock().remove(&handle);
    }

    /// Records that a new guest will inherit these files and sockets at home. The node keeps their state although
    /// the guest has no descriptors for them yet.
    pub fn begin_inheriting(&self, handles: &HashSet<u64>) {
        self.inherited.lock().extend(handles);
    }

    /// Undoes [`begin_inheriting`](Self::begin_inheriting), and forgets the handles that no guest has open.
    pub fn end_inheriting(&self, handles: &HashSet<u64>) {
        for &handle in handles {
            let mut inherited = self.inherited.lock();
            let index = inherited.iter().position(|other| *other == handle);
            debug_assert!(index.is_some(), "no guest was about to inherit object {handle}");
            if let Some(index) = index {
                inherited.swap_remove(index);
            }
            drop(inherited);
            self.forget_if_unused(handle);
        }
    }

    /// Drops the node's state for an unused socket, pipe or file at home. Does nothing if a guest has
    /// `handle` open or is about to inherit it.
    pub(super) fn forget_if_unused(&self, handle: u64) {
        let inherited = self.inherited.lock();
        if !inherited.contains(&handle) && self.get(handle).is_some_and(|known| known.opens == 0) {
            self.forget(handle);
        }
    }

    /// Returns true if `handle` identifies an open file at home that has a file offset, unlike a socket or
    /// pipe.
    pub fn is_seekable(&self, handle: u64) -> bool {
        self.get(handle).is_some_and(|known| !known.kind.is_stream())
    }

    /// Returns the handles of all files that [are seekable](Self::is_seekable).
    pub fn seekable(&self) -> std::collections::HashSet<u64> {
        let objects = self.known();
        objects
            .iter()
            .filter_map(|(handle, known)| (!known.kind.is_stream()).then_some(*handle))
            .collect()
    }

    /// Records the file position that the node's kernel now has for `handle`, a file that is open at home.
    pub(super) fn set_offset(&self, handle: u64, offset: i64) {
        self.change(handle, |known| (known.offset, known.superseded) = (offset, None));
    }

    /// Records that home executes an `lseek` on `handle`, while the position in the node's kernel stays `offset`.
    pub fn supersede_offset(&self, handle: u64, offset: i64) {
        self.change(handle, |known| known.superseded = Some(offset));
    }

    pub(super) fn advance(&self, handle: u64, count: i64) {
        self.change(handle, |known| {
            known.offset += count;
            known.superseded = None;
        });
    }

    /// Updates the cached poll events of a file or socket from a deputy's reply. A `sample` of `None`
    /// invalidates them.
    pub fn update_readiness(&self, handle: u64, pid: Pid, sample: Option<ReadinessSample>) {
        if let Some(sample) = sample {
            self.streams.record_readiness(handle, sample.events);
        }
        self.change(handle, |known| match sample {
            // A newer sample has already arrived.
            Some(sample) if known.watcher == pid && !sample.is_newer_than(known.sample_number) => {}
            // The sample is stale and another deputy is the watcher, so home must be polled.
            Some(sample) if known.was_notified_since(pid, sample) => known.ready = None,
            Some(sample) => {
                known.ready = Some(sample.events);
                known.sample_number = sample.number;
                known.watcher = pid;
            }
            None => known.ready = None,
        });
    }

    /// Updates the cached poll events of a file or socket at home from an unsolicited report by the deputy of
    /// guest `pid`.
    pub(crate) fn notify_ready(&self, handle: u64, pid: Pid, sample: ReadinessSample) {
        self.streams.record_readiness(handle, sample.events);
        self.change(handle, |known| {
            known.record_notification(pid, sample);
            if known.watcher != pid {
                known.ready = None;
                return;
            }
            if !sample.is_newer_than(known.sample_number) {
                return;
            }
            known.sample_number = sample.number;
            // Home sends no further notifications for a broken connection.
            let broken = sample.events & (libc::POLLHUP | libc::POLLERR) as u32 != 0;
            known.ready = known.ready.filter(|_| !broken).map(|_| sample.events);
        });
    }

    /// Records that a guest polls the file or socket `handle` with `EPOLLET`, so that home reports every
    /// arrival of data rather than only changes of readiness.
    pub fn want_edges(&self, handle: u64) {
        self.change(handle, |known| {
            if !std::mem::replace(&mut known.edge, true) {
                known.ready = None;
            }
        });
    }

    /// Records that home keeps a duplicate descriptor for a file or socket. When one guest passes the file or
    /// socket to another, the receiver's deputy obtains it from that duplicate.
    pub fn set_shared(&self, handle: u64) {
        self.change(handle, |known| known.shared = true);
    }

    /// Removes and returns the kernel's FUSE poll handles that await a wake-up for the file or socket
    /// `handle`. The kernel registers each again with its next poll.
    pub(crate) fn take_watchers(&self, handle: u64) -> Vec<u64> {
        let mut watchers = self.watchers.lock();
        watchers.remove(&handle).unwrap_or_default()
    }

    /// Returns the number of processes that poll the file or socket `handle`, which is open at home.
    ///
    /// The node sends one wake-up per process, because each wake-up reaches only one `EPOLLEXCLUSIVE` waiter.
    /// That waiter may find that another process has already consumed its event.
    pub(crate) fn poller_count(&self, handle: u64) -> usize {
        let pollers = self.pollers.lock();
        pollers.get(&handle).map_or(1, Vec::len)
    }

    /// Removes a process that has ended from the pollers, and returns the handles that it has polled.
    pub(crate) fn remove_poller(&self, pid: Pid) -> Vec<u64> {
        let mut pollers = self.pollers.lock();
        let mut polled = Vec::new();
        pollers.retain(|&handle, list| {
            polled.extend(list.extract_if(.., |other| *other == pid).map(|_| handle));
            !list.is_empty()
        });
        polled
    }

    pub(super) fn note_poller(&self, handle: u64, pid: Pid) {
        let mut pollers = self.pollers.lock();
        let list = pollers.entry(handle).or_default();
        if !list.contains(&pid) {
            list.push(pid);
        }
    }

    pub(super) fn watch(&self, handle: u64, kernel_handle: u64) {
        let mut watchers = self.watchers.lock();
        let list = watchers.entry(handle).or_default();
        if !list.contains(&kernel_handle) {
            list.push(kernel_handle);
        }
    }
}

/// Picks a random starting value for the node's handles, which identify files and sockets that are open at
/// home. A migrated guest keeps its handles, so they would collide if all nodes started at the same value.
fn first_handle() -> u64 {
    const RANGE_BITS: u32 = 26;
    let random = RandomState::new().build_hasher().finish();
    NODE_HANDLE | (random >> (64 - RANGE_BITS)) << 32 | 1
}

/// Adds `POLLRDNORM` to `POLLIN` and `POLLWRNORM` to `POLLOUT`, as the kernel expects.
pub(super) fn poll_events(ready: u32) -> u32 {
    let mut events = ready;
    if ready & libc::POLLIN as u32 != 0 {
        events |= libc::POLLRDNORM as u32;
    }
    if ready & libc::POLLOUT as u32 != 0 {
        events |= libc::POLLWRNORM as u32;
    }
    events
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_pollers_loses_an_event() {
        let handles = Handles::new((0, 0));
        let sample = |events, number| ReadinessSample { events, number };
        handles.add(1, ObjectKind::Stream, 0);
        for pid in (1..=200).map(Pid::new) {
            handles.note_poller(1, pid);
            handles.notify_ready(1, pid, sample(1, 2));
        }
        for pid in (1..=50).map(Pid::new) {
            assert_eq!(handles.remove_poller(pid), [1]);
        }
        assert_eq!(handles.poller_count(1), 150);

        handles.update_readiness(1, Pid::new(60), Some(sample(0, 1)));
        assert_eq!(handles.get(1).unwrap().ready, None);
    }

    #[test]
    fn newest_readiness_sample_wins() {
        let handles = Handles::new((0, 0));
        let sample = |events, number| ReadinessSample { events, number };
        let ready = || handles.get(1).unwrap().ready;
        handles.add(1, ObjectKind::Stream, 0);
        handles.notify_ready(1, Pid::new(7), sample(1, u32::MAX - 1));
        assert_eq!(ready(), None);
        handles.update_readiness(1, Pid::new(7), Some(sample(4, u32::MAX)));
        // A stale notification arrives after a newer reply, then a stale reply after a newer notification.
        handles.update_readiness(1, Pid::new(7), Some(sample(4, 1)));
        handles.notify_ready(1, Pid::new(7), sample(5, 0));
        assert_eq!(ready(), Some(4));
        handles.notify_ready(1, Pid::new(7), sample(5, 3));
        handles.update_readiness(1, Pid::new(7), Some(sample(4, 2)));
        assert_eq!(ready(), Some(5));
        // Each deputy has its own sequence numbers.
        handles.notify_ready(1, Pid::new(8), sample(1, 9));
        assert_eq!(ready(), None);
        // An older "not ready" sample arrives after the notification, and must not make a poller block.
        handles.update_readiness(1, Pid::new(8), Some(sample(0, 8)));
        assert_eq!(ready(), None);
        handles.update_readiness(1, Pid::new(8), Some(sample(4, 10)));
        assert_eq!(ready(), Some(4));
        handles.notify_ready(1, Pid::new(7), sample(1, 4));
        handles.update_readiness(1, Pid::new(8), Some(sample(0, 9)));
        assert_eq!(ready(), None);
        handles.update_readiness(1, Pid::new(8), Some(sample(4, 11)));
        handles.notify_ready(1, Pid::new(8), sample(libc::POLLHUP as u32, 12));
        assert_eq!(ready(), None);
    }
}

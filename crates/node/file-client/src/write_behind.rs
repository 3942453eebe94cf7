//! Write-behind: lets a guest's file writes return before home has executed them.
//!
//! Home executes such a write before any later request from this node, so any process that learns of the
//! write sees its data. If the write fails, home reports the error before any later reply, and the inode's
//! open files become synchronous. Home then fails the writer's next write or `fsync`, or ends its job.
//!
//! Write-behind requires a lease, which home grants per open file. A lease lasts for `LEASE_DURATION`, and
//! writes can renew it. All leases expire when home reports low free space or a slow write.
//!
//! A write is *confirmed* once home replies to any later FUSE request. If too many writes are unconfirmed,
//! new writes wait for home. Writeback of mapped pages is exempt, because the kernel never has many such
//! writes pending.
//!
//! During an outage, a write for which the spool has capacity needs neither a current lease nor capacity in the window.
//! A `close` that already waits for home when the node notices the outage keeps waiting, since home may still have an error for it.
//!
//! During a lease, `close` does not wait for home. Without a lease, it waits until the file's writes are
//! confirmed. `fsync` always waits, as do writes with `O_SYNC`, `O_DSYNC`, `O_DIRECT` or their `RWF` forms.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    SetAttributesRequest, WRITE_BEHIND_ALLOWED, WRITE_LACKS_ROOM, WriteReply, WriteRequest, set_flag,
    write_flag,
};
use afield_fuse_device::tables::HashMap;
use afield_link::deferred::ASSIGNED;
use afield_linux::{Errno, Limit, Timer};
use zerocopy::FromBytes;

use crate::request::{Request, write_reply};

/// How long a write-behind lease from home lasts. During the lease, a guest's writes to the file may return
/// before home has executed them.
const LEASE_DURATION: Timer = Timer::new("write-leases", Duration::from_secs(2), Duration::from_millis(300));

/// The node asks to renew a write-behind lease when less than this time remains. During the lease, a guest's
/// writes to the file may return before home has executed them.
const LEASE_RENEW_THRESHOLD: Duration = Duration::from_millis(1500);

/// Maximum number of written bytes that home has not confirmed.
const WINDOW_BYTES: Limit = Limit::new(16 << 20, 64 << 10);

/// Maximum number of writes that home has not confirmed.
const WINDOW_WRITES: Limit = Limit::new(4096, 4);

/// The node asks home for this many acknowledgements per window.
const ACKS_PER_WINDOW: usize = 4;

/// Writes that start beyond this offset are synchronous, because they may exceed the file system's maximum
/// file size.
const END_MAX: u64 = 1 << 40;

/// The open flags with which a write always waits for home.
const SYNC_FLAGS: u32 = (libc::O_SYNC | libc::O_DSYNC | libc::O_DIRECT) as u32;

/// Whether a guest's file write returns as soon as it is sent to home, or waits for home's reply.
#[derive(Debug)]
pub enum WriteCompletion {
    /// Send this FUSE reply to the kernel now, so that the guest's write succeeds without waiting for home.
    Answer(Vec<u8>),
    /// Complete the write only when home has replied.
    Wait(SyncPoint),
}

/// The outcome at home of an asynchronous file write, which the node has already reported to the guest as
/// successful.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteResult {
    /// The write succeeded.
    Done,
    /// An asynchronous file write failed at home. The file contents cached on the node now differ from
    /// home's.
    Failed {
        /// The inode that was written.
        inode: u64,
    },
}

/// Whether a `close` must wait for home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CloseMode {
    /// The `close` waits for home's reply, which may be an error.
    Waits,
    /// The `close` returns at once, and its FUSE `FLUSH` is sent to home without waiting. Home's reply
    /// confirms that it has executed the earlier writes.
    Behind,
    /// The `close` returns immediately without contacting home.
    Settled,
}

/// Records how many asynchronous writes preceded a synchronous FUSE request, such as `FSYNC`. Home executes
/// those writes first, so its reply to the request also acknowledges them.
#[derive(Debug, Clone, Copy)]
pub struct SyncPoint {
    handle: u64,
    /// Whether the FUSE request asks home to renew the file's write-behind lease. The lease lets guests'
    /// writes return without waiting for home.
    asks: bool,
    /// Number of asynchronous file writes sent before this synchronous FUSE request. Home's reply confirms
    /// them all.
    through: u64,
}

/// The node's write-behind state. Write-behind lets a guest's file write return before home has executed it.
/// This struct tracks which open files may use write-behind, and which writes are still unacknowledged.
#[derive(Debug, Default)]
pub struct WriteBehind {
    /// The writable open files, by handle.
    files: HashMap<u64, File>,
    /// The inodes that have writable open files.
    inodes: HashMap<u64, Inode>,
    /// The writes that were reported to guests as complete but that home has not yet acknowledged, in the
    /// order sent.
    sent: VecDeque<UnconfirmedWrite>,
    /// The sequence numbers of unacknowledged asynchronous writes to home, by FUSE request ID.
    sequence_numbers: HashMap<u64, u64>,
    /// Total size in bytes of the asynchronous writes that home has not yet acknowledged.
    sent_bytes: usize,
    /// Number of asynchronous file writes that home has acknowledged. This is also the sequence number of the
    /// first write in `sent`.
    confirmed: u64,
    /// Number of open files that were created without waiting for home.
    deferred: usize,
    /// The asynchronous writes sent since the last acknowledgement request, as `(bytes, count)`. When either
    /// value reaches its threshold, the node asks home for another acknowledgement.
    since_ack_request: (usize, usize),
    /// Whether the current request may be spooled.
    pub is_spooling: bool,
}

#[derive(Debug)]
struct File {
    inode: u64,
    /// The expiry time of this open file's write-behind lease. Until then, a guest's writes may return before
    /// home has executed them. `None` if write-behind is disabled for the file.
    lease_until: Option<Instant>,
    /// Whether the node is waiting for home to renew this file's write-behind lease.
    is_renewing: bool,
    /// Whether home has last refused to renew the lease because writes may fail.
    lacks_room: bool,
    /// The file is opened read-write, which allows shared writable mappings.
    is_mappable: bool,
}

#[derive(Debug, Default)]
struct Inode {
    /// Number of writable open files for the inode.
    files: usize,
    /// Number of the inode's open files that allow shared writable mappings.
    mappable: usize,
    /// The sequence number of this inode's latest asynchronous write, plus one. Writes to all files share one
    /// sequence. Once home has acknowledged this many writes, the inode has none outstanding.
    last: u64,
}

#[derive(Debug)]
struct UnconfirmedWrite {
    unique: u64,
    inode: u64,
    handle: u64,
    bytes: usize,
}

impl WriteBehind {
    /// Records that home has executed all asynchronous writes with sequence numbers below `through`, and
    /// stops tracking them.
    fn confirm(&mut self, through: u64) {
        while self.confirmed < through
            && let Some(sent) = self.sent.pop_front()
        {
            self.sequence_numbers.remove(&sent.unique);
            self.sent_bytes -= sent.bytes;
            self.confirmed += 1;
        }
    }

    /// Returns the total number of asynchronous writes sent so far.
    fn count(&self) -> u64 {
        self.confirmed + self.sent.len() as u64
    }

    /// Makes the open files of `inode` synchronous, after a write to it has failed.
    pub fn fail(&mut self, inode: u64) {
        for file in self.files.values_mut().filter(|file| file.inode == inode) {
            // Writes through this file are synchronous from now on.
            file.lease_until = None;
        }
    }

    fn send(&mut self, sent: UnconfirmedWrite) {
        let place = self.count();
        self.sequence_numbers.insert(sent.unique, place);
        self.sent_bytes += sent.bytes;
        if let Some(inode) = self.inodes.get_mut(&sent.inode) {
            inode.last = place + 1;
        }
        self.sent.push_back(sent);
    }

    fn is_full(&self, bytes: usize) -> bool {
        self.sent_bytes + bytes > WINDOW_BYTES.get() || self.sent.len() >= WINDOW_WRITES.get()
    }

    fn answered(&mut self, handle: u64, verdict: u32, now: Instant) {
        let is_ample = verdict & WRITE_BEHIND_ALLOWED != 0;
        if let Some(file) = self.files.get_mut(&handle) {
            file.is_renewing = false;
            file.lacks_room = !is_ample && (file.lacks_room || verdict & WRITE_LACKS_ROOM != 0);
            if is_ample {
                file.lease_until = file.lease_until.and(Some(now + LEASE_DURATION.get()));
            }
        }
        if !is_ample {
            for file in self.files.values_mut() {
                file.lease_until = file.lease_until.and(Some(now));
            }
        }
    }

    /// Registers a file that a guest has opened for writing.
    ///
    /// `may` is true if home permits write-behind: for a limited time, writes can return before home has
    /// executed them. `is_mappable` is true if the file is open read-write, which allows shared writable
    /// mappings.
    pub fn opened(&mut self, handle: u64, inode: u64, may: bool, is_mappable: bool, now: Instant) {
        let entry = self.inodes.entry(inode).or_default();
        entry.files += 1;
        entry.mappable += usize::from(is_mappable);
        let lease = may.then(|| now + LEASE_DURATION.get());
        let file = File {
            inode,
            lease_until: lease,
            is_renewing: false,
            lacks_room: false,
            is_mappable,
        };
        let is_new = self.files.insert(handle, file).is_none();
        self.deferred += usize::from(is_new && handle & ASSIGNED != 0);
    }

    /// Unregisters an open file that has been released.
    pub fn released(&mut self, handle: u64) {
        let Some(file) = self.files.remove(&handle) else {
            return;
        };
        self.deferred -= usize::from(handle & ASSIGNED != 0);
        if let Some(inode) = self.inodes.get_mut(&file.inode) {
            inode.files -= 1;
            inode.mappable -= usize::from(file.is_mappable);
            if inode.files == 0 {
                self.inodes.remove(&file.inode);
            }
        }
    }

    /// Returns the inodes that guests have open for writing.
    pub fn inodes(&self) -> impl Iterator<Item = u64> {
        self.inodes.keys().copied()
    }

    /// Returns the number of open files that were created without waiting for home.
    pub fn deferred_count(&self) -> usize {
        self.deferred
    }

    /// Returns whether home has confirmed all writes through the open files of `inode`.
    pub fn is_confirmed(&self, inode: u64) -> bool {
        self.inodes
            .get(&inode)
            .is_none_or(|inode| inode.last <= self.confirmed)
    }

    /// Returns the inodes that guests have open read-write. Guests can modify these inodes through shared
    /// mappings.
    pub fn mappable_inodes(&self) -> Vec<u64> {
        let inodes = self.inodes.iter().filter(|(_, inode)| inode.mappable > 0);
        inodes.map(|(inode, _)| *inode).collect()
    }

    /// Returns whether a guest has `inode` open for writing.
    pub fn is_open(&self, inode: u64) -> bool {
        self.inodes.contains_key(&inode)
    }

    /// Returns whether a guest has `inode` open read-write. If so, the guest can modify the file through
    /// a shared mapping.
    pub fn is_mappable(&self, inode: u64) -> bool {
        self.inodes.get(&inode).is_some_and(|inode| inode.mappable > 0)
    }

    /// Returns whether `handle` is a writable open file of `inode`.
    pub fn knows(&self, handle: u64, inode: u64) -> bool {
        self.files.get(&handle).is_some_and(|file| file.inode == inode)
    }

    /// Returns whether a write is so unlikely to fail that it may be spooled during an outage.
    pub fn can_spool(&self, inode: u64, write: &WriteRequest) -> bool {
        let is_safe = |file: &File| file.inode == inode && file.lease_until.is_some() && !file.lacks_room;
        write.flags & SYNC_FLAGS == 0
            && write.offset <= END_MAX
            && self.files.get(&write.handle).is_some_and(is_safe)
    }

    /// Decides whether a guest's file write returns at once or waits for home. Sets the flags of the FUSE
    /// `request` to match. Returns `None` if the file handle is not registered.
    pub fn write(
        &mut self,
        request: &mut Request<'_>,
        now: Instant,
    ) -> Result<Option<WriteCompletion>, Errno> {
        let record: WriteRequest = request.record()?;
        let unique = request.header.unique;
        let bytes = record.size as usize;

        let of_cache = record.write_flags & write_flag::CACHE != 0;
        let is_full = self.is_full(bytes);
        let spools = self.is_spooling && self.can_spool(request.header.inode, &record);
        let is_due = self.since_ack_request.0 >= WINDOW_BYTES.get() / ACKS_PER_WINDOW
            || self.since_ack_request.1 >= WINDOW_WRITES.get() / ACKS_PER_WINDOW;
        let Some(file) = self.files.get_mut(&record.handle) else {
            return Ok(None);
        };

        let inode = file.inode;
        let may = file.lease_until.is_some_and(|until| now < until) && record.flags & SYNC_FLAGS == 0;
        // Writeback of mapped pages is asynchronous even if the window is full: no caller waits for it, and
        // later operations rely on it being executed in order.
        let is_behind = inode == request.header.inode
            && (of_cache || spools || may && !is_full && record.offset <= END_MAX);

        let is_waning = file
            .lease_until
            .is_some_and(|until| until < now + LEASE_RENEW_THRESHOLD)
            && !file.is_renewing;
        let mut flags = if is_behind { write_flag::BEHIND } else { 0 };
        if is_waning || is_behind && is_due && file.lease_until.is_some() {
            flags |= write_flag::WANTS_REPLY;
            file.is_renewing = true;
            self.since_ack_request = (0, 0);
        } else if is_behind {
            self.since_ack_request.0 += bytes;
            self.since_ack_request.1 += 1;
        }
        if let Some(record) = request.edit::<WriteRequest>() {
            record.write_flags |= flags;
        }

        if !is_behind {
            return Ok(Some(WriteCompletion::Wait(SyncPoint {
                handle: record.handle,
                asks: flags & write_flag::WANTS_REPLY != 0,
                through: self.count(),
            })));
        }

        self.send(UnconfirmedWrite {
            unique,
            inode,
            handle: record.handle,
            bytes,
        });
        Ok(Some(WriteCompletion::Answer(write_reply(unique, record.size))))
    }

    /// Tries to make a FUSE `SETATTR` asynchronous. Returns true if the guest can be answered without waiting
    /// for home. This requires that home currently permits write-behind for the file.
    ///
    /// Call this only for an attribute change that is certain to succeed.
    pub fn set(&mut self, request: &mut Request<'_>, now: Instant) -> bool {
        let inode = request.header.inode;
        if !self.inodes.contains_key(&inode) || self.is_full(0) {
            return false;
        }
        let mut files = self.files.iter().filter(|(_, file)| file.inode == inode);
        let Some((&handle, _)) = files.find(|(_, file)| file.lease_until.is_some_and(|until| now < until))
        else {
            return false;
        };

        let Some(record) = request.edit::<SetAttributesRequest>() else {
            return false;
        };
        record.valid |= set_flag::BEHIND;
        self.send(UnconfirmedWrite {
            unique: request.header.unique,
            inode,
            handle,
            bytes: 0,
        });
        true
    }

    /// Returns a record of how many asynchronous writes have been sent to home. Call this just before sending
    /// a FUSE `FLUSH` or `FSYNC` for `handle`. Home's reply to that request then acknowledges all of those
    /// writes.
    pub fn sync_point(&self, handle: u64) -> SyncPoint {
        SyncPoint {
            handle,
            asks: false,
            through: self.count(),
        }
    }

    /// Decides whether a guest's `close` must wait for home, so that it can report an error.
    ///
    /// The `close` waits in these cases:
    ///
    /// - An earlier write has failed.
    /// - Home has not permitted asynchronous writes to the file. Home permits them only on file systems where
    ///   `close` itself reports no errors.
    /// - That permission has expired, and home has not yet acknowledged all writes to the file.
    pub fn closing(&self, handle: u64, now: Instant) -> CloseMode {
        let Some(file) = self.files.get(&handle) else {
            return CloseMode::Waits;
        };
        let (Some(until), Some(inode)) = (file.lease_until, self.inodes.get(&file.inode)) else {
            return CloseMode::Waits;
        };
        match inode.last <= self.confirmed {
            true => CloseMode::Settled,
            false if now < until || self.is_spooling && !file.lacks_room => CloseMode::Behind,
            false => CloseMode::Waits,
        }
    }

    /// Returns whether the open file `handle` has a write-behind lease, even an expired one. Such a lease
    /// lets writes return without waiting for home.
    ///
    /// If this returns true, the caller may assume that home's file system does no work on `close`. Home
    /// grants leases only on such file systems.
    pub fn has_lease(&self, handle: u64) -> bool {
        let file = self.files.get(&handle);
        file.is_some_and(|file| file.lease_until.is_some())
    }

    /// Handles home's reply to a FUSE `FLUSH` or `FSYNC`, which confirms all earlier writes.
    pub fn confirmed(&mut self, settling: SyncPoint) {
        self.confirm(settling.through);
    }

    /// Handles home's reply to a synchronous FUSE write. Clears afield's `WRITE_BEHIND_ALLOWED` flag in the
    /// reply's `body`, so that the kernel does not see the flag.
    pub fn waited(&mut self, settling: SyncPoint, error: i32, body: &mut [u8], now: Instant) {
        self.confirm(settling.through);
        let mut verdict = 0;
        if error == 0
            && let Ok((reply, _)) = WriteReply::mut_from_prefix(body)
        {
            verdict = std::mem::take(&mut reply.padding);
        }
        if settling.asks {
            self.answered(settling.handle, verdict, now);
        }
    }

    /// Processes home's reply to the asynchronous write with FUSE request ID `unique`. Returns `None` if no
    /// outstanding asynchronous write has that ID.
    pub fn replied(&mut self, unique: u64, error: i32, body: &[u8], now: Instant) -> Option<WriteResult> {
        let &place = self.sequence_numbers.get(&unique)?;
        self.confirm(place);
        let &UnconfirmedWrite { inode, handle, .. } = self.sent.front()?;
        self.confirm(place + 1);
        if error != 0 {
            self.fail(inode);
            self.answered(handle, 0, now);
            Some(WriteResult::Failed { inode })
        } else {
            let reply = WriteReply::read_from_prefix(body).map_or(0, |(reply, _)| reply.padding);
            self.answered(handle, reply, now);
            Some(WriteResult::Done)
        }
    }
}

#[cfg(test)]
mod tests {
    use afield_abi::fuse::Opcode;

    use afield_abi::fuse::RequestHeader;
    use zerocopy::IntoBytes;

    use super::*;

    const INODE: u64 = 7;

    struct Fixture {
        write_behind: WriteBehind,
        now: Instant,
        next: u64,
    }

    /// Whether a simulated guest write returns at once or waits for home.
    #[derive(Debug, PartialEq)]
    enum Written {
        Accepted { unique: u64, asks: bool },
        Waits { asks: bool },
    }

    impl Fixture {
        fn new() -> Self {
            Self {
                write_behind: WriteBehind::default(),
                now: Instant::now(),
                next: 1,
            }
        }

        fn open(&mut self, handle: u64, may: bool) {
            self.write_behind.opened(handle, INODE, may, true, self.now);
        }

        fn write(&mut self, handle: u64, size: u32, flags: i32) -> (Written, Option<SyncPoint>) {
            let record = WriteRequest {
                handle,
                size,
                flags: flags as u32,
                ..WriteRequest::default()
            };
            let header = RequestHeader {
                inode: INODE,
                unique: self.next,
                ..RequestHeader::default()
            };
            self.next += 1;
            let mut bytes = [header.as_bytes(), record.as_bytes()].concat();
            let mut request = Request {
                opcode: Opcode::Write,
                header,
                bytes: &mut bytes,
            };
            let course = self.write_behind.write(&mut request, self.now).unwrap().unwrap();
            let flags = request.record::<WriteRequest>().unwrap().write_flags;
            let asks = flags & write_flag::WANTS_REPLY != 0;
            let is_behind = flags & write_flag::BEHIND != 0;
            match course {
                WriteCompletion::Answer(_) => {
                    assert!(is_behind);
                    let unique = header.unique;
                    (Written::Accepted { unique, asks }, None)
                }
                WriteCompletion::Wait(settling) => {
                    assert!(!is_behind);
                    (Written::Waits { asks }, Some(settling))
                }
            }
        }

        fn is_behind(&mut self, handle: u64, size: u32) -> Option<u64> {
            match self.write(handle, size, 0).0 {
                Written::Accepted { unique, .. } => Some(unique),
                _ => None,
            }
        }

        fn fails(&mut self, unique: u64, errno: Errno) {
            let word = self.write_behind.replied(unique, -errno.as_raw(), &[], self.now);
            assert_eq!(word, Some(WriteResult::Failed { inode: INODE }));
        }

        fn closing(&self, handle: u64) -> CloseMode {
            self.write_behind.closing(handle, self.now)
        }
    }

    #[test]
    fn requires_a_lease_and_no_sync_flag() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        fixture.open(2, false);
        assert!(fixture.is_behind(1, 10).is_some());
        assert_eq!(fixture.is_behind(2, 10), None);
        for flag in [libc::O_SYNC, libc::O_DSYNC, libc::O_DIRECT] {
            assert_eq!(fixture.write(1, 10, flag).0, Written::Waits { asks: false });
        }
    }

    #[test]
    fn lease_expires_and_is_renewed() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        fixture.now += LEASE_DURATION.get() / 2;
        let (first, _) = fixture.write(1, 10, 0);
        let Written::Accepted { unique, asks: true } = first else {
            panic!("{first:?}")
        };
        assert_eq!(
            fixture.write(1, 10, 0).0,
            Written::Accepted {
                unique: unique + 1,
                asks: false
            }
        );
        let ample = WriteReply {
            size: 10,
            padding: WRITE_BEHIND_ALLOWED,
        };
        let word = fixture
            .write_behind
            .replied(unique, 0, ample.as_bytes(), fixture.now);
        assert_eq!(word, Some(WriteResult::Done));
        fixture.now += LEASE_DURATION.get() / 2;
        assert!(fixture.is_behind(1, 10).is_some());
        // Home has not renewed the lease in time.
        fixture.now += LEASE_DURATION.get();
        let (late, settling) = fixture.write(1, 10, 0);
        assert_eq!(late, Written::Waits { asks: false });
        assert!(settling.is_some());
    }

    #[test]
    fn spooling_ignores_time_and_window_but_not_a_full_disk() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        fixture.open(2, false);
        fixture.now += Duration::from_secs(86_400);
        fixture.write_behind.is_spooling = true;

        let unique = fixture.is_behind(1, 2 * WINDOW_BYTES.get() as u32).unwrap();
        assert_eq!(fixture.closing(1), CloseMode::Behind);
        assert_eq!(fixture.is_behind(2, 1), None);
        assert_eq!(
            fixture.write(1, 1, libc::O_DSYNC).0,
            Written::Waits { asks: false }
        );

        let tight = WriteReply {
            size: 1,
            padding: WRITE_LACKS_ROOM,
        };
        fixture
            .write_behind
            .replied(unique, 0, tight.as_bytes(), fixture.now);
        assert_eq!(fixture.is_behind(1, 1), None);
    }

    #[test]
    fn full_disk_revokes_all_leases() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        fixture.open(2, true);
        let unique = fixture.is_behind(1, 10).unwrap();
        let tight = WriteReply { size: 10, padding: 0 };
        let word = fixture
            .write_behind
            .replied(unique, 0, tight.as_bytes(), fixture.now);
        assert_eq!(word, Some(WriteResult::Done));
        let (waits, settling) = fixture.write(2, 10, 0);
        assert_eq!(waits, Written::Waits { asks: true });
        let mut ample = WriteReply {
            size: 10,
            padding: WRITE_BEHIND_ALLOWED,
        };
        fixture
            .write_behind
            .waited(settling.unwrap(), 0, ample.as_mut_bytes(), fixture.now);
        assert_eq!(ample.padding, 0, "the kernel is not shown it");
        assert!(fixture.is_behind(2, 10).is_some());
        assert_eq!(fixture.is_behind(1, 10), None);
    }

    #[test]
    fn in_flight_writes_are_bounded() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        let mut sent = 0;
        while fixture.is_behind(1, 1 << 20).is_some() {
            sent += 1;
        }
        assert_eq!(sent, WINDOW_BYTES.get() >> 20);
        // The reply to a synchronous write confirms all earlier writes.
        let (_, settling) = fixture.write(1, 1 << 20, 0);
        assert_eq!(fixture.closing(1), CloseMode::Behind);
        fixture.now += LEASE_DURATION.get();
        assert_eq!(fixture.closing(1), CloseMode::Waits);
        let mut reply = WriteReply::default();
        fixture
            .write_behind
            .waited(settling.unwrap(), 0, reply.as_mut_bytes(), fixture.now);
        assert_eq!(fixture.closing(1), CloseMode::Settled);
        fixture.now -= LEASE_DURATION.get();
        let mut count = 0;
        while fixture.is_behind(1, 1).is_some() {
            count += 1;
        }
        assert_eq!(count, WINDOW_WRITES.get());
    }

    #[test]
    fn failed_write_makes_all_open_files_synchronous() {
        let mut fixture = Fixture::new();
        fixture.open(1, true);
        fixture.open(2, true);
        let unique = fixture.is_behind(1, 10).unwrap();
        fixture.fails(unique, Errno::ENOSPC);
        for handle in [1, 2] {
            assert_eq!(fixture.is_behind(handle, 10), None);
            assert_eq!(fixture.closing(handle), CloseMode::Waits);
        }

        // Replies that match no unconfirmed write are ignored.
        assert_eq!(
            fixture.write_behind.replied(unique, -libc::EIO, &[], fixture.now),
            None
        );
        assert_eq!(fixture.write_behind.replied(99, 0, &[], fixture.now), None);
    }
}

//! The offset of a regular file that is open at home.
//!
//! Home's kernel keeps the only offset. The node's kernel has a position for the proxy file, but that means nothing:
//! `lseek` is intercepted, and a read or write without an explicit offset is sent without one. There are two exceptions:
//!
//! * `sendfile` and `copy_file_range` read before they write, so they may read more than they transfer. The target's
//!   replies, or else the position, tell how far home's offset must go back ([`Transfers`]).
//! * An `lseek` may escape interception, as on a duplicate in a contained job (`follow_seek`).

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{ReplyHeader, RequestHeader, WriteReply};
use afield_guests::GuestThread;
use afield_guests::descriptors::{Descriptor, current_call, look_up};
use afield_link::frame::FILE_ID;
use afield_link::wire::HandleOp;
use afield_linux::arch::nr;
use afield_linux::proc::{Call, CurrentCall, call_now};
use afield_linux::{Errno, Pid};
use afield_sync::Mutex;
use tracing::debug;
use zerocopy::FromBytes;

use crate::pending::{OperationKind, PendingOperation};
use crate::table::ObjectState;
use crate::{Operation, Proxies};

/// Returns whether `call` reads at the open file's offset.
pub(super) fn reads_at_offset(call: CurrentCall) -> bool {
    match call.number {
        nr::READ | nr::READV => true,
        nr::PREADV2 => call.arguments[3] == u64::MAX,
        nr::SENDFILE => call.arguments[2] == 0,
        nr::SPLICE | nr::COPY_FILE_RANGE => call.arguments[1] == 0,
        _ => false,
    }
}

/// Returns whether `call` writes at the open file's offset.
pub(super) fn writes_at_offset(call: CurrentCall) -> bool {
    match call.number {
        nr::WRITE | nr::WRITEV | nr::SENDFILE => true,
        nr::PWRITEV2 => call.arguments[3] == u64::MAX,
        nr::SPLICE | nr::COPY_FILE_RANGE => call.arguments[3] == 0,
        _ => false,
    }
}

/// Returns whether a thread's system call may not be read. That holds for a contained job's first process until its
/// `execve`, whose failure it reports with a plain `write`.
pub(super) fn hides_call(tid: Pid) -> bool {
    afield_linux::proc::read(&format!("{tid}/syscall"))
        .is_err_and(|error| error.kind() == std::io::ErrorKind::PermissionDenied)
}

pub(super) fn is_transfer(call: CurrentCall) -> bool {
    matches!(call.number, nr::SENDFILE | nr::COPY_FILE_RANGE)
}

/// A `sendfile` or `copy_file_range` whose source is a regular file that is open at home.
#[derive(Debug, Clone, Copy)]
pub struct Transfer {
    pid: Pid,
    /// The source's descriptor number.
    pub number: u32,
    pub handle: u64,
    /// The source's state before the call.
    source: Descriptor,
    /// The least size that the proxy file must have, so that the kernel sees no false end.
    size: u64,
    /// How many more bytes the call may read.
    left: usize,
    /// By how many bytes the call has advanced home's offset.
    advance: i64,
    /// How many bytes a target at home has accepted.
    written: Option<i64>,
    /// How many bytes a target in home's tree has accepted, which is known even after the source has been closed.
    stored: Option<i64>,
    /// The FUSE request that is writing to such a target.
    request: Option<u64>,
}

impl Transfer {
    pub fn new(pid: Pid, number: u32, source: Descriptor, handle: u64) -> Self {
        Self {
            pid,
            number,
            handle,
            source,
            size: 0,
            left: usize::MAX,
            advance: 0,
            written: None,
            stored: None,
            request: None,
        }
    }

    /// States whether all writes to the target are FUSE requests.
    pub fn with_visible_writes(self, are_visible: bool) -> Self {
        Self {
            stored: are_visible.then_some(0),
            ..self
        }
    }

    /// Makes the source end `length` bytes after `start`, where the node's kernel begins. `copy_file_range` stops at the
    /// size that the file had before the call, which matters if it extends that file.
    pub fn limited(self, start: i64, length: i64) -> Self {
        Self {
            size: start.saturating_add(length).max(0) as u64,
            left: length.max(0) as usize,
            ..self
        }
    }

    /// Returns the call's result if it used the offset. The kernel updates the position only when the call ends.
    fn transferred(&self, tid: Pid) -> Option<i64> {
        let now = look_up(tid, self.number).filter(|now| now.inode == self.source.inode)?;
        Some(now.offset.wrapping_sub(self.source.offset))
    }

    fn has_ended(&self, tid: Pid) -> bool {
        matches!(call_now(tid), Call::Blocked(call) if !call.is_some_and(is_transfer))
            || self.transferred(tid) != Some(0)
    }
}

/// The latest transfer of each thread. Nothing reports the end of the call, so unless a write fails, a transfer is
/// settled at the thread's next intercepted call or use of a descriptor at home, or when another thread uses the file.
#[derive(Debug, Default)]
pub struct Transfers {
    by_thread: Mutex<HashMap<Pid, Transfer>>,
    /// Spares all other calls the lock.
    has_any: AtomicBool,
}

impl Transfers {
    pub(super) fn begin(&self, tid: Pid, transfer: Transfer) {
        let mut all = self.by_thread.lock();
        all.insert(tid, transfer);
        self.has_any.store(true, Ordering::Release);
    }

    /// Returns how much of `size` thread `tid` may read, and counts that.
    pub(super) fn admit_read(&self, tid: Pid, size: usize) -> usize {
        self.by_thread.lock().get_mut(&tid).map_or(size, |transfer| {
            let size = size.min(transfer.left);
            transfer.left -= size;
            size
        })
    }

    /// Records that thread `tid` has read `count` bytes at the offset of `handle`.
    pub(super) fn note_read(&self, tid: Pid, handle: u64, count: i64) {
        if self.has_any.load(Ordering::Acquire)
            && let Some(transfer) = self.by_thread.lock().get_mut(&tid)
            && transfer.handle == handle
        {
            transfer.advance += count;
        }
    }

    /// Records the result of a write by thread `tid` to a file at home. A failure ends the call, and settles its transfer.
    pub(super) fn note_write(&self, proxies: &Proxies, tid: Pid, result: i64) {
        if !self.has_any.load(Ordering::Acquire) {
            return;
        }

        if let Some(transfer) = self.by_thread.lock().get_mut(&tid) {
            transfer.written = Some(transfer.written.unwrap_or(0).saturating_add(result.max(0)));
        }
        if result < 0 {
            self.settle_thread(proxies, tid);
        }
    }

    /// Call before serving a write to a file in home's tree.
    pub(crate) fn note_request(&self, proxies: &Proxies, write: &RequestHeader) {
        if self.has_any.load(Ordering::Acquire)
            && let Some(GuestThread { tid, .. }) = proxies.context.guests.find_inner(write.pid)
        {
            self.settle_requester(proxies, tid);
            if let Some(transfer) = self.by_thread.lock().get_mut(&tid) {
                transfer.request = Some(write.unique);
            }
        }
    }

    /// Call before the kernel gets a reply to a request in home's tree.
    pub(crate) fn note_reply(&self, reply: &[u8]) {
        if self.has_any.load(Ordering::Acquire)
            && let Ok((header, body)) = ReplyHeader::read_from_prefix(reply)
            && let Ok(WriteReply { size, .. }) = WriteReply::read_from_bytes(body)
            && let Some(transfer) = self
                .by_thread
                .lock()
                .values_mut()
                .find(|transfer| transfer.request == Some(header.unique))
        {
            transfer.stored = transfer.stored.map(|stored| stored + i64::from(size));
        }
    }

    /// Returns the least size that transfers need the proxy file `inode` to have.
    pub(super) fn size_for(&self, inode: u64) -> u64 {
        let all = self.by_thread.lock();
        let own = all.values().filter(|transfer| transfer.source.inode == inode);
        own.map(|transfer| transfer.size).max().unwrap_or(0)
    }

    pub(super) fn forget(&self, handle: u64) {
        self.by_thread
            .lock()
            .retain(|_, transfer| transfer.handle != handle);
    }

    pub(super) fn settle_thread(&self, proxies: &Proxies, caller: Pid) {
        self.settle(proxies, None, |tid, _| tid == caller);
    }

    /// Settles the transfer of a thread that has made a FUSE request, unless the request is part of it.
    pub(super) fn settle_requester(&self, proxies: &Proxies, caller: Pid) {
        let is_other_call = || current_call(caller).is_some_and(|call| !is_transfer(call));
        self.settle(proxies, None, |tid, _| tid == caller && is_other_call());
    }

    pub(super) fn settle_file(
        &self,
        proxies: &Proxies,
        GuestThread { tid: caller, pid }: GuestThread,
        handle: u64,
    ) {
        self.settle(proxies, Some(pid), |tid, transfer| {
            tid != caller && transfer.handle == handle && transfer.has_ended(tid)
        });
    }

    pub(super) fn settle_process(&self, proxies: &Proxies, pid: Pid) {
        self.settle(proxies, None, |_, transfer| transfer.pid == pid);
    }

    /// Seeks back over what the selected transfers have read in excess. If a `deputy` is given, it seeks, which orders
    /// that before its next operation.
    fn settle(&self, proxies: &Proxies, deputy: Option<Pid>, is_due: impl Fn(Pid, &Transfer) -> bool) {
        if !self.has_any.load(Ordering::Acquire) {
            return;
        }

        let mut all = self.by_thread.lock();
        let due = all.extract_if(|tid, transfer| is_due(*tid, transfer));
        let excesses: Vec<_> = due
            .filter_map(|(tid, transfer)| {
                let transferred = transfer
                    .written
                    .or_else(|| transfer.transferred(tid))
                    .or(transfer.stored)?;
                let is_short = (0..transfer.advance).contains(&transferred);
                is_short.then(|| (transfer, transfer.advance - transferred))
            })
            .collect();
        self.has_any.store(!all.is_empty(), Ordering::Release);
        drop(all);

        for (Transfer { pid, handle, .. }, excess) in excesses {
            proxies.handles.advance(handle, -excess);
            if let Err(errno) = seek(proxies, deputy.unwrap_or(pid), handle, -excess, libc::SEEK_CUR) {
                debug!("seeking back in object {handle}: {errno}");
            }
        }
    }
}

/// Repeats at home an `lseek` that was not intercepted. `position` is that of the node's kernel. Call before any
/// operation that uses the offset.
pub(super) fn follow_seek(
    proxies: &Proxies,
    pid: Pid,
    handle: u64,
    known: ObjectState,
    position: i64,
) -> Result<(), Errno> {
    if known.kind.is_stream() {
        return Ok(());
    }

    proxies.handles.set_offset(handle, position);
    match known.is_at(position) || known.superseded == Some(position) {
        true => Ok(()),
        false => seek(proxies, pid, handle, position, libc::SEEK_SET),
    }
}

/// Makes the deputy of `pid` seek, without waiting for it.
fn seek(proxies: &Proxies, pid: Pid, handle: u64, offset: i64, whence: i32) -> Result<(), Errno> {
    // Home answers, so concurrent seeks need distinct IDs.
    let unique = proxies.tree.client().new_request_id();
    let pending = PendingOperation {
        pid,
        interrupted: false,
        tid: Pid::NONE,
        handle,
        kind: OperationKind::FollowSeek,
    };
    proxies.expect(unique, pending);

    Operation {
        offset,
        argument: whence as u64,
        ..Operation::new(HandleOp::Seek, handle)
    }
    .send(proxies, pid, unique | FILE_ID)
    .inspect_err(|_| {
        proxies.take(unique);
    })
}

impl Proxies {
    /// Makes the deputy of `pid` seek `handle` to `offset`, if a guest has done so only in the node's kernel.
    pub fn send_offset(&self, pid: Pid, handle: u64, offset: i64) -> Result<(), Errno> {
        follow_seek(
            self,
            pid,
            handle,
            self.handles.get(handle).ok_or(Errno::EBADF)?,
            offset,
        )
    }

    /// Records that thread `tid` begins a `sendfile` or `copy_file_range` from a file that is open at home.
    pub fn begin_transfer(&self, tid: Pid, transfer: Transfer) {
        self.handles.transfers.begin(tid, transfer);
    }

    /// Settles the transfer of a thread that has begun another call.
    pub fn settle_thread(&self, caller: Pid) {
        self.handles.transfers.settle_thread(self, caller);
    }

    /// Settles other threads' finished transfers from `handle`, before `caller` uses its offset.
    pub fn settle_file(&self, caller: GuestThread, handle: u64) {
        self.handles.transfers.settle_file(self, caller, handle);
    }

    /// Settles the transfers of a stopped process.
    pub fn settle_process(&self, pid: Pid) {
        self.handles.transfers.settle_process(self, pid);
    }
}

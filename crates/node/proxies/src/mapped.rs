//! Memory mappings of files that a guest has received from a process at home.
//!
//! Processes at home may store into these files at any time without notification. The kernel's cached pages
//! are therefore invalidated before each frame from home through which a guest could learn of such a store.
//! Guests' stores are sent home before any operation that could reveal them (`fuse_server::mapped`), and only
//! the modified bytes are sent ([`afield_file_client::page_snapshots`]).

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, READ_LOCK_OWNER, ReadRequest, RequestHeader, WriteReply, WriteRequest};
use afield_file_client::page_snapshots::LostSnapshot;
use afield_file_client::request::{data_reply, error_reply};
use afield_fuse_device::HANDLE;
use afield_guests::GuestThread;
use afield_link::frame::FILE_ID;
use afield_link::wire::{HandleOp, Variant};
use afield_link::write_ranges;
use afield_linux::proc::{self, Maps};
use afield_linux::{Errno, Limit, Pid};
use afield_sync::{Condvar, Mutex};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use crate::pending::{OperationKind, PendingOperation};
use crate::{Operation, Outcome, Proxies};

/// How long a mapped file's cached pages are protected from invalidation by other files' paging I/O. The
/// period starts when the file's first page is read.
///
/// This applies to files that a process at home has passed to a guest. That process can still modify the
/// files, so each message from home normally invalidates their pages. Without a grace period, the reply to
/// one file's page read would evict the pages of all the other files.
const PAGE_GRACE_PERIOD: Duration = Duration::from_secs(1);

/// Maximum number of bytes of dirty mapped pages sent to home but not yet acknowledged. Beyond this limit,
/// the kernel's writeback waits for home's reply.
const BEHIND_BYTES_MAX: Limit = Limit::new(16 << 20, 1);

/// The node's state for memory-mapped files that guests received from processes at home.
#[derive(Debug, Default)]
pub struct MappedObjects {
    /// The memory-mapped files that have pages in the node's page cache. Maps each inode to the time of its
    /// first page read since the last invalidation.
    filled: Mutex<HashMap<u64, Instant>>,
    /// True if the kernel may have cached pages of a memory-mapped file listed in `filled`. This flag can be
    /// read without locking `filled`.
    any: AtomicBool,
    /// For each open file at home, by handle, the pids of the guests that have closed it but still have it
    /// mapped.
    kept: Mutex<HashMap<u64, Vec<Pid>>>,
    /// Number of bytes of mapped-page writeback that each deputy has yet to acknowledge, by pid.
    unacknowledged: Mutex<HashMap<Pid, usize>>,
    /// Wakes the threads waiting for deputies to acknowledge the writeback of mapped pages.
    arrived: Condvar,
}

impl MappedObjects {
    /// Stops tracking the mapped pages of `inode`. Called when guests can no longer have the file
    /// memory-mapped.
    pub(super) fn end(&self, inode: u64) {
        self.filled.lock().remove(&inode);
    }

    /// Returns whether guest `pid` still has file `handle` mapped after closing its last descriptor for the
    /// file.
    ///
    /// The deputy must keep a mapped file open. This method records `pid` in that case, so that the deputy
    /// can close the file on the final FUSE release.
    pub(super) fn keeps(&self, handle: u64, inode: u64, GuestThread { tid, pid }: GuestThread) -> bool {
        let has = maps(tid, inode);
        if has {
            self.kept.lock().entry(handle).or_default().push(pid);
        }
        has
    }

    /// Removes and returns the pids of the deputies that still hold file `handle` open. Their guests closed
    /// the file while it was still mapped. Called on the final FUSE release, after which the deputies can
    /// close it.
    pub(super) fn keepers(&self, handle: u64) -> Vec<Pid> {
        self.kept.lock().remove(&handle).unwrap_or_default()
    }

    /// Records that the node's page cache holds pages of the memory-mapped `inode`.
    pub(super) fn filled(&self, inode: u64) {
        self.filled.lock().entry(inode).or_insert_with(Instant::now);
        self.any.store(true, Ordering::SeqCst);
    }

    fn sent(&self, pid: Pid, length: usize) {
        *self.unacknowledged.lock().entry(pid).or_default() += length;
    }

    fn arrived(&self, pid: Pid, length: usize) {
        let mut behind = self.unacknowledged.lock();
        if let Some(left) = behind.get_mut(&pid) {
            *left = left.saturating_sub(length);
            if *left == 0 {
                behind.remove(&pid);
            }
        }
        self.arrived.notify_all();
    }

    /// Stops expecting acknowledgements for the dirty `mmap` pages sent to the deputy of guest `pid`. Wakes
    /// the threads that are waiting for them. Called when the guest is being killed.
    pub(super) fn ended(&self, pid: Pid) {
        self.unacknowledged.lock().remove(&pid);
        self.arrived.notify_all();
    }

    /// Waits until deputies have acknowledged the dirty mapped pages sent to them. Home runs a stopped deputy for
    /// this, and has the guest of a stuck one killed.
    ///
    /// Does not wait for the deputy of guest `pid`. A deputy executes requests in order, so that guest's next
    /// request cannot overtake the pages.
    pub fn await_others(&self, pid: Option<Pid>) {
        drop(self.arrived.wait_while(self.unacknowledged.lock(), |behind| {
            behind.keys().any(|of| Some(*of) != pid)
        }));
    }

    /// Returns whether the kernel may have cached pages of any file that a guest received from a process at
    /// home.
    pub fn has_pages(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Returns the inodes whose mapped pages must be invalidated, and marks them as uncached. Call before
    /// delivering each message from home, since the message could tell a guest that those pages have changed.
    ///
    /// If the message only completes a page read or writeback, pass that file's inode as `pages`. That file
    /// then stays cached, as do files first read within the last `PAGE_GRACE_PERIOD`. Without this exception,
    /// loading one page would evict all other pages.
    pub fn outdated(&self, pages: Option<u64>) -> Vec<u64> {
        if !self.has_pages() {
            return Vec::new();
        }
        let mut filled = self.filled.lock();
        let is_outdated = |inode: u64, since: Instant| match pages {
            Some(of) => of != inode && since.elapsed() > PAGE_GRACE_PERIOD,
            None => true,
        };
        let outdated = filled.extract_if(|inode, since| is_outdated(*inode, *since));
        let outdated = outdated.map(|(inode, _)| inode).collect();
        self.any.store(!filled.is_empty(), Ordering::SeqCst);
        outdated
    }
}

/// Returns the thread id and pid of the guest whose deputy serves a page fault of the session itself. The session
/// causes one when it accesses a guest's memory, for example to restore a modified page of a private mapping.
pub(super) fn page_reader(proxies: &Proxies, opcode: Opcode, body: &[u8]) -> Option<GuestThread> {
    let (request, _) = ReadRequest::read_from_prefix(body).ok()?;
    if opcode != Opcode::Read || request.read_flags & READ_LOCK_OWNER != 0 {
        return None;
    }

    let pid = proxies.handles.get(request.handle)?.mapper;
    Some(GuestThread {
        tid: proxies.context.guests.leader_of(pid)?,
        pid,
    })
}

/// Sends home the dirty pages of a memory-mapped file when the node's kernel writes them back. The FUSE
/// `WRITE` names no process, so it goes to the deputy of a guest that has the file mapped.
pub(super) fn write_back(
    proxies: &Arc<Proxies>,
    header: &RequestHeader,
    body: &[u8],
) -> Result<Outcome, Errno> {
    let (request, data) = WriteRequest::read_from_prefix(body).map_err(|_| Errno::EINVAL)?;
    let handles = &proxies.handles;
    let original = header.inode & !HANDLE;
    let known = handles.get(original).ok_or(Errno::EIO)?;

    // A reopened file may be writable although the original is read-only or closed.
    let own = handles.get(request.handle).unwrap_or_default();
    let writers = [
        (request.handle, own.mapper),
        (request.handle, own.opener),
        (original, known.mapper),
    ];
    let if_alive = |(handle, pid)| Some((handle, pid, proxies.context.guests.leader_of(pid)?));
    let Some((handle, pid, tid)) = writers.into_iter().find_map(if_alive) else {
        find_mapper(proxies, header, body);
        return Ok(Outcome::Later);
    };

    let parts = proxies
        .tree
        .client()
        .snapshots
        .modified_ranges(header.inode, request.offset, data);
    let ranges = match parts {
        Ok(parts) if parts.is_empty() => return Ok(Outcome::Reply(written(header.unique, request.size))),
        Ok(parts) => write_ranges::encode(data, &parts),
        // The deputy fails this write, which ends the job.
        Err(LostSnapshot) => Vec::new(),
    };

    let waits = handles.mapped.unacknowledged.lock().values().sum::<usize>() > BEHIND_BYTES_MAX.get();
    let (length, waited) = (ranges.len(), waits.then_some((header.unique, request.size)));
    let unique = proxies.tree.client().new_request_id();
    let pending = PendingOperation {
        pid,
        interrupted: false,
        tid,
        handle,
        kind: OperationKind::Store { length, waited },
    };
    handles.mapped.sent(pid, length);
    proxies.expect(unique, pending);

    let operation = Operation {
        offset: request.offset as i64,
        variant: Variant::WriteBack,
        data: &ranges,
        ..Operation::new(HandleOp::Write, handle)
    };
    operation.send(proxies, pid, unique | FILE_ID).inspect_err(|_| {
        proxies.take(unique);
        handles.mapped.arrived(pid, length);
    })?;

    match waits {
        true => Ok(Outcome::Later),
        false => Ok(Outcome::Reply(written(header.unique, request.size))),
    }
}

/// Retries the writeback of a memory-mapped file through another guest's deputy. Called when the guest that
/// originally mapped the file has exited.
///
/// The other guest must also map the file. A worker thread searches for such a guest, because inspecting a
/// process during `execve` may block on the FUSE server.
fn find_mapper(proxies: &Proxies, header: &RequestHeader, body: &[u8]) {
    let (unique, inode) = (header.unique, header.inode);
    let request = [header.as_bytes(), body].concat();
    proxies.queues.retries.send(Box::new(move |proxies| {
        let mut others = proxies.context.guests.leaders().into_iter();
        let Some(GuestThread { pid, .. }) =
            others.find(|&GuestThread { tid: leader, .. }| maps(leader, inode))
        else {
            proxies.reply(&error_reply(unique, Errno::EIO));
            return None;
        };

        proxies
            .handles
            .change(inode & !HANDLE, |known| known.mapper = pid);
        Some(request)
    }));
}

/// Returns whether `/proc/{tid}/maps` lists a mapping of `inode`.
fn maps(tid: Pid, inode: u64) -> bool {
    // A process that closes files during `execve` has lost its old mappings, and reading `maps` would block
    // until the call completes.
    if !proc::has_program(tid) {
        return false;
    }
    Maps::of(tid).is_ok_and(|maps| maps.iter().any(|entry| entry.inode == inode))
}

/// Handles home's reply to the writeback of mapped pages. If that failed, home has ended the job.
pub(super) fn writeback_completed(
    proxies: &Proxies,
    pid: Pid,
    handle: u64,
    length: usize,
    waited: Option<(u64, u32)>,
    result: i64,
) {
    let handles = &proxies.handles;
    handles.mapped.arrived(pid, length);
    if result != length as i64 {
        debug!("storing into object {handle}: {result} of {length}");
    }
    if let Some((unique, size)) = waited {
        proxies.reply(&written(unique, size));
    }
}

fn written(unique: u64, size: u32) -> Vec<u8> {
    let reply = WriteReply { size, padding: 0 };
    data_reply(unique, &[reply.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filled_pages_are_valid_until_the_next_message() {
        let mapped = MappedObjects::default();
        assert!(mapped.outdated(None).is_empty());
        mapped.filled(1);
        mapped.filled(2);
        // Further pages of these files do not invalidate recent ones.
        assert!(mapped.outdated(Some(1)).is_empty());
        let mut outdated = mapped.outdated(None);
        outdated.sort_unstable();
        assert_eq!(outdated, [1, 2]);
        assert!(mapped.outdated(None).is_empty());
        mapped.filled(1);
        mapped.end(1);
        assert!(mapped.outdated(None).is_empty());
    }

    #[test]
    fn only_data_from_other_senders_is_awaited() {
        let mapped = MappedObjects::default();
        mapped.sent(Pid::new(7), 5);
        mapped.sent(Pid::new(7), 5);
        mapped.await_others(Some(Pid::new(7)));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| mapped.await_others(Some(Pid::new(8))));
            mapped.arrived(Pid::new(7), 5);
            assert!(!waiting.is_finished());
            mapped.arrived(Pid::new(7), 5);
        });
        assert!(mapped.unacknowledged.lock().is_empty());
    }
}

//! Flushes the dirty pages of shared file mappings to home before a guest's next externally visible
//! operation.
//!
//! A process that a guest communicates with must see the guest's earlier writes, but the kernel may delay
//! writeback. So while a writable shared mapping may exist, the node forces writeback with `syncfs`. The
//! sandbox's init makes that call, because the FUSE server must hold no file open in the sandbox's root.
//!
//! Forwarded system calls and most FUSE requests wait for the flush. FUSE requests wait on a separate thread,
//! because the FUSE server's thread must stay free to serve the writeback. Two kinds of FUSE request do not
//! wait:
//!
//! - Requests that have no visible effect.
//! - Changes to files that may be mapped. These can block writeback until they are answered, so waiting could
//!   deadlock.
//!
//! Writeback never extends a file: home discards the part of a page that lies beyond the file's current end.

use std::collections::HashSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};

use afield_abi::fuse::{InterruptRequest, Opcode, OpenRequest, WriteRequest, write_flag};
use afield_linux::Pid;
use tracing::{debug, warn};

use super::{HANDLE, INIT, RESERVED_BITS, Request, SPECIAL, lock};
use crate::fs::delivery::Delivery;
use crate::session::{self, Shared};

/// Maximum number of batches of FUSE requests to serve while flushing dirty mapped pages to home. Without a
/// limit, other guests' requests could prolong the flush indefinitely.
const DRAIN_ROUNDS_MAX: usize = 256;

/// Holds back FUSE requests until dirty mapped pages have been sent home.
#[derive(Debug, Default)]
pub struct MappingBarrier {
    /// True if a guest may have a writable `MAP_SHARED` mapping of a file at home, and so may have dirty
    /// pages that home has not seen.
    active: AtomicBool,
    held: Mutex<Held>,
    /// Wakes the thread that sends dirty mapped pages home. Signalled when a FUSE request is added to `held`
    /// to wait for those pages.
    more: Condvar,
}

#[derive(Debug, Default)]
struct Held {
    /// The raw FUSE requests that wait for dirty mapped pages to be sent home, in order of arrival.
    requests: Vec<Vec<u8>>,
    /// The IDs of the FUSE requests that wait for writeback of mapped pages. This includes requests already
    /// taken from `requests` but not yet served.
    uniques: HashSet<u64>,
    /// True once the flush thread has been started. That thread sends dirty mapped pages home, then serves
    /// the FUSE requests that were waiting for the flush.
    is_served: bool,
}

impl MappingBarrier {
    /// Returns whether any guest may have a writable `MAP_SHARED` mapping of a file at home.
    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::SeqCst)
    }

    /// Records that guests can no longer have writable `MAP_SHARED` mappings of home's files. FUSE requests
    /// therefore need not wait for dirty pages to be sent home.
    pub fn end(&self) {
        self.active.store(false, Ordering::SeqCst);
    }

    /// Delays a FUSE request until guests' dirty mapped pages have been sent home. This is needed only if
    /// such pages may exist and other processes can observe the request's effect. Returns true if the request
    /// was delayed.
    pub fn hold(&self, shared: &Shared, request: &Request<'_>) -> bool {
        let mut held = lock(&self.held);
        // While any request is held, later ones queue behind it.
        if !self.is_active() && held.uniques.is_empty() || !held.is_served {
            return false;
        }
        let holds = match request.opcode {
            Opcode::Interrupt => request
                .record::<InterruptRequest>()
                .is_ok_and(|interrupt| held.uniques.contains(&interrupt.unique)),
            _ => is_externally_visible(shared, request),
        };
        if holds {
            held.uniques.insert(request.header.unique);
            held.requests.push(request.bytes.to_vec());
            self.more.notify_one();
        }
        holds
    }

    fn wait(&self) -> Vec<Vec<u8>> {
        let mut held = lock(&self.held);
        while held.requests.is_empty() {
            held = self.more.wait(held).unwrap_or_else(PoisonError::into_inner);
        }
        std::mem::take(&mut held.requests)
    }
}

/// Returns whether other processes can observe the effect of a FUSE request, or its result depends on guests' dirty
/// mapped pages. Such a request must wait until those have been sent home.
fn is_externally_visible(shared: &Shared, request: &Request<'_>) -> bool {
    let header = &request.header;
    if header.pid == INIT {
        return false;
    }

    if header.inode & (HANDLE | SPECIAL) != 0 {
        if request.opcode == Opcode::Write
            && request
                .record::<WriteRequest>()
                .is_ok_and(|write| write.write_flags & write_flag::CACHE != 0)
        {
            // This is the writeback that held requests are waiting for.
            return false;
        }
        let of_pages = match request.opcode {
            Opcode::Read => shared.files.home.client().snapshots.filling(request).is_some(),
            Opcode::Write | Opcode::SetAttributes | Opcode::Allocate => {
                shared.files.home.cached().snapshots.has(header.inode)
            }
            _ => false,
        };
        if of_pages {
            return false;
        }
        return matches!(
            request.opcode,
            Opcode::Read
                | Opcode::Write
                | Opcode::Ioctl
                | Opcode::Flush
                | Opcode::Sync
                | Opcode::SetAttributes
                | Opcode::Allocate
                | Opcode::Seek
                | Opcode::SetLock
                | Opcode::SetLockWait
        ) || request.opcode == Opcode::Open && header.inode & SPECIAL != 0;
    }

    if header.inode & RESERVED_BITS != 0 {
        return false;
    }
    let is_mappable = || shared.files.home.cached().is_mappable(header.inode);
    match request.opcode {
        opcode if opcode.changes_names() => true,
        Opcode::SetExtended | Opcode::RemoveExtended | Opcode::SetLock | Opcode::SetLockWait => true,
        Opcode::Open => {
            let flags = request.record::<OpenRequest>().map_or(0, |open| open.flags);
            flags & libc::O_TRUNC as u32 != 0 && !is_mappable()
        }
        Opcode::Write | Opcode::SetAttributes | Opcode::Allocate => !is_mappable(),
        // Unwritten pages would count as holes, which `cp` and `tar` skip.
        Opcode::Seek => is_mappable(),
        _ => false,
    }
}

/// Starts tracking dirty pages for a new writable `MAP_SHARED` mapping of guest `pid`. If the guest got the
/// descriptor from a process at home, `object` is the open file's handle. If the guest opened the file by
/// path, `object` is `None`.
pub fn note(shared: &Arc<Shared>, pid: Pid, object: Option<u64>) {
    let mapped = &shared.files.mapped;
    if let Some(handle) = object {
        shared.files.handles.map(handle, pid);
    } else if !shared.files.home.cached().has_mappable() {
        // The file is not in home's tree.
        return;
    }

    let mut held = lock(&mapped.held);
    if !held.is_served {
        let serving = Arc::clone(shared);
        match session::start("mapped", move || serve(&serving)) {
            Ok(()) => held.is_served = true,
            Err(error) => warn!("cannot defer requests during writeback of mapped files: {error}"),
        }
    }
    mapped.active.store(true, Ordering::SeqCst);
    drop(held);

    // Have the pages reread, so that they are snapshotted before the first store.
    let inodes = inodes(shared);
    let new = shared.files.home.client().snapshots.begin(inodes);
    if !new.is_empty() {
        Delivery::begin(shared).invalidate_pages(new);
    }
}

/// Returns the inodes that may have dirty mapped pages.
fn inodes(shared: &Shared) -> Vec<u64> {
    let mut inodes = shared.files.home.cached().mappable_inodes();
    inodes.extend(shared.files.handles.mapped.inodes());
    inodes
}

/// Sends all dirty mapped pages home before process `pid` does something that other processes can observe.
/// Must not be called on the FUSE server thread.
pub fn flush(shared: &Arc<Shared>, pid: Option<Pid>) {
    write_out(shared);
    shared.files.handles.mapped.await_others(pid);
}

fn write_out(shared: &Arc<Shared>) {
    let inodes = inodes(shared);
    let connections = shared.files.home.cached().connections_of(&inodes);
    if let Err(error) = shared.session.write_out(connections) {
        return debug!("mapped files are not written out: {error}");
    }
    // The kernel may have queued more writes than one batch serves.
    for _ in 0..DRAIN_ROUNDS_MAX {
        match super::readers::drain_batch(shared) {
            Ok(true) => return,
            Ok(false) => {}
            Err(error) => return debug!("the FUSE server is stopping: {error}"),
        }
    }
}

fn serve(shared: &Arc<Shared>) {
    let mapped = &shared.files.mapped;
    loop {
        let mut batch = mapped.wait();
        flush(shared, None);
        shared.files.lanes.run(None, || {
            for bytes in &mut batch {
                super::serve_held(shared, bytes);
            }
            let mut held = lock(&mapped.held);
            // Requests held in the meantime remain pending.
            held.uniques = held
                .requests
                .iter()
                .filter_map(|bytes| unique_of(bytes))
                .collect();
        });
    }
}

fn unique_of(bytes: &[u8]) -> Option<u64> {
    super::header_of(bytes).map(|header| header.unique)
}

//! Flushes the dirty pages of shared file mappings to home before a guest's next externally visible
//! operation.
//!
//! A process that a guest communicates with must see the guest's earlier writes, but the kernel may delay
//! writeback. So while a writable shared mapping may exist, the node forces writeback with `syncfs`. The
//! sandbox's init makes that call, because the FUSE server must hold no file open in the sandbox's root.
//!
//! Forwarded system calls and most FUSE requests wait for the flush. All that arrive during one flush share the
//! next. FUSE requests wait on a separate thread for each lane, because the readers must stay
//! free to serve the writeback. Two kinds of FUSE request do not wait:
//!
//! - Requests that have no visible effect.
//! - Changes to files that may be mapped. These can block writeback until they are answered, so waiting could
//!   deadlock.
//!
//! Writeback never extends a file: home discards the part of a page that lies beyond the file's current end.
//!
//! Other guests' requests wait too, because they may have heard from the writer through a pipe on the node.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use afield_abi::fuse::{InterruptRequest, Opcode, OpenRequest, WriteRequest, write_flag};
use afield_fuse_device::rounds::Rounds;
use afield_linux::Pid;
use afield_sync::{Condvar, Mutex};
use tracing::{debug, warn};

use super::home::{Sending, step};
use super::lanes::LANES;
use super::{HANDLE, INIT, RESERVED_BITS, Request, SPECIAL, complete, serve_one};
use crate::fs::delivery::Delivery;
use crate::session::{self, Shared};

/// Number of consecutive batches of FUSE requests without a write-back after which a flush is complete, although other guests
/// keep the kernel's queue filled. The queue is in order, and far shorter than these batches.
const IDLE_BATCHES_MAX: usize = 256;

/// Holds back FUSE requests until dirty mapped pages have been sent home.
#[derive(Debug, Default)]
pub struct MappingBarrier {
    /// Whether any file has page snapshots, which means that it may have dirty pages. Modified only under the
    /// client's lock.
    active: AtomicBool,
    held: Mutex<Held>,
    /// Wakes the thread of each of [`Held::queues`].
    more: [Condvar; LANES],
    flushes: Rounds,
    /// The number of write-backs that the kernel has requested.
    writebacks: AtomicU64,
    /// Whether a thread is running [`reclaim`].
    is_reclaiming: AtomicBool,
}

#[derive(Debug, Default)]
struct Held {
    /// The requests that wait for a flush, in order of arrival. A queue exists once its thread has started.
    queues: [Option<Vec<HeldRequest>>; LANES],
    /// The queue of each request that has not been served, by its ID.
    places: HashMap<u64, usize>,
}

#[derive(Debug)]
struct HeldRequest {
    bytes: Vec<u8>,
    lane: Option<usize>,
}

/// The file of a new mapping.
#[derive(Debug, Clone, Copy)]
pub enum Backing {
    /// An open file that the guest got from a process at home.
    Object(u64),
    /// An inode of home's tree.
    Inode(u64),
    /// Any file of home's tree that guests have open for reading and writing.
    Unknown,
}

impl MappingBarrier {
    /// Returns whether any guest may have a writable `MAP_SHARED` mapping of a file at home.
    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::SeqCst)
    }

    /// Delays a FUSE request until guests' dirty mapped pages have been sent home. This is needed only if
    /// such pages may exist and other processes can observe the request's effect. Returns true if the request
    /// was delayed.
    pub fn hold(&self, shared: &Arc<Shared>, request: &Request<'_>, lane: Option<usize>) -> bool {
        if is_writeback(request) {
            self.writebacks.fetch_add(1, Ordering::AcqRel);
        }
        if self.is_active() && matches!(request.opcode, Opcode::Read | Opcode::Write) {
            self.limit_memory(shared);
        }
        let Some(place) = self.place_of(shared, request, lane) else {
            return false;
        };

        let bytes = request.bytes.to_vec();
        let mut held = self.held.lock();
        if held.queues[place].is_none() {
            let (name, shared) = (format!("mapped {place}"), Arc::clone(shared));
            if let Err(error) = session::start(&name, move || serve(&shared, place)) {
                warn!("cannot defer requests during writeback of mapped files: {error}");
                return false;
            }
        }

        held.places.insert(request.header.unique, place);
        held.queues[place]
            .get_or_insert_default()
            .push(HeldRequest { bytes, lane });
        drop(held);
        self.more[place].notify_one();
        true
    }

    /// Starts to [`reclaim`] memory if necessary.
    fn limit_memory(&self, shared: &Arc<Shared>) {
        let client = shared.files.home.cached();
        let is_due = client.snapshots.needs_eviction() || client.has_many_headers();
        drop(client);
        if !is_due || self.is_reclaiming.swap(true, Ordering::SeqCst) {
            return;
        }

        let finish = |shared: &Shared, result: std::io::Result<()>| {
            if let Err(error) = result {
                warn!("cannot free the snapshots of mapped pages: {error}");
            }
            shared.files.mapped.is_reclaiming.store(false, Ordering::SeqCst);
        };
        let own = Arc::clone(shared);
        if let Err(error) = session::start("reclaim", move || finish(&own, reclaim(&own))) {
            finish(shared, Err(error));
        }
    }

    /// Returns the queue in which `request` must wait, if any.
    fn place_of(&self, shared: &Shared, request: &Request<'_>, lane: Option<usize>) -> Option<usize> {
        if request.opcode == Opcode::Interrupt {
            let InterruptRequest { unique } = request.record().ok()?;
            return self.held.lock().places.get(&unique).copied();
        }

        // A request must not overtake a held one of its lane.
        let place = lane.unwrap_or(0);
        let is_holding = self.is_active() || self.held.lock().places.values().any(|other| *other == place);
        (is_holding && is_externally_visible(shared, request)).then_some(place)
    }

    fn wait(&self, place: usize) -> Vec<HeldRequest> {
        let is_empty = |held: &mut Held| held.queues[place].as_ref().is_none_or(Vec::is_empty);
        let mut held = self.more[place].wait_while(self.held.lock(), is_empty);
        held.queues[place].replace(Vec::new()).unwrap_or_default()
    }
}

fn is_writeback(request: &Request<'_>) -> bool {
    request.opcode == Opcode::Write
        && request
            .record::<WriteRequest>()
            .is_ok_and(|write| write.write_flags & write_flag::CACHE != 0)
}

/// Returns whether other processes can observe the effect of a FUSE request, or its result depends on guests' dirty
/// mapped pages. Such a request must wait until those have been sent home.
fn is_externally_visible(shared: &Shared, request: &Request<'_>) -> bool {
    let header = &request.header;
    if header.pid == INIT {
        return false;
    }

    if header.inode & (HANDLE | SPECIAL) != 0 {
        if is_writeback(request) {
            // This is the writeback that held requests are waiting for.
            return false;
        }
        let of_pages = match request.opcode {
            Opcode::Read => shared.files.home.cached().snapshots.filling(request).is_some(),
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
        Opcode::Read | Opcode::Sync | Opcode::Flush => {
            shared.files.home.cached().withholds_header(header.inode)
        }
        _ => false,
    }
}

/// Starts tracking dirty pages for a new writable `MAP_SHARED` mapping of guest `pid`. After an error, the
/// mapping must not be made.
pub fn note(shared: &Arc<Shared>, pid: Pid, file: Backing) -> std::io::Result<()> {
    let files = &shared.files;
    if let Backing::Object(handle) = file {
        files.handles.set_mapper(handle, pid);
    }

    let mut delivery = Delivery::begin(shared);
    let mut client = files.home.client();
    let inodes = match file {
        Backing::Object(handle) => vec![HANDLE | handle],
        Backing::Inode(inode) if client.is_mappable(inode) => vec![inode],
        _ => client.mappable_inodes(),
    };
    if inodes.is_empty() {
        return Ok(());
    }
    let new = client.snapshots.begin(inodes);
    files.mapped.active.store(true, Ordering::SeqCst);
    drop(client);

    // Have the pages reread, so that they are snapshotted before the first store.
    delivery.invalidate_pages(new);
    delivery
        .settle()
        .inspect_err(|error| notify(shared, pid, format!("process {pid} cannot map a file: {error}")))
}

/// Handles the release of an open file. If no other one of `inode` can be mapped for writing, stops tracking its pages.
pub(super) fn released(shared: &Shared, inode: u64) {
    let files = &shared.files;
    if !files.mapped.is_active() {
        return;
    }

    let mut client = files.home.client();
    if !client.is_mappable(inode) {
        client.snapshots.end(inode);
        let is_active = !client.snapshots.inodes().is_empty();
        files.mapped.active.store(is_active, Ordering::SeqCst);
    }
}

/// Sends all dirty mapped pages home before process `pid` does something that other processes can observe.
/// Must not be called on the FUSE server thread.
pub fn flush(shared: &Arc<Shared>, pid: Option<Pid>) {
    shared.files.mapped.flushes.join(|| {
        write_out(shared);

        // That pass may have missed pages that another thread has modified meanwhile.
        let newest = shared.files.home.cached().newest_header();
        if let Some(newest) = newest {
            write_out(shared);
            step(shared, Sending::Now, |client| {
                client.send_headers(|number, _| number <= newest)
            });
        }
    });
    shared.files.handles.mapped.await_others(pid);
}

/// Sends the withheld headers. If there are too many snapshots, frees them after the kernel has dropped its pages.
fn reclaim(shared: &Arc<Shared>) -> std::io::Result<()> {
    // An invalidation would write dirty pages back one at a time.
    flush(shared, None);
    let home = &shared.files.home;
    if !home.cached().snapshots.needs_eviction() {
        return Ok(());
    }

    let mut delivery = Delivery::begin(shared);
    let inodes = home.client().snapshots.begin_eviction();
    delivery.invalidate_pages(inodes);
    delivery.settle()?;

    // Before Linux 6.16, a page can be dropped while a copy of it is queued for writeback.
    flush(shared, None);
    home.client().snapshots.finish_eviction();
    Ok(())
}

fn notify(shared: &Shared, pid: Pid, text: String) {
    if let Err(error) = shared.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
}

fn write_out(shared: &Arc<Shared>) {
    let inodes = shared.files.home.cached().snapshots.inodes();
    let connections = shared.files.home.cached().connections_of(&inodes);
    if let Err(error) = shared.session.write_out(connections) {
        return debug!("mapped files are not written out: {error}");
    }
    // The kernel may have queued more writes than one batch serves.
    let writebacks = || shared.files.mapped.writebacks.load(Ordering::Acquire);
    let mut idle = 0;
    while idle < IDLE_BATCHES_MAX {
        let before = writebacks();
        match super::readers::drain_batch(shared) {
            Ok(true) => return,
            Ok(false) => idle = if writebacks() == before { idle + 1 } else { 0 },
            Err(error) => return debug!("the FUSE server is stopping: {error}"),
        }
    }
}

fn serve(shared: &Arc<Shared>, place: usize) {
    let mapped = &shared.files.mapped;
    loop {
        let batch = mapped.wait(place);
        flush(shared, None);

        for HeldRequest { mut bytes, lane } in batch {
            let Some(request) = Request::parse(&mut bytes) else {
                continue;
            };
            let (opcode, header) = (request.opcode, request.header);
            let outcome = shared.files.lanes.run(lane, || {
                mapped.held.lock().places.remove(&header.unique);
                serve_one(shared, request)
            });
            complete(shared, (opcode, &header), outcome);
        }
    }
}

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
use afield_context::threads;
use afield_file_client::request::Request;
use afield_fuse_device::rounds::Rounds;
use afield_fuse_device::{HANDLE, RESERVED_BITS, SPECIAL};
use afield_linux::Pid;
use afield_sync::{Condvar, Mutex};
use afield_tree::Backing;
use tracing::{debug, warn};

use crate::FuseServer;
use crate::delivery::Delivery;
use crate::dispatch::{complete, serve_one};
use crate::home::{Sending, step};
use crate::lanes::LANES;

/// Number of consecutive batches of FUSE requests without a write-back after which a flush is complete, although other guests
/// keep the kernel's queue filled. The queue is in order, and far shorter than these batches.
const IDLE_BATCHES_MAX: usize = 256;

/// Holds back FUSE requests until dirty mapped pages have been sent home.
#[derive(Debug, Default)]
pub struct MappingBarrier {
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

impl MappingBarrier {
    /// Delays a FUSE request until guests' dirty mapped pages have been sent home. This is needed only if
    /// such pages may exist and other processes can observe the request's effect. Returns true if the request
    /// was delayed.
    pub fn hold(&self, server: &Arc<FuseServer>, request: &Request<'_>, lane: Option<usize>) -> bool {
        if is_writeback(request) {
            self.writebacks.fetch_add(1, Ordering::AcqRel);
        }
        if server.tree.has_mappings() && matches!(request.opcode, Opcode::Read | Opcode::Write) {
            self.limit_memory(server);
        }
        let Some(place) = self.place_of(server, request, lane) else {
            return false;
        };

        let bytes = request.bytes.to_vec();
        let mut held = self.held.lock();
        if held.queues[place].is_none() {
            let (name, server) = (format!("mapped {place}"), Arc::clone(server));
            if let Err(error) = threads::start(&name, move || serve(&server, place)) {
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
    fn limit_memory(&self, server: &Arc<FuseServer>) {
        let client = server.tree.cached();
        let is_due = client.snapshots.needs_eviction() || client.has_many_headers();
        drop(client);
        if !is_due || self.is_reclaiming.swap(true, Ordering::SeqCst) {
            return;
        }

        let finish = |server: &FuseServer, result: std::io::Result<()>| {
            if let Err(error) = result {
                warn!("cannot free the snapshots of mapped pages: {error}");
            }
            server.mapped.is_reclaiming.store(false, Ordering::SeqCst);
        };
        let own = Arc::clone(server);
        if let Err(error) = threads::start("reclaim", move || finish(&own, reclaim(&own))) {
            finish(server, Err(error));
        }
    }

    /// Returns the queue in which `request` must wait, if any.
    fn place_of(&self, server: &FuseServer, request: &Request<'_>, lane: Option<usize>) -> Option<usize> {
        if request.opcode == Opcode::Interrupt {
            let InterruptRequest { unique } = request.record().ok()?;
            return self.held.lock().places.get(&unique).copied();
        }

        // A request must not overtake a held one of its lane.
        let place = lane.unwrap_or(0);
        let is_holding =
            server.tree.has_mappings() || self.held.lock().places.values().any(|other| *other == place);
        (is_holding && is_externally_visible(server, request)).then_some(place)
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
fn is_externally_visible(server: &FuseServer, request: &Request<'_>) -> bool {
    let header = &request.header;
    if header.pid == Pid::INIT {
        return false;
    }

    if header.inode & (HANDLE | SPECIAL) != 0 {
        if is_writeback(request) {
            // This is the writeback that held requests are waiting for.
            return false;
        }
        let of_pages = match request.opcode {
            Opcode::Read => server.tree.cached().snapshots.filling(request).is_some(),
            Opcode::Write | Opcode::SetAttributes | Opcode::Allocate => {
                server.tree.cached().snapshots.has(header.inode)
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
    let is_mappable = || server.tree.cached().is_mappable(header.inode);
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
        Opcode::Read | Opcode::Sync | Opcode::Flush => server.tree.cached().withholds_header(header.inode),
        _ => false,
    }
}

/// Starts tracking dirty pages for a new writable `MAP_SHARED` mapping of guest `pid`. After an error, the
/// mapping must not be made.
pub fn note(server: &Arc<FuseServer>, pid: Pid, file: Backing) -> std::io::Result<()> {
    if let Backing::Object(handle) = file {
        server.proxies.handles().set_mapper(handle, pid);
    }

    let mut delivery = Delivery::begin(server);
    let Some(new) = server.tree.begin_mapping(file) else {
        return Ok(());
    };

    // Have the pages reread, so that they are snapshotted before the first store.
    delivery.invalidate_pages(new);
    delivery
        .settle()
        .inspect_err(|error| notify(server, pid, format!("process {pid} cannot map a file: {error}")))
}

/// Sends all dirty mapped pages home before process `pid` does something that other processes can observe.
/// Must not be called on the FUSE server thread.
pub fn flush(server: &Arc<FuseServer>, pid: Option<Pid>) {
    server.mapped.flushes.join(|| {
        write_out(server);

        // That pass may have missed pages that another thread has modified meanwhile.
        let newest = server.tree.cached().newest_header();
        if let Some(newest) = newest {
            write_out(server);
            step(server, Sending::Now, |client| {
                client.send_headers(|number, _| number <= newest)
            });
        }
    });
    server.proxies.mappings().await_others(pid);
}

/// Sends the withheld headers. If there are too many snapshots, frees them after the kernel has dropped its pages.
fn reclaim(server: &Arc<FuseServer>) -> std::io::Result<()> {
    // An invalidation would write dirty pages back one at a time.
    flush(server, None);
    if !server.tree.cached().snapshots.needs_eviction() {
        return Ok(());
    }

    let mut delivery = Delivery::begin(server);
    let inodes = server.tree.client().snapshots.begin_eviction();
    delivery.invalidate_pages(inodes);
    delivery.settle()?;

    // Before Linux 6.16, a page can be dropped while a copy of it is queued for writeback.
    flush(server, None);
    server.tree.client().snapshots.finish_eviction();
    Ok(())
}

fn notify(server: &FuseServer, pid: Pid, text: String) {
    if let Err(error) = server.context.home.notice(pid, text) {
        debug!("notifying home: {error}");
    }
}

fn write_out(server: &Arc<FuseServer>) {
    let inodes = server.tree.cached().snapshots.inodes();
    let connections = server.tree.cached().connections_of(&inodes);
    if let Err(error) = server.queues.init.write_out(connections) {
        return debug!("mapped files are not written out: {error}");
    }
    // The kernel may have queued more writes than one batch serves.
    let writebacks = || server.mapped.writebacks.load(Ordering::Acquire);
    let mut idle = 0;
    while idle < IDLE_BATCHES_MAX {
        let before = writebacks();
        match super::readers::drain_batch(server) {
            Ok(true) => return,
            Ok(false) => idle = if writebacks() == before { idle + 1 } else { 0 },
            Err(error) => return debug!("the FUSE server is stopping: {error}"),
        }
    }
}

fn serve(server: &Arc<FuseServer>, place: usize) {
    let mapped = &server.mapped;
    loop {
        let batch = mapped.wait(place);
        flush(server, None);

        for HeldRequest { mut bytes, lane } in batch {
            let Some(request) = Request::parse(&mut bytes) else {
                continue;
            };
            let (opcode, header) = (request.opcode, request.header);
            let outcome = server.lanes.run(lane, || {
                mapped.held.lock().places.remove(&header.unique);
                serve_one(server, request)
            });
            complete(server, opcode, &header, outcome);
        }
    }
}

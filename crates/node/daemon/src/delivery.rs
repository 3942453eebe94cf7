//! Delivers frames from home in the order received. Each frame waits until the node's kernel has applied the
//! cache invalidations that precede it ([`Delivery`]).

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use afield_context::threads::start;
use afield_fuse_device::notifier::NotifierDescriptors;
use afield_fuse_server::FuseServer;
use afield_fuse_server::delivery::Delivery;
use afield_intercept::MemoryTask;
use afield_link::control::dispatch_node;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::shared_reader::{Next, SharedReader};
use afield_link::stream::{LinkError, Reader, Writer};
use afield_linux::Errno;
use afield_rpc::endpoint::Endpoint;
use afield_sync::mpsc::{Receiver, channel};

use crate::server::Server;
use crate::session::SessionError;

/// Number of threads that take turns reading frames from the connection to home.
const READERS: usize = 3;

/// Reads and dispatches frames from home until the connection closes. Separate threads do the reading, so
/// that the calling thread can start shutting down even while they are blocked on guest memory.
pub fn read(
    reader: Reader,
    endpoint: &Arc<Endpoint<Writer>>,
    server: Server,
    notices: NotifierDescriptors,
) -> Result<(), SessionError> {
    let turns = Arc::new(SharedReader::new(reader)?);
    let free = Arc::new(AtomicUsize::new(READERS));
    let server = Arc::new(server);
    let opens = start_notifier(&server.files, notices)?;
    let (ended, end) = channel();

    for index in 1..=READERS {
        let (turns, free) = (Arc::clone(&turns), Arc::clone(&free));
        let (server, endpoint, ended) = (Arc::clone(&server), Arc::clone(endpoint), ended.clone());
        start(&format!("link {index}"), move || {
            let supervisor = &server.supervisor;
            while let Some(task) = turns.next(|frame| {
                let taken = frame.map_err(SessionError::from);
                let task = match taken.and_then(|frame| take(&server, &endpoint, frame)) {
                    Ok(None) => return Next::More,
                    Ok(Some(task)) => task,
                    Err(error) => {
                        let _ = ended.send(error);
                        return Next::Stop;
                    }
                };
                // One reader must stay free: guest memory may fault in a file page, which arrives over the
                // link.
                let others = |free: usize| (free > 1).then(|| free - 1);
                match free.try_update(Ordering::SeqCst, Ordering::SeqCst, others) {
                    Ok(_) => Next::Leave(task),
                    Err(_) => {
                        supervisor.calls.with_memory(task);
                        Next::More
                    }
                }
            }) {
                task(&supervisor.calls);
                free.fetch_add(1, Ordering::SeqCst);
            }
        })?;
    }

    start("gate opener", {
        let (server, endpoint) = (Arc::clone(&server), Arc::clone(endpoint));
        move || {
            for () in opens {
                if let Err(error) = open_gate(&server, &endpoint) {
                    let _ = ended.send(error);
                }
            }
        }
    })?;

    let ended = end.recv();
    afield_fuse_server::home::disconnect(&server.files);
    match ended {
        Ok(SessionError::Link(LinkError::Closed)) | Err(_) => Ok(()),
        Ok(error) => Err(error),
    }
}

/// Starts the thread that sends FUSE cache invalidations to the kernel. The returned channel signals when
/// pending invalidations have been applied. Frames from home that were queued behind them may then be
/// delivered.
fn start_notifier(
    files: &Arc<FuseServer>,
    notices: NotifierDescriptors,
) -> Result<Receiver<()>, SessionError> {
    let (open, opens) = channel();
    let (apart, is_apart) = channel();
    let (telling, numbers) = (Arc::clone(files), notices.numbers());
    start("notifier", move || {
        let own = NotifierDescriptors::keep_only(&numbers);
        let _ = apart.send(own.as_ref().err().map(Errno::from));
        if let Ok(own) = own {
            telling.run_notifier(own, &open);
        }
    })?;
    // The shared table's copies of the descriptors may be closed only after this.
    match is_apart.recv() {
        Ok(None) => Ok(opens),
        Ok(Some(errno)) => Err(io::Error::from(errno).into()),
        Err(_) => Err(io::Error::other("the notifier has ended").into()),
    }
}

/// Delivers a frame from home to its handler, or queues it behind a pending cache invalidation.
///
/// Must not block, since no other thread can read from home meanwhile. Any access to guest memory, which may
/// block, is therefore returned as a task for the caller.
fn take(
    server: &Server,
    endpoint: &Arc<Endpoint<Writer>>,
    frame: Frame,
) -> Result<Option<MemoryTask>, SessionError> {
    let mut delivery = Delivery::begin(&server.files);
    match delivery.admit(frame)? {
        Some(frame) => deliver(server, endpoint, &mut delivery, frame),
        None => Ok(None),
    }
}

/// Delivers the frames from home that were queued behind a cache invalidation. Called once the node's kernel
/// has applied that invalidation. Stops at the next invalidation in the queue.
fn open_gate(server: &Server, endpoint: &Arc<Endpoint<Writer>>) -> Result<(), SessionError> {
    let supervisor = &server.supervisor;
    let mut delivery = Delivery::begin(&server.files);
    delivery.invalidated();
    while let Some(frame) = delivery.next_waiting() {
        if let Some(task) = deliver(server, endpoint, &mut delivery, frame)? {
            supervisor.calls.with_memory(task);
        }
    }
    Ok(())
}

/// Passes a frame from home to its handler. Frames must be passed in the order in which they arrived.
fn deliver(
    server: &Server,
    endpoint: &Arc<Endpoint<Writer>>,
    delivery: &mut Delivery<'_>,
    frame: Frame,
) -> Result<Option<MemoryTask>, SessionError> {
    let (supervisor, proxies) = (&server.supervisor, &server.supervisor.proxies);
    match frame.kind {
        Kind::Streams => proxies.apply_updates(&frame.payload)?,
        Kind::CallReply => return Ok(supervisor.calls.reply(frame.id, frame.payload)?),
        Kind::FileReply => delivery.reply(frame)?,
        Kind::Invalidate => delivery.changes(&frame)?,
        Kind::Prefetch => delivery.prefetch(&frame)?,
        Kind::HandleReply if frame.id & FILE_ID == 0 => {
            return Ok(supervisor.calls.handle_reply(frame.id, frame.payload)?);
        }
        Kind::HandleReply => proxies.handle_replied(frame.id & !FILE_ID, &frame.payload)?,
        Kind::Memory => server.moves.fill(frame.id, frame.payload)?,
        Kind::CachedMemory => server.moves.fill_cached(frame.id, &frame.payload)?,
        Kind::Control => {
            if let Some(execution) = endpoint.receive(&frame.payload)? {
                dispatch_node(server, execution)?;
            }
        }
        other => {
            return Err(LinkError::Unexpected {
                expected: Kind::Control,
                got: other,
            }
            .into());
        }
    }
    Ok(None)
}

//! The threads that read the kernel's FUSE requests.
//!
//! In a build, nearly all requests open or close a cached file, follow `/proc/self`, or ask for attributes that the kernel may
//! not cache. Any number of threads answer those at once. The others are served
//! [in the kernel's order](afield_fuse_device::turns), one at a time in each [lane](super::lanes).
//!
//! The kernel could open files without any request, but only for a whole connection. The server can then
//! neither refuse an `open` nor keep a removed file readable. A second connection for `/usr` would have its
//! own `st_dev`, which stops `du -x` and `find -xdev`, and would let `open` succeed on files that the user
//! may not read. afield therefore does not use this mode.

use std::io;
use std::num::NonZero;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use afield_context::threads;
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{Request, error_reply, header_of};
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::turns::{Ticket, Turns};
use afield_fuse_device::{REQUEST_BYTES, RESERVED_BITS};
use afield_guests::GuestThread;
use afield_linux::{Errno, Limit, Pid};
use afield_proxies::Outcome;
use afield_sync::{Mutex, rank};
use rustix::io::Result;
use tracing::debug;

use crate::dispatch::{complete, serve_one};
use crate::lanes::lane_of;
use crate::{FuseServer, home, mount_points, proc};

/// A compiler causes a twentieth of its own CPU time here. The rest is a reserve for bursts.
const CPUS_PER_READER: usize = 4;
const READERS: std::ops::RangeInclusive<usize> = 2..=32;
/// The number of further readers in a session whose readers wait for guests to [stop](answer_foreign).
const STOPPING_READERS: usize = 2;

/// A reader that finds this many requests in a row wakes another. Waking one for each would cost more than it saves.
const BACKLOG: usize = 4;

/// Maximum number of requests that a reader serves before it looks at the other connections.
const TURN_REQUESTS_MAX: Limit = Limit::new(64, 2);

/// Maximum number of requests that another thread serves before it returns to its own work. The kernel never queues
/// this many at once, so the limit is reached only if new requests keep arriving.
const BATCH_REQUESTS_MAX: usize = 4096;

#[derive(Debug)]
pub(super) struct Readers {
    turns: Turns,
    /// The number of further readers that may inspect a guest. That can cause a request, so one reader must stay free.
    inspectors: AtomicUsize,
    /// The buffer of [`drain_batch`].
    buffer: Mutex<Vec<u8>, rank::DrainBuffer>,
}

impl Default for Readers {
    fn default() -> Self {
        Self {
            turns: Turns::default(),
            inspectors: AtomicUsize::new(0),
            buffer: Mutex::new(vec![0; REQUEST_BYTES]),
        }
    }
}

impl Readers {
    fn begin_inspection(&self) -> bool {
        let take = |left: usize| left.checked_sub(1);
        self.inspectors
            .try_update(Ordering::AcqRel, Ordering::Acquire, take)
            .is_ok()
    }
}

/// Returns the number of readers on this machine.
pub(super) fn count() -> usize {
    let cpus = std::thread::available_parallelism().map_or(1, NonZero::get);
    (cpus / CPUS_PER_READER).clamp(*READERS.start(), *READERS.end())
}

/// Starts the threads, which run until the file system is unmounted.
pub(super) fn start(server: &Arc<FuseServer>) -> io::Result<()> {
    let count = count() + STOPPING_READERS * usize::from(home::corrects_owners(server));
    server.readers.inspectors.store(count - 1, Ordering::Release);

    for index in 1..=count {
        let server = Arc::clone(server);
        threads::start(&format!("files {index}"), move || {
            let Err(error) = serve(&server);
            debug!("the FUSE server is stopping: {error}");
        })?;
    }
    Ok(())
}

fn serve(server: &Arc<FuseServer>) -> Result<std::convert::Infallible> {
    let (connections, mut buffer) = (&server.context.kernel, vec![0; REQUEST_BYTES]);
    loop {
        let connection = connections.wait()?;
        let mut take_turn = || {
            for count in 1..=TURN_REQUESTS_MAX.get() {
                if !serve_next(server, connection, &mut buffer, true)? {
                    break;
                }
                if count % BACKLOG == 0 {
                    connections.rearm(connection)?;
                }
            }
            connections.rearm(connection)
        };
        allow_unmount(connection, take_turn())?;
    }
}

/// Drops the error of a file system that home has unmounted.
fn allow_unmount(connection: usize, result: Result<()>) -> Result<()> {
    if connection == 0 { result } else { Ok(()) }
}

/// Serves the FUSE requests that the node's kernel has queued so far.
///
/// The queue may hold file closes, which the kernel reports asynchronously. Call this function before
/// notifying home of a guest's later actions, especially its exit, so that home sees the closes first.
///
/// # Errors
/// Returns the FUSE device's error if the file system has been unmounted.
pub fn drain_requests(server: &Arc<FuseServer>) -> Result<()> {
    drain_batch(server).map(drop)
}

/// Serves a batch of the requests that the kernel has queued. Returns whether its queue has been empty.
pub(super) fn drain_batch(server: &Arc<FuseServer>) -> Result<bool> {
    let mut left = BATCH_REQUESTS_MAX;
    let pending = server.context.kernel.pending()?;
    for connection in (0..server.context.kernel.count()).filter(|connection| pending.has(*connection)) {
        let mut buffer = server.readers.buffer.lock();
        let mut drain = || {
            while left > 0 && serve_next(server, connection, &mut buffer, false)? {
                left -= 1;
            }
            Ok(())
        };
        allow_unmount(connection, drain())?;
    }

    server.readers.turns.settle();
    Ok(left > 0)
}

/// Serves the next request on `connection`. Returns false if there is none. Only a thread that `is_reader` may
/// wait for a guest.
fn serve_next(
    server: &Arc<FuseServer>,
    connection: usize,
    buffer: &mut [u8],
    is_reader: bool,
) -> Result<bool> {
    let ticket = server.readers.turns.begin();
    let Some(bytes) = server.context.kernel.read(connection, buffer)? else {
        return Ok(false);
    };

    match (header_of(bytes), Request::parse(bytes)) {
        (_, Some(request))
            if is_reader && proc::reads_self(&request) && server.readers.begin_inspection() =>
        {
            drop(ticket);
            inspect(server, connection, || proc::follow_self(server, &request.header))?;
        }
        (_, Some(request)) => serve_request(server, request, ticket, is_reader)?,
        (Some(header), None) => server.reply(&error_reply(header.unique, Errno::ENOSYS)),
        (None, None) => {}
    }
    Ok(true)
}

/// Runs an inspection that has [begun](Readers::begin_inspection), while another reader watches `connection`.
fn inspect<T>(server: &FuseServer, connection: usize, inspection: impl FnOnce() -> T) -> Result<T> {
    let result = server.context.kernel.rearm(connection).map(|()| inspection());
    server.readers.inspectors.fetch_add(1, Ordering::AcqRel);
    result
}

/// Sends the `reply` about another user's file. The caller of a `stat` is stopped to correct the owners, by this thread if it may wait.
fn answer_foreign(server: &FuseServer, request: &Request<'_>, reply: Vec<u8>, is_reader: bool) -> Result<()> {
    let caller = Some(request.header.pid).filter(|inner| *inner != Pid::NONE && home::is_stat(request));
    let correction = Correction::Owners;
    match caller.and_then(|inner| server.context.guests.find_inner(inner)) {
        None => server.reply(&reply),
        Some(GuestThread { tid, .. }) if is_reader && server.readers.begin_inspection() => {
            let correct = || server.queues.tracer.correct_here(tid, correction, reply);
            inspect(server, connection_of(request.header.unique), correct)?;
        }
        Some(GuestThread { tid, .. }) => server.order(TracerCommand::Correct {
            tid,
            correction,
            reply,
        }),
    }
    Ok(())
}

fn serve_request(
    server: &Arc<FuseServer>,
    request: Request<'_>,
    ticket: Ticket<'_>,
    is_reader: bool,
) -> Result<()> {
    let (header, opcode) = (request.header, request.opcode);
    server.expiry.note(&server.context.guests, &request);
    server.programs.note_request(server, &request);
    let is_plain = !mount_points::wants(&server.tree.mounts, &request);
    let is_homes = is_plain && header.inode & RESERVED_BITS == 0;
    if is_homes && let Some(reply) = home::describe_foreign(server, &request) {
        drop(ticket);
        return answer_foreign(server, &request, reply, is_reader);
    }
    let ticket = match is_homes {
        true => home::answer_locally(server, &request, ticket),
        false => Some(ticket),
    };
    let Some(ticket) = ticket else { return Ok(()) };

    let lane = lane_of(&request).filter(|_| is_plain);
    ticket.wait(header.unique, lane);
    let serve = || (!server.mapped.hold(server, &request, lane)).then(|| serve_one(server, request));
    let outcome = server.lanes.run(lane, serve);
    drop(ticket);

    match outcome {
        Some(Ok(Outcome::Close(closing))) if is_reader && server.readers.begin_inspection() => {
            server.reply(&inspect(server, connection_of(header.unique), || {
                closing.run(&server.proxies)
            })?);
        }
        Some(outcome) => complete(server, opcode, &header, outcome),
        None => {}
    }
    Ok(())
}

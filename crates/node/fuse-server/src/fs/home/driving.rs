//! Passes inputs to the file client, and carries out what it returns.

use std::io;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use afield_abi::fuse::ReplyHeader;
use afield_file_client::{Client, Context, Event, Question, Treatment};
use afield_fuse_device::turns::Ticket;
use afield_fuse_device::write_coalescing::WriteCoalescer;
use afield_link::shortcuts::Shortcut;
use afield_link::stream::LinkError;
use afield_linux::{Errno, Pid};
use afield_meter::{Held, LockTime};
use afield_sync::{Condvar, Mutex, RwLock, RwLockWriteGuard};
use tracing::debug;
use zerocopy::FromBytes;

use super::Home;
use crate::fs::{Outcome, Request, error_reply, header_of, receipts, serve_again};
use crate::session::{self, Correction, Shared, TracerCommand};

static CLIENT_TIME: LockTime = LockTime::new("file client");
static ORDER_TIME: LockTime = LockTime::new("queueing file requests");

/// Exclusive access to the client, whose duration is counted.
pub struct Exclusive<'a> {
    _time: Option<Held<'static>>,
    client: RwLockWriteGuard<'a, Client>,
}

impl<'a> Exclusive<'a> {
    pub fn lock(client: &'a RwLock<Client>) -> Self {
        Self {
            client: client.write(),
            _time: CLIENT_TIME.held(),
        }
    }
}

impl Deref for Exclusive<'_> {
    type Target = Client;

    fn deref(&self) -> &Client {
        &self.client
    }
}

impl DerefMut for Exclusive<'_> {
    fn deref_mut(&mut self) -> &mut Client {
        &mut self.client
    }
}

/// The thread that sends the requests which an input leaves for home.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Sending {
    /// The calling thread, which serves a request of the kernel, once its turn is over.
    Request,
    /// The calling thread.
    Now,
    /// Another thread. A thread that reads from home must never write to it.
    Later,
}

/// The state of sending the client's requests.
#[derive(Debug, Default)]
pub struct Sender {
    /// Held from taking requests until the link has them, which keeps them in order.
    order: Mutex<()>,
    /// The number of requests that could not be sent. Modified only under `order`.
    failures: AtomicU64,
    coalescer: WriteCoalescer,
    /// Whether the background thread has work.
    is_woken: Mutex<bool>,
    woken: Condvar,
}

impl Sender {
    pub(super) fn wake(&self) {
        *self.is_woken.lock() = true;
        self.woken.notify_one();
    }

    fn wait(&self) {
        *self.woken.wait_while(self.is_woken.lock(), |is_woken| !*is_woken) = false;
    }
}

/// Gives the client one input.
pub fn step<T>(shared: &Arc<Shared>, sending: Sending, input: impl FnOnce(&mut Client) -> T) -> T {
    let (result, (events, has_requests)) = feed(&shared.files.home, input);
    match sending {
        _ if !has_requests => {}
        Sending::Later => shared.files.home.sender.wake(),
        Sending::Request => flush(shared),
        Sending::Now => {
            flush(shared);
            send_held(shared);
        }
    }

    for event in events {
        carry_out(shared, event, false);
    }
    result
}

/// Gives the client a request of the kernel. Unless that has a question, the caller must [complete](crate::fs::complete) it.
pub fn serve(
    shared: &Arc<Shared>,
    request: &mut Request<'_>,
    context: &mut Context,
) -> Result<Outcome, Question> {
    let (unique, sender) = (request.header.unique, &shared.files.home.sender);
    let failures = sender.failures.load(Ordering::Acquire);
    let (question, (mut events, has_requests)) = feed(&shared.files.home, |client| {
        client.handle_request(request, context)
    });
    let reply = events.pop_if(|event| {
        matches!(event, Event::Reply { bytes, treatment: Treatment::Plain } if unique_of(bytes) == unique)
    });

    match has_requests {
        true => flush(shared),
        // The reply may show a change whose request another thread is still passing to the link.
        false => drop(sender.order.lock()),
    }

    let has_failed = has_requests && sender.failures.load(Ordering::Acquire) != failures;
    for event in events {
        carry_out(shared, event, has_failed);
    }
    match reply {
        Some(_) if has_failed => Ok(Outcome::Reply(error_reply(unique, Errno::EIO))),
        Some(Event::Reply { bytes, .. }) => {
            shared.files.home.cached_opens.note(request);
            Ok(correct_owners(shared, bytes, Treatment::Plain).map_or(Outcome::Later, Outcome::Reply))
        }
        _ => question.map_or(Ok(Outcome::Later), Err),
    }
}

fn unique_of(reply: &[u8]) -> u64 {
    ReplyHeader::read_from_prefix(reply).map_or(0, |(header, _)| header.unique)
}

/// Writes the requests that the link holds. If it is gone, fails all unanswered ones.
pub fn send_held(shared: &Arc<Shared>) {
    if let Err(error) = shared.writer.send_held() {
        debug!("sending file requests: {error}");
        super::disconnect(shared);
    }
}

/// Answers a request if it is [local](Client::is_local). Otherwise returns its `ticket`.
pub fn answer_locally<'a>(
    shared: &Arc<Shared>,
    request: &Request<'_>,
    ticket: Ticket<'a>,
) -> Option<Ticket<'a>> {
    let reply = shared.files.home.cached().handle_local(request);

    // The guest that the reply wakes may take this thread's CPU.
    let ticket = reply.is_none().then_some(ticket);
    if let Some(reply) = reply {
        shared.files.home.cached_opens.note(request);
        shared.files.reply(&reply.encode(request.header.unique));
    }
    ticket
}

/// The client's events, and whether it has requests for home.
type Output = (Vec<Event>, bool);

fn feed<T>(home: &Home, input: impl FnOnce(&mut Client) -> T) -> (T, Output) {
    let now = Instant::now();
    let mut client = home.client();
    client.set_time(now);
    (input(&mut client), (client.poll_events(), client.has_transmit()))
}

/// Passes the client's requests to the link.
fn flush(shared: &Arc<Shared>) {
    let home = &shared.files.home;
    let (_order, _time) = (home.sender.order.lock(), ORDER_TIME.held());
    let requests = home.client().poll_transmit();
    for request in requests {
        let unique = header_of(&request).map_or(0, |header| header.unique);
        let change = receipts::change_of(shared, &request);
        if let Err(error) = receipts::send(shared, change, false, || send(shared, request)) {
            debug!("sending a file request: {error}");
            home.sender.failures.fetch_add(1, Ordering::AcqRel);
            step(shared, Sending::Later, |client| client.handle_unsent(unique));
        }
    }
}

fn send(shared: &Shared, request: Vec<u8>) -> Result<(), LinkError> {
    let home = &shared.files.home;
    let inode = header_of(&request).map_or(0, |header| header.inode);
    if !WriteCoalescer::accepts(&request)
        || home.retained.has(inode)
        || !home.cached().uses(Shortcut::Coalescing)
    {
        return home.retained.send(shared, request);
    }

    if home
        .sender
        .coalescer
        .send(&shared.writer, &request, Instant::now())?
    {
        home.cached().count(Shortcut::Coalescing);
    }
    Ok(())
}

fn carry_out(shared: &Arc<Shared>, event: Event, has_failed: bool) {
    let files = &shared.files;
    match (event, &files.contents) {
        (Event::Reply { bytes, .. }, _) if has_failed => {
            files.reply(&error_reply(unique_of(&bytes), Errno::EIO));
        }
        (Event::Reply { bytes, treatment }, _) => reply(shared, bytes, treatment),
        (Event::Retry(mut request), _) => {
            shared.with_memory(Box::new(move |shared| serve_again(shared, &mut request)))
        }
        (Event::Load(load), Some(disk)) => disk.load(load),
        (Event::Digest(digest), Some(disk)) => disk.digest(digest),
        (Event::Save(chunks), Some(disk)) => disk.save(chunks),
        (Event::SaveWritten(chunks), Some(disk)) => disk.save_written(chunks),
        (Event::TooLarge { pid, bytes }, Some(disk)) => disk.report_too_large(shared, pid, bytes),
        (_, None) => debug_assert!(false, "the client has no content cache either"),
    }
}

/// Returns a reply, unless it is for a contained job's `stat` of another user's file.
fn correct_owners(shared: &Shared, mut reply: Vec<u8>, treatment: Treatment) -> Option<Vec<u8>> {
    let Some(tid) = shared.files.home.owner_requests.edit(shared, &mut reply) else {
        return Some(reply);
    };

    if treatment != Treatment::Plain {
        shared.session.order(TracerCommand::HoldStopped);
    }
    shared.session.order(TracerCommand::Correct {
        tid,
        correction: Correction::Owners,
        reply,
    });
    None
}

/// Gives the kernel a reply, through the tracer if the calling thread needs more than that.
fn reply(shared: &Shared, reply: Vec<u8>, treatment: Treatment) {
    let Some(reply) = correct_owners(shared, reply, treatment) else {
        return;
    };

    let inner = match treatment {
        Treatment::Plain => Pid::NONE,
        Treatment::Stop(thread)
        | Treatment::Contested { thread, .. }
        | Treatment::Interrupted(thread)
        | Treatment::ExecuteAtHome(thread)
        | Treatment::FileSystem { thread, .. } => thread,
    };
    let Some((tid, _)) = (inner != Pid::NONE)
        .then(|| shared.guests.find_inner(inner))
        .flatten()
    else {
        return shared.files.reply(&reply);
    };

    let correct = |correction, reply| TracerCommand::Correct {
        tid,
        correction,
        reply,
    };
    if let Treatment::Stop(_) | Treatment::Contested { stops: true, .. } = treatment {
        shared.session.order(TracerCommand::HoldStopped);
    }
    shared.session.order(match treatment {
        Treatment::Contested { .. } if super::renames::doubt(shared, tid) => {
            correct(Correction::Rename, reply)
        }
        Treatment::Plain | Treatment::Contested { stops: false, .. } => return shared.files.reply(&reply),
        Treatment::Stop(_) | Treatment::Contested { .. } => TracerCommand::ReplyAndStop { tid, reply },
        Treatment::Interrupted(_) => TracerCommand::ReplyInterrupted { tid, reply },
        Treatment::ExecuteAtHome(_) => correct(Correction::ExecuteAtHome, reply),
        Treatment::FileSystem { kind, flags, .. } => correct(Correction::FileSystem { kind, flags }, reply),
    });
}

/// Starts the thread that sends requests for [`Sending::Later`].
pub fn start(shared: &Arc<Shared>) -> io::Result<()> {
    let shared = Arc::clone(shared);
    session::start("file requests", move || {
        loop {
            super::cached_opens::send(&shared);
            step(&shared, Sending::Now, |_| ());
            shared.files.home.sender.wait();
        }
    })
}

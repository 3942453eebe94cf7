//! Passes inputs to the file client, and carries out what it returns.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use afield_abi::fuse::ReplyHeader;
use afield_context::threads;
use afield_context::tracer::{Correction, TracerCommand};
use afield_file_client::request::{Request, error_reply, header_of};
use afield_file_client::{Client, Event, Question, RequestContext, Treatment};
use afield_fuse_device::turns::Ticket;
use afield_fuse_device::write_coalescing::WriteCoalescer;
use afield_guests::GuestThread;
use afield_link::shortcuts::Shortcut;
use afield_link::stream::LinkError;
use afield_linux::{Errno, Pid};
use afield_meter::LockTime;
use afield_proxies::Outcome;
use afield_sync::{Condvar, Mutex, rank};
use afield_tree::Tree;
use tracing::debug;
use zerocopy::FromBytes;

use crate::dispatch::serve_again;
use crate::{FuseServer, receipts};

static ORDER_TIME: LockTime = LockTime::new("queueing file requests");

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
    order: Mutex<(), rank::FileRequestOrder>,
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
pub fn step<T>(server: &Arc<FuseServer>, sending: Sending, input: impl FnOnce(&mut Client) -> T) -> T {
    let (result, (events, has_requests)) = feed(&server.tree, input);
    match sending {
        _ if !has_requests => {}
        Sending::Later => server.home.sender.wake(),
        Sending::Request => flush(server),
        Sending::Now => {
            flush(server);
            send_held(server);
        }
    }

    for event in events {
        carry_out(server, event, false);
    }
    result
}

/// Gives the client a request of the kernel. Unless that has a question, the caller must [complete](crate::dispatch::complete) it.
pub fn serve(
    server: &Arc<FuseServer>,
    request: &mut Request<'_>,
    context: &mut RequestContext,
) -> Result<Outcome, Question> {
    let (unique, sender) = (request.header.unique, &server.home.sender);
    let failures = sender.failures.load(Ordering::Acquire);
    let (question, (mut events, has_requests)) =
        feed(&server.tree, |client| client.handle_request(request, context));
    let reply = events.pop_if(|event| {
        matches!(event, Event::Reply { bytes, treatment: Treatment::Plain } if unique_of(bytes) == unique)
    });

    server.home.cached_opens.note(request, reply.is_some());
    match has_requests {
        true => flush(server),
        // The reply may show a change whose request another thread is still passing to the link.
        false => drop(sender.order.lock()),
    }

    let has_failed = has_requests && sender.failures.load(Ordering::Acquire) != failures;
    for event in events {
        carry_out(server, event, has_failed);
    }
    match reply {
        Some(_) if has_failed => Ok(Outcome::Reply(error_reply(unique, Errno::EIO))),
        Some(Event::Reply { bytes, .. }) => {
            Ok(correct_owners(server, bytes, Treatment::Plain).map_or(Outcome::Later, Outcome::Reply))
        }
        _ => question.map_or(Ok(Outcome::Later), Err),
    }
}

fn unique_of(reply: &[u8]) -> u64 {
    ReplyHeader::read_from_prefix(reply).map_or(0, |(header, _)| header.unique)
}

/// Writes the requests that the link holds. If it is gone, fails all unanswered ones.
pub fn send_held(server: &Arc<FuseServer>) {
    if let Err(error) = server.context.writer.send_held() {
        debug!("sending file requests: {error}");
        super::disconnect(server);
    }
}

/// Answers a request if it is [local](Client::is_local). Otherwise returns its `ticket`.
pub fn answer_locally<'a>(
    server: &Arc<FuseServer>,
    request: &Request<'_>,
    ticket: Ticket<'a>,
) -> Option<Ticket<'a>> {
    if super::cached_opens::needs_examination(server, request) {
        return Some(ticket);
    }
    let reply = server.tree.cached().handle_local(request);

    // The guest that the reply wakes may take this thread's CPU.
    let ticket = reply.is_none().then_some(ticket);
    if let Some(reply) = reply {
        server.home.cached_opens.note(request, true);
        server.reply(&reply.encode(request.header.unique));
    }
    ticket
}

/// The client's events, and whether it has requests for home.
type Output = (Vec<Event>, bool);

fn feed<T>(tree: &Tree, input: impl FnOnce(&mut Client) -> T) -> (T, Output) {
    let now = Instant::now();
    let mut client = tree.client();
    client.set_time(now);
    (input(&mut client), (client.poll_events(), client.has_transmit()))
}

/// Passes the client's requests to the link.
fn flush(server: &Arc<FuseServer>) {
    let home = &server.home;
    let (_order, _time) = (home.sender.order.lock(), ORDER_TIME.held());
    let requests = server.tree.client().poll_transmit();
    for request in requests {
        let unique = header_of(&request).map_or(0, |header| header.unique);
        let change = receipts::change_of(server, &request);
        if let Err(error) =
            afield_context::receipts::send(&server.context, change, false, || send(server, request))
        {
            debug!("sending a file request: {error}");
            home.sender.failures.fetch_add(1, Ordering::AcqRel);
            step(server, Sending::Later, |client| client.handle_unsent(unique));
        }
    }
}

fn send(server: &FuseServer, request: Vec<u8>) -> Result<(), LinkError> {
    let home = &server.home;
    let inode = header_of(&request).map_or(0, |header| header.inode);
    if !WriteCoalescer::accepts(&request)
        || home.retained.has(inode)
        || !server.tree.cached().uses(Shortcut::Coalescing)
    {
        return home.retained.send(server, request);
    }

    if home
        .sender
        .coalescer
        .send(&server.context.writer, &request, Instant::now())?
    {
        server.tree.cached().count(Shortcut::Coalescing);
    }
    Ok(())
}

fn carry_out(server: &Arc<FuseServer>, event: Event, has_failed: bool) {
    match (event, &server.contents) {
        (Event::Reply { bytes, .. }, _) if has_failed => {
            server.reply(&error_reply(unique_of(&bytes), Errno::EIO));
        }
        (Event::Reply { bytes, treatment }, _) => reply(server, bytes, treatment),
        (Event::Retry(mut request), _) => {
            server.with_memory(Box::new(move |server| serve_again(server, &mut request)))
        }
        (Event::FoundForMount(lookup, entry), _) => super::replies::found_for_mount(server, lookup, entry),
        (Event::Load(load), Some(disk)) => disk.load(load),
        (Event::Digest(digest), Some(disk)) => disk.digest(digest),
        (Event::Save(chunks), Some(disk)) => disk.save(chunks),
        (Event::SaveWritten(chunks), Some(disk)) => disk.save_written(chunks),
        (Event::TooLarge { pid, bytes }, Some(disk)) => disk.report_too_large(server, pid, bytes),
        (_, None) => debug_assert!(false, "the client has no content cache either"),
    }
}

/// Returns a reply, unless it is for a contained job's `stat` of another user's file.
fn correct_owners(server: &FuseServer, mut reply: Vec<u8>, treatment: Treatment) -> Option<Vec<u8>> {
    let Some(tid) = server.home.owner_requests.edit(server, &mut reply) else {
        return Some(reply);
    };

    if treatment != Treatment::Plain {
        server.order(TracerCommand::HoldStopped);
    }
    server.order(TracerCommand::Correct {
        tid,
        correction: Correction::Owners,
        reply,
    });
    None
}

/// Gives the kernel a reply, through the tracer if the calling thread needs more than that.
fn reply(server: &FuseServer, reply: Vec<u8>, treatment: Treatment) {
    let Some(reply) = correct_owners(server, reply, treatment) else {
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
    let Some(GuestThread { tid, .. }) = (inner != Pid::NONE)
        .then(|| server.context.guests.find_inner(inner))
        .flatten()
    else {
        return server.reply(&reply);
    };

    let correct = |correction, reply| TracerCommand::Correct {
        tid,
        correction,
        reply,
    };
    if let Treatment::Stop(_) | Treatment::Contested { stops: true, .. } = treatment {
        server.order(TracerCommand::HoldStopped);
    }
    server.order(match treatment {
        Treatment::Contested { .. } if super::renames::doubt(server, tid) => {
            correct(Correction::Rename, reply)
        }
        Treatment::Plain | Treatment::Contested { stops: false, .. } => return server.reply(&reply),
        Treatment::Stop(_) | Treatment::Contested { .. } => TracerCommand::ReplyAndStop { tid, reply },
        Treatment::Interrupted(_) => TracerCommand::ReplyInterrupted { tid, reply },
        Treatment::ExecuteAtHome(_) => correct(Correction::ExecuteAtHome, reply),
        Treatment::FileSystem { kind, flags, .. } => correct(Correction::FileSystem { kind, flags }, reply),
    });
}

/// Starts the thread that sends requests for [`Sending::Later`].
pub fn start(server: &Arc<FuseServer>) -> io::Result<()> {
    let server = Arc::clone(server);
    threads::start("file requests", move || {
        loop {
            super::cached_opens::send(&server);
            step(&server, Sending::Now, |_| ());
            server.home.sender.wait();
        }
    })
}

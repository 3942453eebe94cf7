//! Handles frames from the node. Several threads take turns reading the link.

use std::cell::Cell;
use std::sync::Arc;

use afield_abi::fuse::Opcode;
use afield_file_service::files::is_record_lock;
use afield_link::control::dispatch_home;
use afield_link::frame::{Frame, Kind};
use afield_link::shared_reader::Next;
use afield_link::stream::LinkError;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp};
use afield_linux::Pid;

use super::files::headers::{opcode_of, requester_pid};
use super::link::turn;
use super::server::Server;
use super::{Session, SessionError};

/// Maximum number of frames, and of their bytes, that a thread handles before it sends what they have left queued.
const BATCH_FRAMES_MAX: usize = 32;
const BATCH_BYTES_MAX: usize = 128 << 10;

/// Reads requests from the node and serves them until the connection ends. Several threads run this loop,
/// taking turns to read.
pub(crate) fn read_link(session: &Arc<Session>) {
    let mut reply = Vec::new();
    while let Some(request) = next_file_request(session) {
        // The queued replies can leave with a prompt one.
        if !matches!(opcode_of(&request), Some(Opcode::Lookup | Opcode::GetAttributes)) {
            send_queued(session);
        }
        session
            .guests
            .end_on_error(session.files.serve_concurrently(request, &mut reply));
        send_queued(session);
    }
    send_queued(session);
}

/// Makes the writes that were left for after a turn.
pub(crate) fn send_queued(session: &Session) {
    session.guests.channels().send_queued();
    session.deaths.finish_queued_exits();
    session
        .guests
        .end_on_error(session.files.queued_replies().send(session.link.writer()));
}

fn is_close(frame: &Frame) -> bool {
    frame.kind == Kind::Handle
        && wire::split::<HandleHeader>(&frame.payload, "operation")
            .is_ok_and(|(header, _)| header.op.get() == HandleOp::Close as u32)
}

/// Returns the node's next FUSE request that can be served concurrently. All frames before it are handled
/// here, in arrival order. Returns `None` once the connection to the node has ended.
fn next_file_request(session: &Arc<Session>) -> Option<Frame> {
    let batch = Cell::new((0, 0));
    let end_batch = || {
        batch.take();
        send_queued(session);
    };

    let handle = |frame: Result<Frame, LinkError>| {
        if session.guests.is_over() {
            return Next::Stop;
        }

        let (frames, bytes) = batch.get();
        batch.set((
            frames + 1,
            bytes + frame.as_ref().map_or(0, |frame| frame.payload.len()),
        ));
        if frames >= BATCH_FRAMES_MAX || bytes >= BATCH_BYTES_MAX {
            end_batch();
        }

        match frame
            .map_err(SessionError::from)
            .and_then(|frame| turn::hold(|| handle_frame(session, frame)))
        {
            Ok(None) => Next::More,
            Ok(Some(request)) => {
                session.guests.serving().begin();
                Next::Leave(request)
            }
            Err(error) => {
                // End the session while still the exclusive reader, so that no other thread reads
                // further.
                session.guests.ending().end(&error);
                match session.guests.is_over() {
                    true => Next::Stop,
                    // The error was only a failure to send a reply.
                    false => Next::More,
                }
            }
        }
    };
    session.turns.next_or_else(handle, end_batch)
}

/// Handles one frame from the node, while no thread can read the next. Frames are thus handled in arrival
/// order. If the frame is a FUSE request that may run out of order, it is returned for the caller to
/// serve concurrently.
fn handle_frame(session: &Arc<Session>, frame: Frame) -> Result<Option<Frame>, SessionError> {
    await_predecessors(session, &frame);

    match frame.kind {
        Kind::File => return session.files.receive(frame),
        Kind::Call => session.calls.pass_call(&frame)?,
        Kind::Handle => session.calls.pass_operation(&frame)?,
        Kind::Cancel => session.guests.cancel(frame.id)?,
        Kind::Control => {
            if let Some(execution) = session.link.endpoint().receive(&frame.payload)? {
                session.calls.admission().check_procedure(execution.operation)?;
                dispatch_home(&Server { session }, execution)?;
            }
        }
        Kind::Memory => session.link.memory().push(frame.id, frame.payload)?,
        Kind::Hello
        | Kind::Welcome
        | Kind::CachedMemory
        | Kind::Compressed
        | Kind::Probe
        | Kind::CallReply
        | Kind::FileReply
        | Kind::HandleReply
        | Kind::Invalidate
        | Kind::Streams
        | Kind::Prefetch => {
            return Err(SessionError::Violation(format!("frame of kind {:?}", frame.kind)));
        }
    }
    Ok(None)
}

/// Waits until the deputies have executed the earlier frames whose effects `frame` could observe.
fn await_predecessors(session: &Session, frame: &Frame) {
    let awaits_deputies = match frame.kind {
        Kind::Call => true,
        Kind::File | Kind::Handle | Kind::Streams => session.guests.exiting().take_published(),
        _ => false,
    };

    // A request may depend on what is queued for deputies, and the waits below do.
    let is_report = frame.kind == Kind::Control || is_close(frame) && !awaits_deputies;
    if !is_report || session.guests.unlocks().is_pending() {
        session.guests.channels().send_queued();
    }
    session.guests.unlocks().settle(|| deputy_of(frame));
    if awaits_deputies {
        session.deaths.await_children();
    }
}

/// Returns the pid of the deputy that will execute the node's request in `frame`. Returns `None` if the agent
/// executes any part of the request itself.
fn deputy_of(frame: &Frame) -> Option<Pid> {
    match frame.kind {
        Kind::Call => wire::split::<CallHeader>(&frame.payload, "call")
            .ok()
            .map(|(header, _)| header.pid.get()),
        // The agent performs `Append` writes itself.
        Kind::Handle => wire::split::<HandleHeader>(&frame.payload, "operation")
            .ok()
            .filter(|(header, _)| HandleOp::from_wire(header.op.get()) != Some(HandleOp::Append))
            .map(|(header, _)| header.pid.get()),
        Kind::File => is_record_lock(&frame.payload).then(|| requester_pid(&frame.payload)),
        _ => None,
    }
}

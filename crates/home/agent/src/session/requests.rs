//! Handles frames from the node. Several threads take turns reading the link.

use std::cell::Cell;
use std::sync::Arc;

use afield_abi::fuse::{Opcode, ReplyHeader, RequestHeader};
use afield_file_service::files::{FileService, Outcome, is_record_lock};
use afield_link::control::dispatch_home;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::shared_reader::Next;
use afield_link::stream::LinkError;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp};
use afield_linux::{Errno, Pid};
use afield_streams::table::Cancelled;
use zerocopy::{FromBytes, IntoBytes};

use super::calls::{operations, system_calls};
use super::deaths::{debts, exits, fencing};
use super::files::queued_replies;
use super::files::record_locks::{self, PendingLock};
use super::guests::deputy_table::DeputyTable;
use super::guests::events::Event;
use super::guests::notices::Notices;
use super::guests::pending::PendingRequests;
use super::server::Server;
use super::writes::{lost_writes, spool};
use super::{Outstanding, Session, SessionError};
use crate::stats::file_trips::cause_of_file;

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
        session.end_on_error(serve_file(session, request, &mut reply));
        send_queued(session);
    }
    send_queued(session);
}

/// Makes the writes that were left for after a turn.
pub(crate) fn send_queued(session: &Session) {
    session.channels.send_queued();
    exits::finish_queued(session);
    session.end_on_error(session.queued_replies.send(&session.writer));
}

fn opcode_of(request: &Frame) -> Option<Opcode> {
    Opcode::from_wire(RequestHeader::ref_from_prefix(&request.payload).ok()?.0.opcode)
}

fn is_close(frame: &Frame) -> bool {
    frame.kind == Kind::Handle
        && wire::split::<HandleHeader>(&frame.payload, "operation")
            .is_ok_and(|(header, _)| header.op.get() == HandleOp::Close as u32)
}

/// Executes and answers a FUSE request from the node, while another thread reads the node's next frames.
/// `reply` is a reusable buffer in which the answer is built.
fn serve_file(session: &Arc<Session>, request: Frame, reply: &mut Vec<u8>) -> Result<(), SessionError> {
    if opcode_of(&request) == Some(Opcode::Lookup) {
        debts::await_children(session);
    }

    reply.clear();
    let validity = session.files.cache.begin();
    let outcome = session.admission.reporting(requester_pid(&request.payload), || {
        fencing::serve_file(session, &request.payload, reply)
    })?;
    let validity = session
        .files
        .open_files
        .update_validity(&request.payload, validity);
    session.serving.finish();
    session.spool.finish(&request.payload, reply);
    lost_writes::check_file(session, &request.payload, reply)?;
    count_file(&session.deputies, &session.files, &request, reply);
    let job = session
        .transfers
        .count_file(&session.files, &request.payload, reply);
    session.wal_readers.note_lock(&outcome);
    if let Some((pid, index)) = session.wal_readers.note_read(&request.payload, reply) {
        session.events.emit(Event::Starves(pid, index))?;
    }
    report_uncacheable(&session.notices, &session.files, &request.payload)?;
    session.prefetch.for_request(&request.payload, reply)?;

    let (id, asker) = (request.id, requester_pid(&request.payload));
    if let Some((program, why)) = session.files.open_files.unusable_program(&request.payload, reply) {
        let may_come = session.deputy(asker).is_some_and(|deputy| {
            let status = deputy.status.lock();
            // A program of a spread job that cannot move may still start again at home.
            let is_spread = deputy.job_record.supervisor.is_some();
            deputy.phase().has_started()
                && (is_spread || !status.mobility.stays && !session.has_other_page_size())
                && session.confinement.view().is_plain()
        });
        match ReplyHeader::read_from_prefix(reply) {
            Ok((mut header, _)) if may_come => {
                header.error = -afield_abi::rendezvous::EXECUTE_AT_HOME.as_raw();
                *reply = header.as_bytes().to_vec();
            }
            _ => session.notices.report_unusable(asker, &program, why)?,
        }
    }
    drop(request);
    record_locks::finish_file(session, id, job.unwrap_or(asker), outcome, validity, reply)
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
        if session.is_over() {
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
            .and_then(|frame| handle_frame(session, frame))
        {
            Ok(None) => Next::More,
            Ok(Some(request)) => {
                session.serving.begin();
                Next::Leave(request)
            }
            Err(error) => {
                // End the session while still the exclusive reader, so that no other thread reads
                // further.
                session.ending.end(&error);
                match session.is_over() {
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
    let awaits_deputies = match frame.kind {
        Kind::Call => true,
        Kind::File | Kind::Handle | Kind::Streams => session.guests.exiting.take_published(),
        _ => false,
    };

    // A request may depend on what is queued for deputies, and the waits below do.
    let is_report = frame.kind == Kind::Control || is_close(&frame) && !awaits_deputies;
    if !is_report || session.guests.unlocks.is_pending() {
        session.channels.send_queued();
    }
    session.guests.unlocks.settle(|| deputy_of(&frame));
    if awaits_deputies {
        debts::await_children(session);
    }
    match frame.kind {
        Kind::File => {
            note_file(&session.pending, &frame)?;
            if !session.files.is_in_order(&frame.payload) {
                session.spool.begin(&frame.payload);
                return Ok(Some(frame));
            }
            spool::settle_answered(session, &frame.payload)?;
            let mut reply = Vec::new();
            session.serving.begin();
            let validity = session.files.cache.begin();
            let outcome = session.admission.reporting(requester_pid(&frame.payload), || {
                fencing::serve_file(session, &frame.payload, &mut reply)
            })?;
            session.serving.finish();
            lost_writes::check_file(session, &frame.payload, &reply)?;
            session.wal_readers.note_lock(&outcome);
            count_file(&session.deputies, &session.files, &frame, &reply);
            session
                .transfers
                .count_file(&session.files, &frame.payload, &reply);

            let is_complete = match outcome {
                Outcome::Flush { pid, .. } => session
                    .deputy(pid)
                    .is_none_or(|deputy| deputy.status.lock().locks.is_empty()),
                _ => matches!(outcome, Outcome::Reply),
            };
            if is_complete && reply.len() <= queued_replies::BYTES_MAX {
                session.pending.remove(frame.id);
                session.queued_replies.push(frame.id, reply, validity);
            } else {
                let asker = requester_pid(&frame.payload);
                record_locks::finish_file(session, frame.id, asker, outcome, validity, &mut reply)?;
            }
            session.prefetch.after_ordered_request(&frame.payload)?;
        }
        Kind::Call => system_calls::pass_call(session, &frame)?,
        Kind::Handle => operations::pass_operation(session, &frame)?,
        Kind::Cancel => cancel(session, frame.id)?,
        Kind::Control => {
            if let Some(execution) = session.calls.receive(&frame.payload)? {
                session.admission.check_procedure(execution.operation)?;
                dispatch_home(&Server { session }, execution)?;
            }
        }
        Kind::Memory => session.memory.push(frame.id, frame.payload)?,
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

/// Adds a FUSE request to the round-trip statistics of the guest that made it, if that guest waits for
/// the reply.
fn count_file(deputies: &DeputyTable, files: &FileService, request: &Frame, reply: &[u8]) {
    let Some(deputy) = deputies.get(requester_pid(&request.payload)) else {
        return;
    };
    if let Some((cause, operation)) = cause_of_file(files, &request.payload, reply) {
        let bytes = request.payload.len() + reply.len();
        let path = files.tree.path_of_request(&request.payload);
        tracing::trace!(pid = %deputy.pid, ?cause, ?path, bytes, "waits: {}", operation.name());
        deputy.tally.lock().add(cause, operation, bytes);
        if let Some(waits) = &mut *deputy.job_record.waits.lock() {
            waits.add(cause, operation, Some(&path));
        }
        deputy.job_record.paths.lock().add(path, operation, bytes);
    }
}

/// Records `frame` as unanswered if it is a FUSE lock request. A lock request may block, and the node's
/// next frame may cancel it. Call this before reading that next frame.
fn note_file(pending: &PendingRequests, frame: &Frame) -> Result<(), SessionError> {
    if frame.id & FILE_ID == 0 {
        return Err(SessionError::Violation(format!(
            "file request with id {:#x}",
            frame.id
        )));
    }

    match opcode_of(frame) {
        Some(Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait) => {
            pending.insert(frame.id, Outstanding::File(PendingLock::Beginning(false)))
        }
        _ => Ok(()),
    }
}

/// Interrupts the guest's forwarded call or lock wait `id`, which the node has cancelled. Home still
/// sends a reply for `id`.
pub(crate) fn cancel(session: &Session, id: u64) -> Result<(), SessionError> {
    let is_homeward = |what: Option<&mut Outstanding>| matches!(what, Some(Outstanding::Homeward(_)));
    if session.pending.with(id, is_homeward) && session.pending.remove(id).is_some() {
        return session.replies.fail_call(id, Errno::EINTR);
    }

    let deputy = match session.pending.interrupt(id) {
        Some(deputy) => Some(deputy),
        None => match session.streams.cancel(id) {
            Some(Cancelled::Deferred(Kind::Call)) => return session.replies.fail_call(id, Errno::EINTR),
            Some(Cancelled::Deferred(_)) => return session.replies.fail_operation(id, Errno::EINTR),
            // The request may have reached the deputy in the meantime.
            Some(Cancelled::Passing) => session.pending.interrupt(id),
            None => None,
        },
    };
    let Some(deputy) = deputy else {
        return Ok(());
    };
    let _sent = deputy.status.lock();
    session.channels.deliver(&deputy, Kind::Cancel, id, &[])
}

/// Forwards to the deputy a guest's call that was postponed until the guest's buffered writes had
/// finished.
///
/// This function must not wait for pending process exits or file unlocks: the current thread may be
/// needed to complete them, and would deadlock. Those that preceded the guest's call are already
/// complete.
pub(crate) fn pass_on(
    session: &Arc<Session>,
    kind: Kind,
    id: u64,
    payload: Vec<u8>,
) -> Result<(), SessionError> {
    let frame = Frame { kind, id, payload };
    match kind {
        Kind::Call => system_calls::pass_call(session, &frame),
        _ => operations::pass_operation(session, &frame),
    }
}

/// Tells the user if a guest's FUSE request concerns a tree that nodes cannot cache.
fn report_uncacheable(notices: &Notices, files: &FileService, request: &[u8]) -> Result<(), SessionError> {
    let (header, _) = RequestHeader::read_from_prefix(request).unwrap_or_default();
    // Merely listing the directory that contains the mount point is no use of the tree.
    let is_use = matches!(
        Opcode::from_wire(header.opcode),
        Some(Opcode::Lookup | Opcode::OpenDirectory)
    );
    let Some((root, why)) = is_use
        .then(|| files.cache.uncacheable_tree(header.inode))
        .flatten()
    else {
        return Ok(());
    };

    let root = wire::presentable(&root.to_string_lossy());
    let text = format!("files in {root} are not cached, so each access waits for home: {why}");
    notices.notice_once(requester_pid(request), text)
}

/// Returns the pid of the deputy that will execute the node's request in `frame`. Returns `None` if home's
/// daemon executes any part of the request itself.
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

/// Returns the pid that issued a file request, as reported by the node.
pub(crate) fn requester_pid(request: &[u8]) -> Pid {
    RequestHeader::ref_from_prefix(request).map_or(Pid::NONE, |(header, _)| header.pid)
}

/// Joins NUL-separated arguments with spaces.
pub(crate) fn join_arguments(arguments: &[u8]) -> String {
    let arguments = arguments.strip_suffix(b"\0").unwrap_or(arguments);
    let line: Vec<u8> = arguments
        .iter()
        .map(|&byte| if byte == 0 { b' ' } else { byte })
        .collect();
    String::from_utf8_lossy(&line).into_owned()
}

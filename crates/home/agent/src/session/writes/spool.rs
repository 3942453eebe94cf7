//! Receives what a node has spooled during an outage.
//!
//! Spooled writes are ordinary asynchronous ones, except for those that were waiting for home when the node noticed the
//! outage. Home may have executed any part of these, so it completes each before it handles the next frame.

use std::collections::HashMap;
use std::ffi::CString;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use afield_abi::fuse::{Opcode, ReplyHeader, RequestHeader, WriteReply, WriteRequest, write_flag};
use afield_coordination::events::Kind;
use afield_file_service::files::status_reply;
use afield_link::outage::{WaitingCall, format_duration, uptime};
use afield_link::wire::{HandleHeader, presentable};
use afield_linux::Errno;
use afield_proto::messages::ToDeputy;
use afield_sync::Mutex;
use zerocopy::{FromBytes, IntoBytes};

use super::failed_writes::{FailedWrites, Failure, Fate};
use super::lost_writes;
use crate::process::refusals::call_name;
use crate::session::outages::reachability::LONG_SILENCE;
use crate::session::{Session, SessionError, requests};

/// The interval at which an interrupted write is checked for completion.
const POLL_PERIOD: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) struct Spool {
    /// The [`uptime`] at the start of the session.
    began: Duration,
    is_arriving: AtomicBool,
    /// The inode and size of the synchronous writes to files that are being executed, by ID.
    executing: Mutex<HashMap<u64, (u64, u32)>>,
    failed: Mutex<FailedWrites>,
}

fn parse_write(request: &[u8]) -> Option<(RequestHeader, WriteRequest, &[u8])> {
    let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
    let (write, data) = WriteRequest::read_from_prefix(body).ok()?;
    (header.opcode == Opcode::Write as u32).then_some((header, write, data))
}

impl Spool {
    pub(crate) fn new() -> Self {
        Self {
            began: uptime(),
            is_arriving: AtomicBool::new(false),
            executing: Mutex::default(),
            failed: Mutex::default(),
        }
    }

    /// Returns whether home is catching up with the node.
    pub(crate) fn is_arriving(&self) -> bool {
        self.is_arriving.load(Ordering::Acquire)
    }

    pub(crate) fn set_arriving(&self, is_arriving: bool) {
        self.is_arriving.store(is_arriving, Ordering::Release);
    }

    /// Records that a FUSE request is about to run concurrently with later ones.
    pub(crate) fn begin(&self, request: &[u8]) {
        if let Some((header, write, _)) = parse_write(request) {
            self.executing
                .lock()
                .insert(header.unique, (header.inode, write.size));
        }
    }

    pub(crate) fn executing_bytes(&self, inode: u64) -> u64 {
        self.executing
            .lock()
            .values()
            .filter(|(of, _)| *of == inode)
            .map(|(_, size)| u64::from(*size))
            .sum()
    }

    /// Records that such a request has been executed.
    pub(crate) fn finish(&self, request: &[u8], reply: &[u8]) {
        let Some((header, write, data)) = parse_write(request) else {
            return;
        };

        let (errno, count) = match ReplyHeader::read_from_prefix(reply) {
            Ok((reply, _)) if reply.error != 0 => (Errno::from_raw(-reply.error), 0),
            Ok((_, body)) => (
                Errno::ENOSPC,
                WriteReply::read_from_prefix(body).map_or(0, |(it, _)| it.size),
            ),
            Err(_) => (Errno::SUCCESS, u32::MAX),
        };
        if let Some(rest @ [_, ..]) = data.get(count as usize..) {
            let write = WriteRequest {
                offset: write.offset.saturating_add(count.into()),
                size: rest.len() as u32,
                write_flags: write.write_flags | write_flag::BEHIND,
                ..write
            };
            self.failed.lock().add(Failure {
                id: header.unique,
                inode: header.inode,
                errno,
                rest: [header.as_bytes(), write.as_bytes(), rest].concat(),
            });
        }
        self.executing.lock().remove(&header.unique);
    }
}

/// If `request` says that the node has [answered](write_flag::ANSWERED) a write to a file, waits for that write, and
/// treats its failure like that of an asynchronous one.
pub(crate) fn settle_answered(session: &Session, request: &[u8]) -> Result<(), SessionError> {
    let (header, unique) = match parse_write(request) {
        Some((header, write, _)) if write.write_flags & write_flag::ANSWERED != 0 => {
            (header, write.lock_owner)
        }
        _ => return Ok(()),
    };
    while session.spool.executing.lock().contains_key(&unique) && !session.is_over() {
        std::thread::sleep(POLL_PERIOD);
    }

    let fate = session.spool.failed.lock().fate(header.inode, unique);
    match fate {
        Fate::Written => Ok(()),
        Fate::Failed(failure) => {
            lost_writes::check_file(session, &failure.rest, &status_reply(unique, failure.errno))
        }
        Fate::Unknown(errno) => {
            let path = session.files.tree.shown_path(header.inode, None);
            let text = format!("a write to {path:?} may be among many that have failed with {errno:?}");
            session.receipts.note_loss(header.inode);
            lost_writes::end_job(session, header.pid, &text);
            Ok(())
        }
    }
}

/// Ends the write that an `Append` [repeats](afield_link::wire::Variant::Repeated), and returns the part of `data` that
/// remains to be written.
pub(crate) fn settle_repeated<'a>(
    session: &Session,
    header: &HandleHeader,
    data: &'a [u8],
) -> Result<&'a [u8], SessionError> {
    let id = header.offset.get() as u64;
    requests::cancel(session, id)?;
    session.channels.send_queued();

    loop {
        if let Some(rest) = session.streams.unwritten(header.handle.get(), id, data) {
            return Ok(rest);
        }
        // A write that is killed may be incomplete.
        if session.is_over() || session.deputy(header.pid.get()).is_none() {
            session.streams.refuse(header.handle.get(), data.len());
            return Ok(&[]);
        }
        std::thread::sleep(POLL_PERIOD);
    }
}

/// Tells the user which call has held a job up during an outage.
pub(crate) fn report_wait(session: &Session, call: &WaitingCall) -> Result<(), SessionError> {
    let Some(deputy) = session.deputy(call.pid) else {
        return Ok(());
    };

    let mut what = call.number.map_or_else(|| "a page fault".to_owned(), call_name);
    let is_blocked_write = call.is_spool_full && what.contains("write");
    if let Some((inode, name)) = &call.file {
        let name = CString::new(&name[..]).ok().filter(|name| !name.is_empty());
        let path = session.files.tree.shown_path(*inode, name.as_deref());
        what += &format!(" on {}", presentable(&path.to_string_lossy()));
    }
    if is_blocked_write {
        what += ", because the node's spool was full";
    }

    let waited = uptime()
        .saturating_sub(session.spool.began)
        .saturating_sub(call.since);
    let program = presentable(deputy.command().split(' ').next().unwrap_or_default());
    let text = format!(
        "{program} ({}) waited {} for home in {what}",
        call.pid,
        format_duration(waited)
    );
    session.journal.record(Kind::Link, call.pid, text.clone());

    if let Some(first) = session.deputy(deputy.job).filter(|_| waited >= LONG_SILENCE) {
        session.channels.tell(&first, &ToDeputy::Outage(text.clone()))?;
        session.notices.on_terminal(&first, text)?;
    }
    Ok(())
}

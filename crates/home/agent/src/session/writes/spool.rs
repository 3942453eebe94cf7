//! Receives what a node has spooled during an outage.
//!
//! Spooled writes are ordinary asynchronous ones, except for those that were waiting for home when the node noticed the
//! outage. Home may have executed any part of these, so it completes each before it handles the next frame.
//!
//! The node's `outage` module decides when to spool and how much, and `STREAM_BYTES_MAX` in `afield_streams` limits each
//! pipe or terminal. A node does not spool for FIFOs or other terminals that the job has opened, terminals with `TOSTOP`,
//! `O_SYNC` or `O_DIRECT`, or an escape sequence that the terminal must answer.

use std::collections::HashMap;
use std::time::Duration;

use afield_abi::fuse::{Opcode, ReplyHeader, RequestHeader, WriteReply, WriteRequest, write_flag};
use afield_file_service::files::status_reply;
use afield_link::wire::HandleHeader;
use afield_linux::Errno;
use afield_sync::Mutex;
use zerocopy::{FromBytes, IntoBytes};

use super::Writes;
use super::failed_writes::{FailedWrites, Failure, Fate};
use crate::session::error::SessionError;
use crate::session::link::turn;

/// The interval at which an interrupted write is checked for completion.
const POLL_PERIOD: Duration = Duration::from_millis(1);

#[derive(Debug, Default)]
pub(crate) struct Spool {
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
    /// Records that a FUSE request is about to run concurrently with later ones.
    pub(crate) fn begin(&self, request: &[u8]) {
        if let Some((header, write, _)) = parse_write(request) {
            self.executing
                .lock()
                .insert(header.unique, (header.inode, write.size));
        }
    }

    pub(super) fn executing_bytes(&self, inode: u64) -> u64 {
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

impl Writes {
    /// If `request` says that the node has [answered](write_flag::ANSWERED) a write to a file, waits for that write, and
    /// treats its failure like that of an asynchronous one.
    pub(crate) fn settle_answered(&self, request: &[u8]) -> Result<(), SessionError> {
        debug_assert!(
            turn::is_held(),
            "later frames could overtake the interrupted write"
        );

        let (header, unique) = match parse_write(request) {
            Some((header, write, _)) if write.write_flags & write_flag::ANSWERED != 0 => {
                (header, write.lock_owner)
            }
            _ => return Ok(()),
        };
        while self.spool.executing.lock().contains_key(&unique) && !self.guests.is_over() {
            std::thread::sleep(POLL_PERIOD);
        }

        let fate = self.spool.failed.lock().fate(header.inode, unique);
        match fate {
            Fate::Written => Ok(()),
            Fate::Failed(failure) => self.check_file(&failure.rest, &status_reply(unique, failure.errno)),
            Fate::Unknown(errno) => {
                let path = self.export.files().tree.shown_path(header.inode, None);
                let text = format!("a write to {path:?} may be among many that have failed with {errno:?}");
                self.receipts.note_loss(header.inode);
                self.end_job(header.pid, &text);
                Ok(())
            }
        }
    }

    /// Ends the write that an `Append` [repeats](afield_link::wire::Variant::Repeated), and returns the part of `data` that
    /// remains to be written.
    pub(crate) fn settle_repeated<'a>(
        &self,
        header: &HandleHeader,
        data: &'a [u8],
    ) -> Result<&'a [u8], SessionError> {
        let id = header.offset.get() as u64;
        self.guests.cancel(id)?;
        self.guests.channels().send_queued();

        loop {
            if let Some(rest) = self.guests.streams().unwritten(header.handle.get(), id, data) {
                return Ok(rest);
            }
            // A write that is killed may be incomplete.
            if self.guests.is_over() || self.guests.deputy(header.pid.get()).is_none() {
                self.guests.streams().refuse(header.handle.get(), data.len());
                return Ok(&[]);
            }
            std::thread::sleep(POLL_PERIOD);
        }
    }
}

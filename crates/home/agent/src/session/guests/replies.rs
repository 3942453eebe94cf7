//! Answers a node's requests in place of a deputy.

use std::sync::Arc;

use afield_file_service::files::{FileService, Validity, status_reply};
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::piggyback::ReplyContext;
use afield_link::stream::Writer;
use afield_link::wire::{self, CallReply, HandleHeader, HandleOp, HandleReply, reply_flags};
use afield_linux::{Errno, Pid};
use afield_streams::backlog::DeferredFrame;
use afield_streams::table::Streams;
use zerocopy::IntoBytes;

use super::pending::PendingRequests;
use crate::session::error::SessionError;

#[derive(Debug, Clone)]
pub(crate) struct Replies {
    writer: Writer,
    pending: Arc<PendingRequests>,
    /// Learns of each reply, because later requests on the same stream may wait for it.
    streams: Arc<Streams>,
}

impl Replies {
    pub(crate) fn new(writer: &Writer, pending: &Arc<PendingRequests>, streams: &Arc<Streams>) -> Self {
        Self {
            writer: writer.clone(),
            pending: Arc::clone(pending),
            streams: Arc::clone(streams),
        }
    }

    /// Fails a guest's forwarded system call with `errno`, replying to the node in place of the deputy.
    pub fn fail_call(&self, id: u64, errno: Errno) -> Result<(), SessionError> {
        self.answer_call(id, errno.negated(), &[])
    }

    /// Answers a call that returns the length of its `output`, if it is still pending.
    pub(crate) fn complete_pending_call(&self, id: u64, output: &[u8]) -> Result<(), SessionError> {
        self.pending
            .remove(id)
            .map_or(Ok(()), |_| self.answer_call(id, output.len() as i64, output))
    }

    fn answer_call(&self, id: u64, result: i64, output: &[u8]) -> Result<(), SessionError> {
        let head = CallReply {
            result: result.into(),
        };
        self.streams.answered(id);
        Ok(self
            .writer
            .write_frame(Kind::CallReply, id, &[head.as_bytes(), output])?)
    }

    /// Replies with `errno` to a guest's descriptor operation `id`, without involving the deputy.
    pub fn fail_operation(&self, id: u64, errno: Errno) -> Result<(), SessionError> {
        self.answer_operation(id, errno.negated(), 0)
    }

    /// Replies to a descriptor operation in place of the deputy. `notes` are its reply flags.
    pub(crate) fn answer_operation(&self, id: u64, result: i64, notes: u32) -> Result<(), SessionError> {
        let head = HandleReply {
            result: result.into(),
            ready: 0.into(),
            notes: notes.into(),
            poll_sequence: 0.into(),
        };
        self.streams.answered(id);
        Ok(self
            .writer
            .write_frame(Kind::HandleReply, id, &[head.as_bytes()])?)
    }

    /// Sends the node a success reply to descriptor operation `id`. Used when the agent has executed the
    /// operation in place of the deputy.
    pub fn complete_operation(&self, id: u64) -> Result<(), SessionError> {
        self.fail_operation(id, Errno::SUCCESS)
    }

    /// Answers a FUSE request from the node with `errno` and no data.
    pub fn answer_file(&self, id: u64, unique: u64, errno: Errno) -> Result<(), SessionError> {
        self.reply_file(id, &status_reply(unique, errno))
    }

    /// Reports success for a guest's `shutdown` of a socket that still has buffered output. First fails
    /// `writers` with `EPIPE`; these are the guests' writes that were waiting for the buffer to drain.
    pub(crate) fn end_stream(&self, id: u64, writers: Vec<DeferredFrame>) -> Result<(), SessionError> {
        for writer in writers {
            self.break_pipe(writer.id, &writer.payload)?;
        }
        self.fail_call(id, Errno::SUCCESS)
    }

    /// Replies with `EPIPE` to a guest's write on a socket that has been shut down.
    pub(crate) fn break_pipe(&self, id: u64, payload: &[u8]) -> Result<(), SessionError> {
        let (header, _) = wire::split::<HandleHeader>(payload, "operation")?;
        let is_quiet = header.op.get() == HandleOp::Send as u32
            && header.argument.get() & libc::MSG_NOSIGNAL as u64 != 0;
        let signal = reply_flags::PIPE_SIGNAL | reply_flags::SOCKET;
        self.answer_operation(id, Errno::EPIPE.negated(), if is_quiet { 0 } else { signal })
    }

    /// Answers a call or an operation with `errno`, if it is still pending.
    pub(crate) fn fail_pending(&self, frame: &Frame, errno: Errno) -> Result<(), SessionError> {
        // The request has already been answered if its deputy has just died.
        if self.pending.remove(frame.id).is_some() {
            match frame.kind {
                Kind::Call => self.fail_call(frame.id, errno)?,
                _ => self.fail_operation(frame.id, errno)?,
            }
        }
        Ok(())
    }

    /// Sends the reply to a FUSE request, followed by cache invalidations for files that changed while the reply
    /// was prepared.
    pub(crate) fn reply_then(
        &self,
        files: &FileService,
        id: u64,
        job: Pid,
        reply: &[u8],
        validity: Option<Validity>,
    ) -> Result<(), SessionError> {
        debug_assert!(id & FILE_ID != 0, "{id:#x} is not a file request");

        self.pending.remove(id);
        let answer = ReplyContext {
            file: validity.and_then(|validity| validity.hot_inode()),
            trailer: &mut |payload: &mut Vec<u8>| files.cache.trailer(validity, payload),
        };
        Ok(self
            .writer
            .write_data_then(job.get(), Kind::FileReply, id, &[reply], answer)?)
    }

    pub(crate) fn reply_file(&self, id: u64, reply: &[u8]) -> Result<(), SessionError> {
        debug_assert!(id & FILE_ID != 0, "{id:#x} is not a file request");

        self.pending.remove(id);
        Ok(self.writer.write_frame(Kind::FileReply, id, &[reply])?)
    }
}

//! Answers a node's requests in place of a deputy.

use std::sync::Arc;

use afield_export::files::status_reply;
use afield_link::frame::Kind;
use afield_link::stream::Writer;
use afield_link::wire;
use afield_link::wire::{CallReply, HandleHeader, HandleOp, HandleReply, reply_flags};
use afield_linux::Errno;
use afield_streams::backlog::DeferredFrame;
use afield_streams::table::Streams;
use zerocopy::IntoBytes;

use super::SessionError;

#[derive(Debug)]
pub(crate) struct Replies {
    writer: Writer,
    /// Learns of each reply, because later requests on the same stream may wait for it.
    streams: Arc<Streams>,
}

impl Replies {
    pub(super) fn new(writer: &Writer, streams: &Arc<Streams>) -> Self {
        Self {
            writer: writer.clone(),
            streams: Arc::clone(streams),
        }
    }

    /// Fails a guest's forwarded system call with `errno`, replying to the node in place of the deputy.
    pub fn fail_call(&self, id: u64, errno: Errno) -> Result<(), SessionError> {
        let head = CallReply {
            result: errno.negated().into(),
        };
        self.streams.answered(id);
        Ok(self.writer.write_frame(Kind::CallReply, id, &[head.as_bytes()])?)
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
        let reply = status_reply(unique, errno);
        Ok(self.writer.write_frame(Kind::FileReply, id, &[&reply])?)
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
}

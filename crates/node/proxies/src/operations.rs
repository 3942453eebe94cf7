//! Asks deputies to operate on their open sockets, pipes and files. The node uses these operations to serve
//! both FUSE requests and intercepted system calls.

use afield_abi::fuse::WriteRequest;
use afield_context::receipts::{self, Change};
use afield_guests::calls::{appends, write_flags};
use afield_guests::descriptors::{current_call, look_up};
use afield_link::frame::Kind;
use afield_link::undelivered::Target;
use afield_link::wire::{HandleHeader, HandleOp, Variant};
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;
use afield_linux::{Errno, Pid};
use afield_undelivered::format::Position;
use tracing::debug;
use zerocopy::IntoBytes;

use crate::Proxies;
use crate::streams::BlockedRead;

/// Returns whether a thread is in a transfer with `SPLICE_F_NONBLOCK`, which FUSE does not pass on. A non-blocking pipe
/// implies that flag.
pub(super) fn is_nonblocking_splice(tid: Pid) -> bool {
    let is_nonblocking = |number: u64| {
        look_up(tid, number as u32).is_some_and(|file| file.flags & libc::O_NONBLOCK as u64 != 0)
    };
    current_call(tid).is_some_and(|call| match (call.number, call.arguments) {
        (nr::SPLICE, [source, _, target, _, _, flags]) => {
            flags as u32 & libc::SPLICE_F_NONBLOCK != 0 || is_nonblocking(source) || is_nonblocking(target)
        }
        (nr::SENDFILE, [target, ..]) => is_nonblocking(target),
        _ => false,
    })
}

/// Returns true if a FUSE write continues a system call that the kernel has split. Use only for non-seekable
/// files such as pipes and sockets, where the offset restarts at 0 in each system call that does not append.
pub(super) fn is_continuation(tid: Pid, request: &WriteRequest) -> bool {
    let continues = |call: CurrentCall| match call.number {
        nr::WRITE => call.arguments[2] > request.size.into(),
        nr::WRITEV | nr::PWRITEV2 => !appends(request.flags, write_flags(call)),
        _ => false,
    };
    request.offset > 0 && current_call(tid).is_some_and(continues)
}

pub struct Operation<'a> {
    pub op: HandleOp,
    pub variant: Variant,
    pub handle: u64,
    pub offset: i64,
    pub argument: u64,
    pub size: usize,
    pub flags: u32,
    pub data: &'a [u8],
}

impl Operation<'_> {
    pub fn new(op: HandleOp, handle: u64) -> Self {
        Self {
            op,
            variant: Variant::Plain,
            handle,
            offset: -1,
            argument: 0,
            size: 0,
            flags: 0,
            data: &[],
        }
    }

    /// Returns an operation for an intercepted system call, with all arguments zero.
    pub fn for_call(op: impl Into<(HandleOp, Variant)>, handle: u64) -> Self {
        let (op, variant) = op.into();
        Self {
            variant,
            offset: 0,
            ..Self::new(op, handle)
        }
    }

    fn header(&self, pid: Pid) -> HandleHeader {
        HandleHeader {
            pid: pid.into(),
            op: (self.op as u32).into(),
            handle: self.handle.into(),
            offset: self.offset.into(),
            argument: self.argument.into(),
            size: (self.size as u32).into(),
            flags: self.flags.into(),
            variant: (self.variant as u32).into(),
        }
    }

    pub(super) fn payload(&self, pid: Pid) -> Vec<u8> {
        [self.header(pid).as_bytes(), self.data].concat()
    }

    /// Returns what the node must hold until home has sent a receipt.
    fn change(&self, proxies: &Proxies, pid: Pid) -> Option<Change> {
        let (handles, is_write) = (
            &proxies.handles,
            matches!(self.op, HandleOp::Write | HandleOp::Append),
        );
        if !is_write || self.data.is_empty() || !proxies.context.receipts.is_enabled() {
            return None;
        }

        // A file's write is recorded when it is first sent, and a stream's only if the guest does not wait for it.
        let target = match handles.is_seekable(self.handle) {
            true if self.variant != Variant::Repeated => Target::File(self.handle),
            false if self.op == HandleOp::Append && handles.streams.is_output(self.handle) => {
                Target::Stream(self.handle)
            }
            _ => return None,
        };
        if self.variant == Variant::WriteBack {
            let parts = vec![(Position::Ranges(self.offset as u64), self.data.into())];
            return (!self.data.is_empty()).then(|| Change::new(target, pid, parts));
        }

        let position = match u64::try_from(self.offset) {
            Ok(offset) if self.op == HandleOp::Write && !appends(self.flags, self.argument as _) => {
                Position::At(offset)
            }
            _ => Position::Next(None),
        };
        Some(Change::new(target, pid, vec![(position, self.data.into())]))
    }

    pub fn send(self, proxies: &Proxies, pid: Pid, id: u64) -> Result<(), Errno> {
        let header = self.header(pid);
        let send = || -> Result<(), Errno> {
            let parts = [header.as_bytes(), self.data];
            let (writer, overtakes) = (&proxies.context.writer, proxies.handles.editors.admit(pid, &self));
            let write = || writer.overtaking(overtakes, || writer.write_frame(Kind::Handle, id, &parts));
            receipts::send(&proxies.context, self.change(proxies, pid), overtakes, write).map_err(
                |error| {
                    debug!("{:?}: {error}", self.op);
                    Errno::EIO
                },
            )?;
            super::terminals::note_sent(proxies, self.op, self.handle);
            Ok(())
        };
        let streams = &proxies.handles.streams;
        match self.op {
            HandleOp::Close => streams.close(proxies, self.handle, send),
            _ if self.variant == Variant::NextKey => {
                proxies.context.writer.expect_urgent();
                send()
            }
            op if op.is_answered() && id != 0 => streams.ask(proxies, self.handle, id, send),
            _ => send(),
        }
    }
}

impl Proxies {
    /// Lets a receive call wait for data on socket `handle`: on the node if a guest holds the other end, or else at home,
    /// which gets the encoded `request`.
    pub fn block_receive(
        &self,
        handle: u64,
        read: BlockedRead,
        request: &[u8],
        flags: u32,
    ) -> Result<(), Errno> {
        let operation = Operation {
            offset: 0,
            argument: flags.into(),
            data: request,
            ..Operation::new(HandleOp::Receive, handle)
        };
        self.handles.streams.block(self, read, operation)
    }
}

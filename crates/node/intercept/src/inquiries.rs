//! Asks home about an open file before a call on it is answered or executed.

use std::sync::Arc;

use afield_abi::syscalls::Restart;
use afield_link::wire::{CallHeader, HandleOp};
use afield_linux::Errno;
use afield_proxies::Operation;

use crate::Calls;
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::intercepted::InterceptedCall;

/// An intercepted call that waits for home's answers. Signals do not interrupt it.
pub(crate) struct Inquiry {
    pub calls: Arc<Calls>,
    pub call: Call,
}

impl Inquiry {
    pub fn new(calls: &Arc<Calls>, call: &InterceptedCall) -> Self {
        Self {
            calls: Arc::clone(calls),
            call: call.pending((ReplyAction::Answer, Vec::new()), Restart::Always, None),
        }
    }

    /// Has the deputy perform `op` with an offset and an argument.
    pub fn ask(
        self,
        op: HandleOp,
        handle: u64,
        (offset, argument): (i64, u64),
        then: impl FnOnce(Self, Reply) + Send + 'static,
    ) {
        let Self { calls, mut call } = self;
        call.object = Some(handle);
        call.then = ReplyAction::Continue(Box::new(move |calls, call, reply| {
            let calls = Arc::clone(calls);
            then(Self { calls, call }, reply);
        }));

        let pid = call.pid;
        let send = |id| {
            Operation {
                offset,
                argument,
                ..Operation::for_call(op, handle)
            }
            .send(&calls.proxies, pid, id)
        };
        if let Err(Unsent {
            errno,
            call: Some(call),
        }) = calls.begin(call, false, send)
        {
            Self { calls, call: *call }.answer(errno.negated());
        }
    }

    pub fn check_pipe(self, handle: u64, then: impl FnOnce(Self, bool) + Send + 'static) {
        let query = (0, libc::F_GETPIPE_SZ as u64);
        self.ask(HandleOp::Control, handle, query, |inquiry, reply| {
            then(inquiry, reply.result >= 0)
        });
    }

    /// Updates what the node knows about a regular file, and passes its size on.
    pub fn stat(self, handle: u64, then: impl FnOnce(Self, i64) + Send + 'static) {
        self.ask(
            HandleOp::Stat,
            handle,
            (0, 0),
            move |inquiry, reply| match inquiry.calls.proxies.handles().record_status(handle, &reply.data) {
                Some(size) => then(inquiry, size as i64),
                None if reply.result < 0 => inquiry.answer(reply.result),
                None => inquiry.answer(Errno::EIO.negated()),
            },
        );
    }

    /// Gives the node's kernel the recorded size of descriptor `number`. It raises `SIGBUS` for pages beyond the size.
    pub fn refresh_size(&self, number: u32) {
        let process = self
            .calls
            .context
            .guests
            .process_in_sandbox(self.call.tid, self.call.pid);
        if let Err(error) = self.calls.installer.set_direct(process, number, true) {
            tracing::debug!("the size of descriptor {number} of {}: {error}", self.call.pid);
        }
    }

    /// Asks home to take the process back for the call. Otherwise home chooses the error.
    pub fn request_homecoming(mut self, header: &CallHeader) {
        self.call.then = ReplyAction::Execute;
        // This fails only when the session ends.
        let _ = self.calls.request_homecoming(self.call, header);
    }

    pub fn answer(self, result: i64) {
        self.finish(ReplyAction::Answer, result);
    }

    /// Lets the node's kernel execute the call, unless `outcome` is an error.
    pub fn execute_unless(self, outcome: Result<(), Errno>) {
        self.finish(ReplyAction::Execute, outcome.map_or_else(Errno::negated, |()| 0));
    }

    fn finish(mut self, then: ReplyAction, result: i64) {
        self.call.then = then;
        let reply = Reply::from(result);
        self.calls.complete(self.call, &reply);
    }
}

//! A system call in which a guest waits for the node's decision.

use std::sync::Arc;

use afield_abi::syscalls::Restart;
use afield_context::facts::CacheEffect;
use afield_guests::GuestThread;
use afield_guests::sys::seccomp::{Answer, Listener, Notification};
use afield_link::wire::CallContext;
use afield_linux::{Errno, Pid};
use tracing::warn;

use crate::forwarded::{Call, ReplyAction, Unsent};

/// The immediate outcome of handling an intercepted call.
pub(crate) enum Verdict {
    Answer(Answer),
    /// The call is answered later, usually when home replies.
    Later,
    /// The call is handled again from the start once the data that home is sending for `handle` has arrived.
    AwaitData {
        handle: u64,
        size: usize,
    },
}

/// The verdict that lets the node's kernel execute the call.
pub(super) const EXECUTE: Verdict = Verdict::Answer(Answer::Continue);

/// Converts the result of forwarding a system call into a `Verdict`. If the call was sent, the guest waits
/// for home's reply. Otherwise, returns the errno with which the call fails.
pub(super) fn later(asked: Result<(), Unsent>) -> Result<Verdict, Errno> {
    asked.map(|()| Verdict::Later).map_err(|unsent| unsent.errno)
}

/// A system call received through a seccomp notification.
#[derive(Clone, Copy)]
pub(crate) struct InterceptedCall<'a> {
    /// The listener through which the call is answered.
    pub listener: &'a Arc<Listener>,
    /// The kernel's seccomp notification.
    pub notification: &'a Notification,
    /// The calling thread.
    pub tid: Pid,
    /// Home pid of the calling process.
    pub pid: Pid,
    /// Whether the caller's job is spread over several machines.
    pub is_spread: bool,
    /// The system call number.
    pub number: u32,
    /// The arguments to forward to home. Handlers may modify them.
    pub arguments: [u64; 6],
    /// Data for home besides the arguments, set by the call's handler.
    pub context: CallContext,
}

impl InterceptedCall<'_> {
    /// Returns the caller's thread id and home pid.
    pub fn caller(&self) -> GuestThread {
        GuestThread {
            tid: self.tid,
            pid: self.pid,
        }
    }

    /// Returns the call that home executes in place of this one.
    pub fn replaced_by(&self, number: u32, arguments: [u64; 6]) -> Self {
        Self {
            number,
            arguments,
            ..*self
        }
    }

    pub fn with_context(&self, context: CallContext) -> Self {
        Self { context, ..*self }
    }

    pub fn answer(&self, answer: Answer) {
        respond(self.listener, self.notification, answer);
    }

    /// Builds the record that tracks this call until home replies. `outputs` lists the guest buffers that the
    /// reply fills, and `object` identifies the file or socket at home that the call uses, if any.
    pub fn pending(
        &self,
        (then, outputs): (ReplyAction, Vec<(u64, usize)>),
        restart: Restart,
        object: Option<u64>,
    ) -> Call {
        Call {
            pid: self.pid,
            tid: self.tid,
            listener: Arc::clone(self.listener),
            notification: self.notification.id,
            outputs,
            sized_output: None,
            then,
            number: self.notification.number as u32,
            restart,
            cancelled: false,
            object,
            cache_effect: CacheEffect::None,
        }
    }
}

pub(crate) fn respond(listener: &Listener, notification: &Notification, answer: Answer) {
    if let Err(error) = listener.answer(notification.id, answer) {
        warn!("answering a call: {error}");
    }
}

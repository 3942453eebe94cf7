//! Transfers `O_ASYNC` and the signal owner of a file that is moved from the node to home, whose kernel then
//! sends the signals.

use std::os::fd::AsFd;
use std::sync::Arc;

use afield_abi::syscalls::{Restart, nr};
use afield_context::Context;
use afield_guests::sys::memory;
use afield_link::wire::HandleOp;
use afield_linux::owner::{self, Owner};
use afield_linux::{Pid, proc};
use afield_proxies::Operation;
use zerocopy::IntoBytes;

use super::{LocalObject, Promoted, Promotion, Promotions, Refusal, ask, begin, refuse};
use crate::Calls;
use crate::calls::ERESTARTNOINTR;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};

const F_SETSIG: u64 = 10;
const F_SETOWN_EX: i32 = 15;

/// An `fcntl` operation that sets up signal-driven I/O on a file moved to home.
pub(super) type AsyncEnd = Operation<'static>;

/// Callback that runs once home has set up signal-driven I/O (`O_ASYNC`). It performs the next step of moving
/// a guest's pipes, sockets or files to home.
type Then = Box<dyn FnOnce(Promotion, &Arc<Calls>, Call) + Send>;

/// Handles a call that may set the owner of an object in the node's kernel. Process groups exist only at home, so for such
/// an owner a pipe or socket pair moves there, and the call restarts.
pub(crate) fn set_owner(calls: &Calls, promotions: &Arc<Promotions>, call: &InterceptedCall) -> Verdict {
    let number = call.arguments[0] as u32;
    if !names_group(call)
        || !proc::FileClass::of_descriptor(call.tid, number).is_ok_and(proc::FileClass::is_pipe_or_socket)
    {
        return EXECUTE;
    }

    repeat_at_home(calls, promotions, call)
}

/// Promotes the pipe or socket pair in the first argument of `call`, which then restarts.
pub(crate) fn repeat_at_home(calls: &Calls, promotions: &Arc<Promotions>, call: &InterceptedCall) -> Verdict {
    let restart = |calls: &Arc<Calls>, mut call: Call, moved: Result<Promoted, Refusal>| {
        if let Err(refusal) = moved {
            return refuse(calls, call, refusal);
        }
        call.cancelled = true;
        let reply = Reply::from(-ERESTARTNOINTR);
        calls.complete(call, &reply);
    };
    let object = LocalObject {
        index: 0,
        number: call.arguments[0] as u32,
        placeholder: 0,
    };
    let call = call.pending((ReplyAction::Answer, Vec::new()), Restart::Always, None);
    let promotions = Arc::clone(promotions);
    calls.with_memory(Box::new(move |calls| {
        begin(calls, &promotions, call, vec![object], Box::new(restart))
    }));
    Verdict::Later
}

/// Returns whether an `fcntl` or `ioctl` makes a process group the owner. The kernel reports an invalid address.
fn names_group(call: &InterceptedCall) -> bool {
    let read = |words: &mut [i32]| memory::read(call.tid, call.arguments[2], words.as_mut_bytes()).is_ok();
    let mut words = [0; 2];
    match (call.number, call.arguments[1] as i32) {
        (nr::IOCTL, _) => read(&mut words[..1]) && words[0] < 0,
        (_, libc::F_SETOWN) => (call.arguments[2] as i32) < 0,
        (_, F_SETOWN_EX) => read(&mut words) && words[0] == owner::GROUP && words[1] != 0,
        _ => false,
    }
}

impl Promotion {
    /// Returns the `fcntl` operations that restore signal-driven I/O when a guest's file, pipe or socket pair
    /// is recreated at home. The operations set `O_ASYNC`, the signal owner and the signal number. `thing` is
    /// the object's index in `self.objects`.
    pub(super) fn async_ends(&self, context: &Context, thing: usize) -> Result<Vec<AsyncEnd>, Refusal> {
        let mut found = Vec::new();
        for end in self.ends.iter().filter(|end| end.thing == thing) {
            let (Some(holding), Some(copy)) = (self.first(thing, end.end), self.copy(thing, end.end)) else {
                continue;
            };
            let Owner { kind, id, signal } = Owner::of(copy?.as_fd()).map_err(|_| Refusal::Signals)?;
            let fcntl = |op, offset, argument| Operation {
                offset,
                argument,
                ..Operation::for_call(op, end.handle)
            };

            // They are sent in reverse order, so signals are enabled last.
            if holding.flags & libc::O_ASYNC as u32 != 0 {
                found.push(fcntl(
                    HandleOp::SetFlags,
                    holding.number.into(),
                    holding.flags.into(),
                ));
            }
            if id != Pid::NONE {
                let pid = context.guests.pid_of(id).filter(|_| kind != owner::GROUP);
                let pid = pid.ok_or(Refusal::Signals)?;
                found.push(fcntl(HandleOp::Control, pid.into(), libc::F_SETOWN as u64));
            }
            if signal != 0 {
                found.push(fcntl(HandleOp::Control, signal.into(), F_SETSIG));
            }
        }
        Ok(found)
    }

    /// Restores signal-driven I/O after guests' pipes or sockets on the node have been replaced by ones at
    /// home. `raising` lists the `fcntl` operations that set the signal owner and `O_ASYNC` on the
    /// replacements. Calls `then` once all have succeeded.
    pub(super) fn enable_async(self, calls: &Arc<Calls>, call: Call, mut raising: Vec<AsyncEnd>, then: Then) {
        let Some(operation) = raising.pop() else {
            return then(self, calls, call);
        };
        let next = move |calls: &Arc<Calls>, call: Call, result: Result<Reply, Refusal>| match result {
            Ok(_) => self.enable_async(calls, call, raising, then),
            Err(refusal) => self.fail(calls, call, refusal),
        };
        ask(calls, call, operation, Box::new(next));
    }
}

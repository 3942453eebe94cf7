//! Handles guests' system calls on resource limits.
//!
//! `RLIMIT_FSIZE` is set on and read from the deputy, so that home's kernel validates changes. After a
//! successful change, [`afield_trace`] copies the soft limit to the guest on the node.

use std::sync::Arc;

use afield_abi::syscalls::{self, nr};
use afield_context::Context;
use afield_guests::sys::memory;
use afield_linux::{Errno, Pid};
use afield_trace::{CallAnswer, Order};

use super::calls::write_outputs;
use super::threads;
use crate::forward::Forwarder;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::process_tree::SharedProcessTree;
use crate::{Calls, queries};

/// A new `RLIMIT_FSIZE` value.
#[derive(Debug, Clone, Copy)]
struct FileLimit {
    /// The process whose `RLIMIT_FSIZE` is being set, identified by its pid at home.
    process: Pid,
    /// The soft limit, in bytes.
    soft: u64,
}

/// Returns the `RLIMIT_FSIZE` value that a call sets, if any.
fn file_limit_of(call: &InterceptedCall) -> Result<Option<FileLimit>, Errno> {
    let InterceptedCall {
        tid,
        pid,
        number,
        arguments,
        ..
    } = *call;
    let (process, resource, place) = match number {
        nr::SETRLIMIT => (pid, arguments[0], arguments[1]),
        nr::PRLIMIT64 if arguments[0] as u32 == 0 => (pid, arguments[1], arguments[2]),
        nr::PRLIMIT64 => (Pid::new(arguments[0] as u32), arguments[1], arguments[2]),
        _ => return Ok(None),
    };
    if resource as u32 != libc::RLIMIT_FSIZE || place == 0 {
        return Ok(None);
    }
    let mut soft = [0; 8];
    memory::read(tid, place, &mut soft)?;
    let soft = u64::from_ne_bytes(soft);
    Ok(Some(FileLimit { process, soft }))
}

/// Handles a guest's intercepted `getrlimit`, `setrlimit` or `prlimit64`. A new `RLIMIT_FSIZE` is set at
/// home first, and on the node only if that succeeds.
pub(super) fn limit(
    context: &Context,
    families: &SharedProcessTree,
    forwarder: &mut Forwarder,
    call: &mut InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    threads::targets_single_thread(context, call.number, &mut call.arguments, call.tid);
    if let Some(limit) = file_limit_of(call)? {
        // Set the limit at home first, and on the node only if that succeeds.
        let go_on = move |calls: &Arc<Calls>, call: Call, reply: Reply| finish(calls, call, reply, limit);
        return forwarder
            .forward(call, ReplyAction::Continue(Box::new(go_on)))
            .map(Some);
    }
    if call.number == nr::PRLIMIT64 && is_limit_of_guest(context, &call.arguments) {
        return Ok(Some(EXECUTE));
    }
    // Home watches only the limits that `prlimit64` has read.
    if let (nr::GETRLIMIT, [resource, place @ 1..=u64::MAX, ..]) = (call.number, call.arguments) {
        *call = call.replaced_by(nr::PRLIMIT64, [0, resource, 0, place, 0, 0]);
    }
    queries::answer_from_cache(context, families, call)
}

/// Returns whether a `prlimit64` call targets a guest and a resource that the node's kernel enforces,
/// rather than home's.
fn is_limit_of_guest(context: &Context, arguments: &[u64; 6]) -> bool {
    let at_home = syscalls::HOME_LIMITS.contains(&(arguments[1] as u32));
    !at_home && context.guests.process(Pid::new(arguments[0] as u32)).is_some()
}

fn finish(calls: &Calls, call: Call, mut reply: Reply, limit: FileLimit) {
    if reply.result != 0 {
        return calls.complete(call, &reply);
    }
    if let Err(errno) = write_outputs(&call, &reply.data) {
        // The limit takes effect despite the error.
        reply.result = errno.negated();
    }
    calls.tracer.send(Order::LimitFiles {
        process: limit.process,
        soft: limit.soft,
        answer: CallAnswer {
            tid: call.tid,
            listener: call.listener,
            notification: call.notification,
            result: reply.result,
        },
    });
}

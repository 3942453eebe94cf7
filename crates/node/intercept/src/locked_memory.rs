//! Handles guests that lock more memory than `RLIMIT_MEMLOCK` allows.
//!
//! `CAP_IPC_LOCK` permits this at home but has no effect in the sandbox's user namespace, so the guest
//! migrates home. If it cannot migrate, a node that runs as root lifts the limit.

use std::sync::Arc;

use afield_abi::syscalls::nr;
use afield_guests::sys::credentials;
use afield_linux::Errno;
use afield_linux::proc::{Status, limits_of};
use tracing::debug;

use crate::Calls;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};

/// Handles the `mlock` family and `mmap` with `MAP_LOCKED`.
pub(super) fn lock_memory(calls: &Calls, call: &InterceptedCall) -> Result<Verdict, Errno> {
    if !calls.context.is_privileged() || !exceeds_limit(call) {
        return Ok(EXECUTE);
    }
    let then = |calls: &Arc<Calls>, mut call: Call, mut reply: Reply| {
        let has_to_stay = reply.result == Errno::EPERM.negated();
        if has_to_stay && let Err(error) = credentials::lift_memlock_limit(call.tid) {
            debug!("locking memory of {}: {error}", call.pid);
        }
        // The node's kernel determines the result.
        if reply.result != Errno::EINTR.negated() {
            call.then = ReplyAction::Execute;
            reply.result = 0;
        }
        calls.complete(call, &reply);
    };
    let then = ReplyAction::Continue(Box::new(then));
    calls.migrate_home_for(call, then)
}

/// Returns whether a call would exceed `RLIMIT_MEMLOCK`, now or later through `MCL_FUTURE`.
fn exceeds_limit(call: &InterceptedCall) -> bool {
    let limits = limits_of(call.tid).unwrap_or_default();
    let limit = limits
        .get(libc::RLIMIT_MEMLOCK as usize)
        .map_or(u64::MAX, |limit| limit.0);
    let status = Status::of(call.tid).ok();
    let bytes = |key| {
        status
            .as_ref()
            .and_then(|status| status.number::<u64>(key))
            .unwrap_or(0)
            << 10
    };
    let wanted = match call.number {
        nr::MLOCKALL if call.arguments[0] as i32 & libc::MCL_FUTURE != 0 => u64::MAX - 1,
        nr::MLOCKALL => bytes("VmSize"),
        _ => bytes("VmLck").saturating_add(call.arguments[1]),
    };
    wanted > limit
}

//! Answers system calls such as `getpgrp` from the node's cache. Also handles `prctl` options such as
//! `PR_SET_NAME`.

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_context::facts::FactQuery;
use afield_guests::GuestThread;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_linux::Errno;
use tracing::debug;

use super::{calls, filters, threads, waits};
use crate::Calls;
use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::process_tree::SharedProcessTree;

/// Maximum length of a thread name, excluding the NUL.
const NAME_BYTES_MAX: usize = 15;

/// Answers a system call such as `getppid` or `getpgrp` without asking home. Returns `None` if the node
/// has no valid cached result.
pub(crate) fn answer_from_cache(
    context: &Context,
    families: &SharedProcessTree,
    call: &mut InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    threads::targets_single_thread(context, call.number, &mut call.arguments, call.tid);
    let GuestThread { tid, pid } = call.caller();
    // The node learns of a deputy's exit before any other message from home can reveal it.
    if call.number == nr::GETPPID
        && let Some(parent) = families.lock().living_parent_of(pid)
    {
        return Ok(Some(Verdict::Answer(Answer::Result(parent.into()))));
    }
    let Some((question, place)) = FactQuery::of(call.number, &call.arguments, pid) else {
        return Ok(None);
    };
    let Some(mut cached) = context.facts.get(pid, question) else {
        return Ok(None);
    };

    match question {
        FactQuery::Groups if cached.result > i64::from(call.arguments[0] as i32) => {
            return Err(Errno::EINVAL);
        }
        FactQuery::Times | FactQuery::Ticks => {
            cached.result = context.facts.ticks(cached.result);
            calls::add_own_times(context, tid, &mut cached.data);
        }
        _ => {}
    }
    if let Some(place) = place {
        memory::write(tid, place, &cached.data)?;
    }
    Ok(Some(Verdict::Answer(Answer::Result(cached.result))))
}

/// Handles the `prctl` options that the node's kernel cannot handle alone.
pub(crate) fn control_process(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &mut InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    match call.arguments[0] as i32 {
        libc::PR_SET_CHILD_SUBREAPER => {
            // A subreaper may adopt children that the node does not track.
            waits::defer_to_home(calls, call.pid);
            Ok(None)
        }
        libc::PR_SET_PDEATHSIG => {
            let then = ReplyAction::Continue(Box::new(waits::watch_parent));
            forwarder.forward(call, then).map(Some)
        }
        // Only root could then still see the guest's descriptors in `/proc`.
        libc::PR_SET_DUMPABLE if call.arguments[1] == 0 && !rustix::process::geteuid().is_root() => {
            calls.migrate_home_for(call, ReplyAction::Answer).map(Some)
        }
        libc::PR_SET_NAME => set_name(&calls.context, call).map(Some),
        _ => {
            filters::check_program(call.tid, call.number, &call.arguments)?;
            answer_from_cache(&calls.context, &calls.families, call)
        }
    }
}

/// Handles `prctl(PR_SET_NAME)`, giving the deputy the name of the guest's main thread.
fn set_name(context: &Context, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let GuestThread { tid, pid } = call.caller();
    if context.guests.leader_of(pid) == Some(tid) {
        let place = call.arguments[1];
        let name = memory::read_string(tid, place, NAME_BYTES_MAX).or_else(|_| {
            let mut name = vec![0; NAME_BYTES_MAX];
            memory::read(tid, place, &mut name).map(|()| name)
        });
        let name = name?;
        if let Err(error) = context.home.name(pid, name) {
            debug!("notifying home: {error}");
        }
    }
    Ok(EXECUTE)
}

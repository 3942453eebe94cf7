//! Handles system calls whose pid argument may be a thread id. Home does not know the ids of a guest's
//! additional threads, because the deputy represents only the main thread.

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::sys::signals;
use afield_linux::Pid;

use crate::forwarded::ReplyAction;

/// The `which` values that select a single thread: `PRIO_PROCESS` and `IOPRIO_WHO_PROCESS`.
const WHICH_PROCESS: [u32; 2] = [0, 1];

/// Returns whether a per-thread call, such as `setpriority`, targets a guest's non-main thread. Only the
/// node's kernel knows these threads.
///
/// For a process-wide call such as `kill`, returns false. If that call names a non-main thread, the thread id
/// in `arguments` is replaced with the process's pid, which home knows.
pub(super) fn targets_single_thread(
    context: &Context,
    number: u32,
    arguments: &mut [u64; 6],
    tid: Pid,
) -> bool {
    let place = match number {
        nr::KILL | nr::RT_SIGQUEUEINFO | nr::GETPGID | nr::GETSID | nr::PRLIMIT64 => 0,
        nr::GETPRIORITY | nr::SETPRIORITY if arguments[0] as u32 == WHICH_PROCESS[0] => 1,
        nr::IOPRIO_GET | nr::IOPRIO_SET if arguments[0] as u32 == WHICH_PROCESS[1] => 1,
        _ => return false,
    };
    let guests = &context.guests;
    let named @ 0.. = arguments[place] as i32 else {
        return false;
    };
    if place == 1 && named == 0 {
        return guests.pid_of(tid).and_then(|pid| guests.leader_of(pid)) != Some(tid);
    }
    if named == 0 || guests.process(Pid::new(named as u32)).is_some() {
        return false;
    }
    match guests.find_inner(Pid::new(named as u32)) {
        Some(_) if place == 1 => true,
        Some(GuestThread { pid: process, .. }) => {
            arguments[place] = process.into();
            false
        }
        None => false,
    }
}

/// Returns a callback for home's reply to a `kill` that sends `SIGKILL` to a guest. Returns `None` for any
/// other call.
///
/// If the `kill` succeeded at home, the callback kills the target guest at once. Without the callback, the
/// target could still react to other signals until the node learns of its deputy's death.
pub(super) fn after_killing(context: &Context, number: u32, arguments: &[u64; 6]) -> Option<ReplyAction> {
    let target = Pid::new(u32::try_from(arguments[0] as i32).ok()?);
    if number != nr::KILL || arguments[1] as i32 != libc::SIGKILL {
        return None;
    }
    context.guests.leader_of(target)?;
    Some(ReplyAction::Continue(Box::new(move |calls, call, reply| {
        if reply.result == 0
            && let Some(leader) = calls.context.guests.leader_of(target)
        {
            // The guest may already be gone.
            let _ = signals::kill(leader, libc::SIGKILL);
        }
        calls.complete(call, &reply);
    })))
}

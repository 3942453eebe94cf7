//! `wait4` and `waitid`, answered on the node when home's answer is certain (see
//! [`process_tree`](crate::process_tree)).

use std::sync::Arc;

use afield_abi::siginfo::INFO_BYTES;
use afield_abi::syscalls::nr;
use afield_context::{exits, receipts};
use afield_guests::Process;
use afield_guests::descriptors::look_up;
use afield_guests::sys::signals::{self, info};
use afield_link::frame::Kind;
use afield_link::wire::{RUSAGE_BYTES, Usage};
use afield_linux::{Errno, Pid};
use afield_pause_points::PausePoint;
use afield_trace::{CallAnswer, Order};
use tracing::debug;

use crate::forwarded::{Call, Reply};
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::process_tree::{ChildExit, PendingWait, Wait, WaitOutcome, WaitResult, WaitTarget};
use crate::{Calls, Descriptors, MemoryTask};

/// Parses the arguments of `wait4` or `waitid`. Returns `None` if only home can answer the call, for example
/// if it waits for a process group.
pub(super) fn parse_wait(number: u32, arguments: &[u64; 6]) -> Option<Wait> {
    let (which, options, usage, known) = if number == nr::WAIT4 {
        let which = match arguments[0] as i32 {
            -1 => WaitTarget::Any,
            pid @ 1.. => WaitTarget::One(Pid::from_raw(pid)),
            _ => return None,
        };
        (which, arguments[2] as i32, arguments[3], libc::WNOHANG)
    } else {
        let which = match (arguments[0] as u32, arguments[1] as i32) {
            (libc::P_ALL, _) => WaitTarget::Any,
            (libc::P_PID, pid @ 1..) => WaitTarget::One(Pid::from_raw(pid)),
            _ => return None,
        };
        let options = arguments[3] as i32;
        if options & libc::WEXITED == 0 {
            return None;
        }
        (
            which,
            options,
            arguments[4],
            libc::WNOHANG | libc::WEXITED | libc::WNOWAIT,
        )
    };
    (options & !known == 0).then_some(Wait {
        which,
        is_blocking: options & libc::WNOHANG == 0,
        leaves_waitable: options & libc::WNOWAIT != 0,
        wants_usage: usage != 0,
    })
}

/// Rewrites a `waitid` on a pidfd from the node's kernel to use the pid.
pub(super) fn wait_for_child(
    descriptors: &Descriptors,
    call: &mut InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    let [kind, number, ..] = call.arguments;
    if kind as u32 == libc::P_PIDFD && descriptors.home_handle(call.tid, number as u32).is_none() {
        if (number as i32) < 0 {
            return Err(Errno::EINVAL);
        }
        let descriptor = look_up(call.tid, number as u32).ok_or(Errno::EBADF)?;
        let process = descriptors.context.guests.pid_of_pidfd(&descriptor);
        call.arguments[0] = libc::P_PID.into();
        call.arguments[1] = u64::from(process.ok_or(Errno::EBADF)?);
    }
    Ok(None)
}

/// Handles a guest's `wait4` or `waitid`. Answers from the node's record of the guest's children if
/// possible, and otherwise forwards the call to home.
pub(super) fn wait(calls: &Arc<Calls>, call: Call, wait: Wait, payload: Vec<u8>) -> Result<Verdict, Errno> {
    let pid = call.pid;
    later(calls.begin(call, true, |id| {
        let order = calls.families.in_order();
        let asked = calls.families.lock().wait(pid, PendingWait { id, wait, payload });
        let task = match asked {
            WaitOutcome::Transient(found) => answer(calls, pid, id, found),
            WaitOutcome::Later => None,
            WaitOutcome::Home(left) => {
                ask_home(calls, &left);
                None
            }
        };
        drop(order);
        if let Some(task) = task {
            task(calls);
        }
        Ok(())
    }))
}

/// Forwards a guest's blocked and future wait calls to home. Must not be called by the thread that reads from
/// home.
pub fn defer_to_home(calls: &Calls, pid: Pid) {
    let _order = calls.families.in_order();
    let left = calls.families.lock().defer_to_home(pid);
    ask_home(calls, &left);
}

/// Makes the node forward all `wait4` and `waitid` calls of guest `pid` and its parent to home. Called when
/// the guest's uid may change. The result of `waitid` includes the child's uid, which only home will then
/// know.
pub(super) fn change_user(calls: &Calls, pid: Pid) {
    let _order = calls.families.in_order();
    let left = calls.families.lock().change_user(pid);
    ask_home(calls, &left);
}

/// Queues `wait4` and `waitid` calls for a worker thread to forward to home. Use this on threads that must
/// not send to home themselves.
pub fn forward_later(calls: &Calls, left: Vec<PendingWait>) {
    if left.is_empty() {
        return;
    }
    calls.with_memory(Box::new(move |calls| {
        let _order = calls.families.in_order();
        ask_home(calls, &left);
    }));
}

/// Forwards guests' `wait4` and `waitid` calls to home. Errors are only logged, since they mean that the
/// connection to home is closing.
fn ask_home(calls: &Calls, left: &[PendingWait]) {
    for PendingWait { id, payload, .. } in left {
        if let Err(error) = calls.context.writer.write_frame(Kind::Call, *id, &[payload]) {
            debug!("asking home about children: {error}");
        }
        calls.cancel_if_wanted(*id);
    }
}

/// Records a signal that home has sent for guest `pid`, and returns whether to deliver the signal. Returns
/// false for a `SIGCHLD` if the node has already notified the guest of that child's exit.
///
/// The signal may indicate that home knows more than the node about guests' children. In that case, blocked
/// `wait4` and `waitid` calls are forwarded to home.
pub fn record_signal(calls: &Calls, pid: Pid, siginfo: &[u8; INFO_BYTES]) -> bool {
    let word = |at: usize| {
        siginfo[at..]
            .first_chunk()
            .map_or(0, |word| i32::from_ne_bytes(*word))
    };
    let of_child = word(info::SIGNAL) == libc::SIGCHLD && word(info::CODE) > 0;
    let mut register = calls.families.lock();
    let left = match word(info::CODE) {
        libc::CLD_EXITED | libc::CLD_KILLED | libc::CLD_DUMPED if of_child => {
            if register.take_signalled(pid, Pid::new(word(info::PID) as u32)) {
                return false;
            }
            if !register.is_local(pid) {
                return true;
            }
            if register.was_notified_of(pid, Pid::new(word(info::PID) as u32)) {
                return false;
            }
            // A process at home has killed the child.
            register.defer_to_home(pid)
        }
        _ if of_child => return true,
        _ => register.defer_all_to_home(),
    };
    drop(register);
    forward_later(calls, left);
    true
}

/// Sends `SIGKILL` to guest `pid` on the node, and returns whether the guest exists. A reply that arrives
/// later from home can then no longer resume the guest.
pub(crate) fn kill(calls: &Calls, pid: Pid) -> bool {
    // Other guests may be killed by the same signal and must not observe this exit first.
    let left = {
        let mut families = calls.families.lock();
        families.orphan_children_of(pid);
        families.defer_all_to_home()
    };
    forward_later(calls, left);

    let leader = calls.context.guests.leader_of(pid);
    if let Some(leader) = leader
        && let Err(error) = signals::kill(leader, libc::SIGKILL)
    {
        debug!("killing {pid}: {error}");
    }

    // An init that died before its relay had the signal would count as a failure.
    calls.context.guests.job(pid).inspect(|job| job.kill());
    leader.is_some()
}

/// Adds guest `pid`, forked by guest `maker`, to the process tree. `exit_signal` is the signal that `maker`
/// gets when `pid` exits, or `None` if the two are siblings (`CLONE_PARENT`).
pub fn record_fork(calls: &Calls, maker: Pid, pid: Pid, exit_signal: Option<i32>) {
    let keeps = |child: &Process| child.sigchld.keeps_zombies();
    let keeps = calls.context.guests.lock().process(pid).is_some_and(keeps);
    let mut register = calls.families.lock();
    let left = match exit_signal {
        Some(libc::SIGCHLD) => None,
        Some(_) => Some(maker),
        None => register.parent_of(maker),
    };
    let left = left
        .map(|parent| register.defer_to_home(parent))
        .unwrap_or_default();
    register.add_child(maker, pid, exit_signal.is_some(), keeps);
    drop(register);
    forward_later(calls, left);
}

/// Reports a guest's exit, first to home and then to the guest's parent.
pub fn ended(calls: &Calls, pid: Pid, status: i32, usage: Usage) {
    PausePoint::SessionExit.reach();
    calls.fuse.return_leases(pid);
    let _order = calls.families.in_order();
    // Record the exit first, because home's `SIGCHLD` may arrive immediately.
    let ended = calls.families.lock().ended(pid, status, usage);
    let context = &calls.context;
    context.writer.holding(|| calls.fuse.report_opens());
    if ended.parent.is_none() {
        // Otherwise a session that ends with its job would keep writes that have arrived.
        context.writer.holding(|| receipts::ask(context));
    }
    let report = || exits::report(context, pid, || context.home.exit(pid, status, usage));
    let reported = match ended.parent {
        Some(_) => context.writer.holding(report),
        None => report(),
    };
    if let Err(error) = reported {
        debug!("notifying home: {error}");
    }
    ask_home(calls, &ended.to_forward);
    let Some((parent, end)) = ended.parent else {
        return;
    };
    // `SIGCHLD` must be pending before any wait call returns.
    calls.tracer.signal(parent, &siginfo(&end, usage));
    for (id, found) in ended.answers {
        if let Some(task) = answer(calls, parent, id, found) {
            calls.with_memory(task);
        }
    }
}

/// Interrupts a guest thread that is waiting for a child process, so that the thread can handle a signal.
/// `id` identifies the blocked system call.
pub fn interrupt(calls: &Arc<Calls>, id: u64) {
    let Some(call) = calls.take_call(id) else {
        return;
    };
    let reply = reply(Errno::EINTR.negated(), Vec::new());
    if let Some(task) = finish(calls, call, reply) {
        task(calls);
    }
}

/// Handles home's reply to a guest's `prctl(PR_SET_PDEATHSIG)`. The call completes only after the node has
/// started watching for the exit of the guest's parent thread.
pub(super) fn watch_parent(calls: &Arc<Calls>, call: Call, reply: Reply) {
    if let Some(process) = calls.context.guests.lock().process_mut(call.pid) {
        process.death_signal = true;
    }
    calls.tracer.send(Order::WatchParent {
        pid: call.pid,
        answer: CallAnswer {
            tid: call.tid,
            listener: call.listener,
            notification: call.notification,
            result: reply.result,
        },
    });
}

/// Completes a guest's `wait4` or `waitid` with the result `found`, and notifies home if the call reaped a
/// child. If guest memory must be written, returns a task that does so.
fn answer(calls: &Calls, pid: Pid, id: u64, found: WaitResult) -> Option<MemoryTask> {
    if let WaitResult::Ended(end, true) = found
        && let Err(error) = calls
            .context
            .writer
            .holding(|| calls.context.home.reap(pid, end.pid))
    {
        debug!("notifying home: {error}");
    }
    let mut call = calls.take_call(id)?;
    let reply = result(&mut call, found);
    finish(calls, call, reply)
}

fn finish(calls: &Calls, call: Call, reply: Reply) -> Option<MemoryTask> {
    calls.finish(call, reply).unwrap_or_else(|error| {
        debug!("answering a wait: {error}");
        None
    })
}

fn reply(result: i64, data: Vec<u8>) -> Reply {
    Reply {
        result,
        notes: 0,
        data,
    }
}

/// Builds the reply to a `wait4` or `waitid` that the node answers itself. The reply has the same format as
/// one from home. `call.outputs` is narrowed to the bytes that the kernel would write.
fn result(call: &mut Call, found: WaitResult) -> Reply {
    let end = match found {
        WaitResult::NoChild => return reply(Errno::ECHILD.negated(), Vec::new()),
        WaitResult::Nothing => None,
        WaitResult::Ended(end, _) => Some(end),
    };
    let mut data = Vec::new();
    for (place, length) in std::mem::take(&mut call.outputs) {
        let mut put = |offset: usize, bytes: &[u8]| {
            call.outputs.push((place + offset as u64, bytes.len()));
            data.extend_from_slice(bytes);
        };
        match (length, end) {
            (INFO_BYTES, end) => {
                let info = end.map_or([0; INFO_BYTES], |end| siginfo(&end, Usage::default()));
                // Skip the padding at bytes 12 to 15.
                put(0, &info[..12]);
                put(16, &info[16..28]);
            }
            (RUSAGE_BYTES, Some(end)) => put(0, &end.usage.unwrap_or_default().to_rusage()),
            (_, Some(end)) => put(0, &end.status.to_ne_bytes()),
            (_, None) => {}
        }
    }
    let result = match end {
        Some(end) if call.number == nr::WAIT4 => end.pid.into(),
        _ => 0,
    };
    reply(result, data)
}

/// Builds the `SIGCHLD` siginfo for an exited child. `usage` excludes the child's descendants.
fn siginfo(end: &ChildExit, usage: Usage) -> [u8; INFO_BYTES] {
    const USER: usize = 20;
    const STATUS: usize = 24;
    const TIMES: usize = 32;
    /// Microseconds per clock tick.
    const MICROSECONDS: u64 = 10_000;
    let (code, status) = match end.status {
        status if libc::WIFEXITED(status) => (libc::CLD_EXITED, libc::WEXITSTATUS(status)),
        status => (libc::CLD_KILLED, libc::WTERMSIG(status)),
    };
    let mut bytes = [0; INFO_BYTES];
    for (at, value) in [
        (info::SIGNAL, libc::SIGCHLD),
        (info::CODE, code),
        (info::PID, end.pid.as_raw()),
        (USER, end.user as i32),
        (STATUS, status),
    ] {
        bytes[at..at + 4].copy_from_slice(&value.to_ne_bytes());
    }
    for (index, time) in [usage.user_us, usage.system_us].into_iter().enumerate() {
        let at = TIMES + 8 * index;
        bytes[at..at + 8].copy_from_slice(&(time / MICROSECONDS).to_ne_bytes());
    }
    bytes
}

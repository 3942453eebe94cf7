//! Decides whether a guest's signal is delivered on the node or forwarded to home.

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::SigchldDisposition;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::control::Setting;
use afield_linux::proc::Stat;
use afield_linux::{Errno, Pid};
use afield_trace::{Handle, Order};

use super::{threads, waits};
use crate::Calls;
use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};

/// Returns whether a signal must be sent by home's kernel: `SIGKILL`, the job-control signals, and the
/// existence check with signal 0.
pub(super) fn must_be_sent_by_home(signal: i32) -> bool {
    [
        0,
        libc::SIGKILL,
        libc::SIGCONT,
        libc::SIGSTOP,
        libc::SIGTSTP,
        libc::SIGTTIN,
        libc::SIGTTOU,
    ]
    .contains(&signal)
}

/// Size of the kernel's `struct sigaction`, which begins with the handler and the flags.
const ACTION_BYTES: usize = 32;
const MASK_BYTES: u64 = 8;

/// Returns whether a guest has called `execve` since it was forked, according to the flags in
/// `/proc/PID/stat`.
pub(super) fn has_executed(context: &Context, pid: Pid) -> bool {
    const FORKED_WITHOUT_EXECUTING: u64 = 0x40;
    let leader = context.guests.leader_of(pid);
    leader
        .and_then(|leader| Stat::of(leader).ok()?.field::<u64>(9))
        .is_some_and(|flags| flags & FORKED_WITHOUT_EXECUTING == 0)
}

/// Handles `rt_sigaction` by reporting the new signal disposition to home. Used only for signals whose
/// disposition home's kernel must know.
///
/// The guest waits for home's reply only if the change concerns whether children become zombies. That must be in effect
/// before a child's deputy exits.
pub(super) fn set_action(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        tid, pid, arguments, ..
    } = *call;
    let [signal, action, _, mask_bytes, ..] = arguments;
    // The call is only a query, or the kernel will reject it.
    if action == 0 || mask_bytes != MASK_BYTES {
        return Ok(EXECUTE);
    }
    let mut bytes = [0; ACTION_BYTES];
    memory::read(tid, action, &mut bytes)?;
    let word = |at: usize| {
        bytes[at..]
            .first_chunk()
            .map_or(0, |word| u64::from_ne_bytes(*word))
    };
    let [handler, flags] = [0, 8].map(word);
    let wanted = SigchldDisposition::new(handler, flags);
    if signal as i32 != libc::SIGCHLD {
        let sent = calls.context.home.ignores(pid, signal as u32, wanted.ignored);
        return sent.map_err(|_| Errno::EIO).and(Ok(EXECUTE));
    }
    let known = match calls.context.guests.lock().process_mut(pid) {
        Some(process) => std::mem::replace(&mut process.sigchld, wanted),
        None => return Ok(EXECUTE),
    };
    if !wanted.keeps_zombies() {
        waits::defer_to_home(calls, pid);
    }
    match known == wanted {
        true => Ok(EXECUTE),
        false if known.keeps_zombies() && wanted.keeps_zombies() => {
            let sent = calls
                .context
                .home
                .set(pid, Setting::NoChildStops(wanted.flags != 0));
            sent.map_err(|_| Errno::EIO).and(Ok(EXECUTE))
        }
        false => forwarder.forward(
            &call.replaced_by(nr::RT_SIGACTION, arguments),
            ReplyAction::Execute,
        ),
    }
}

/// Handles `kill` and `sigqueue`.
pub(super) fn signal(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &mut InterceptedCall,
) -> Result<Option<Verdict>, Errno> {
    threads::targets_single_thread(&calls.context, call.number, &mut call.arguments, call.tid);
    // `close` returns before home has hung the terminal up. A signal through home cannot overtake the `SIGHUP`.
    let follows_hangup = Pid::new(call.arguments[0] as u32) != call.pid
        && calls
            .context
            .guests
            .lock()
            .process_mut(call.pid)
            .is_some_and(|process| std::mem::take(&mut process.closed_terminal));
    if !follows_hangup && signals_guest(calls, call) {
        return Ok(Some(Verdict::Later));
    }
    match threads::after_killing(&calls.context, call.number, &call.arguments) {
        Some(then) => forwarder.forward(call, then).map(Some),
        None => Ok(None),
    }
}

/// Tries to deliver a signal between guests through the node's kernel. The receiver then sees the true
/// sender.
///
/// Returns false if home must send the signal instead. That applies to signals that stop, continue or
/// kill, and to targets that are outside the sandbox or migrating away.
fn signals_guest(calls: &Calls, call: &InterceptedCall) -> bool {
    let InterceptedCall { arguments, .. } = *call;
    let (target, signal) = (Pid::new(arguments[0] as u32), arguments[1] as i32);
    // A migrating guest gets its signals through home.
    let is_here =
        calls.context.guests.process(target) == Some(true) && !calls.context.guests.is_departing(target);
    if target.as_raw() <= 0 || must_be_sent_by_home(signal) || !is_here {
        return false;
    }
    expect_queued(&calls.tracer, call, target);
    signal_natively(calls, call, target);
    true
}

/// Handles a thread-directed signal, whose target may be a guest or a process at home.
pub(super) fn signal_thread(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        pid,
        number,
        mut arguments,
        ..
    } = *call;
    let (target, signal) = match number {
        nr::TKILL => (arguments[0] as u32, arguments[1] as i32),
        _ => (arguments[1] as u32, arguments[2] as i32),
    };
    if target as i32 <= 0 || arguments[0] as i32 <= 0 {
        return Err(Errno::EINVAL);
    }
    match calls.context.guests.find_inner(Pid::new(target)) {
        Some(GuestThread { pid: owner, .. })
            if number != nr::TKILL && owner != Pid::new(arguments[0] as u32) =>
        {
            Err(Errno::ESRCH)
        }
        Some(GuestThread { pid: owner, .. }) if owner == pid || !must_be_sent_by_home(signal) => {
            expect_queued(&calls.tracer, call, owner);
            signal_natively(calls, call, owner);
            Ok(Verdict::Later)
        }
        Some(GuestThread { pid: owner, .. }) => {
            // Home knows only a guest's main thread, and these signals affect the whole process anyway.
            let place = if number == nr::TKILL { 0 } else { 1 };
            arguments[place] = u64::from(owner);
            forwarder.forward(&call.replaced_by(number, arguments), ReplyAction::Answer)
        }
        None if number != nr::TKILL && arguments[0] as u32 == pid.get() => Err(Errno::ESRCH),
        None => forwarder.forward(&call.replaced_by(number, arguments), ReplyAction::Answer),
    }
}

/// Records a signal that a guest is sending to guest `target` with `rt_sigqueueinfo` or
/// `rt_tgsigqueueinfo`. The node could otherwise discard the signal as coming from outside the sandbox.
/// Does nothing for other system calls.
fn expect_queued(tracer: &Handle, call: &InterceptedCall, target: Pid) {
    let InterceptedCall { notification, .. } = *call;
    let (signal, address) = match (notification.number as u32, notification.arguments) {
        (nr::RT_SIGQUEUEINFO, [_, signal, address, ..])
        | (nr::RT_TGSIGQUEUEINFO, [_, _, signal, address, ..]) => (signal, address),
        _ => return,
    };
    let mut info = [0; 128];
    if memory::read(notification.tid, address, &mut info).is_ok() {
        // The kernel overwrites `si_signo`.
        info[..4].copy_from_slice(&(signal as i32).to_ne_bytes());
        tracer.expect_signal(target, &info);
    }
}

/// Lets the node's kernel deliver a signal from one guest to guest `target`. `call` is
/// the sender's intercepted system call.
///
/// If `target` is blocked in a system call forwarded to home, the signal alone would not interrupt that
/// call. This function therefore also arranges for the call to be interrupted.
pub(super) fn signal_natively(calls: &Calls, call: &InterceptedCall, target: Pid) {
    // The signal becomes pending only some time after this answer.
    call.answer(Answer::Continue);
    let waiting = {
        let register = calls.context.guests.lock();
        let threads = register
            .process(target)
            .map(|process| process.threads.as_slice())
            .unwrap_or_default();
        threads
            .iter()
            .copied()
            .find(|tid| register.thread(*tid).is_some_and(|thread| thread.call.is_some()))
    };
    if let Some(tid) = waiting {
        calls.note_timer(target);
        calls.tracer.send(Order::CheckSignals { tid });
    }
}

//! Handles `ptrace` calls made by guests.
//!
//! The node emulates the calls of a program that attaches to its own threads, as leak checkers do
//! ([`Debuggers::attach`](afield_trace::Debuggers::attach)). For any other use, both the tracing and the traced
//! process migrate home.

use std::sync::Arc;

use afield_abi::syscalls::{GET_FLOAT_REGISTERS, GET_REGISTERS};
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::read_inner;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::wire::CallContext;
use afield_linux::arch::HAS_USER_AREA;
use afield_linux::{Errno, Pid, kcmp};
use afield_trace::{Handle, Order, Task, Waiter};

use crate::Calls;
use crate::forward::Forwarder;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::intercepted::{InterceptedCall, Verdict};
use crate::process_tree::SharedProcessTree;

/// Register set numbers for `PTRACE_GETREGSET` (`NT_PRSTATUS`, `NT_PRFPREG`).
const GENERAL: u64 = 1;
const FLOATING_POINT: u64 = 2;

/// Handles a guest's `ptrace` call. `PTRACE_ATTACH` to a process in another address space requires
/// migrating the guest home. Other requests are emulated on the thread dedicated to accessing guest
/// memory.
pub(super) fn trace(calls: &Calls, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        arguments,
        ..
    } = *call;
    let caller = call.caller();
    if arguments[0] as libc::c_uint == libc::PTRACE_ATTACH {
        let is_own = match calls.context.guests.find_inner(Pid::new(arguments[1] as u32)) {
            Some(target) => kcmp::same_memory(caller.tid, target.tid),
            // The target may be a process at home, or may have migrated there to be traced.
            None => uses_parents_memory(&calls.context, &calls.families, caller),
        };
        if !is_own {
            return calls.migrate_home_for(call, ReplyAction::Answer);
        }
    }
    let (listener, id) = (Arc::clone(call.listener), notification.id);
    calls.with_memory(Box::new(move |calls| {
        let result =
            request(&calls.context, &calls.tracer, caller, arguments).map_or_else(Errno::negated, |()| 0);
        if let Err(error) = listener.answer(id, Answer::Result(result)) {
            tracing::debug!("answering a call: {error}");
        }
    }));
    Ok(Verdict::Later)
}

/// Handles a guest's `ptrace` request that the node cannot emulate, by migrating the tracing and the
/// traced process home.
pub(super) fn trace_at_home(
    calls: &Calls,
    forwarder: &mut Forwarder,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let pid = call.pid;
    let is_to_be_traced = call.arguments[0] as libc::c_uint == libc::PTRACE_TRACEME;
    let mut context = CallContext::None;
    if is_to_be_traced {
        let maker = calls
            .context
            .guests
            .lock()
            .process(pid)
            .and_then(|process| process.forking_thread);
        context = maker
            .and_then(read_inner)
            .filter(|thread| *thread != Pid::NONE)
            .map_or(context, CallContext::ForkedBy);
    }
    if !is_to_be_traced && uses_parents_memory(&calls.context, &calls.families, call.caller()) {
        forwarder.report(pid, call.number, Errno::EPERM);
        return Err(Errno::EPERM);
    }
    migrate_home_before_exec(calls, &call.with_context(context))
}

/// Like [`Calls::migrate_home_for`], but also works for a `vfork` child that is about to call `execve`.
pub(super) fn migrate_home_before_exec(calls: &Calls, call: &InterceptedCall) -> Result<Verdict, Errno> {
    if !uses_parents_memory(&calls.context, &calls.families, call.caller()) {
        return calls.migrate_home_for(call, ReplyAction::Answer);
    }
    // Migrating with a copy of the memory releases the `vfork` parent, as `execve` would.
    calls.context.guests.lock().set_moves_for_exec(call.pid, true);
    let then = |calls: &Arc<Calls>, call: Call, reply: Reply| {
        if reply.result != Errno::EINTR.negated() {
            calls.context.guests.lock().set_moves_for_exec(call.pid, false);
        }
        calls.complete(call, &reply);
    };
    let then = ReplyAction::Continue(Box::new(then));
    calls.migrate_home_for(call, then)
}

/// Returns whether a guest shares its parent's address space, as after `vfork`.
fn uses_parents_memory(
    context: &Context,
    families: &SharedProcessTree,
    GuestThread { tid, pid }: GuestThread,
) -> bool {
    let parent = families.lock().parent_of(pid);
    let parent = parent.and_then(|parent| context.guests.leader_of(parent));
    parent.is_some_and(|parent| kcmp::same_memory(tid, parent))
}

/// Handles `wait4` for a thread that the caller has attached to with `ptrace`. Returns `None` for any
/// other target.
pub(super) fn wait_for_attached(
    context: &Context,
    tracer: &Handle,
    call: &InterceptedCall,
) -> Option<Verdict> {
    let GuestThread { tid, pid } = call.caller();
    let [which, place, options, ..] = call.arguments;
    if options as i32 & libc::__WALL == 0 || which as i32 <= 0 {
        return None;
    }
    let guests = &context.guests;
    let GuestThread { tid: target, .. } = guests.find_inner(Pid::new(which as u32))?;
    if !guests.lock().thread(target)?.attached {
        return None;
    }
    let waiter = Waiter {
        tid,
        listener: Arc::clone(call.listener),
        notification: call.notification.id,
        status_address: place,
        result: Errno::ECHILD.negated(),
    };
    let waits = options as i32 & libc::WNOHANG == 0;
    tracer.send(Order::Do(Task(Box::new(move |tracer| {
        tracer
            .debuggers
            .wait(pid, target, Pid::new(which as u32), waits, waiter);
    }))));
    Some(Verdict::Later)
}

fn request(
    context: &Context,
    tracer: &Handle,
    GuestThread { tid, pid }: GuestThread,
    arguments: [u64; 6],
) -> Result<(), Errno> {
    let [request, target, address, data, ..] = arguments;
    let GuestThread { tid: target, .. } = context
        .guests
        .find_inner(Pid::new(target as u32))
        .ok_or(Errno::ESRCH)?;
    let put = |place: u64, bytes: &[u8]| memory::write(tid, place, bytes).map_err(Errno::from);
    let registers = |kind| {
        let registers = tracer.run(move |tracer| tracer.debuggers.registers(pid, target, kind));
        registers.unwrap_or(Err(Errno::ESRCH))
    };
    match request as libc::c_uint {
        libc::PTRACE_ATTACH => tracer
            .run(move |tracer| tracer.debuggers.attach(&mut tracer.tracees, pid, target))
            .unwrap_or(Err(Errno::ESRCH)),
        // A nonzero `data` is a signal to deliver on detach, which is not supported.
        libc::PTRACE_DETACH if data == 0 => tracer
            .run(move |tracer| tracer.debuggers.detach(&mut tracer.tracees, pid, target))
            .unwrap_or(Err(Errno::ESRCH)),
        libc::PTRACE_PEEKTEXT | libc::PTRACE_PEEKDATA => {
            tracer
                .run(move |tracer| tracer.debuggers.stopped_for(pid, target))
                .unwrap_or(Err(Errno::ESRCH))?;
            let mut word = [0; 8];
            memory::read(target, address, &mut word).map_err(|_| Errno::EIO)?;
            put(data, &word)
        }
        libc::PTRACE_PEEKUSER | GET_REGISTERS | GET_FLOAT_REGISTERS if !HAS_USER_AREA => {
            registers(GENERAL).and(Err(Errno::EIO))
        }
        libc::PTRACE_PEEKUSER => {
            let registers = registers(GENERAL)?;
            let word = registers
                .get(address as usize..)
                .and_then(|rest| rest.first_chunk::<8>());
            put(data, word.ok_or(Errno::EIO)?)
        }
        GET_REGISTERS => put(data, &registers(GENERAL)?),
        GET_FLOAT_REGISTERS => put(data, &registers(FLOATING_POINT)?),
        libc::PTRACE_GETREGSET => {
            let registers = registers(address)?;
            // `data` points to a `struct iovec`, whose length is updated to the number of bytes written.
            let mut buffer = [0; 16];
            memory::read(tid, data, &mut buffer)?;
            let word = |at: usize| {
                buffer[at..]
                    .first_chunk()
                    .map_or(0, |word| u64::from_ne_bytes(*word))
            };
            let count = registers.len().min(word(8) as usize);
            put(word(0), &registers[..count])?;
            put(data + 8, &count.to_ne_bytes())
        }
        _ => Err(Errno::EPERM),
    }
}

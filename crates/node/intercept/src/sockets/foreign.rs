//! Handles `pidfd_getfd` between guests.
//!
//! A guest's pidfd refers to a deputy, so home tells which process is meant. The descriptor then takes the route of one
//! that is [passed between guests](crate::in_flight).

use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use afield_abi::syscalls::Restart;
use afield_context::Context;
use afield_guests::GuestThread;
use afield_guests::descriptors::look_up;
use afield_link::wire::{HandleOp, Variant};
use afield_linux::proc::Status;
use afield_linux::{Errno, Pid};
use afield_proxies::{Operation, Proxies};
use tracing::debug;

use super::Sockets;
use super::promotion::exclusively;
use super::receive::settle_received;
use super::send::fail_unsent;
use crate::forwarded::{Call, Reply, ReplyAction};
use crate::in_flight::DescriptorsInFlight;
use crate::installer::Installer;
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::{Calls, Descriptors};

/// Enough for the `fdinfo` of a pidfd.
const DETAILS_BYTES: usize = 4096;

/// A descriptor of another guest.
#[derive(Clone, Copy)]
struct Source {
    tid: Pid,
    pid: Pid,
    number: u32,
}

pub(crate) fn take(
    calls: &Calls,
    descriptors: &Arc<Descriptors>,
    sockets: &Arc<Sockets>,
    call: &InterceptedCall,
) -> Result<Verdict, Errno> {
    let [pidfd, number, flags, ..] = call.arguments.map(|argument| argument as u32);
    if flags != 0 {
        return Err(Errno::EINVAL);
    }

    let mut pending = call.pending((ReplyAction::Answer, Vec::new()), Restart::Always, None);
    let Some(handle) = descriptors.home_handle(call.tid, pidfd) else {
        let target = look_up(call.tid, pidfd).and_then(|pidfd| pidfd.process);
        take_from(
            calls,
            descriptors,
            sockets,
            pending,
            target.ok_or(Errno::EBADF),
            number,
        );
        return Ok(Verdict::Later);
    };

    let (descriptors, sockets) = (Arc::clone(descriptors), Arc::clone(sockets));
    pending.then = ReplyAction::Continue(Box::new(move |calls, call, reply| {
        take_from(
            calls,
            &descriptors,
            &sockets,
            call,
            target_in(&reply.data),
            number,
        );
    }));

    let send = |id| {
        Operation {
            size: DETAILS_BYTES,
            ..Operation::for_call((HandleOp::Name, Variant::Details), handle)
        }
        .send(&calls.proxies, call.pid, id)
    };
    later(calls.begin(pending, false, send))
}

/// Finds the process in the `fdinfo` of a pidfd.
fn target_in(details: &[u8]) -> Result<Pid, Errno> {
    let details = String::from_utf8_lossy(details);
    let field = details.lines().find_map(|line| line.strip_prefix("Pid:"));
    // It is -1 once the process has been reaped.
    field
        .ok_or(Errno::EBADF)?
        .trim()
        .parse()
        .map_err(|_| Errno::ESRCH)
        .map(Pid::new)
}

fn take_from(
    calls: &Calls,
    descriptors: &Arc<Descriptors>,
    sockets: &Arc<Sockets>,
    mut call: Call,
    target: Result<Pid, Errno>,
    number: u32,
) {
    let source = match target.and_then(|target| find_guest(&calls.context, &call, target)) {
        Ok((tid, pid)) => Source { tid, pid, number },
        Err(errno) => return calls.complete(call, &errno.negated().into()),
    };
    let Some((handle, _)) = descriptors.open_file(source.tid, number) else {
        return finish(calls, descriptors, sockets, call, source, None);
    };

    // The caller's deputy needs the file too.
    calls.proxies.handles().set_shared(handle);
    super::network::note_reference(descriptors, &sockets.network, source.tid, number);
    let (descriptors, sockets) = (Arc::clone(descriptors), Arc::clone(sockets));
    call.then = ReplyAction::Continue(Box::new(move |calls, call, reply| match reply.result {
        0.. => finish(calls, &descriptors, &sockets, call, source, Some(handle)),
        error if error == Errno::EINTR.negated() => calls.complete(call, &Errno::ESRCH.negated().into()),
        _ => calls.complete(call, &reply),
    }));
    let send = |id| Operation::for_call(HandleOp::Share, handle).send(&calls.proxies, source.pid, id);
    fail_unsent(calls, calls.begin(call, false, send), Reply::from(0));
}

/// Returns the thread and the process of `target`, if the caller may take its descriptors.
fn find_guest(context: &Context, call: &Call, target: Pid) -> Result<(Pid, Pid), Errno> {
    let Some(GuestThread { tid, pid }) = context.guests.find_inner(target) else {
        let why = format!(
            "process {target} does not run in this session on the node; start both in one job with --stay"
        );
        if let Err(error) = context.home.refused(call.pid, call.number, Errno::EPERM, why) {
            debug!("notifying home: {error}");
        }
        return Err(Errno::EPERM);
    };

    match pid == call.pid || may_attach(call.tid, tid) == Some(true) {
        true => Ok((tid, pid)),
        false => Err(Errno::EPERM),
    }
}

/// Applies the rules of ptrace(2) for a caller without `CAP_SYS_PTRACE`.
fn may_attach(caller: Pid, target: Pid) -> Option<bool> {
    let (own, other) = (Status::of(caller).ok()?, Status::of(target).ok()?);
    let has_same = |key| Some(other.ids(key)?[..3] == [own.ids(key)?[0]; 3]);
    // The entries of a process that is not dumpable belong to root.
    let owner = std::fs::metadata(format!("/proc/{target}/status")).ok()?.uid();

    Some(
        has_same("Uid")?
            && has_same("Gid")?
            && owner == own.ids("Uid")?[0]
            && other.mask("CapPrm")? & !own.mask("CapPrm")? == 0,
    )
}

/// Completes the call. If the file is open at home, the agent has it as `shared`.
fn finish(
    calls: &Calls,
    descriptors: &Arc<Descriptors>,
    sockets: &Arc<Sockets>,
    call: Call,
    source: Source,
    shared: Option<u64>,
) {
    let promotions = &sockets.promotions;
    let (descriptors, sockets) = (Arc::clone(descriptors), Arc::clone(sockets));
    exclusively(calls, promotions, call, move |calls, call| {
        // A promotion may have replaced the descriptor meanwhile.
        if descriptors
            .open_file(source.tid, source.number)
            .map(|(handle, _)| handle)
            != shared
        {
            return take_from(calls, &descriptors, &sockets, call, Ok(source.pid), source.number);
        }

        match install(
            &calls.context,
            &calls.proxies,
            &calls.installer,
            &sockets.promotions.in_flight,
            &call,
            source,
            shared,
        ) {
            Ok((number, rest)) if rest.is_complete() => calls.complete(call, &number.into()),
            Ok((number, rest)) => settle_received(&calls.context, &calls.tracer, call, &number.into(), rest),
            Err(errno) => calls.complete(call, &errno.negated().into()),
        }
    });
}

/// Returns the new descriptor, and what is left for the tracer to do.
fn install(
    context: &Context,
    proxies: &Proxies,
    installer: &Installer,
    in_flight: &DescriptorsInFlight,
    call: &Call,
    source: Source,
    shared: Option<u64>,
) -> Result<(i64, afield_trace::Received), Errno> {
    // A guest that is being set up has descriptors of afield's own.
    let guests = &context.guests;
    if !guests.process(source.pid).ok_or(Errno::ESRCH)? || guests.is_injected(source.pid) {
        return Err(Errno::EPERM);
    }
    if let (Some(handle), Some(process)) = (shared, guests.lock().process_mut(call.pid)) {
        process.duplicates.add(handle);
    }

    let only_path = look_up(source.tid, source.number).ok_or(Errno::EBADF)?.flags & libc::O_PATH as u64 != 0;
    let held = in_flight.keep_with_init(installer, source.pid, source.number, only_path)?;
    let (caller, cloexec) = ((&*call.listener, call.notification), true);
    let given = in_flight
        .install(installer, caller, held, (cloexec, false))
        .ok_or(Errno::EMFILE)?;

    let rest = afield_trace::Received {
        sockets: given
            .in_socket
            .then_some(given.number as u32)
            .into_iter()
            .collect(),
        cloexec,
        seekable: shared.is_some_and(|handle| proxies.handles().is_seekable(handle)),
        has_directory: false,
    };
    Ok((given.number.into(), rest))
}

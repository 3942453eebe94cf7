//! Dispatches intercepted system calls to their handlers.
//!
//! The syscall table gives each call a default action, such as forwarding it to home. Some calls also have a
//! handler, which runs first. The handler may answer the call itself, or adjust the arguments for the default
//! action.

use afield_abi::syscalls::{self, Class, Handler, nr};
use afield_guests::descriptors::look_up;
use afield_link::control::Setting;
use afield_link::wire::CallContext;
use afield_linux::arch::RESTART_ALWAYS;
use afield_linux::seccomp::Answer;
use afield_linux::{Errno, Pid};

use super::{credentials, filters, threads, waits};
use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict};
use crate::{
    SupervisorState, affinity, attaching, control, home_objects, limits, locked_memory, owners, paths,
    queries, queue_access, queues, semaphores, signals, sockets, status, transfers,
};

/// The `inotify` events that read-only access generates.
const READING: u32 = libc::IN_OPEN | libc::IN_ACCESS | libc::IN_CLOSE_NOWRITE;

/// Dispatches an intercepted call, which is answered either immediately or later.
pub(super) fn handle(
    supervisor: &SupervisorState,
    forwarder: &mut Forwarder,
    call: &mut InterceptedCall,
) -> Result<Verdict, Errno> {
    if call.is_spread && afield_abi::filter::IPC_CALLS.contains(&call.number) {
        return supervisor.calls.migrate_home_for(call, ReplyAction::Execute);
    }

    let row = syscalls::row(call.number);
    let (class, handler) = row.map_or((Class::Never(Errno::ENOSYS), Handler::Class), |row| {
        (row.class(&call.arguments), row.handler)
    });
    if let Class::Never(error) = class {
        // For these calls, home either migrates the guest back or replies with an error.
        if handler == Handler::Trace {
            return attaching::trace_at_home(&supervisor.calls, forwarder, call);
        }
        if syscalls::migrates_home(call.number) {
            return supervisor.calls.migrate_home_for(call, ReplyAction::Answer);
        }
        forwarder.report(call.pid, call.number, error);
        return Err(error);
    }
    if let Some(verdict) = by_handler(supervisor, forwarder, call, handler, class)? {
        return Ok(verdict);
    }
    match class {
        Class::Home if call.number == nr::SYNC && !supervisor.descriptors.directories.is_empty() => {
            forwarder.forward(call, ReplyAction::Execute)
        }
        Class::Home => forwarder.forward(call, ReplyAction::Answer),
        Class::Both => forwarder.forward(call, ReplyAction::Execute),
        _ => Ok(EXECUTE),
    }
}

/// Runs the call's specific handler. Returns `None` to fall back to the default treatment that the
/// syscall table gives the call.
fn by_handler(
    supervisor: &SupervisorState,
    forwarder: &mut Forwarder,
    call: &mut InterceptedCall,
    handler: Handler,
    class: Class,
) -> Result<Option<Verdict>, Errno> {
    let InterceptedCall {
        tid,
        pid,
        number,
        arguments,
        ..
    } = *call;
    let SupervisorState {
        context,
        tree,
        fuse,
        tracer,
        calls,
        descriptors,
        sockets,
        ..
    } = supervisor;
    Ok(Some(match handler {
        Handler::Class | Handler::MigrateHome => return Ok(None),

        Handler::Scheduling => match arguments[0] as u32 {
            thread @ 1.. if context.guests.find_inner(Pid::new(thread)).is_none() => {
                return Ok(None);
            }
            _ if number == nr::SCHED_SETAFFINITY => {
                affinity::set_affinity(context, supervisor.has_cpu_limit, call)?
            }
            _ => EXECUTE,
        },
        Handler::Capabilities => {
            credentials::track_ipc_owner(context, tracer, call);
            if arguments[1] != 0 {
                credentials::check_version(tid, arguments[0])?;
            }
            return credentials::get_capabilities(context, forwarder, call);
        }
        Handler::Filter | Handler::ProcessControl
            if filters::installs_program(tid, number, &arguments) && tracer.precede_filter(tid) =>
        {
            Verdict::Answer(Answer::Result(RESTART_ALWAYS))
        }
        Handler::Filter => {
            filters::check_program(tid, number, &arguments)?;
            return Ok(None);
        }
        Handler::Limit => return limits::limit(context, &calls.families, forwarder, call),
        Handler::ProcessControl => {
            credentials::track_ipc_owner(context, tracer, call);
            return queries::control_process(calls, forwarder, call);
        }
        Handler::ProcessDescriptor => {
            // A pidfd lets its owner observe a child's exit at home, so waits must go there too.
            waits::defer_to_home(calls, pid);
            return Ok(None);
        }
        Handler::ForeignDescriptor => sockets::foreign::take(calls, descriptors, sockets, call)?,
        Handler::ProcessGroup => {
            if signals::has_executed(context, Pid::new(arguments[0] as u32)) {
                call.context = CallContext::TargetHasExecuted;
            }
            return Ok(None);
        }
        Handler::CachedQuery => return queries::answer_from_cache(context, &calls.families, call),
        Handler::Priority => {
            let is_about_one = threads::targets_single_thread(context, number, &mut call.arguments, tid);
            return Ok(is_about_one.then_some(EXECUTE));
        }
        Handler::Umask => {
            let sent = context.home.set(pid, Setting::Umask(arguments[0] as u32));
            sent.map_err(|_| Errno::EIO).and(Ok(EXECUTE))?
        }
        Handler::Timer => {
            calls.note_timer(pid);
            EXECUTE
        }
        Handler::Trace => attaching::trace(calls, call)?,
        Handler::User => {
            credentials::track_ipc_owner(context, tracer, call);
            return Ok(credentials::change_user(calls, call));
        }
        Handler::FileUser => credentials::change_file_user(forwarder, call)?,
        Handler::Wait if number == nr::WAIT4 => {
            return Ok(attaching::wait_for_attached(context, tracer, call));
        }
        Handler::Wait => return waits::wait_for_child(descriptors, call),

        Handler::Signal => return signals::signal(calls, forwarder, call),
        Handler::SignalAction => signals::set_action(calls, forwarder, call)?,
        Handler::ThreadSignal => signals::signal_thread(calls, forwarder, call)?,

        Handler::Attribute => paths::attribute(descriptors, &**fuse, forwarder, call)?,
        Handler::AttributeAt => paths::attribute_at(descriptors, forwarder, call)?,
        Handler::Directory => paths::change_directory(tracer, call),
        Handler::Device => paths::make_device(descriptors, forwarder, call)?,
        Handler::Link => paths::read_link(calls, descriptors, call, false)?,
        Handler::HardLink => paths::link_descriptor(descriptors, forwarder, call)?,
        Handler::Owner => owners::change_owner(calls, descriptors, forwarder, call)?,
        Handler::Status => status::status(context, tree, tracer, call),
        // Let the kernel produce the error for a bad descriptor.
        Handler::Synchronisation if look_up(tid, arguments[0] as u32).is_none() => EXECUTE,
        Handler::Synchronisation if descriptors.is_in_node_directory(tid, arguments[0] as u32) => EXECUTE,
        Handler::Synchronisation => {
            forwarder.forward(&call.replaced_by(nr::SYNC, [0; 6]), ReplyAction::Execute)?
        }
        Handler::Watch => {
            if let Some(instance) = descriptors.home_handle(tid, arguments[0] as u32) {
                let inode = paths::cached_inode(tree, tid, arguments[1]);
                tree.client()
                    .add_watch(instance, inode, arguments[2] as u32 & READING != 0);
            }
            // Flush earlier closes, which the new watch must not report. If the mount is gone, so is the
            // session.
            let _ = fuse.drain_requests();
            return Ok(None);
        }
        Handler::WorkingDirectory => paths::working_directory(descriptors, forwarder, call)?,

        Handler::Append => {
            fuse.override_append(tid);
            EXECUTE
        }
        Handler::Copy => transfers::copy_range(calls, descriptors, call)?,
        Handler::EmptyWrite => home_objects::write_nothing(calls, descriptors, call)?,
        // The deputy opens the slave side of a pseudo-terminal.
        Handler::Ioctl if class == Class::Home => return Ok(None),
        Handler::Ioctl => {
            home_objects::control_device(calls, descriptors, &sockets.promotions, forwarder, call)?
        }
        Handler::Duplicate => control::duplicate(descriptors, tracer, call),
        Handler::FileControl => home_objects::control_file(calls, descriptors, &sockets.promotions, call)?,
        Handler::LockedMemory => locked_memory::lock_memory(calls, call)?,
        Handler::Futex => semaphores::futex(calls, forwarder, call)?,
        Handler::Mapping => home_objects::map(calls, descriptors, call)?,
        Handler::MessageQueue => queues::notify_of_message(calls, descriptors, call)?,
        Handler::Offset => control::seek(calls, descriptors, call)?,
        Handler::QueueAccess => queue_access::access_queue(calls, supervisor.queues.as_ref(), call)?,
        Handler::Pipe => transfers::use_pipe_buffers(calls, descriptors, call),
        Handler::Program => home_objects::execute_descriptor(calls, descriptors, call)?,
        Handler::Readiness => home_objects::watch_readiness(calls, descriptors, &sockets.network, call),
        Handler::IpcKey => crate::lock_memory::get_by_key(calls, &supervisor.segments, call)?,
        Handler::Splice => transfers::splice(calls, descriptors, call)?,
        Handler::Submit => crate::async_reads::submit(calls, descriptors, call),

        Handler::Accept => return home_objects::accept(descriptors, call),
        Handler::Address => return sockets::use_address(descriptors, sockets, forwarder, call),
        Handler::DatagramPair => sockets::datagram_pairs::create(calls, descriptors, call)?,
        Handler::Receive => {
            fuse.note_receive();
            sockets::receive(calls, descriptors, sockets, call)?
        }
        Handler::Send => sockets::send(calls, descriptors, sockets, call)?,
        Handler::SocketOption if sockets::sets_unreadable_option(call) => {
            sockets::promotion::repeat_at_home(calls, &sockets.promotions, call)
        }
        Handler::SocketOption => {
            return sockets::set_option(calls, descriptors, &sockets.network, forwarder, call);
        }
    }))
}

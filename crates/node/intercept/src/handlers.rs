//! Dispatches intercepted system calls to their handlers.
//!
//! The syscall table gives each call a default action, such as forwarding it to home. Some calls also have a
//! handler, which runs first. The handler may answer the call itself, or adjust the arguments for the default
//! action.

use std::sync::Arc;

use afield_abi::syscalls::{self, Class, Handler, nr};
use afield_guests::descriptors::look_up;
use afield_guests::sys::seccomp::{Answer, Notification};
use afield_linux::{Errno, Pid};
use afield_trace::Order;

use super::notify::{SyscallSupervisor, Verdict};
use super::{credentials, filters, threads, waits};
use crate::forwarded::ReplyAction;

/// A system call received through a seccomp notification.
pub(super) struct InterceptedCall<'a> {
    /// The kernel's seccomp notification.
    pub notification: &'a Notification,
    /// The calling thread.
    pub tid: Pid,
    /// Home pid of the calling process.
    pub pid: Pid,
    /// The system call number.
    pub number: u32,
    /// The arguments to forward to home. Handlers may modify them.
    pub arguments: [u64; 6],
}

impl InterceptedCall<'_> {
    /// Returns the caller's thread id and home pid.
    pub(super) fn caller(&self) -> (Pid, Pid) {
        (self.tid, self.pid)
    }
}

/// The `inotify` events that read-only access generates.
const READING: u32 = libc::IN_OPEN | libc::IN_ACCESS | libc::IN_CLOSE_NOWRITE;

/// The verdict that lets the node's kernel execute the call.
pub(super) const EXECUTE: Verdict = Verdict::Answer(Answer::Continue);

impl SyscallSupervisor {
    /// Dispatches an intercepted call, which is answered either immediately or later.
    pub(super) fn handle(&mut self, call: &mut InterceptedCall) -> Result<Verdict, Errno> {
        if self.is_spread && afield_abi::filter::IPC_CALLS.contains(&call.number) {
            return self.migrate_home_for(
                call.notification,
                call.caller(),
                call.arguments,
                ReplyAction::Execute,
            );
        }

        let row = syscalls::row(call.number);
        let (class, handler) = row.map_or((Class::Never(Errno::ENOSYS), Handler::Class), |row| {
            (row.class(&call.arguments), row.handler)
        });
        if let Class::Never(error) = class {
            // For these calls, home either migrates the guest back or replies with an error.
            if handler == Handler::Trace {
                return self.trace_at_home(call);
            }
            if syscalls::migrates_home(call.number) {
                return self.migrate_home_for(
                    call.notification,
                    call.caller(),
                    call.arguments,
                    ReplyAction::Answer,
                );
            }
            self.report(call.pid, call.number, error);
            return Err(error);
        }
        if let Some(verdict) = self.by_handler(call, handler, class)? {
            return Ok(verdict);
        }
        match class {
            Class::Home => self.forward_on(call, ReplyAction::Answer),
            Class::Both => self.forward_on(call, ReplyAction::Execute),
            _ => Ok(EXECUTE),
        }
    }

    /// Forwards a call to home with its current arguments.
    pub(super) fn forward_on(&mut self, call: &InterceptedCall, then: ReplyAction) -> Result<Verdict, Errno> {
        self.forward(
            call.notification,
            call.tid,
            call.pid,
            call.number,
            call.arguments,
            then,
        )
    }

    /// Runs the call's specific handler. Returns `None` to fall back to the default treatment that the
    /// syscall table gives the call.
    fn by_handler(
        &mut self,
        call: &mut InterceptedCall,
        handler: Handler,
        class: Class,
    ) -> Result<Option<Verdict>, Errno> {
        let InterceptedCall {
            notification,
            tid,
            pid,
            number,
            arguments,
        } = *call;
        let who = (tid, pid);
        Ok(Some(match handler {
            Handler::Class | Handler::MigrateHome => return Ok(None),

            Handler::Scheduling => match arguments[0] as u32 {
                thread @ 1..
                    if self
                        .supervisor
                        .mount
                        .guests
                        .find_inner(Pid::new(thread))
                        .is_none() =>
                {
                    return Ok(None);
                }
                _ if number == nr::SCHED_SETAFFINITY => self.set_affinity(tid, arguments)?,
                _ => EXECUTE,
            },
            Handler::Capabilities => {
                self.track_ipc_owner(call);
                if arguments[1] != 0 {
                    credentials::check_version(tid, arguments[0])?;
                }
                return self.get_capabilities(call);
            }
            Handler::Filter => {
                filters::check_program(tid, number, &arguments)?;
                return Ok(None);
            }
            Handler::Limit => return self.limit(call),
            Handler::ProcessControl => {
                self.track_ipc_owner(call);
                return self.control_process(call);
            }
            Handler::ProcessDescriptor => {
                // A pidfd lets its owner observe a child's exit at home, so waits must go there too.
                waits::defer_to_home(&self.supervisor, pid);
                return Ok(None);
            }
            Handler::ProcessGroup => {
                call.arguments[2] = u64::from(self.has_executed(Pid::new(arguments[0] as u32)));
                return Ok(None);
            }
            Handler::CachedQuery => return self.answer_from_cache(call),
            Handler::Priority => {
                let is_about_one = threads::targets_single_thread(self, number, &mut call.arguments, tid);
                return Ok(is_about_one.then_some(EXECUTE));
            }
            Handler::Timer => {
                self.supervisor.note_timer(pid);
                EXECUTE
            }
            Handler::Trace => self.trace(notification, who, arguments)?,
            Handler::User => {
                self.track_ipc_owner(call);
                return Ok(self.change_user(call));
            }
            Handler::FileUser => self.change_file_user(call)?,
            Handler::Wait => return self.wait_for_child(call),

            Handler::Signal => return self.signal(call),
            Handler::SignalAction => self.set_action(notification, tid, pid, arguments)?,
            Handler::ThreadSignal => self.signal_thread(notification, tid, pid, number, arguments)?,

            Handler::Attribute => self.attribute(notification, tid, pid, number, arguments)?,
            Handler::AttributeAt => self.attribute_at(notification, who, number, &arguments)?,
            Handler::Directory => self.change_directory(notification, tid),
            Handler::Device => self.make_device(call)?,
            Handler::Link => self.read_link(notification, tid, pid, (number, false))?,
            Handler::HardLink => self.link_descriptor(call)?,
            Handler::Owner => self.change_owner(call)?,
            Handler::Status => {
                self.supervisor.tracer.send(Order::AnswerStopping {
                    tid,
                    listener: Arc::clone(&self.listener),
                    notification: notification.id,
                });
                Verdict::Later
            }
            // Let the kernel produce the error for a bad descriptor.
            Handler::Synchronisation if look_up(tid, arguments[0] as u32).is_none() => EXECUTE,
            Handler::Synchronisation => {
                self.forward(notification, tid, pid, nr::SYNC, [0; 6], ReplyAction::Execute)?
            }
            Handler::Watch => {
                self.supervisor
                    .mount
                    .files
                    .home.client().add_watch(arguments[2] as u32 & READING != 0);
                // Flush earlier closes, which the new watch must not report. If the mount is gone, so is the
                // session.
                let _ = afield_mount::fs::drain_requests(&self.supervisor.mount);
                return Ok(None);
            }
            Handler::WorkingDirectory => self.working_directory(notification, tid, pid, arguments)?,

            Handler::Copy => self.copy_range(call)?,
            // The deputy opens the slave side of a pseudo-terminal.
            Handler::Ioctl if class == Class::Home => return Ok(None),
            Handler::Ioctl => self.control_device(call)?,
            Handler::Duplicate => self.duplicate(notification, tid, pid),
            Handler::FileControl => self.control_file(call)?,
            Handler::LockedMemory => self.lock_memory(call)?,
            Handler::Futex => self.futex(call)?,
            Handler::Mapping => self.map(call)?,
            Handler::MessageQueue => self.notify_of_message(call)?,
            Handler::Offset => self.seek(notification, tid, pid)?,
            Handler::QueueAccess => self.access_queue(call)?,
            Handler::Pipe => self.use_pipe_buffers(call)?,
            Handler::Program => self.execute_descriptor(call)?,
            Handler::Readiness => self.watch_readiness(call)?,
            Handler::Segment
                if arguments[0] as i32 != libc::IPC_PRIVATE && arguments[2] as i32 & libc::IPC_CREAT == 0 =>
            {
                EXECUTE
            }
            Handler::Segment => {
                let go_on = || self.answer(notification.id, Answer::Continue);
                self.supervisor.segments.number(go_on);
                Verdict::Later
            }
            Handler::Splice => {
                let source = if number == nr::SPLICE { 0 } else { 1 };
                self.bypass_page_cache(tid, pid, arguments[source] as u32);
                EXECUTE
            }

            Handler::Accept => return self.accept(call),
            Handler::Receive => self.receive(notification, who)?,
            Handler::Send => self.send(notification, who)?,
            Handler::SocketOption => return self.set_option(notification, who),
        }))
    }
}

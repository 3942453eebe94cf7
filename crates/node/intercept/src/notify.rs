//! The loop that receives guests' system calls as seccomp notifications.
//!
//! The seccomp filter intercepts three kinds of calls:
//!
//! * Calls that must run at home.
//! * Unsupported calls. These fail with the errno listed in afield's syscall table, and `afield run -v`
//!   reports each once.
//! * File calls that the node's kernel would reject or answer wrongly without asking afield's FUSE server.
//!   The deputy executes these, so home's kernel checks the permissions.
//!
//! The file calls are those that access ACLs or `trusted.*` attributes, set `security.*` attributes, create
//! devices or set file flags (`chattr +i`). Reads of file capabilities are included if the guest's user
//! namespace does not map home's root user, because the node's kernel would then hide the capabilities.

use std::io;
use std::sync::Arc;

use afield_abi::syscalls::{
    self, CLONE3_AT_HOME, Handler, READLINK_AT_HOME, READLINKAT_AT_HOME, SEEK_AT_HOME, TAKE_DESCRIPTORS, nr,
};
use afield_context::threads;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::{Answer, Listener, Notification, Received};
use afield_link::wire::CallContext;
use afield_linux::Errno;
use afield_linux::arch::{AUDIT_ARCH, Call};
use afield_meter::LockTime;
use afield_sync::{Mutex, rank};
use afield_trace::BlockedThread;
use tracing::{debug, warn};

use super::signal_checks;
use crate::forward::Forwarder;
use crate::intercepted::{InterceptedCall, Verdict, respond};
use crate::receivers::Receivers;
use crate::{Calls, SupervisorState, control, handlers, home_objects, paths, status};

/// Maximum number of threads for one listener.
const THREADS_MAX: usize = 16;

/// A thread looks for a backlog after this many [independent](independent_handler) calls.
const BACKLOG_INTERVAL: u32 = 4;

/// The time for handling all other calls, which one job's threads do one at a time.
static HANDLING_TIME: LockTime = LockTime::new("ordered calls");

/// Spawns the thread that handles the system calls intercepted by a job's seccomp filter, until no process
/// uses the filter. `is_spread` is true if the job's processes are spread over several machines.
pub fn start(supervisor: &Arc<SupervisorState>, listener: Listener, is_spread: bool) -> io::Result<()> {
    let syscalls = Arc::new(SyscallSupervisor {
        supervisor: Arc::clone(supervisor),
        listener: Arc::new(listener),
        is_spread,
        forwarder: Mutex::new(Forwarder::new(supervisor)),
        receivers: Receivers::new(THREADS_MAX),
    });
    threads::start("notify", move || syscalls.serve())
}

/// Receives the calls that one seccomp filter intercepts, and passes them to their handlers.
struct SyscallSupervisor {
    supervisor: Arc<SupervisorState>,
    listener: Arc<Listener>,
    /// The guests under this seccomp filter belong to a job whose processes are spread over several machines.
    is_spread: bool,
    /// Locked while a call is handled. [Independent](independent_handler) calls do not need it.
    forwarder: Mutex<Forwarder, rank::CallForwarder>,
    receivers: Receivers,
}

impl SyscallSupervisor {
    fn serve(self: Arc<Self>) {
        signal_checks::begin();
        let (mut count, mut has_backlog) = (0_u32, false);
        loop {
            let limit = signal_checks::run_due(&self.supervisor.calls);
            match self.receivers.receive(&self.listener, limit, &mut has_backlog) {
                Ok(Received::Call(notification)) => match independent_handler(&notification) {
                    Some(handler) => {
                        count = count.wrapping_add(1);
                        if count.is_multiple_of(BACKLOG_INTERVAL) && self.listener.has_call() {
                            has_backlog = true;
                            self.add_thread();
                        }
                        self.notified(&notification, |call| Ok(handler(&self.supervisor, &call)));
                    }
                    None => {
                        self.flush_mappings(&notification);
                        let (mut forwarder, _time) = (self.forwarder.lock(), HANDLING_TIME.held());
                        self.notified(&notification, |call| {
                            decide(&self.supervisor, &mut forwarder, call)
                        });
                    }
                },
                Ok(Received::TimedOut) => {}
                Ok(Received::End) => break,
                Err(error) => {
                    warn!("the syscall supervisor is stopping: {error}");
                    break;
                }
            }
        }

        if self.receivers.leave() {
            self.supervisor
                .descriptors
                .installer
                .remove_listener(self.listener.number());
        }
    }

    fn add_thread(self: &Arc<Self>) {
        let Some(number) = self.receivers.call_for_help() else {
            return;
        };
        let syscalls = Arc::clone(self);
        if let Err(error) = threads::start(&format!("notify {number}"), move || syscalls.serve()) {
            debug!("no further thread for system calls: {error}");
            self.receivers.leave();
        }
    }

    /// Any process that observes a call must also see the guest's earlier stores to mapped files.
    fn flush_mappings(self: &Arc<Self>, notification: &Notification) {
        let context = &self.supervisor.context;
        if self.supervisor.tree.has_mappings()
            && notification.number as u32 != nr::MMAP
            && let Some(pid) = context.guests.pid_of(notification.tid)
            && !context.guests.is_thread_injected(pid, notification.tid)
        {
            // Calls that wait at the same time share a flush.
            if self.listener.has_call() {
                self.add_thread();
            }
            self.supervisor.fuse.flush_mappings(pid);
        }
    }

    fn notified(
        self: &Arc<Self>,
        notification: &Notification,
        handle: impl FnOnce(InterceptedCall) -> Result<Verdict, Errno>,
    ) {
        let tid = notification.tid;
        let answer = |answer| respond(&self.listener, notification, answer);
        let injected = || {
            let call = Call::new(notification.number as u32, notification.arguments);
            if afield_trace::may_inject(notification.arch, call) {
                return Answer::Continue;
            }
            debug!(
                "thread {tid} may not make system call {} during an injection",
                call.number
            );
            Answer::Result(Errno::EPERM.negated())
        };
        let Some(pid) = self.supervisor.context.guests.pid_of(tid) else {
            if self.supervisor.context.guests.is_new_thread_injected(tid) {
                return answer(injected());
            }
            // The thread was killed in the meantime.
            return answer(Answer::Result(Errno::ESRCH.negated()));
        };
        if self.supervisor.context.guests.is_thread_injected(pid, tid) {
            // The tracer injected this call while migrating the guest.
            return answer(injected());
        }

        self.supervisor.proxies.settle_thread(tid);

        let call = InterceptedCall {
            listener: &self.listener,
            notification,
            tid,
            pid,
            is_spread: self.is_spread,
            number: notification.number as u32,
            arguments: notification.arguments,
            context: CallContext::None,
        };
        match handle(call) {
            Ok(Verdict::Answer(verdict)) => answer(verdict),
            Ok(Verdict::Later) => {}
            Ok(Verdict::AwaitData { handle, size }) => self.park(notification, handle, size),
            Err(errno) => answer(Answer::Result(errno.negated())),
        }
    }

    /// Postpones a guest's receive call until more socket data arrives. Used when home is already sending
    /// that data. The call is then handled again from the start.
    fn park(self: &Arc<Self>, notification: &Notification, handle: u64, size: usize) {
        let (syscalls, mut forwarder) = (Arc::clone(self), Forwarder::new(&self.supervisor));
        let notification = *notification;
        let again = Box::new(move || {
            // The notification is invalid only if the thread was killed.
            if syscalls.listener.is_waiting(notification.id) {
                syscalls.flush_mappings(&notification);
                syscalls.notified(&notification, |call| {
                    decide(&syscalls.supervisor, &mut forwarder, call)
                });
            }
        });
        self.supervisor.proxies.park_read(handle, size, again);
    }
}

/// Returns the handler of a frequent call that sends nothing home, so that several threads may handle it at once.
fn independent_handler(
    notification: &Notification,
) -> Option<fn(&SupervisorState, &InterceptedCall) -> Verdict> {
    match syscalls::row(notification.number as u32)?.handler {
        _ if notification.arch != AUDIT_ARCH => None,
        Handler::Status => Some(|supervisor, call| {
            status::status(&supervisor.context, &supervisor.tree, &supervisor.tracer, call)
        }),
        Handler::Readiness => Some(|supervisor, call| {
            home_objects::watch_readiness(
                &supervisor.calls,
                &supervisor.descriptors,
                &supervisor.sockets.network,
                call,
            )
        }),
        Handler::Duplicate => {
            Some(|supervisor, call| control::duplicate(&supervisor.descriptors, &supervisor.tracer, call))
        }
        _ => None,
    }
}

/// Handles foreign architectures and the call numbers that the tracer substitutes, and dispatches all other calls.
fn decide(
    supervisor: &SupervisorState,
    forwarder: &mut Forwarder,
    mut call: InterceptedCall,
) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification,
        tid,
        pid,
        number,
        ..
    } = call;
    if notification.arch != AUDIT_ARCH {
        forwarder.report(pid, number, Errno::ENOSYS);
        return Err(Errno::ENOSYS);
    }

    if number == SEEK_AT_HOME {
        return control::seek(&supervisor.calls, &supervisor.descriptors, &call);
    }
    // The tracer rewrites `readlink` and `readlinkat` to these pseudo call numbers.
    for (at_home, number) in [
        (READLINK_AT_HOME, nr::READLINK),
        (READLINKAT_AT_HOME, nr::READLINKAT),
    ] {
        if notification.number as u32 == at_home {
            let notification = &Notification {
                number: number as i32,
                ..*notification
            };
            return paths::read_link(
                &supervisor.calls,
                &supervisor.descriptors,
                &InterceptedCall {
                    notification,
                    number,
                    ..call
                },
                true,
            );
        }
    }
    if let Some(number) = syscalls::shared_call(number) {
        return supervisor.calls.migrate_home_as(&call, number, call.arguments);
    }
    if number == CLONE3_AT_HOME {
        return clone_at_home(&supervisor.calls, &call);
    }
    if number == TAKE_DESCRIPTORS {
        let waiting = BlockedThread {
            tid,
            listener: Arc::clone(call.listener),
            notification: notification.id,
        };
        // A guest can use this call number itself, without the tracer having injected it.
        return match supervisor.tracer.arrived(waiting) {
            true => Ok(Verdict::Later),
            false => Err(Errno::ENOSYS),
        };
    }

    handlers::handle(supervisor, forwarder, &mut call)
}

/// Asks home to take back a guest for its `clone3`. Home gets the flags as the first argument, as for `clone`.
fn clone_at_home(calls: &Calls, call: &InterceptedCall) -> Result<Verdict, Errno> {
    let InterceptedCall {
        notification, tid, ..
    } = *call;
    let mut flags = [0; size_of::<u64>()];
    memory::read(tid, notification.arguments[0], &mut flags)?;

    calls.migrate_home_as(call, nr::CLONE3, [u64::from_ne_bytes(flags), 0, 0, 0, 0, 0])
}

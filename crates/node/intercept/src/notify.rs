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

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use afield_abi::syscalls::{
    CLONE3_AT_HOME, READLINK_AT_HOME, READLINKAT_AT_HOME, SEEK_AT_HOME, TAKE_DESCRIPTORS, nr,
};
use afield_guests::descriptors::{Descriptor, DescriptorKind, descriptor_kind, look_up};
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::{Answer, Listener, Notification, Received};
use afield_linux::arch::AUDIT_ARCH;
use afield_linux::{Errno, Pid};
use afield_mount::fs::{HANDLE, SPECIAL, mapped};
use afield_mount::session::start as start_thread;
use afield_trace::BlockedThread;
use tracing::{debug, warn};

use super::handlers::InterceptedCall;
use super::signal_checks;
use super::sockets::promotion::own_handle;
use crate::SupervisorState;
use crate::forwarded::{ReplyAction, Unsent};

/// Spawns the thread that handles the system calls intercepted by a job's seccomp filter, until no process
/// uses the filter. `is_spread` is true if the job's processes are spread over several machines.
pub fn start(supervisor: &Arc<SupervisorState>, listener: Listener, is_spread: bool) -> io::Result<()> {
    let syscalls = SyscallSupervisor {
        supervisor: Arc::clone(supervisor),
        listener: Arc::new(listener),
        is_spread,
        reported: HashMap::new(),
    };
    start_thread("notify", move || syscalls.serve())
}

pub(super) struct SyscallSupervisor {
    pub(super) supervisor: Arc<SupervisorState>,
    pub(super) listener: Arc<Listener>,
    /// The guests under this seccomp filter belong to a job whose processes are spread over several machines.
    pub(super) is_spread: bool,
    /// The process for which each unsupported call was last reported to home.
    reported: HashMap<u32, Pid>,
}

/// The immediate outcome of handling an intercepted call.
pub(super) enum Verdict {
    Answer(Answer),
    /// The call is answered later, usually when home replies.
    Later,
}

/// Converts the result of forwarding a system call into a `Verdict`. If the call was sent, the guest waits
/// for home's reply. Otherwise, returns the errno with which the call fails.
pub(super) fn later(asked: Result<(), Unsent>) -> Result<Verdict, Errno> {
    asked.map(|()| Verdict::Later).map_err(|unsent| unsent.errno)
}

impl SyscallSupervisor {
    fn serve(mut self) {
        signal_checks::begin();
        loop {
            let limit = signal_checks::run_due(&self.supervisor);
            match self.listener.receive(limit) {
                Ok(Received::Call(notification)) => self.notified(&notification),
                Ok(Received::TimedOut) => {}
                Ok(Received::End) => break,
                Err(error) => {
                    warn!("the syscall supervisor is stopping: {error}");
                    break;
                }
            }
        }
        self.supervisor.installer.remove_listener(self.listener.number());
    }

    fn notified(&mut self, notification: &Notification) {
        let tid = notification.tid;
        let Some(pid) = self.supervisor.mount.guests.pid_of(tid) else {
            if self.supervisor.mount.guests.is_new_thread_injected(tid) {
                return self.answer(notification.id, Answer::Continue);
            }
            // The thread was killed in the meantime.
            return self.answer(notification.id, Answer::Result(Errno::ESRCH.negated()));
        };
        if self.supervisor.mount.guests.is_injected(pid) {
            // The tracer injected this call while migrating the guest.
            return self.answer(notification.id, Answer::Continue);
        }

        // Any process that observes this call must also see the guest's earlier stores to mapped files.
        if self.supervisor.mount.files.mapped.is_active() && notification.number as u32 != nr::MMAP {
            mapped::flush(&self.supervisor.mount, Some(pid));
        }
        let verdict = match self.decide(notification, tid, pid) {
            Ok(verdict) => verdict,
            Err(error) => Verdict::Answer(Answer::Result(error.negated())),
        };

        if let Verdict::Answer(answer) = verdict {
            self.answer(notification.id, answer);
        }
    }

    /// Postpones a guest's receive call until more socket data arrives. Used when home is already sending
    /// that data. The call is then handled again from the start.
    pub(super) fn park(&self, notification: &Notification, handle: u64, size: usize) {
        let (listener, notification) = (Arc::clone(&self.listener), *notification);
        let supervisor = Arc::clone(&self.supervisor);
        let is_spread = self.is_spread;
        let again = Box::new(move |_: &Arc<_>| {
            let mut syscalls = Self {
                supervisor,
                listener,
                is_spread,
                reported: HashMap::new(),
            };
            // The notification is invalid only if the thread was killed.
            if syscalls.listener.is_waiting(notification.id) {
                syscalls.notified(&notification);
            }
        });
        let streams = &self.supervisor.mount.files.handles.streams;
        streams.park(&self.supervisor.mount, handle, size, again);
    }

    pub(super) fn answer(&self, id: u64, answer: Answer) {
        if let Err(error) = self.listener.answer(id, answer) {
            warn!("answering a call: {error}");
        }
    }

    fn decide(&mut self, notification: &Notification, tid: Pid, pid: Pid) -> Result<Verdict, Errno> {
        let number = notification.number as u32;
        if notification.arch != AUDIT_ARCH {
            self.report(pid, number, Errno::ENOSYS);
            return Err(Errno::ENOSYS);
        }

        if number == SEEK_AT_HOME {
            return self.seek(notification, tid, pid);
        }
        // The tracer rewrites `readlink` and `readlinkat` to these pseudo call numbers.
        for (at_home, number) in [
            (READLINK_AT_HOME, nr::READLINK),
            (READLINKAT_AT_HOME, nr::READLINKAT),
        ] {
            if notification.number as u32 == at_home {
                let call = Notification {
                    number: number as i32,
                    ..*notification
                };
                return self.read_link(&call, tid, pid, (number, true));
            }
        }
        if number == CLONE3_AT_HOME {
            return self.clone_at_home(notification, tid, pid);
        }
        if number == TAKE_DESCRIPTORS {
            let waiting = BlockedThread {
                tid,
                listener: Arc::clone(&self.listener),
                notification: notification.id,
            };
            // A guest can use this call number itself, without the tracer having injected it.
            return match self.supervisor.tracer.arrived(waiting) {
                true => Ok(Verdict::Later),
                false => Err(Errno::ENOSYS),
            };
        }

        self.handle(&mut InterceptedCall {
            notification,
            tid,
            pid,
            number,
            arguments: notification.arguments,
        })
    }

    /// Asks home to take back a guest for its `clone3`. Home gets the flags as the first argument, as for `clone`.
    fn clone_at_home(&self, notification: &Notification, tid: Pid, pid: Pid) -> Result<Verdict, Errno> {
        let mut flags = [0; size_of::<u64>()];
        memory::read(tid, notification.arguments[0], &mut flags)?;

        let call = Notification {
            number: nr::CLONE3 as i32,
            ..*notification
        };
        let arguments = [u64::from_ne_bytes(flags), 0, 0, 0, 0, 0];
        self.migrate_home_for(&call, (tid, pid), arguments, ReplyAction::Answer)
    }

    /// Reports an unsupported system call to home, unless the same process merely repeats it.
    pub(super) fn report(&mut self, pid: Pid, call: u32, errno: Errno) {
        if self.reported.insert(call, pid) != Some(pid)
            && let Err(error) = self.supervisor.mount.home.unsupported(pid, call, errno)
        {
            debug!("notifying home: {error}");
        }
    }

    /// Returns the handle of the file or socket at home behind descriptor `number` of guest thread `tid`.
    pub(super) fn home_handle(&self, tid: Pid, number: u32) -> Option<u64> {
        match descriptor_kind(tid, number)? {
            DescriptorKind::Handle(handle) => Some(handle),
            DescriptorKind::Private => None,
            DescriptorKind::File => self.home_object(tid, number).map(|(handle, _)| handle),
        }
    }

    /// Returns the handle of the file or socket at home behind a guest's descriptor, with the descriptor's
    /// flags and offset.
    pub(super) fn home_object(&self, tid: Pid, number: u32) -> Option<(u64, Descriptor)> {
        let descriptor = look_up(tid, number)?;
        if descriptor.inode & (HANDLE | SPECIAL) == 0 {
            return None;
        }

        let mount = &self.supervisor.mount;
        let named = mount.files.object_of(descriptor.inode)?;
        if descriptor.inode & HANDLE != 0 {
            return Some((named, descriptor));
        }

        // The open files on a FIFO or device can differ in everything, as its reading and writing ends do.
        let pid = mount.guests.pid_of(tid)?;
        let own = own_handle(&self.supervisor, (pid, number), named, &descriptor);
        let own = own.inspect_err(|errno| debug!("identifying descriptor {number} of {pid}: {errno}"));
        Some((own.unwrap_or(named), descriptor))
    }
}

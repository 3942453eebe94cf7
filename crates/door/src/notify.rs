//! The notify door: calls that the filter sends here instead of executing them.
//!
//! The filter returns `SECCOMP_RET_USER_NOTIF` (with `WAIT_KILLABLE_RECV`) for calls of class `Home`, and for calls of class `Never`, which
//! fail here with the errno of the table after the user has been told once (`afield run -v`).
//!
//! Some calls about files come here too, because the node's kernel refuses them to everybody in a world or answers them wrongly before it asks
//! the file door: attributes `trusted.*` and access lists, setting `security.*`, making devices, and file flags (`chattr +i`). The deputy makes
//! them, by the path that the guest gives or that its descriptor has; home's kernel decides whether they are allowed. In a world that does not
//! map home's root, the node's kernel would not show a file's capabilities, so they are read this way as well.

use std::collections::HashSet;
use std::io;
use std::sync::Arc;

use afield_abi::syscalls::{READLINK_AT_HOME, READLINKAT_AT_HOME, SEEK_AT_HOME, TAKE_DESCRIPTORS, nr};
use tracing::{debug, warn};

use super::descriptors::{Descriptor, Shown, look_up, shown};
use super::handlers::Notified;
use super::signal_checks;
use crate::Doors;
use crate::forwarded::Unsent;
use crate::fs::{HANDLE, SPECIAL, mapped};
use crate::sys::seccomp::{ARCH_X86_64, Answer, Listener, Notification, Received};
use crate::trace::Waiting;
use afield_mount::session::start as start_thread;

/// Serves the listener of a job on a thread of its own, until no process has its filter any more.
pub fn start(doors: &Arc<Doors>, listener: Listener, is_spread: bool) -> io::Result<()> {
    let door = Door {
        doors: Arc::clone(doors),
        listener: Arc::new(listener),
        is_spread,
        reported: HashSet::new(),
    };
    start_thread("notify", move || door.serve())
}

pub(super) struct Door {
    pub(super) doors: Arc<Doors>,
    pub(super) listener: Arc<Listener>,
    /// The guests below this filter belong to a spread job.
    pub(super) is_spread: bool,
    /// Calls that the user has been told of.
    reported: HashSet<u32>,
}

/// What to do with a notified call at once.
pub(super) enum Verdict {
    Answer(Answer),
    /// Home answers later.
    Later,
}

/// Home has been asked, or could not be.
pub(super) fn later(asked: Result<(), Unsent>) -> Result<Verdict, i32> {
    asked.map(|()| Verdict::Later).map_err(|unsent| unsent.errno)
}

impl Door {
    fn serve(mut self) {
        signal_checks::begin();
        loop {
            let limit = signal_checks::look(&self.doors);
            match self.listener.receive(limit) {
                Ok(Received::Call(notification)) => self.notified(&notification),
                Ok(Received::Nothing) => {}
                Ok(Received::End) => break,
                Err(error) => {
                    warn!("the syscall supervisor is stopping: {error}");
                    break;
                }
            }
        }
        self.doors.installer.remove_listener(self.listener.number());
    }

    fn notified(&mut self, notification: &Notification) {
        let tid = notification.tid as i32;
        let Some(pid) = self.doors.mount.guests.pid_of(tid) else {
            if self.doors.mount.guests.is_new_thread_injected(tid) {
                return self.answer(notification.id, Answer::Continue);
            }
            // It has been killed in between.
            return self.answer(notification.id, Answer::Result(-i64::from(libc::ESRCH)));
        };
        if self.doors.mount.guests.is_injected(pid) {
            // The tracer has it make this call, while it is being moved.
            return self.answer(notification.id, Answer::Continue);
        }
        // Whoever is told something by this call sees what was stored before it.
        if self.doors.mount.files.mapped.is_active() && notification.number as u32 != nr::MMAP {
            mapped::flush(&self.doors.mount, Some(pid));
        }
        let verdict = match self.decide(notification, tid, pid) {
            Ok(verdict) => verdict,
            Err(error) => Verdict::Answer(Answer::Result(-i64::from(error))),
        };
        if let Verdict::Answer(answer) = verdict {
            self.answer(notification.id, answer);
        }
    }

    /// Has a call decided again when what it wants to read of a connection has come.
    pub(super) fn park(&self, notification: &Notification, handle: u64, size: usize) {
        let (listener, notification) = (Arc::clone(&self.listener), *notification);
        let doors = Arc::clone(&self.doors);
        let is_spread = self.is_spread;
        let again = Box::new(move |_: &Arc<_>| {
            let mut door = Self {
                doors,
                listener,
                is_spread,
                reported: HashSet::new(),
            };
            // Only who has been killed waits no longer.
            if door.listener.is_waiting(notification.id) {
                door.notified(&notification);
            }
        });
        let streams = &self.doors.mount.files.handles.streams;
        streams.park(&self.doors.mount, handle, size, again);
    }

    pub(super) fn answer(&self, id: u64, answer: Answer) {
        if let Err(error) = self.listener.answer(id, answer) {
            warn!("answering a call: {error}");
        }
    }

    fn decide(&mut self, notification: &Notification, tid: i32, pid: u32) -> Result<Verdict, i32> {
        let number = notification.number as u32;
        if notification.arch != ARCH_X86_64 {
            self.report(pid, number, libc::ENOSYS);
            return Err(libc::ENOSYS);
        }
        if number == SEEK_AT_HOME {
            return self.seek(notification, tid, pid);
        }
        // What the tracer has made of a call of this number.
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
        if number == TAKE_DESCRIPTORS {
            let waiting = Waiting {
                tid,
                listener: Arc::clone(&self.listener),
                notification: notification.id,
            };
            // A guest may make any call.
            return match self.doors.tracer.arrived(waiting) {
                true => Ok(Verdict::Later),
                false => Err(libc::ENOSYS),
            };
        }
        self.handle(&mut Notified {
            notification,
            tid,
            pid,
            number,
            arguments: notification.arguments,
        })
    }

    /// Tells the user once that a call is not possible.
    pub(super) fn report(&mut self, pid: u32, call: u32, errno: i32) {
        if self.reported.insert(call)
            && let Err(error) = self.doors.mount.home.unsupported(pid, call, errno)
        {
            debug!("notifying home: {error}");
        }
    }

    /// The handle of the home object behind a guest's descriptor: what most calls need to know of it, at a smaller cost.
    pub(super) fn home_handle(&self, tid: i32, number: u32) -> Option<u64> {
        match shown(tid, number)? {
            Shown::Handle(handle) => Some(handle),
            Shown::Private => None,
            Shown::File => self.home_object(tid, number).map(|(handle, _)| handle),
        }
    }

    /// The home object behind a guest's descriptor.
    pub(super) fn home_object(&self, tid: i32, number: u32) -> Option<(u64, Descriptor)> {
        let descriptor = look_up(tid, number)?;
        if descriptor.inode & (HANDLE | SPECIAL) == 0 {
            return None;
        }
        Some((self.doors.mount.files.object_of(descriptor.inode)?, descriptor))
    }
}

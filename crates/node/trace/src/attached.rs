//! Emulates `ptrace` attachment between guests. Leak checkers and crash reporters attach to a thread, wait
//! for it to stop, read its registers and detach.
//!
//! A thread can have only one tracer, which is already afield's. So afield stops the thread, using its own
//! mechanism (see [`super::quiesce`]), and answers in place of the kernel. A guest cannot resume a thread
//! while staying attached.

use std::sync::Arc;

use afield_guests::sys::seccomp::{Answer, Listener};
use afield_guests::sys::{memory, ptrace};
use afield_mount::session::Shared;
use tracing::debug;

use super::Tracer;

/// The wait status of a thread stopped by `PTRACE_ATTACH`.
const STOPPED: i32 = libc::SIGSTOP << 8 | 0x7f;

/// State of a thread that a guest has attached to with `ptrace`.
#[derive(Debug)]
pub(super) struct Attached {
    /// Home pid of the attaching guest.
    by: u32,
    stopped: bool,
    /// Whether `wait4` has already reported this thread's stop to the guest that traces the thread.
    is_reported: bool,
    waiting: Option<Waiter>,
}

/// A guest's pending `wait4` for a thread that it traces with `ptrace`. Dropping this value makes the `wait4`
/// return. Unless `result` has been changed, the call behaves as if the thread no longer existed.
#[derive(Debug)]
pub struct Waiter {
    /// The thread blocked in `wait4`.
    pub tid: i32,
    /// The seccomp listener that intercepted the guest's `wait4`. `notification` identifies the call to this
    /// listener.
    pub listener: Arc<Listener>,
    pub notification: u64,
    /// Guest address for the wait status, or 0.
    pub status_address: u64,
    /// The return value for the guest's `wait4`. It is sent when this struct is dropped.
    pub result: i64,
}

impl Waiter {
    /// Completes a guest's `wait4` by reporting that its tracee has stopped. `inner` is the tracee's thread
    /// ID in the sandbox's pid namespace.
    fn report_stop(mut self, mount: &Shared, inner: u32) {
        mount.with_memory(Box::new(move |_| {
            // Move all of `self` into the closure, because dropping it answers the call.
            let waiter = &mut self;
            let written = match waiter.status_address {
                0 => Ok(()),
                place => memory::write(waiter.tid, place, &STOPPED.to_ne_bytes()),
            };
            waiter.result = match written {
                Ok(()) => inner.into(),
                Err(error) => -i64::from(afield_guests::sys::errno(&error)),
            };
        }));
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let answer = Answer::Result(self.result);
        if let Err(error) = self.listener.answer(self.notification, answer) {
            debug!("answering a wait: {error}");
        }
    }
}

impl Tracer {
    /// Emulates a ptrace attach by guest `by` to thread `tid` of another guest. Does not wait for the thread
    /// to stop.
    pub fn attach(&mut self, by: u32, tid: i32) -> Result<(), i32> {
        let thread = self.threads.get_mut(&tid).ok_or(libc::ESRCH)?;
        if thread.pid == by || thread.attached.is_some() {
            return Err(libc::EPERM);
        }
        let stopped = thread.parked.is_some();
        thread.attached = Some(Attached {
            by,
            stopped,
            is_reported: false,
            waiting: None,
        });
        let disturbs = thread.can_be_stopped();
        self.mount.guests.lock().set_attached(tid, true);
        if disturbs {
            self.request_hidden_stop(tid);
        }
        self.check_attached();
        Ok(())
    }

    /// Emulates `wait4` for guest `by`, which has attached to thread `tid` with `ptrace`. If the thread has
    /// no new stop to report, the `wait4` blocks, or returns 0 if `waits` is false.
    pub fn wait_for_attached(&mut self, by: u32, (tid, inner): (i32, u32), waits: bool, mut waiter: Waiter) {
        let Ok(attached) = self.attached(by, tid) else {
            return;
        };
        if attached.stopped && !attached.is_reported {
            attached.is_reported = true;
            waiter.report_stop(&self.mount, inner);
        } else if waits {
            attached.waiting = Some(waiter);
        } else {
            waiter.result = 0;
        }
    }

    /// Reads a register set, such as `NT_PRSTATUS`, of a stopped thread that guest `by` has attached to.
    pub fn registers_of_attached(&mut self, by: u32, tid: i32, kind: u64) -> Result<Vec<u8>, i32> {
        self.stopped_for(by, tid)?;
        ptrace::register_set(tid, kind).map_err(|error| afield_guests::sys::errno(&error))
    }

    /// Checks that thread `tid` is a stopped tracee of guest `by`. Fails with `ESRCH` otherwise, as `ptrace`
    /// does.
    pub fn stopped_for(&mut self, by: u32, tid: i32) -> Result<(), i32> {
        let stopped = self.attached(by, tid)?.stopped;
        stopped.then_some(()).ok_or(libc::ESRCH)
    }

    /// Detaches guest `by` from a thread and resumes the thread.
    pub fn detach(&mut self, by: u32, tid: i32) -> Result<(), i32> {
        self.stopped_for(by, tid)?;
        self.release_attached(tid);
        Ok(())
    }

    /// Detaches and resumes the `ptrace` tracees of guest `by`, which has exited.
    pub(super) fn debugger_ended(&mut self, by: u32) {
        let is_its = |attached: &Attached| attached.by == by;
        let threads = self.threads.iter();
        let theirs = threads.filter(|(_, thread)| thread.attached.as_ref().is_some_and(is_its));
        for tid in theirs.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.release_attached(tid);
        }
    }

    fn release_attached(&mut self, tid: i32) {
        self.mount.guests.lock().set_attached(tid, false);
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        thread.attached = None;
        let pid = thread.pid;
        self.resume_parked(Some(pid));
    }

    fn attached(&mut self, by: u32, tid: i32) -> Result<&mut Attached, i32> {
        let thread = self.threads.get_mut(&tid).ok_or(libc::ESRCH)?;
        let attached = thread.attached.as_mut().filter(|attached| attached.by == by);
        attached.ok_or(libc::ESRCH)
    }

    /// Returns whether a guest's ptrace attach is still waiting for the target thread to stop.
    pub(super) fn awaits_attached(&self) -> bool {
        let runs = |attached: &Attached| !attached.stopped;
        let mut threads = self.threads.values();
        threads.any(|thread| thread.attached.as_ref().is_some_and(runs))
    }

    /// Checks whether threads have stopped after a guest attached to them with `ptrace`.
    ///
    /// For a stopped thread, completes the attaching guest's `wait4`. If a thread is still waiting for a
    /// system call at home, transparently interrupts the call so that the thread can stop.
    pub(super) fn check_attached(&mut self) {
        for (&tid, thread) in &mut self.threads {
            let Some(attached) = thread.attached.as_mut().filter(|attached| !attached.stopped) else {
                continue;
            };
            if thread.parked.is_none() {
                self.session.cancel_call_of(tid);
                continue;
            }
            attached.stopped = true;
            if let Some(waiter) = attached.waiting.take() {
                attached.is_reported = true;
                let inner = afield_guests::read_inner(tid).unwrap_or_default();
                waiter.report_stop(&self.mount, inner);
            }
        }
    }
}

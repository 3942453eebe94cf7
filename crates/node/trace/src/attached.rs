//! Emulates `ptrace` attachment between guests. Leak checkers and crash reporters attach to a thread, wait
//! for it to stop, read its registers and detach.
//!
//! A thread can have only one tracer, which is already afield's. So afield stops the thread, using its own
//! mechanism (see [`super::tracees`]), and answers in place of the kernel. A guest cannot resume a thread
//! while staying attached.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use afield_context::Context;
use afield_guests::read_inner;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::{Answer, Listener};
use afield_linux::{Errno, Pid, ptrace};
use tracing::debug;

use crate::Supervisor;
use crate::quiesce::QUIESCE_POLL_INTERVAL;
use crate::tracees::{Keep, Thread, Tracees};

/// The wait status of a thread stopped by `PTRACE_ATTACH`.
const STOPPED: i32 = libc::SIGSTOP << 8 | 0x7f;

/// State of a thread that a guest has attached to with `ptrace`.
#[derive(Debug)]
struct Attached {
    /// Home pid of the attaching guest.
    by: Pid,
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
    pub tid: Pid,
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
    fn report_stop(mut self, context: &Context, inner: Pid) {
        context.with_memory(Box::new(move || {
            // Move all of `self` into the closure, because dropping it answers the call.
            let waiter = &mut self;
            let written = match waiter.status_address {
                0 => Ok(()),
                place => memory::write(waiter.tid, place, &STOPPED.to_ne_bytes()),
            };
            waiter.result = match written {
                Ok(()) => inner.into(),
                Err(error) => Errno::from(&error).negated(),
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

/// The threads that guests have attached to.
pub struct Debuggers {
    context: Arc<Context>,
    threads: HashMap<Pid, Attached>,
}

impl Debuggers {
    pub(crate) fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            threads: HashMap::new(),
        }
    }

    /// Attaches guest `by` to thread `tid` of another guest. Does not wait for the thread to stop.
    pub fn attach(&mut self, tracees: &mut Tracees, by: Pid, tid: Pid) -> Result<(), Errno> {
        let thread = tracees.thread(tid).ok_or(Errno::ESRCH)?;
        if thread.pid == by || self.threads.contains_key(&tid) {
            return Err(Errno::EPERM);
        }

        let attached = Attached {
            by,
            stopped: thread.is_parked(),
            is_reported: false,
            waiting: None,
        };
        self.threads.insert(tid, attached);
        self.context.guests.lock().set_attached(tid, true);

        if thread.can_be_stopped() {
            tracees.request_hidden_stop(tid);
        }
        tracees.keep(tid, Keep::Debugger);
        Ok(())
    }

    /// Emulates `wait4` for guest `by`, which has attached to thread `tid` with `ptrace`. If the thread has
    /// no new stop to report, the `wait4` blocks, or returns 0 if `waits` is false.
    pub fn wait(&mut self, by: Pid, tid: Pid, inner: Pid, waits: bool, mut waiter: Waiter) {
        let Ok(attached) = self.attached(by, tid) else {
            return;
        };
        if attached.stopped && !attached.is_reported {
            attached.is_reported = true;
            waiter.report_stop(&self.context, inner);
        } else if waits {
            attached.waiting = Some(waiter);
        } else {
            waiter.result = 0;
        }
    }

    /// Reads a register set, such as `NT_PRSTATUS`, of a stopped thread that guest `by` has attached to.
    pub fn registers(&mut self, by: Pid, tid: Pid, kind: u64) -> Result<Vec<u8>, Errno> {
        self.stopped_for(by, tid)?;
        ptrace::register_set(tid, kind).map_err(Errno::from)
    }

    /// Checks that thread `tid` is a stopped tracee of guest `by`. Fails with `ESRCH` otherwise, as `ptrace`
    /// does.
    pub fn stopped_for(&mut self, by: Pid, tid: Pid) -> Result<(), Errno> {
        let stopped = self.attached(by, tid)?.stopped;
        stopped.then_some(()).ok_or(Errno::ESRCH)
    }

    /// Detaches guest `by` from a thread and resumes the thread.
    pub fn detach(&mut self, tracees: &mut Tracees, by: Pid, tid: Pid) -> Result<(), Errno> {
        self.stopped_for(by, tid)?;
        self.release(tracees, tid);
        Ok(())
    }

    /// Detaches and resumes the tracees of guest `by`, which has exited.
    pub(crate) fn forget_process(&mut self, tracees: &mut Tracees, by: Pid) {
        let attached = self.threads.iter().filter(|(_, attached)| attached.by == by);
        for tid in attached.map(|(tid, _)| *tid).collect::<Vec<_>>() {
            self.release(tracees, tid);
        }
    }

    pub(crate) fn forget_thread(&mut self, tid: Pid) {
        self.threads.remove(&tid);
    }

    fn release(&mut self, tracees: &mut Tracees, tid: Pid) {
        self.context.guests.lock().set_attached(tid, false);
        self.threads.remove(&tid);
        if let Some(thread) = tracees.thread(tid) {
            tracees.release(thread.pid, Some(tid), Keep::Debugger);
        }
    }

    fn attached(&mut self, by: Pid, tid: Pid) -> Result<&mut Attached, Errno> {
        let attached = self.threads.get_mut(&tid).filter(|attached| attached.by == by);
        attached.ok_or(Errno::ESRCH)
    }

    pub(crate) fn poll_interval(&self) -> Option<Duration> {
        let is_waiting = self.threads.values().any(|attached| !attached.stopped);
        is_waiting.then_some(QUIESCE_POLL_INTERVAL)
    }

    /// Completes the `wait4` for each attached thread that has stopped. Interrupts the calls that the others have
    /// forwarded to home, so that they can stop.
    pub(crate) fn poll(&mut self, tracees: &Tracees, supervisor: &dyn Supervisor) {
        for (&tid, attached) in self.threads.iter_mut().filter(|(_, attached)| !attached.stopped) {
            attached.stopped = tracees.thread(tid).is_some_and(Thread::is_parked);
            if !attached.stopped {
                supervisor.cancel_call_of(tid);
            } else if let Some(waiter) = attached.waiting.take() {
                attached.is_reported = true;
                waiter.report_stop(&self.context, read_inner(tid).unwrap_or_default());
            }
        }
    }
}

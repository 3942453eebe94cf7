//! Makes the calls of a contained job happen once on kernels without `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV`.
//!
//! There, a signal aborts a notification that is being served, and the restarted call would be served again. Members have no tracer
//! that could stop them first. So before a call has any effect, a new thread attaches to the caller and interrupts it. The caller
//! stays in that stop, with its signals pending, until the answer has been written to its registers.
//!
//! | case | difference from later kernels |
//! |---|---|
//! | A debugger has the thread. | The call is not held, and so can happen twice. |
//! | A signal for the process arrives during the call. | The kernel prefers another thread for it. |
//! | A descriptor arrives on an inherited socket. | It is not received, since only a notification can install one. |

use std::collections::HashMap;
use std::io;
use std::time::Duration;

use afield_guests::sys::process;
use afield_guests::sys::seccomp::{Answer, Listener, Notification};
use afield_linux::proc::Status;
use afield_linux::{Pid, ptrace};
use afield_sync::Mutex;

use crate::members::CHECK_INTERVAL;

/// How often attaching is tried while another thread of the session is detaching.
const ATTACH_INTERVAL: Duration = Duration::from_micros(200);

/// The held calls of one job.
#[derive(Default)]
pub struct HeldCalls {
    /// The call that each thread is about to repeat, so that the kernel can execute it.
    approved: Mutex<HashMap<Pid, Notification>>,
}

impl HeldCalls {
    /// Returns whether `call` repeats one that has been served and left to the kernel.
    pub(crate) fn take_approval(&self, call: &Notification) -> bool {
        let identity = |call: &Notification| (call.number, call.instruction_pointer, call.arguments);
        let mut approved = self.approved.lock();

        // A signal handler may make other calls first.
        approved.get(&call.tid).map(identity) == Some(identity(call)) && approved.remove(&call.tid).is_some()
    }

    /// Stops the caller, runs `serve`, and then runs `check` regularly until the call is answered. A call that a signal has aborted
    /// is not served.
    ///
    /// The current thread must end afterwards. That is the only way to detach from a running thread without disturbing it.
    pub(crate) fn hold(
        &self,
        listener: &Listener,
        call: &Notification,
        serve: impl FnOnce(),
        check: impl Fn(),
    ) -> io::Result<()> {
        let Notification { id, tid, .. } = *call;
        let is_attached = attach(listener, call)?;
        if !listener.is_waiting(id) {
            return Ok(());
        }
        if !is_attached {
            serve();
            return Ok(());
        }

        // The thread was in its call after attaching, so whatever ends the call also stops the thread.
        ptrace::interrupt(tid)?;
        let status = ptrace::wait_any()?.status;
        let registers = ptrace::registers(tid)?;
        if status >> 16 != ptrace::EVENT_STOP {
            ptrace::set_registers(tid, &registers.before_call())?;
            return ptrace::detach(tid, libc::WSTOPSIG(status));
        }

        let answers = listener.divert(id);
        serve();
        let answer = loop {
            if let Ok(answer) = answers.recv_timeout(CHECK_INTERVAL) {
                break answer;
            }
            // The thread has been killed, so any answer will do.
            if ptrace::blocked(tid).is_err() {
                listener.answer(id, Answer::Result(0))?;
            }
            check();
        };

        match answer {
            Answer::Result(result) => ptrace::set_registers(tid, &registers.with_result(result))?,
            Answer::Continue => {
                ptrace::set_registers(tid, &registers.before_call())?;
                let mut approved = self.approved.lock();
                approved.retain(|tid, _| process::state(*tid).is_some());
                approved.insert(tid, *call);
            }
        }
        ptrace::detach(tid, 0)
    }
}

/// Returns false if the call has ended, or the session may not trace its thread.
fn attach(listener: &Listener, call: &Notification) -> io::Result<bool> {
    while listener.is_waiting(call.id) {
        if ptrace::seize(call.tid, 0).is_ok() {
            return Ok(true);
        }

        let tracer = Status::of(call.tid)?
            .number::<Pid>("TracerPid")
            .unwrap_or_default();
        if Status::of(format_args!("self/task/{tracer}")).is_err() {
            // The session's thread may have detached just now.
            return Ok(ptrace::seize(call.tid, 0).is_ok());
        }
        std::thread::sleep(ATTACH_INTERVAL);
    }
    Ok(false)
}

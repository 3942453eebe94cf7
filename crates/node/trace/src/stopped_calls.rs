//! Stands in for `SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV` on kernels that lack it.
//!
//! There, a signal aborts a notification that home may already be executing, and can even discard an answer that
//! the kernel has accepted. The guests' filter therefore raises a seccomp stop instead, which only `SIGKILL` ends.
//! This module reports the stop to the listener as a notification, and applies the answer to the registers. To the
//! rest of the tracer, the thread is blocked in its call.
//!
//! A thread leaves the stop for a real notification, which is never answered, in two cases:
//!
//! * It is *pinned*, because only a notification can install descriptors.
//! * It *sleeps* in a slow call, because the kernel gives a process's signals to threads that are not stopped.
//!
//! It returns to the stop by repeating the call with signals blocked. No signal is dequeued in the meantime.

use std::cell::RefCell;
use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::filter;
use afield_guests::sys::signals::State;
use afield_guests::sys::stopped_calls::{self, Calls, PIN_ADDRESS, Reporter, Request};
use afield_linux::Pid;
use afield_linux::arch::{NOTIFY_ADDRESS, RESTART_ALWAYS, Registers, is_restart_code};
use afield_linux::ptrace::{self, Resume};
use afield_linux::seccomp::{Answer, Notification, STOP_FOR_LISTENER, has_killable_wait};

use crate::signals::Signals;
use crate::tracees::Tracees;
use crate::{Handle, Order, log_failure, restarts};

/// Time after which a call counts as slow. Sleeping costs two more stops.
const SLEEP_DELAY: Duration = Duration::from_millis(2);

/// The state of a thread's `PTRACE_INTERRUPT`. Any stop consumes one, including those that this module hides.
#[derive(Default)]
struct Interrupt {
    is_requested: bool,
    /// The thread is in a stopped call, and is interrupted when that ends.
    is_deferred: bool,
}

thread_local! {
    /// Like the kernel's state that it mirrors, this belongs to the tracing thread.
    static INTERRUPTS: RefCell<HashMap<Pid, Interrupt>> = RefCell::default();
}

/// Records that a thread should be interrupted. Returns true if this module will do so later.
pub(crate) fn defer_interrupt(tid: Pid) -> bool {
    !has_killable_wait()
        && INTERRUPTS.with_borrow_mut(|interrupts| {
            let interrupt = interrupts.entry(tid).or_default();
            interrupt.is_requested = true;
            interrupt.is_deferred
        })
}

fn take_interrupt(tid: Pid) -> bool {
    INTERRUPTS.with_borrow_mut(|interrupts| interrupts.remove(&tid).is_some_and(|taken| taken.is_requested))
}

impl Handle {
    /// Returns the source of the calls of guest `pid` and its descendants, unless they come from the kernel.
    pub fn stopped_calls(self: &Arc<Self>, pid: Pid) -> io::Result<Option<Calls>> {
        if has_killable_wait() {
            return Ok(None);
        }

        let (calls, reporter) = Calls::new(self.clone());
        self.run(move |tracer| {
            if let Some(process) = tracer.tracees.process_mut(pid) {
                process.reporter = Some(reporter);
            }
        })
        .map_err(|_| io::ErrorKind::TimedOut)?;
        Ok(Some(calls))
    }
}

impl stopped_calls::Tracer for Handle {
    fn request(&self, tid: Pid, id: u64, request: Request) {
        self.send(Order::StoppedCall { tid, id, request });
    }
}

/// Where the thread of a stopped call is.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    Stop,
    Notification,
    /// On its way back to the seccomp stop.
    Repeating,
}

struct StoppedCall {
    id: u64,
    reporter: Reporter,
    /// The registers at the seccomp stop.
    registers: Registers,
    /// How the thread was running: injected calls also stop at their end.
    resume: Resume,
    place: Place,
    /// The listener's latest request.
    request: Request,
    /// The guest's signal mask, while all signals are blocked.
    blocked: Option<u64>,
    /// `None` once the call counts as slow.
    sleeps_at: Option<Instant>,
}

impl StoppedCall {
    fn repeat(&mut self, tid: Pid) -> io::Result<()> {
        if self.blocked.is_none() {
            self.blocked = Some(ptrace::blocked(tid)?);
            ptrace::set_blocked(tid, u64::MAX)?;
        }

        self.place = Place::Repeating;
        ptrace::set_registers(tid, &self.registers.before_call())?;
        ptrace::resume(tid, Resume::Run, 0)
    }

    /// After a seccomp stop, the kernel evaluates the filter again, which then sees `address`.
    fn notify(&mut self, tid: Pid, address: u64) -> io::Result<()> {
        self.place = Place::Notification;
        ptrace::set_registers(tid, &self.registers.at(address))?;
        ptrace::resume(tid, Resume::ToCall, 0)
    }

    /// Takes the next step towards the listener's request. Returns the answer once it can be applied.
    fn advance(&mut self, tid: Pid, signals: &Signals) -> io::Result<Option<Answer>> {
        match (self.place, self.request) {
            (Place::Repeating, _) => {}
            (Place::Notification, _) => ptrace::interrupt(tid)?,
            // A signal that was pending before it was blocked would still abort the notification.
            (Place::Stop, Request::Pin) if self.blocked.is_none() => self.repeat(tid)?,
            (Place::Stop, Request::Pin) => self.notify(tid, PIN_ADDRESS)?,
            (Place::Stop, request) => {
                if let Some(blocked) = self.blocked.take() {
                    ptrace::set_blocked(tid, blocked)?;
                }
                if let Request::Answer(answer) = request {
                    return Ok(Some(answer));
                }

                if self.sleeps_at.is_none() {
                    match State::of(tid).is_ok_and(|state| state.pending & !state.blocked == 0) {
                        true => self.notify(tid, NOTIFY_ADDRESS)?,
                        false => signals.check(tid),
                    }
                }
            }
        }
        Ok(None)
    }
}

/// The stopped calls of all threads.
#[derive(Default)]
pub(crate) struct StoppedCalls {
    calls: HashMap<Pid, StoppedCall>,
    /// Skipping a call erases its number, which restarts and fix-ups need. These are restored at the next stop.
    skipped: HashMap<Pid, Registers>,
    last_id: u64,
}

impl StoppedCalls {
    /// Sees every stop first. Returns true if the rest of the tracer must ignore it.
    pub fn handle_stop(
        &mut self,
        tracees: &Tracees,
        signals: &Signals,
        tid: Pid,
        status: i32,
    ) -> io::Result<bool> {
        if has_killable_wait() {
            return Ok(false);
        }

        let event = status >> 16;
        if matches!(event, libc::PTRACE_EVENT_EXIT | libc::PTRACE_EVENT_EXEC) {
            self.forget_thread(tid);
        }
        if let Some(registers) = self.skipped.remove(&tid) {
            ptrace::set_registers(tid, &registers)?;
        }

        match self.calls.get_mut(&tid) {
            Some(call) if call.place == Place::Notification => call.repeat(tid)?,
            Some(call) if event == libc::PTRACE_EVENT_SECCOMP => {
                call.place = Place::Stop;
                self.advance(tid, signals)?;
            }
            Some(_) if event == ptrace::EVENT_STOP => ptrace::resume(tid, Resume::Run, 0)?,
            // `SIGSTOP`, which cannot be blocked, or a fault because the call's instruction has been unmapped.
            Some(_) => return Ok(false),
            None if event == libc::PTRACE_EVENT_SECCOMP => return self.begin(tracees, tid),
            None => {
                take_interrupt(tid);
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Returns whether a thread is in a stopped call.
    pub fn has(&self, tid: Pid) -> bool {
        self.calls.contains_key(&tid)
    }

    /// Takes over a thread at a seccomp stop and returns true, if its call is meant for the listener.
    pub fn begin(&mut self, tracees: &Tracees, tid: Pid) -> io::Result<bool> {
        let Some(thread) = tracees.thread(tid) else {
            return Ok(false);
        };
        let Some(reporter) = tracees
            .process(thread.pid)
            .and_then(|process| process.reporter.clone())
        else {
            return Ok(false);
        };
        // If a later filter traces the call too, the stop has that filter's data.
        let ptrace::SeccompStop { arch, call, data } = ptrace::seccomp_stop(tid)?;
        if data != STOP_FOR_LISTENER && !filter::always_notifies(call.number, &call.arguments) {
            return Ok(false);
        }

        // Programs rely on a signal interrupting their main thread, as Python does for Ctrl-C.
        let is_urgent = tracees.leads_threads(tid) && restarts::is_interruptible(tid, call);
        self.last_id += 1;
        let stopped = StoppedCall {
            id: self.last_id,
            reporter,
            registers: ptrace::registers(tid)?,
            resume: if thread.operation.is_some() {
                Resume::ToCall
            } else {
                Resume::Run
            },
            place: Place::Stop,
            request: Request::Unpin,
            blocked: None,
            sleeps_at: Some(Instant::now() + if is_urgent { Duration::ZERO } else { SLEEP_DELAY }),
        };
        let notification = Notification {
            id: stopped.id,
            tid,
            flags: 0,
            number: call.number as i32,
            arch,
            instruction_pointer: stopped.registers.instruction_pointer(),
            arguments: call.arguments,
        };

        let is_interrupted = INTERRUPTS.with_borrow_mut(|interrupts| {
            let interrupt = interrupts.entry(tid).or_default();
            interrupt.is_deferred = true;
            interrupt.is_requested
        });
        if is_interrupted && thread.operation.is_none() {
            self.finish(tid, &stopped, Answer::Result(RESTART_ALWAYS))?;
        } else if stopped.reporter.report(notification) {
            self.calls.insert(tid, stopped);
        } else {
            stopped.reporter.withdraw(stopped.id);
            self.finish(tid, &stopped, Answer::Result(-i64::from(libc::ENOSYS)))?;
        }
        Ok(true)
    }

    pub fn handle_request(&mut self, signals: &Signals, tid: Pid, id: u64, request: Request) {
        if let Some(call) = self.calls.get_mut(&tid).filter(|call| call.id == id) {
            call.request = request;
            log_failure(tid, "continuing a stopped call", self.advance(tid, signals));
        }
    }

    pub fn poll_interval(&self) -> Option<Duration> {
        let next = self.calls.values().filter_map(|call| call.sleeps_at).min()?;
        Some(next.saturating_duration_since(Instant::now()))
    }

    /// Lets the threads in slow calls sleep.
    pub fn poll(&mut self, signals: &Signals) {
        for (&tid, call) in &mut self.calls {
            if call.sleeps_at.take_if(|due| *due <= Instant::now()).is_some() && call.place == Place::Stop {
                log_failure(tid, "sleeping in a call", call.advance(tid, signals).map(drop));
            }
        }
    }

    pub fn forget_thread(&mut self, tid: Pid) {
        take_interrupt(tid);
        self.skipped.remove(&tid);
        if let Some(call) = self.calls.remove(&tid) {
            call.reporter.withdraw(call.id);
        }
    }

    fn advance(&mut self, tid: Pid, signals: &Signals) -> io::Result<()> {
        if let Some(call) = self.calls.get_mut(&tid)
            && let Some(answer) = call.advance(tid, signals)?
            && let Some(call) = self.calls.remove(&tid)
        {
            self.finish(tid, &call, answer)?;
        }
        Ok(())
    }

    fn finish(&mut self, tid: Pid, call: &StoppedCall, answer: Answer) -> io::Result<()> {
        let mut must_stop = take_interrupt(tid);
        if let Answer::Result(result) = answer {
            ptrace::set_registers(tid, &call.registers.after_call(result))?;
            must_stop |= is_restart_code(result);
            if must_stop || matches!(call.resume, Resume::ToCall) {
                self.skipped.insert(tid, call.registers.with_result(result));
            }
        }

        if must_stop {
            ptrace::interrupt(tid)?;
        }
        ptrace::resume(tid, call.resume, 0)
    }
}

//! Attaches to an untraced process and stops it.

use std::fs;

use afield_abi::state::process as rows;

use crate::error::{Error, Refusal, Step};
use crate::image::ThreadId;
use crate::sys::ptrace::{self, Resume};
use crate::waits::SleepSamples;
use crate::{monitor, procfs};

/// The ptrace options that this crate relies on.
pub(crate) const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC;

/// A process whose threads are all ptrace-stopped by the calling thread. They resume if that thread exits.
#[derive(Debug)]
pub struct StoppedProcess {
    /// The stopped threads, leader first.
    pub threads: Vec<ThreadId>,
    /// How long each thread had been sleeping when it was stopped.
    pub sleepers: SleepSamples,
    /// A signal had stopped the process. The kernel stops it again when it is released, unless `SIGCONT` has arrived.
    pub is_group_stopped: bool,
}

impl StoppedProcess {
    /// Stops all threads of a process.
    ///
    /// # Errors
    /// [`Refusal::NotAllowed`] explains why tracing is not permitted.
    pub fn stop(pid: i32) -> Result<Self, Error> {
        let mut held = Self {
            threads: Vec::new(),
            sleepers: SleepSamples::sample(pid),
            is_group_stopped: false,
        };
        let monitored = monitor::take(pid);
        let result = held.stop_all(pid);
        for parked in monitored {
            match held.threads.iter().any(|thread| thread.outer == parked.tid) {
                true => parked.unpark(),
                false => parked.give_back(),
            }
        }
        if result.is_err() {
            held.release();
        }
        result.map(|()| held)
    }

    fn stop_all(&mut self, pid: i32) -> Result<(), Error> {
        // Repeat, because threads that still run may create more.
        loop {
            let mut none = true;
            for tid in procfs::threads(pid).step("looking for its threads")? {
                if self.threads.iter().any(|thread| thread.outer == tid) {
                    continue;
                }
                none = false;
                // Seize without options, or children created before the stop would be traced too.
                match ptrace::seize(tid, 0) {
                    Ok(()) => {}
                    // A thread that has just exited gives `EPERM`; `ESRCH` comes only after it is reaped.
                    Err(_) if tid != pid && is_vanishing(tid) => continue,
                    Err(_) => return Err(diagnose_attach_failure(pid).into()),
                }
                let inner = procfs::status(tid)?.inner_id;
                self.threads.push(ThreadId { outer: tid, inner });
                ptrace::interrupt(tid).step("interrupting a thread")?;
                self.await_stop(tid)?;
            }
            if none {
                return Ok(());
            }
        }
    }

    fn await_stop(&mut self, tid: i32) -> Result<(), Error> {
        loop {
            let status = ptrace::wait(tid).step("waiting for a thread")?;
            if !libc::WIFSTOPPED(status) {
                self.threads.retain(|thread| thread.outer != tid);
                return Ok(());
            }
            if status >> 16 == ptrace::EVENT_STOP {
                self.is_group_stopped |= libc::WSTOPSIG(status) != libc::SIGTRAP;
                return ptrace::set_options(tid, OPTIONS).step("tracing a thread");
            }
            // A signal or event came first and cancelled the interrupt. Pass it on and interrupt again.
            let signal = if status >> 16 == 0 {
                libc::WSTOPSIG(status)
            } else {
                0
            };
            ptrace::interrupt(tid).step("interrupting a thread")?;
            ptrace::resume(tid, Resume::Run, signal).step("continuing a thread")?;
        }
    }

    /// Keeps calls such as `epoll_wait` from failing because of the stop. A capture does this too.
    pub fn hide_stop(&self) {
        for thread in &self.threads {
            // This fails only if the thread has been killed.
            let _ = crate::capture::hide_stop(thread.outer);
        }
    }

    /// Detaches from all threads, which resumes them.
    pub fn release(&self) {
        for thread in &self.threads {
            monitor::detach(thread.outer);
        }
    }
}

/// Returns whether a thread has exited and is not held as a zombie by a tracer.
fn is_vanishing(tid: i32) -> bool {
    match procfs::status(tid) {
        Ok(status) => status.has_ended && status.tracer == 0,
        Err(_) => fs::exists(format!("/proc/{tid}")).is_ok_and(|exists| !exists),
    }
}

/// Diagnoses why attaching to a process failed.
fn diagnose_attach_failure(pid: i32) -> Refusal {
    let tracer = procfs::status(pid).map_or(0, |status| status.tracer);
    if tracer != 0 {
        return Refusal::State(rows::TRACER.refusal(format!("process {tracer}")));
    }
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    Refusal::NotAllowed {
        why: match scope.trim() {
            "1" => {
                "this system lets only a process's ancestors stop it (sysctl kernel.yama.ptrace_scope=0 allows it for all your processes)"
            }
            "2" | "3" => "this system lets only administrators stop processes (kernel.yama.ptrace_scope)",
            _ => "it belongs to another user, or has more privileges than you",
        },
    }
}

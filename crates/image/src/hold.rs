//! Stopping a process that nobody traces yet.

use std::fs;

use afield_abi::state::process as rows;

use crate::error::{Error, Refusal, Step};
use crate::image::ThreadId;
use crate::sys::ptrace::{self, Resume};
use crate::waits::Sleepers;
use crate::{monitor, procfs};

/// The events of which the functions of this crate have to hear.
pub(crate) const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC;

/// A process whose threads are all stopped by the calling thread. If that ends, they run on.
#[derive(Debug)]
pub struct Held {
    /// Its threads, the first one first.
    pub threads: Vec<ThreadId>,
    /// How long they had slept.
    pub sleepers: Sleepers,
    /// A signal had stopped the process. The kernel stops it again when it is released, unless `SIGCONT` has arrived.
    pub is_group_stopped: bool,
}

impl Held {
    /// Stops a process.
    ///
    /// # Errors
    /// [`Refusal::NotAllowed`] says who may do so.
    pub fn stop(pid: i32) -> Result<Self, Error> {
        let mut held = Self {
            threads: Vec::new(),
            sleepers: Sleepers::sample(pid),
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
        // Those that run make others meanwhile.
        loop {
            let mut none = true;
            for tid in procfs::threads(pid).step("looking for its threads")? {
                if self.threads.iter().any(|thread| thread.outer == tid) {
                    continue;
                }
                none = false;
                // With options already, what it makes before it stops would be traced as well.
                match ptrace::seize(tid, 0) {
                    Ok(()) => {}
                    // The kernel says `EPERM` of a thread that has just ended, and `ESRCH` only when it is gone.
                    Err(_) if tid != pid && is_vanishing(tid) => continue,
                    Err(_) => return Err(why_not(pid).into()),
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
            // A signal came first, or an event; either is passed on, and cancels the interruption.
            let signal = if status >> 16 == 0 {
                libc::WSTOPSIG(status)
            } else {
                0
            };
            ptrace::interrupt(tid).step("interrupting a thread")?;
            ptrace::resume(tid, Resume::Run, signal).step("continuing a thread")?;
        }
    }

    /// Lets all go on without a tracer.
    pub fn release(&self) {
        for thread in &self.threads {
            monitor::detach(thread.outer);
        }
    }
}

/// Whether a thread has ended, and no tracer keeps it as a zombie.
fn is_vanishing(tid: i32) -> bool {
    match procfs::status(tid) {
        Ok(status) => status.has_ended && status.tracer == 0,
        Err(_) => fs::exists(format!("/proc/{tid}")).is_ok_and(|exists| !exists),
    }
}

/// Why a process cannot be stopped by us.
fn why_not(pid: i32) -> Refusal {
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

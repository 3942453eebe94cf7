//! Attaches to an untraced process and stops it.

use std::ops::Range;
use std::time::Duration;
use std::{fs, io};

use afield_abi::state::process as rows;
use afield_linux::Pid;
use afield_linux::inject::{Injection, RescueArea};
use afield_linux::proc::empty_if_gone;
use afield_linux::ptrace::{self, Resume, log_failure};
use afield_sync::mpsc::{Receiver, RecvTimeoutError, channel};
use rustix::process::{WaitId, WaitIdOptions, waitid};

use crate::error::{Error, Refusal, Step};
use crate::image::ThreadId;
use crate::waits::SleepSamples;
use crate::{maps, monitor, procfs};

/// Maximum number of attempts to stop a thread outside the vDSO. A thread stopped inside is resumed for
/// `VDSO_RUN_TIME` and stopped again. If all attempts fail, the thread is single-stepped out.
const VDSO_ATTEMPTS_MAX: u32 = 200;
const VDSO_RUN_TIME: Duration = Duration::from_micros(20);

/// How long an attach may take before the threads that are already stopped are checked for having been killed.
const REAP_INTERVAL: Duration = Duration::from_millis(20);

/// How often a failed attach to the leader is repeated. It fails while another thread's `execve` replaces the leader.
const LEADER_ATTEMPTS_MAX: u32 = 16;

/// The ptrace options until a thread has stopped. Its new children must not be traced. Its `execve` must be reported, because on
/// recent kernels that call discards a pending interrupt when it ends the other threads.
const ATTACH_OPTIONS: i32 = libc::PTRACE_O_TRACEEXEC;

/// The ptrace options required to checkpoint a process and inject system calls into it.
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
    /// Whether a signal such as `SIGSTOP` had already stopped the process. If so, the process stays stopped
    /// after the tracer detaches, unless `SIGCONT` has arrived.
    pub is_group_stopped: bool,
    /// How system calls are injected into the stopped process with ptrace.
    pub injection: Injection,
}

impl StoppedProcess {
    /// Stops all threads of a process.
    ///
    /// # Errors
    /// [`Refusal::NotAllowed`] explains why tracing is not permitted.
    pub fn stop(pid: Pid) -> Result<Self, Error> {
        Self::stop_for(pid, Injection::Fast)
    }

    /// Stops all threads of a process, like [`stop`](Self::stop). `injection` selects how system calls will
    /// be injected into the process. [`Injection::Fast`] is used instead if the kernel does not let a tracer
    /// write to code pages.
    pub fn stop_for(pid: Pid, injection: Injection) -> Result<Self, Error> {
        crate::yama::permit(pid)?;
        Self::attach(pid, injection)
    }

    /// Like [`stop`](Self::stop), for the threads that are wanted.
    pub fn stop_some(pid: Pid, is_wanted: impl Fn(Pid) -> bool) -> Result<Self, Error> {
        crate::yama::permit(pid)?;
        Self::attach_to(pid, Injection::Fast, is_wanted)
    }

    /// Stops some threads of a process, unnoticed, while `wait` runs.
    ///
    /// # Errors
    /// Same as [`stop`](Self::stop).
    pub fn stop_during(pid: Pid, threads: &[Pid], wait: impl FnOnce()) -> Result<(), Error> {
        crate::yama::permit(pid)?;
        let (stopped, is_stopped) = channel();
        let (resume, resumed) = channel::<()>();

        // Another thread's `execve` kills the stopped ones, and then waits until their tracer reaps them or exits.
        let trace = move || {
            let held = Self::attach_to(pid, Injection::Fast, |tid| threads.contains(&tid))?;
            held.hide_stop();
            held.record_waits();
            if stopped.send(()).is_ok() {
                resumed.into_iter().for_each(drop);
            }
            held.release();
            Ok(())
        };
        std::thread::scope(|scope| {
            let tracer = std::thread::Builder::new()
                .spawn_scoped(scope, trace)
                .step("starting a tracer")?;
            if is_stopped.recv().is_ok() {
                wait();
            }
            drop(resume);
            tracer
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        })
    }

    pub(crate) fn attach(pid: Pid, injection: Injection) -> Result<Self, Error> {
        Self::attach_to(pid, injection, |_| true)
    }

    fn attach_to(pid: Pid, injection: Injection, is_wanted: impl Fn(Pid) -> bool) -> Result<Self, Error> {
        let mut held = Self {
            threads: Vec::new(),
            sleepers: SleepSamples::sample(pid),
            is_group_stopped: false,
            injection,
        };

        let monitored = monitor::take(pid);
        let result = std::thread::scope(|scope| {
            let (stopped, to_reap) = channel();
            let mut to_reap = Some(to_reap);
            held.stop_all(pid, is_wanted, |tid| {
                if let Some(to_reap) = to_reap.take() {
                    std::thread::Builder::new().spawn_scoped(scope, move || reap_killed(&to_reap))?;
                }
                stopped.send(tid).map_err(io::Error::other)
            })
        });
        for parked in monitored {
            match held.threads.iter().any(|thread| thread.outer == parked.tid) {
                true => parked.unpark(),
                false => parked.give_back(),
            }
        }

        if injection == Injection::Recoverable && RescueArea::open(pid).is_err() {
            held.injection = Injection::Fast;
        }
        for thread in &held.threads {
            complete_transfer(held.threads[0].outer, thread.outer, held.injection);
        }

        if result.is_err() {
            held.hide_stop();
            held.release();
        }
        result.map(|()| held)
    }

    /// Calls `stopped` for each thread but the leader.
    fn stop_all(
        &mut self,
        pid: Pid,
        is_wanted: impl Fn(Pid) -> bool,
        mut stopped: impl FnMut(Pid) -> io::Result<()>,
    ) -> Result<(), Error> {
        let vdso = match self.injection == Injection::Recoverable {
            // Attaching explains why a process is gone or hidden.
            true => empty_if_gone(maps::vdso_of(pid)).step("the vDSO's address")?,
            false => None,
        };
        let vdso = vdso.map_or(0..0, |vdso| vdso.start..vdso.end);

        // A traced zombie stays in the list.
        let mut exited = Vec::new();
        let mut attempts = 0..LEADER_ATTEMPTS_MAX;
        // Repeat, because threads that still run may create more.
        loop {
            let mut none = true;
            for tid in procfs::threads(pid).step("looking for its threads")? {
                if !is_wanted(tid)
                    || exited.contains(&tid)
                    || self.threads.iter().any(|thread| thread.outer == tid)
                {
                    continue;
                }

                none = false;
                match ptrace::seize(tid, ATTACH_OPTIONS) {
                    Ok(()) => {}
                    // A thread that has just exited gives `EPERM`; `ESRCH` comes only after it is reaped.
                    Err(_) if tid != pid && is_vanishing(tid) => {
                        exited.push(tid);
                        continue;
                    }
                    Err(_) if tid == pid && attempts.next().is_some() => break,
                    Err(_) => return Err(diagnose_attach_failure(pid).into()),
                }

                if self.stop_thread(pid, tid, &vdso)? && tid != pid {
                    stopped(tid).step("watching a thread")?;
                }
            }

            // A thread that was still running may have replaced the stopped ones with `execve`.
            let count = self.threads.len();
            self.threads.retain(|thread| is_traced(thread.outer));
            if none && count == self.threads.len() {
                self.threads.sort_by_key(|thread| thread.outer != pid);
                return Ok(());
            }
        }
    }

    /// Stops a thread that has been seized. Returns `false` if it has ended or has become the leader.
    fn stop_thread(&mut self, pid: Pid, tid: Pid, vdso: &Range<u64>) -> Result<bool, Error> {
        match self.await_stop(tid, vdso) {
            Ok(true) => {}
            Ok(false) => return Ok(false),
            // Only `execve` makes an id vanish unreported: its caller takes that of the leader.
            Err(error)
                if matches!(
                    error.raw_os_error(),
                    Some(libc::ECHILD | libc::ENOENT | libc::ESRCH)
                ) =>
            {
                self.threads.retain(|thread| thread.outer != pid);
                if tid != pid {
                    self.stop_thread(pid, pid, vdso)?;
                }
                return Ok(false);
            }
            Err(error) => return Err(error).step("stopping a thread"),
        }

        if self.injection == Injection::Recoverable {
            hide_stop(tid);
        }
        let inner = procfs::status(tid)
            .inspect_err(|_| monitor::detach(tid))?
            .inner_id;
        self.threads.push(ThreadId { outer: tid, inner });
        Ok(true)
    }

    /// Interrupts a thread, and returns whether it has stopped rather than exited. A thread that stops inside the address
    /// range `avoided` is run briefly and stopped again, a limited number of times.
    fn await_stop(&mut self, tid: Pid, avoided: &Range<u64>) -> io::Result<bool> {
        // A request fails only for a thread that has been killed or replaced, which the next wait reports.
        let interrupt = || log_failure(tid, "interrupting", ptrace::interrupt(tid));
        let resume = |signal| log_failure(tid, "resuming", ptrace::resume(tid, Resume::Run, signal));
        let mut attempts = 0..VDSO_ATTEMPTS_MAX;

        interrupt();
        loop {
            let status = ptrace::wait(tid)?;
            if !libc::WIFSTOPPED(status) {
                return Ok(false);
            }

            // A signal or event came first and cancelled the interrupt. Pass it on and interrupt again.
            let (event, signal) = (status >> 16, libc::WSTOPSIG(status));
            if event != ptrace::EVENT_STOP {
                interrupt();
                resume(if event == 0 { signal } else { 0 });
                continue;
            }

            self.is_group_stopped |= signal != libc::SIGTRAP;
            let is_inside = ptrace::registers(tid)
                .is_ok_and(|registers| avoided.contains(&registers.instruction_pointer()));
            if is_inside && !self.is_group_stopped && attempts.next().is_some() {
                resume(0);
                std::thread::sleep(VDSO_RUN_TIME);
                interrupt();
                continue;
            }

            match ptrace::set_options(tid, OPTIONS) {
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                result => return result.map(|()| true),
            }
        }
    }

    /// Makes the stopped process's threads restart the system calls that ptrace interrupted. Otherwise calls
    /// such as `epoll_wait` would fail with `EINTR`.
    ///
    /// There is no need to call this after capturing the process's state, which has the same effect.
    pub fn hide_stop(&self) {
        for thread in &self.threads {
            hide_stop(thread.outer);
        }
    }

    /// Saves the deadline of each stopped thread's timed wait, such as `nanosleep`, below the thread's stack.
    /// Later checkpoints need this record, because the kernel resumes the wait through `restart_syscall`,
    /// which does not reveal the deadline.
    pub fn record_waits(&self) {
        let Some(leader) = self.threads.first() else {
            return;
        };
        let [now_ns, _] = crate::Clocks::of(leader.outer).0;
        for &ThreadId { outer: tid, .. } in &self.threads {
            if let Ok(mut registers) = ptrace::registers(tid)
                && crate::waits::wait_of(tid, &mut registers, self.sleepers.slept_ns(tid), now_ns as u64)
                    .is_some()
                && let Err(error) = ptrace::set_registers(tid, &registers)
            {
                tracing::debug!("cannot tag the wait of thread {tid}: {error}");
            }
        }
    }

    /// Detaches from all threads, which resumes them.
    pub fn release(&self) {
        for thread in &self.threads {
            monitor::detach(thread.outer);
        }
    }
}

/// Reaps stopped threads that a running one kills with `execve`. That call waits for them, and blocks the tracer's next attach.
fn reap_killed(stopped: &Receiver<Pid>) {
    let mut threads = Vec::new();
    loop {
        match stopped.recv_timeout(REAP_INTERVAL) {
            Ok(tid) => threads.extend(tid.to_rustix()),
            Err(RecvTimeoutError::Timeout) => threads.retain(|&tid| {
                matches!(
                    waitid(WaitId::Pid(tid), WaitIdOptions::EXITED | WaitIdOptions::NOHANG),
                    Ok(None)
                )
            }),
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Returns whether a thread that has been stopped still is, or has been killed and awaits its tracer.
fn is_traced(tid: Pid) -> bool {
    ptrace::blocked(tid).is_ok() || procfs::status(tid).is_ok_and(|status| status.tracer != Pid::NONE)
}

/// Returns whether a thread is gone or about to disappear. Returns false for a zombie that another process
/// traces, which would block an `execve` until that process reaps it.
fn is_vanishing(tid: Pid) -> bool {
    match procfs::status(tid) {
        Ok(status) => {
            status.has_ended
                && (status.tracer == Pid::NONE
                    || std::path::Path::new(&format!("/proc/self/task/{}", status.tracer)).exists())
        }
        Err(_) => fs::exists(format!("/proc/{tid}")).is_ok_and(|exists| !exists),
    }
}

/// Diagnoses why attaching to a process failed.
fn diagnose_attach_failure(pid: Pid) -> Refusal {
    let tracer = procfs::status(pid).map_or(Pid::NONE, |status| status.tracer);
    if tracer != Pid::NONE {
        return Refusal::State(rows::TRACER.refusal(format!("process {tracer}")));
    }
    let scope = fs::read_to_string("/proc/sys/kernel/yama/ptrace_scope").unwrap_or_default();
    Refusal::NotAllowed {
        why: match scope.trim() {
            "1" => {
                "kernel.yama.ptrace_scope is 1, so afield may take control of a process only if that \
                 process, or a living ancestor of it, was started by afield and has no seccomp filter; \
                 start the program with `afield run --on home`, or run `sudo sysctl kernel.yama.ptrace_scope=0`"
            }
            "2" => {
                "kernel.yama.ptrace_scope is 2, so only root may take control of a process; run \
                 `sudo sysctl kernel.yama.ptrace_scope=0`"
            }
            "3" => {
                "kernel.yama.ptrace_scope is 3, so no process may take control of another until the next boot"
            }
            _ => "it belongs to another user, or has more privileges than you",
        },
    }
}

/// Hides a stop from a thread's program. After a failure, the program may see `EINTR`.
fn hide_stop(tid: Pid) {
    if let Err(error) = crate::capture::hide_stop(tid) {
        tracing::debug!("hiding the stop of thread {tid}: {error}");
    }
}

fn complete_transfer(first: Pid, tid: Pid, injection: Injection) {
    if let Err(error) = crate::transfers::complete_native(first, tid, injection) {
        tracing::warn!("a stop may have cut short a transfer of thread {tid}: {error}");
    }
}

/// Returns the signal with which to resume a thread that has stopped for `signal`. An ignored one interrupts calls only because
/// the thread is traced, so that stop is hidden.
pub(crate) fn signal_to_deliver(tid: Pid, signal: i32) -> i32 {
    let has = |set: u64| set >> ((signal - 1) & 63) & 1 != 0;
    let is_ignored = |status: procfs::Status| {
        has(status.ignored)
            || !has(status.caught) && matches!(signal, libc::SIGCHLD | libc::SIGURG | libc::SIGWINCH)
    };
    let is_in_call = ptrace::registers(tid).is_ok_and(|registers| registers.system_call().is_some());
    if !is_in_call || !procfs::status(tid).is_ok_and(is_ignored) {
        return signal;
    }

    hide_stop(tid);
    complete_transfer(tid, tid, Injection::Fast);
    0
}

//! Delays the report of a deputy's death until its guest is gone too.
//!
//! `SIGKILL` ends a deputy at once, while its guest still runs and the agent holds its files, locks and pipes. The
//! parent's `wait` must not return in that state. Linux reports a process's death only when all its threads have
//! been reaped, and only the tracer can reap a traced thread. So each deputy starts a thread that exits as soon as
//! the agent has attached to it. That zombie is the *gate*, and reaping it opens the gate. It takes no part in
//! signals or stops, and the kernel reaps it if the agent dies.
//!
//! `execve` also waits for the gate. So does gdb, which tries for ever to attach to a zombie, so the gate of a process
//! that a debugger has stopped is opened.
//!
//! A killed deputy's [drain](afield_life::drain) decides when its gate opens. While the agent is stopped, the parent's
//! `wait` does not return.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, LazyLock, Weak};
use std::time::{Duration, Instant};

use afield_home_sys::thread::spawn;
use afield_home_sys::{proc, process, signals};
use afield_linux::proc::Status;
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Pid, pidfd};
use afield_sync::mpsc::{Receiver, Sender, channel};
use rustix::process::{WaitId, WaitIdOptions, waitid};

use super::deputies::{DeputyEntry, foreign_tracer};

/// Interval between checks on threads that have yet to exit.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Interval between checks for debuggers.
const SWEEP_PERIOD: Duration = Duration::from_secs(4);

/// The queue of the thread that traces all gates. It holds at most two commands per deputy.
static TRACER: LazyLock<Sender<Command>> = LazyLock::new(|| {
    let (sender, commands) = channel();
    if let Err(error) = spawn("exit gates", move || trace(&commands)) {
        tracing::warn!("cannot start the thread for exit gates: {error}");
    }
    sender
});

enum Command {
    /// Attach to a thread, and then close the descriptor to let it exit.
    Attach(Pid, Weak<DeputyEntry>, OwnedFd),
    Reap(Pid),
}

/// A closed gate, which opens when dropped.
#[derive(Debug)]
pub struct ExitGate {
    tid: Pid,
    /// Set if the deputy is dead and its [locks are kept](super::lock_keeper). Dropping this releases them.
    pub kept_locks: Option<Sender<()>>,
}

impl Drop for ExitGate {
    fn drop(&mut self) {
        if TRACER.send(Command::Reap(self.tid)).is_err() {
            tracing::warn!(tid = %self.tid, "the thread for exit gates is gone");
        }
    }
}

impl DeputyEntry {
    /// Checks a thread id that the deputy has sent, since a jailed one is not trusted.
    pub(super) fn has_other_thread(&self, tid: Pid) -> bool {
        tid != self.pid && std::path::Path::new(&format!("/proc/{}/task/{tid}", self.pid)).exists()
    }

    /// Makes a gate of the deputy's thread `tid`, which waits for `pipe` to be closed.
    pub(crate) fn close_exit_gate(self: &Arc<Self>, tid: Pid, pipe: OwnedFd) {
        let is_own = self.has_other_thread(tid);

        let mut status = self.status.lock();
        if is_own
            && !self.phase().is_ending()
            && status.exit_gate.is_none()
            && TRACER
                .send(Command::Attach(tid, Arc::downgrade(self), pipe))
                .is_ok()
        {
            status.exit_gate = Some(ExitGate {
                tid,
                kept_locks: None,
            });
        }
    }

    /// Lets the deputy's exit or `execve` complete.
    pub(crate) fn open_exit_gate(&self) {
        self.status.lock().exit_gate = None;
    }
}

/// Makes a gate of thread `tid` of a supervisor until its `child` has ended. Users know such a job by the
/// supervisor's pid. The thread waits for `connection` to be closed.
pub(crate) fn hold_parent(supervisor: Pid, tid: Pid, child: Pid, connection: OwnedFd) -> io::Result<()> {
    let (pid, child) = (child, pidfd::open(child)?);

    // The gate opens when this thread exits.
    let hold = move || -> io::Result<()> {
        ptrace::seize(tid, 0)?;
        drop(connection);
        while !run_to_exit(tid, false)? && !process::ends_within(&child, POLL_INTERVAL) {}

        // A child that has survived its supervisor has no drain to wait for.
        let mut was_orphan = false;
        while !process::ends_within(&child, SWEEP_PERIOD) && !is_debugged(supervisor) {
            let is_orphan =
                proc::stat_field(supervisor, 3).is_none_or(|state| state == "Z") && !is_killed(pid);
            if std::mem::replace(&mut was_orphan, is_orphan) && is_orphan {
                break;
            }
        }
        Ok(())
    };

    spawn("exit gate", move || {
        if let Err(error) = hold() {
            tracing::debug!(%supervisor, "no exit gate: {error}");
        }
    })
}

fn trace(commands: &Receiver<Command>) {
    let mut closed: HashMap<Pid, Weak<DeputyEntry>> = HashMap::new();
    let mut unsettled = Vec::new();
    let mut swept = Instant::now();

    loop {
        let timeout = match (unsettled.is_empty(), closed.is_empty()) {
            (false, _) => POLL_INTERVAL,
            (true, false) => SWEEP_PERIOD.saturating_sub(swept.elapsed()),
            (true, true) => Duration::MAX,
        };
        match commands.recv_timeout(timeout) {
            Ok(Command::Attach(tid, deputy, _pipe)) => match ptrace::seize(tid, 0) {
                Ok(()) => {
                    closed.insert(tid, deputy);
                    unsettled.push(tid);
                }
                Err(error) => {
                    tracing::debug!(%tid, "no exit gate: {error}");
                    deputy.upgrade().inspect(|deputy| deputy.open_exit_gate());
                }
            },
            Ok(Command::Reap(tid)) if closed.remove(&tid).is_some() && !unsettled.contains(&tid) => {
                unsettled.push(tid)
            }
            Ok(Command::Reap(_)) | Err(_) => {}
        }

        unsettled.retain(|&tid| match run_to_exit(tid, !closed.contains_key(&tid)) {
            Ok(has_exited) => !has_exited,
            // The thread was killed during a stop if it cannot be resumed, and is gone after any other error.
            Err(error) => error.raw_os_error() == Some(libc::ESRCH),
        });

        if swept.elapsed() >= SWEEP_PERIOD {
            swept = Instant::now();
            for deputy in closed.values().filter_map(Weak::upgrade) {
                if is_debugged(deputy.pid) {
                    deputy.open_exit_gate();
                }
            }
        }
    }
}

/// Returns whether a process has been sent `SIGKILL`, which stays pending until it is reaped.
pub(crate) fn is_killed(pid: Pid) -> bool {
    let pending = Status::of(pid).ok().and_then(|status| status.mask("ShdPnd"));
    pending.is_some_and(|pending| pending & signals::only(libc::SIGKILL) != 0)
}

fn is_debugged(pid: Pid) -> bool {
    proc::stat_field(pid, 3).is_some_and(|state| state == "t") && foreign_tracer(pid).is_some()
}

/// Resumes a traced thread if a signal has stopped it. Returns whether it has exited.
fn run_to_exit(tid: Pid, reaps: bool) -> io::Result<bool> {
    let thread = WaitId::Pid(tid.to_rustix().ok_or(io::ErrorKind::InvalidInput)?);
    match waitid(
        thread,
        WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT,
    )? {
        None => return Ok(false),
        Some(status) if !reaps && !status.trapped() && !status.stopped() => return Ok(true),
        Some(_) => {}
    }

    match ptrace::try_wait(tid)? {
        Some(status) if libc::WIFSTOPPED(status) => {
            let signal = if status >> 16 == 0 {
                libc::WSTOPSIG(status)
            } else {
                0
            };
            ptrace::resume(tid, Resume::Run, signal).map(|()| false)
        }
        status => Ok(status.is_some()),
    }
}

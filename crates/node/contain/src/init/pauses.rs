//! Hides a pause from a job's members.
//!
//! They have no tracer, and the session must be able to attach to them for single calls, so init pauses them with `SIGSTOP`. That
//! cuts blocked writes short, makes some calls fail with `EINTR`, and is reported to their parents.

use std::collections::{HashMap, HashSet};
use std::io;
use std::time::{Duration, Instant};

use afield_guests::sys::process::state;
use afield_guests::sys::signals::{self, STOPS, bit};
use afield_image::StoppedProcess;
use afield_linux::arch::nr;
use afield_linux::inject::wait_for_stop;
use afield_linux::proc::{Call, Status, call_now};
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Pid, proc};

use crate::sys::kill;

/// Some threads never stop, as in `vfork`. The limit does not apply to one that could lose data.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The blocking calls that can return a part of their data because of a stop.
const TRANSFERS: [u32; 7] = [
    nr::WRITE,
    nr::WRITEV,
    nr::PWRITEV2,
    nr::SENDTO,
    nr::SENDMSG,
    nr::RECVFROM,
    nr::RECVMSG,
];

/// How many of a process's pending signals are searched for `SIGCHLD`.
const SIGNALS_MAX: usize = 1024;

/// A stop that afield itself has asked for.
pub(super) struct Pause {
    /// The members whose pending `SIGCONT` the stop has discarded.
    continued: HashSet<Pid>,
}

impl Pause {
    /// Stops each generation of members before the next, so that no `wait` reports a stopped child. Newer members keep running.
    pub fn begin() -> io::Result<Self> {
        let deadline = Instant::now() + STOP_TIME_MAX;
        let mut children = children()?;
        let has_signal =
            |pid: &Pid| signals::State::of(*pid).is_ok_and(|state| state.pending & bit(libc::SIGCONT) != 0);
        let continued = children.values().flatten().copied().filter(has_signal).collect();

        let mut generation = children.remove(&Pid::current()).unwrap_or_default();
        while !generation.is_empty() {
            generation
                .iter()
                .try_for_each(|pid| kill(pid.as_raw(), libc::SIGSTOP))?;
            generation
                .iter()
                .for_each(|&pid| await_threads(pid, b"R", deadline));
            generation = generation
                .iter()
                .filter_map(|pid| children.remove(pid))
                .flatten()
                .collect();
        }
        Ok(Self { continued })
    }

    /// Continues the stopped `members` and their calls. They get no new signal, unless `is_signalled`.
    pub fn end(self, members: &[Pid], is_signalled: bool) -> io::Result<()> {
        let deadline = Instant::now() + STOP_TIME_MAX;
        let held: Vec<_> = members.iter().map(|&pid| (pid, hold(pid, deadline))).collect();

        // A thread that runs could take the signal for which another is resumed.
        let mut silent = HashMap::new();
        for (pid, held) in held.iter().filter(|_| !is_signalled) {
            if let Some(held) = held
                && proc::threads(*pid).is_ok_and(|threads| threads.len() == held.threads.len())
                && let Some(tid) = held.threads.first().map(|thread| thread.outer)
            {
                match signals::kill_thread(*pid, tid, libc::SIGCONT)
                    .and_then(|()| discard(*pid, tid, libc::SIGCONT))
                {
                    Ok(()) => _ = silent.insert(*pid, tid),
                    Err(error) => tracing::debug!("continuing process {pid}: {error}"),
                }
            }
        }

        // All children have now reported their stop and its end. An exit, or an earlier stop, may have merged with that report.
        let (children, all) = (children()?, HashSet::<&Pid>::from_iter(members));
        for (&pid, &tid) in &silent {
            let is_quiet =
                |child: &Pid| all.contains(child) && !matches!(state(*child), None | Some(b'Z' | b'X'));
            if let Some(children) = children.get(&pid)
                && let Err(error) = discard_report(pid, tid, || children.iter().all(is_quiet))
            {
                tracing::debug!("hiding the pause of the children of {pid}: {error}");
            }
        }

        for (pid, held) in held {
            held.inspect(StoppedProcess::hide_stop)
                .inspect(StoppedProcess::release);
            if !silent.contains_key(&pid) || self.continued.contains(&pid) {
                kill(pid.as_raw(), libc::SIGCONT)?;
            }
        }
        Ok(())
    }
}

/// Returns the container's processes by their parents.
fn children() -> io::Result<HashMap<Pid, Vec<Pid>>> {
    let mut children = HashMap::<_, Vec<_>>::new();
    for pid in proc::processes()? {
        children
            .entry(proc::parent(pid).unwrap_or(Pid::NONE))
            .or_default()
            .push(pid);
    }
    Ok(children)
}

/// Waits until no thread of a process is in one of these `states`.
fn await_threads(pid: Pid, states: &[u8], deadline: Instant) {
    let is_busy = |&tid: &Pid| state(tid).is_some_and(|state| states.contains(&state));
    while Instant::now() < deadline && proc::threads(pid).is_ok_and(|tids| tids.iter().any(is_busy)) {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Waits until each thread of a process that may be in a transfer has stopped. After a brief pause, home may still be cancelling its
/// write, or it may not have got a CPU yet. A time limit would lose the rest of the write. Killing the job ends the wait.
fn await_transfers(pid: Pid) -> io::Result<()> {
    let may_transfer = |tid| match call_now(tid) {
        Call::Running => true,
        Call::Blocked(call) => call.is_some_and(|call| TRANSFERS.contains(&call.number)),
    };

    let mut deadline = Instant::now() + STOP_TIME_MAX;
    loop {
        let mut is_settled = true;
        for tid in proc::empty_if_gone(proc::threads(pid))? {
            match state(tid) {
                Some(b'R' | b'S' | b'D') if may_transfer(tid) => {
                    // The process's signal may be waiting for another thread, which never stops.
                    proc::empty_if_gone(signals::kill_thread(pid, tid, libc::SIGSTOP))?;
                    (is_settled, deadline) = (false, Instant::now() + STOP_TIME_MAX);
                }
                // The session corrects the call's result. A debugger outside the job looks the same, but may never detach.
                Some(b't') if Instant::now() < deadline && may_transfer(tid) => {
                    is_settled &=
                        !Status::of(tid).is_ok_and(|status| status.number("TracerPid") == Some(Pid::NONE));
                }
                _ => {}
            }
        }
        if is_settled {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Attaches to the stopped threads of a process, and makes their transfers continue afterwards.
fn hold(pid: Pid, deadline: Instant) -> Option<StoppedProcess> {
    await_threads(pid, b"RSD", deadline);
    if let Err(error) = await_transfers(pid) {
        tracing::warn!("cannot wait for the transfers of contained process {pid}: {error}");
    }

    // Attaching to any other thread could wait for init itself.
    StoppedProcess::stop_some(pid, |tid| state(tid) == Some(b'T'))
        .inspect_err(|error| {
            tracing::warn!("a pause may have cut short a call of contained process {pid}: {error}")
        })
        .ok()
}

/// Discards a pending `SIGCHLD` that reports a stop or its end, if `are_children_quiet`.
fn discard_report(pid: Pid, tid: Pid, are_children_quiet: impl Fn() -> bool) -> io::Result<()> {
    let field = |info: &[u8], index: usize| info.as_chunks().0.get(index).copied().map(i32::from_ne_bytes);
    let is_report = |info: &[u8]| {
        field(info, 0) == Some(libc::SIGCHLD)
            && matches!(field(info, 2), Some(libc::CLD_STOPPED | libc::CLD_CONTINUED))
    };
    if !ptrace::pending(tid, true, SIGNALS_MAX)?
        .iter()
        .any(|info| is_report(info))
        || !are_children_quiet()
    {
        return Ok(());
    }

    discard(pid, tid, libc::SIGCHLD)?;
    // A child that was exiting may just have finished.
    match are_children_quiet() {
        true => Ok(()),
        false => kill(pid.as_raw(), libc::SIGCHLD),
    }
}

/// Lets a held thread take the pending `signal`, which is then never delivered.
fn discard(pid: Pid, tid: Pid, signal: i32) -> io::Result<()> {
    let take = || loop {
        ptrace::resume(tid, Resume::Run, 0)?;
        let status = wait_for_stop(tid)?;
        if status >> 16 == 0 {
            return io::Result::Ok(libc::WSTOPSIG(status));
        }
    };

    // A stop signal removes a pending `SIGCONT`, so the thread must stop for that too.
    let blocked = ptrace::blocked(tid)?;
    ptrace::set_blocked(tid, !(STOPS | bit(signal)))?;
    let taken = take();
    ptrace::set_blocked(tid, blocked)?;

    match taken? {
        taken if taken == signal => Ok(()),
        stop => kill(pid.as_raw(), stop),
    }
}

//! Hides a pause from a job's members.
//!
//! They have no tracer, so init pauses them with `SIGSTOP`. That cuts blocked writes short, and makes some calls fail with `EINTR`.

use std::io;
use std::time::{Duration, Instant};

use afield_guests::sys::process::state;
use afield_guests::sys::signals::{self, STOPS, bit};
use afield_image::StoppedProcess;
use afield_linux::inject::wait_for_stop;
use afield_linux::ptrace::{self, Resume};
use afield_linux::{Pid, proc};

use crate::sys::kill;

/// After a brief pause, home may still be cancelling a thread's write. Other threads never stop, as in `vfork`.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Continues stopped `members` and their calls. They get no `SIGCONT`, unless `is_signalled`.
pub(super) fn resume(members: &[Pid], is_signalled: bool) -> io::Result<()> {
    let deadline = Instant::now() + STOP_TIME_MAX;
    let is_stopping = |&tid: &Pid| matches!(state(tid), Some(b'R' | b'S' | b'D'));

    for &pid in members {
        while Instant::now() < deadline && proc::threads(pid).is_ok_and(|tids| tids.iter().any(is_stopping)) {
            std::thread::sleep(POLL_INTERVAL);
        }

        // Attaching to any other thread could wait for init itself.
        match StoppedProcess::stop_some(pid, |tid| state(tid) == Some(b'T')) {
            Ok(held) => {
                held.hide_stop();
                let is_continued = !is_signalled
                    && continue_silently(pid, &held)
                        .inspect_err(|error| tracing::debug!("continuing process {pid}: {error}"))
                        .unwrap_or(false);
                held.release();
                if is_continued {
                    continue;
                }
            }
            Err(error) => {
                tracing::warn!("a pause may have cut short a call of contained process {pid}: {error}")
            }
        }
        kill(pid.as_raw(), libc::SIGCONT)?;
    }
    Ok(())
}

/// Ends a group stop with a `SIGCONT` that is never delivered, since its handler would end a call. Returns false if the process still needs one.
fn continue_silently(pid: Pid, held: &StoppedProcess) -> io::Result<bool> {
    // A thread that runs could take a stop signal, which discards the awaited one.
    let is_whole = proc::threads(pid)?.len() == held.threads.len();
    let Some(tid) = held
        .threads
        .first()
        .map(|thread| thread.outer)
        .filter(|_| is_whole)
    else {
        return Ok(false);
    };

    let blocked = ptrace::blocked(tid)?;
    ptrace::set_blocked(tid, !(STOPS | bit(libc::SIGCONT)))?;
    let taken = signals::kill_thread(pid, tid, libc::SIGCONT).and_then(|()| next_signal(tid));
    ptrace::set_blocked(tid, blocked)?;

    match taken? {
        libc::SIGCONT => Ok(true),
        stop => kill(pid.as_raw(), stop).map(|()| true),
    }
}

/// Runs a thread until it is about to get a pending signal, and returns that.
fn next_signal(tid: Pid) -> io::Result<i32> {
    loop {
        ptrace::resume(tid, Resume::Run, 0)?;
        let status = wait_for_stop(tid)?;
        if status >> 16 == 0 {
            return Ok(libc::WSTOPSIG(status));
        }
    }
}

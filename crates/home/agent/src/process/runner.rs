//! Runs a deputy that job control has stopped.
//!
//! A `SIGCONT` would be visible to its parent and could race with one from the user. The agent therefore runs the deputy
//! under ptrace, which does not end the group stop. On detach, the kernel stops the deputy again unless a `SIGCONT` has
//! arrived meanwhile.

use std::collections::HashSet;
use std::io;
use std::path::Path;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use afield_home_sys::proc::Stat;
use afield_image::StoppedProcess;
use afield_linux::Pid;
use afield_linux::ptrace::{self, Resume};
use afield_sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};

use super::deputies::tracer_of;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum time to wait for the threads to stop so that they can be detached one by one.
const DETACH_TIME_MAX: Duration = Duration::from_secs(5);

/// A process that uses this many clock ticks of CPU time is not on its way to a stop.
const SETTLING_TICKS_MAX: u64 = 3;

/// The thread that traces a deputy.
#[derive(Debug)]
pub(crate) struct Runner {
    pid: Pid,
    keep: Sender<()>,
    failure: Receiver<afield_image::Error>,
    thread: JoinHandle<()>,
}

impl Runner {
    pub fn start(pid: Pid) -> io::Result<Self> {
        let ((keep, kept), (report, failure)) = (channel(), channel());
        // A lock keeper has its own tracer.
        let is_wanted = move |tid| tid == pid || tracer_of(tid).is_none();
        let trace = move || match StoppedProcess::stop_some(pid, is_wanted) {
            Ok(held) => {
                drop(report);
                run(pid, &held, &kept);
            }
            Err(error) => drop(report.send(error)),
        };

        let thread = std::thread::Builder::new().spawn(trace)?;
        Ok(Self {
            pid,
            keep,
            failure,
            thread,
        })
    }

    pub fn await_attached(&self) -> Result<(), afield_image::Error> {
        self.failure.recv().map_or(Ok(()), Err)
    }

    /// Afterwards, `/proc` shows whether the deputy is stopped, and another thread can trace it.
    pub fn detach(self) {
        drop(self.keep);
        if self.thread.join().is_ok() {
            await_settled(self.pid);
        }
    }
}

/// Waits until a thread that may be on its way to a group stop has reached it, or evidently is not.
pub(crate) fn await_settled(tid: Pid) {
    let ticks = || {
        let stat = Stat::of(tid).ok().filter(|stat| stat.is_in("R"))?;
        Some(stat.field::<u64>(14)? + stat.field::<u64>(15)?)
    };

    let mut first = None;
    while ticks().is_some_and(|now| now < *first.get_or_insert(now) + SETTLING_TICKS_MAX) {
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Runs a deputy under ptrace although job control has stopped it. Resumes the deputy's threads from every
/// ptrace stop. Detaches once the channel `kept` is disconnected.
fn run(pid: Pid, held: &StoppedProcess, kept: &Receiver<()>) {
    let mut traced: HashSet<Pid> = held.threads.iter().map(|thread| thread.outer).collect();
    // A ptrace request fails only for a thread that was killed, whose exit is reported next.
    for &tid in &traced {
        let _ = ptrace::resume(tid, Resume::Run, 0);
    }

    let mut deadline = None;
    // After the deadline the exit of this thread detaches the rest.
    while !traced.is_empty() && deadline.is_none_or(|deadline| Instant::now() < deadline) {
        if deadline.is_some() {
            std::thread::sleep(POLL_INTERVAL);
        } else if kept.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Disconnected) {
            deadline = Some(Instant::now() + DETACH_TIME_MAX);
            for &tid in &traced {
                let _ = ptrace::interrupt(tid);
            }
        }

        let mut created = Vec::new();
        traced.retain(|&tid| {
            let status = match ptrace::try_wait(tid) {
                Ok(Some(status)) if libc::WIFSTOPPED(status) => status,
                // The exit gate keeps a killed main thread from being reported.
                Ok(None) => return deadline.is_none() || !Stat::of(tid).is_ok_and(|stat| stat.is_in("Z")),
                _ => return false,
            };
            let event = status >> 16;
            if [
                libc::PTRACE_EVENT_CLONE,
                libc::PTRACE_EVENT_FORK,
                libc::PTRACE_EVENT_VFORK,
            ]
            .contains(&event)
            {
                created.extend(ptrace::event_message(tid));
            }
            let signal = if event == 0 { libc::WSTOPSIG(status) } else { 0 };
            // Child processes are not part of the group stop.
            if deadline.is_some() || !Path::new(&format!("/proc/{pid}/task/{tid}")).exists() {
                return ptrace::detach(tid, signal).is_err();
            }
            let _ = ptrace::resume(tid, Resume::Run, signal);
            true
        });
        traced.extend(created.into_iter().map(|tid| Pid::new(tid as u32)));
    }
}

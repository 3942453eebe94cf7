//! Reads process state from `/proc`.

use std::fs;
use std::io;

use afield_linux::Pid;
use afield_linux::proc::{self, Stat};

use crate::error::{Error, Step};
use crate::image::{Memory, Timer};

fn malformed() -> io::Error {
    io::ErrorKind::InvalidData.into()
}

/// Fields of `/proc/PID/status`.
#[derive(Debug, Clone, Copy, Default)]
pub struct Status {
    /// The id of the thread's process.
    pub process: Pid,
    /// Pid of the tracer, or 0 if the thread is not traced.
    pub tracer: Pid,
    /// Whether the thread is a zombie or dead.
    pub has_ended: bool,
    /// The thread's id in its innermost pid namespace.
    pub inner_id: Pid,
    /// Ignored signals; bit `n - 1` for signal `n`.
    pub ignored: u64,
    /// Signals with handlers.
    pub caught: u64,
    /// Number of installed seccomp filters.
    pub filters: u32,
    /// Whether the thread is in `SECCOMP_MODE_STRICT`.
    pub is_strict: bool,
    /// Whether the thread has `no_new_privs` set (`PR_SET_NO_NEW_PRIVS`).
    pub no_new_privileges: bool,
}

/// Reads `/proc/TID/status`.
pub fn status(tid: Pid) -> Result<Status, Error> {
    let status = proc::Status::of(tid).step("reading a thread's status")?;
    Ok(Status {
        process: status.number("Tgid").unwrap_or(Pid::NONE),
        tracer: status.number("TracerPid").unwrap_or(Pid::NONE),
        has_ended: status
            .text("State")
            .is_some_and(|state| state.starts_with(['Z', 'X'])),
        inner_id: status.inner_id().unwrap_or(Pid::NONE),
        ignored: status.mask("SigIgn").unwrap_or(0),
        caught: status.mask("SigCgt").unwrap_or(0),
        filters: status.number("Seccomp_filters").unwrap_or(0),
        is_strict: status.text("Seccomp") == Some("1"),
        no_new_privileges: status.text("NoNewPrivs") == Some("1"),
    })
}

/// Returns whether a process supervises a spread job, as its seccomp listener shows.
pub fn is_supervisor(pid: Pid) -> bool {
    proc::links(pid).is_ok_and(|links| links.iter().any(|(_, link)| link == b"anon_inode:seccomp notify"))
}

/// Returns whether a thread has no seccomp filters but the caller's and a spread job's. Any other might kill it for an injected call.
pub fn has_only_known_filters(tid: Pid) -> Result<bool, Error> {
    let (its, own) = (status(tid)?, status(Pid::current())?.filters);
    let mut ancestors = std::iter::successors(proc::parent(tid), |&pid| proc::parent(pid));
    Ok(!its.is_strict && (its.filters <= own || its.filters == own + 1 && ancestors.any(is_supervisor)))
}

/// All visible processes.
pub fn processes() -> std::io::Result<impl Iterator<Item = Pid>> {
    Ok(proc::processes()?.into_iter())
}

/// Lists the threads of a process, leader first.
pub fn threads(pid: Pid) -> io::Result<Vec<Pid>> {
    let others = proc::threads(pid)?.into_iter().filter(|&tid| tid != pid);
    Ok(std::iter::once(pid).chain(others).collect())
}

/// Reads a thread's name (`comm`).
pub fn name(tid: Pid) -> Result<Vec<u8>, Error> {
    proc::name(tid).step("reading a thread's name")
}

/// Reads the address space layout that the kernel records, except for `brk`.
pub fn memory(pid: Pid) -> Result<Memory, Error> {
    const STEP: &str = "reading the process's status";
    let stat = Stat::of(pid).step(STEP)?;
    let field = |number| stat.field::<u64>(number).ok_or_else(malformed).step(STEP);
    Ok(Memory {
        code: (field(26)?, field(27)?),
        start_stack: field(28)?,
        data: (field(45)?, field(46)?),
        start_brk: field(47)?,
        brk: 0,
        arguments: (field(48)?, field(49)?),
        environment: (field(50)?, field(51)?),
        auxiliary: fs::read(format!("/proc/{pid}/auxv")).step("reading the auxiliary vector")?,
    })
}

/// Lists a process's POSIX timers, without their intervals and expiry times.
pub fn timers(pid: Pid) -> Result<Vec<Timer>, Error> {
    let text = match fs::read_to_string(format!("/proc/{pid}/timers")) {
        // The kernel was built without this file.
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text.step("reading timers")?,
    };
    parse_timers(&text).ok_or_else(malformed).step("reading timers")
}

fn parse_timers(text: &str) -> Option<Vec<Timer>> {
    let mut timers: Vec<Timer> = Vec::new();
    for line in text.lines() {
        let (name, value) = line.split_once(": ")?;
        if name == "ID" {
            timers.push(Timer {
                id: value.parse().ok()?,
                clock: 0,
                notify: 0,
                signal: 0,
                value: 0,
                thread: 0,
                interval: (0, 0),
                left: (0, 0),
            });
            continue;
        }

        let timer = timers.last_mut()?;
        match name {
            "signal" => {
                let (signal, value) = value.split_once('/')?;
                timer.signal = signal.parse().ok()?;
                timer.value = u64::from_str_radix(value.trim_start_matches("0x"), 16).unwrap_or_default();
            }
            "notify" => {
                let (kind, whom) = value.split_once('/')?;
                let (what, id) = whom.split_once('.')?;
                timer.thread = id.parse().ok()?;
                timer.notify = match kind {
                    "signal" => libc::SIGEV_SIGNAL,
                    "none" => libc::SIGEV_NONE,
                    _ => libc::SIGEV_THREAD,
                };
                if what == "tid" {
                    timer.notify |= libc::SIGEV_THREAD_ID;
                }
            }
            "ClockID" => timer.clock = value.parse().ok()?,
            _ => {}
        }
    }
    Some(timers)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timers_are_read() {
        let text = "ID: 1\nsignal: 60/00007fff86e452a8\nnotify: signal/tid.2634\nClockID: 0\n\
                    ID: 0\nsignal: 14/0000000000000000\nnotify: none/pid.2634\nClockID: 1\n";
        let timers = parse_timers(text).unwrap();
        assert_eq!(timers.len(), 2);
        assert_eq!((timers[0].signal, timers[0].value), (60, 0x7fff_86e4_52a8));
        assert_eq!(
            (timers[0].notify, timers[0].thread),
            (libc::SIGEV_THREAD_ID, 2634)
        );
        assert_eq!(
            (timers[1].id, timers[1].notify, timers[1].clock),
            (0, libc::SIGEV_NONE, 1)
        );
    }
}

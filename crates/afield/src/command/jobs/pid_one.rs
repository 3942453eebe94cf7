//! Serves as the init of a pid namespace whose first process is afield, as in a container.
//!
//! A guest has its deputy's pid, and pid 1 is taken on every node. The command therefore continues in a child, while
//! pid 1 passes signals on and reaps orphans.
//!
//! The job's death by signal N gives status 128 + N. The job has another process group than pid 1, which otherwise could
//! not tell a signal for itself from one that the job has received too.

use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

use afield_home_sys::process;
use afield_home_sys::signals::{self, Disposition, INFO_BYTES};
use afield_link::contain::TERMINATION_TIME_MAX;
use afield_linux::proc::ProcessTree;
use afield_linux::{Pid, proc};
use rustix::process::{WaitOptions, setpgid};

use crate::failure::{Failure, about};
use crate::sys;

/// Time that an agent gets to reconnect, and to end its daemons and sessions.
const AGENT_EXIT_TIMEOUT: Duration = TERMINATION_TIME_MAX.saturating_add(Duration::from_secs(10));

/// The field of `/proc/PID/stat` that has the terminal's foreground process group.
const FOREGROUND_FIELD: usize = 8;

/// Returns `None` in the process that should execute the command. Pid 1 returns that process's exit status.
pub fn interpose() -> Result<Option<u8>, Failure> {
    if Pid::current() != Pid::INIT {
        return Ok(None);
    }
    fork_and_serve().map_err(about("cannot serve as pid 1"))
}

fn fork_and_serve() -> io::Result<Option<u8>> {
    let (blocked, ignored) = (signals::set_blocked(signals::ALL), signals::ignored());
    signals::set_disposition(libc::SIGCHLD, Disposition::Default, 0)?;
    let is_group_leader = process::group(Pid::NONE) == Pid::INIT.to_rustix();
    if let Some(child) = sys::process::fork()? {
        if !is_group_leader {
            setpgid(None, None)?;
        }
        return serve(child).map(Some);
    }

    if is_group_leader {
        lead_new_group()?;
    }
    if ignored & signals::only(libc::SIGCHLD) != 0 {
        signals::set_disposition(libc::SIGCHLD, Disposition::Ignore, 0)?;
    }
    signals::set_blocked(blocked);
    Ok(None)
}

/// Leaves the process group of pid 1, and takes over its terminal, if any.
fn lead_new_group() -> io::Result<()> {
    setpgid(None, None)?;

    // `tcgetpgrp` cannot name a group outside the namespace.
    if afield_home_sys::proc::stat_field(Pid::current(), FOREGROUND_FIELD).as_deref() == Some("1") {
        rustix::termios::tcsetpgrp(std::fs::File::open("/dev/tty")?, rustix::process::getpid())?;
    }
    Ok(())
}

fn serve(child: Pid) -> io::Result<u8> {
    // The other end of a pipe must notice when the job closes it. But containers log through `/proc/1/fd`.
    process::close_all_but(&[libc::STDOUT_FILENO, libc::STDERR_FILENO]);
    let pending = signals::descriptor(signals::ALL)?;

    loop {
        signals::wait_readable(pending.as_fd(), signals::ALL);
        if let Some(signal) = signals::take_pending(signals::ALL).and_then(|info| to_forward(&info))
            && let Err(error) = afield_linux::process::kill(child, signal)
        {
            afield_proto::print_notice(format!("cannot pass signal {signal} to the job: {error}"));
        }

        while let Some((pid, status)) = rustix::process::wait(WaitOptions::NOHANG)? {
            // Pid 1 cannot die of a signal that it sends itself.
            let code = status
                .exit_status()
                .or(status.terminating_signal().map(|signal| 128 + signal));
            if let Some(code) = code.filter(|_| Pid::from(pid) == child) {
                stop_agents();
                return Ok(code as u8);
            }
        }
    }
}

/// Lets the namespace's agents exit before the kernel kills them. Their nodes would otherwise wait for them to reconnect.
fn stop_agents() {
    for pid in ProcessTree::LIVE.descendants(&[Pid::INIT], |_| true) {
        let is_agent = proc::bytes(&format!("{pid}/cmdline"))
            .is_ok_and(|words| words.starts_with(b"afield\0agent\0run\0"));
        if is_agent && afield_linux::process::kill(pid, libc::SIGTERM).is_ok() {
            process::await_end(pid, AGENT_EXIT_TIMEOUT);
        }
    }
}

/// Returns the number of a signal, unless it reports a child of pid 1.
fn to_forward(info: &[u8; INFO_BYTES]) -> Option<i32> {
    let [signal, code] = [0, 2].map(|index| i32::from_ne_bytes(info.as_chunks().0[index]));
    (signal != libc::SIGCHLD || code <= 0).then_some(signal)
}

//! Makes `afield restore` a proxy for the restored process, which runs as its child: the proxy forwards
//! signals and exits with the child's status.
//!
//! The proxy's command name is `afield:PID`, from which other afield commands find the restored process.

use std::io;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Forked};
use afield_home_sys::{proc, signals};
use afield_proto::checkpoint::RESUME_SUBCOMMAND;
use afield_proto::runtime::RuntimeDir;
use rustix::process::WaitOptions;

use super::namespaces;
use crate::error::{Context, Error};
use crate::tree;

const NAME_PREFIX: &str = "afield:";

/// Time that the processes left in a restore's pid namespace get to exit. One of them may be an afield
/// daemon, which needs this time to notify its nodes.
const SHUTDOWN_TIME_MAX: Duration = Duration::from_secs(3);

/// Maximum time that an afield command waits if its target process is still being restored from a checkpoint.
const RESTORE_TIME_MAX: Duration = Duration::from_secs(120);

/// Forks a child that dies with the caller. Returns the child's pid, or `None` in the child.
fn fork() -> Result<Option<u32>, Error> {
    match process::fork()
        .map_err(io::Error::from_raw_os_error)
        .context("fork")?
    {
        Forked::Parent(child) => Ok(Some(child)),
        Forked::Child => {
            process::end_with_parent(libc::SIGKILL);
            Ok(None)
        }
    }
}

/// Forks the init of a new pid namespace, and returns only in that child. The child must write a wait status
/// to the returned pipe; the parent waits and exits with that status. The pipe is needed to report death by a
/// signal, since an init cannot kill itself with one.
pub(super) fn become_init() -> Result<OwnedFd, Error> {
    let (reader, writer) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).context("pipe")?;
    // An init discards the signals that it neither handles nor blocks.
    signals::set_blocked(signals::ALL);
    let Some(init) = fork()? else {
        return Ok(writer);
    };
    let mut status = relay(init, Some(&reader)).to_ne_bytes();
    let _ = rustix::io::read(&reader, &mut status);
    die(i32::from_ne_bytes(status))
}

/// Waits for `child`, and exits with the child's status. If the caller is the init of a pid namespace, it
/// writes the status to `report` and exits with 0. `report` is the pipe from [`become_init`].
pub(super) fn wait_for(child: u32, report: Option<OwnedFd>) -> ! {
    let status = relay(child, report.as_ref());
    let Some(report) = report.filter(|_| std::process::id() == 1) else {
        die(status)
    };
    let _ = rustix::io::write(report, &status.to_ne_bytes());
    for pid in tree::children(1) {
        let _ = process::kill(pid, libc::SIGTERM);
    }
    let deadline = Instant::now() + SHUTDOWN_TIME_MAX;
    while rustix::process::wait(WaitOptions::NOHANG).is_ok() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(2));
    }
    process::exit(0)
}

/// Exits with a child's wait status, but without a core dump, which would overwrite the child's.
pub(super) fn die(status: i32) -> ! {
    process::die(status & !0x80)
}

/// Forwards signals to `child` until the child exits, and returns the child's wait status. First closes all
/// descriptors except `kept`.
fn relay(child: u32, kept: Option<&OwnedFd>) -> i32 {
    let _ = proc::write("self/comm", format!("{NAME_PREFIX}{child}").as_bytes());
    process::close_all_but(kept.map(AsRawFd::as_raw_fd).as_slice());
    // The shell must see this process stop together with its process group.
    let stops = [libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
    let forwarded = stops
        .into_iter()
        .fold(signals::ALL, |set, stop| set & !signals::only(stop));
    signals::set_blocked(forwarded);
    let Ok(pending) = signals::descriptor(forwarded) else {
        return process::reap(child).unwrap_or(i32::from(EXIT_OWN_FAILURE) << 8);
    };
    loop {
        while let Some(info) = signals::take_pending(forwarded) {
            let [signal, _, code] =
                [0, 1, 2].map(|index: usize| i32::from_ne_bytes(info.as_chunks().0[index]));
            // The terminal signals the whole process group itself.
            if code <= libc::SI_USER {
                let _ = process::kill(child, signal);
            }
        }
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            if pid.as_raw_nonzero().get() as u32 == child {
                return status.as_raw();
            }
        }
        signals::wait_readable(pending.as_fd(), forwarded);
    }
}

/// Returns the child to which process `pid` forwards signals, if `pid` is a wrapper around a restored
/// process. A wrapper is either the `afield restore` command or the init of a pid namespace that the command
/// created.
fn represented(pid: u32) -> Option<u32> {
    let name = proc::read(&format!("{pid}/comm")).ok()?;
    let inner: u32 = name.trim_end().strip_prefix(NAME_PREFIX)?.parse().ok()?;
    let level = tree::status_numbers(pid, "NSpid:").len().checked_sub(1)?;
    tree::children(pid)
        .into_iter()
        .find(|child| tree::status_numbers(*child, "NSpid:").get(level) == Some(&inner))
}

/// Returns whether process `pid` is still being restored from a checkpoint. During a restore, the process
/// either runs afield's restore command or is traced by it.
fn is_being_restored(pid: u32) -> bool {
    let is_command = |pid: u32| {
        let words = proc::bytes(&format!("{pid}/cmdline")).unwrap_or_default();
        // A deputy has its guest's name and command line.
        let name = proc::read(&format!("{pid}/comm")).unwrap_or_default();
        (name.starts_with("afield") || name == "exe\n")
            && words
                .split(|byte| *byte == 0)
                .any(|word| word == b"restore" || word == RESUME_SUBCOMMAND.as_bytes())
    };
    is_command(pid)
        || tree::status_numbers(pid, "TracerPid:")
            .into_iter()
            .any(is_command)
}

/// Finds a restored process and enters its namespaces. If `pid` is an `afield restore` command, the target is
/// the process that the command restored. Otherwise the target is `pid` itself.
///
/// If a restore created namespaces for the target, this function joins them, forks, and returns only in the
/// child, with `/` as the working directory. The result is the target's pid and afield's runtime directory
/// inside those namespaces. Without such namespaces, the result is the target's pid and `None`.
///
/// The caller must be single-threaded.
pub fn enter(mut pid: u32, runtime: &RuntimeDir) -> Result<(u32, Option<RuntimeDir>), Error> {
    let deadline = Instant::now() + RESTORE_TIME_MAX;
    loop {
        match represented(pid) {
            Some(child) => pid = child,
            None if is_being_restored(pid) && Instant::now() < deadline => {
                std::thread::sleep(Duration::from_millis(20))
            }
            None => break,
        }
    }
    let mut ancestors = std::iter::successors(Some(pid), |pid| tree::parent(*pid));
    let is_init = |pid: &u32| tree::status_numbers(*pid, "NSpid:").last() == Some(&1);
    let inner = match tree::status_numbers(pid, "NSpid:")[..] {
        [_, .., inner] if ancestors.find(is_init).and_then(represented).is_some() => inner,
        _ => return Ok((pid, None)),
    };
    namespaces::join(pid).context(format_args!("entering the namespaces of process {pid}"))?;
    match fork()? {
        Some(child) => die(process::reap(child).unwrap_or(i32::from(EXIT_OWN_FAILURE) << 8)),
        None => Ok((inner, Some(namespaces::runtime(runtime)?))),
    }
}

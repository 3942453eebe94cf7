//! Lets afield's commands find a restored process by the pid of `afield restore`.
//!
//! The [proxy] and the reaper each have the command name `afield:PID`, which names their child.

use std::io;
use std::time::{Duration, Instant};

use afield_home_sys::proc;
use afield_linux::Pid;
use afield_proto::checkpoint::RESUME_SUBCOMMAND;
use afield_proto::runtime::RuntimeDir;

use super::{namespaces, proxy};
use crate::error::{Context, Error};
use crate::tree;

const NAME_PREFIX: &str = "afield:";

/// Maximum time that an afield command waits if its target process is still being restored from a checkpoint.
const RESTORE_TIME_MAX: Duration = Duration::from_mins(2);

/// Marks the caller as standing for `child`.
pub(super) fn represent(child: Pid) -> io::Result<()> {
    std::fs::write("/proc/self/comm", format!("{NAME_PREFIX}{child}"))
}

fn is_reaper(pid: Pid) -> bool {
    proc::read(&format!("{pid}/comm")).is_ok_and(|name| name.starts_with(NAME_PREFIX))
}

/// Returns the child to which process `pid` forwards signals, if `pid` is a wrapper around a restored
/// process. A wrapper is either the `afield restore` command or the init of a pid namespace that the command
/// created.
fn represented(pid: Pid) -> Option<Pid> {
    let name = proc::read(&format!("{pid}/comm")).ok()?;
    let inner: Pid = name.trim_end().strip_prefix(NAME_PREFIX)?.parse().ok()?;
    let level = tree::status_numbers(pid, "NSpid:").len().checked_sub(1)?;
    tree::children(pid)
        .into_iter()
        .find(|child| tree::status_numbers(*child, "NSpid:").get(level) == Some(&inner.get()))
}

/// Returns whether process `pid` is still being restored from a checkpoint. During a restore, the process
/// either runs afield's restore command or is traced by it.
fn is_being_restored(pid: Pid) -> bool {
    let is_command = |pid: Pid| {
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
            .map(Pid::new)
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
pub fn enter(mut pid: Pid, runtime: &RuntimeDir) -> Result<(Pid, Option<RuntimeDir>), Error> {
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
    let is_init = |pid: &Pid| tree::status_numbers(*pid, "NSpid:").last() == Some(&1);
    let inner = match tree::status_numbers(pid, "NSpid:")[..] {
        [_, .., inner] if ancestors.find(is_init).is_some_and(is_reaper) => inner,
        _ => return Ok((pid, None)),
    };
    namespaces::join(pid).context(format_args!("entering the namespaces of process {pid}"))?;
    match proxy::fork()? {
        Some(child) => proxy::die_with(child),
        None => Ok((Pid::new(inner), Some(namespaces::runtime(runtime)?))),
    }
}

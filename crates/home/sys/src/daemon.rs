//! Sets up the agent and starts its child processes.
//!
//! The daemon holds files open for guests, but tools such as `fuser` should not list or kill it. It therefore
//! keeps those descriptors out of its main thread's table ([`with_private_fd_table`]).

use std::ffi::OsString;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use afield_linux::Pid;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::thread::{CpuSet, sched_setaffinity};

use crate::process::{close_all_but, default_signals, end_with_parent};
use crate::signals::{self, Disposition, set_disposition};

/// Resets the CPU affinity and resource limits of the agent, and names it `afield-agent`. The agent
/// calls this because it inherits its settings from the job that starts it, but serves later jobs too.
pub fn reset_inherited_state() {
    let _ = std::fs::write("/proc/self/comm", "afield-agent");
    let mut all = CpuSet::new();
    for cpu in 0..CpuSet::MAX_CPU {
        all.set(cpu);
    }
    let _ = sched_setaffinity(None, &all);
    lift_limits();
    // If a file size limit remains, exceeding it should fail one operation, not kill all jobs.
    let _ = set_disposition(libc::SIGXFSZ, Disposition::Ignore, 0);
}

/// Lifts the resource limits that the agent has inherited. They would otherwise affect all of the agent's
/// jobs. Only a privileged process can raise hard limits.
fn lift_limits() {
    let files_max = std::fs::read_to_string("/proc/sys/fs/nr_open")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(1 << 20);
    for resource in [
        Resource::Cpu,
        Resource::Fsize,
        Resource::Data,
        Resource::As,
        Resource::Memlock,
        Resource::Nproc,
        Resource::Nofile,
    ] {
        let most = (resource == Resource::Nofile).then_some(files_max);
        let free = Rlimit {
            current: most,
            maximum: most,
        };
        if setrlimit(resource, free).is_err() {
            let maximum = getrlimit(resource).maximum;
            let raised = Rlimit {
                current: maximum,
                maximum,
            };
            let _ = setrlimit(resource, raised);
        }
    }
}

/// Runs `work` on a new thread with a separate descriptor table, so that its files do not appear in
/// `/proc/PID/fd`, which shows the main thread's table. The agent holds files open on behalf of guests, and
/// `fuser -k` should kill those guests rather than the agent.
///
/// The calling process should be single-threaded. `work` must use `/proc/thread-self/fd` instead of
/// `/proc/self/fd`.
pub fn with_private_fd_table<T: Send>(work: impl FnOnce() -> T + Send) -> io::Result<T> {
    std::thread::scope(|scope| {
        let worker = std::thread::Builder::new()
            .name("agent".to_owned())
            .spawn_scoped(scope, work)?;
        // Leave all signals to the worker.
        let mask = signals::set_blocked(signals::ALL);
        // SAFETY: the call takes only an integer. Afterwards this thread has a private descriptor table and
        // only waits.
        if unsafe { libc::unshare(libc::CLONE_FILES) } == 0 {
            // Keep the standard descriptors for the final error message.
            close_all_but(&[0, 1, 2]);
        }
        let outcome = worker.join();
        signals::set_blocked(mask);
        outcome.map_err(|_| io::Error::other("it has failed"))
    })
}

/// Returns the soft limit on open files.
pub fn files_max() -> u64 {
    getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX)
}

/// Configures `command` to receive `signal` when the spawning thread exits. The child also calls `setsid` and starts
/// with default signal handling.
pub fn end_with_starter(command: &mut Command, signal: i32) {
    let parent = Pid::current();
    let prepare = move || {
        default_signals();
        end_with_parent(signal);
        // SAFETY: these calls take no pointers.
        unsafe {
            libc::setsid();
            if Pid::current_parent() != parent {
                libc::_exit(125);
            }
        }
        Ok(())
    };
    // SAFETY: the closure makes only system calls between fork and exec.
    unsafe { command.pre_exec(prepare) };
}

/// Spawns afield as a node on this machine. It inherits `link` and is killed when the calling thread exits.
pub fn start_node(arguments: &[OsString], link: OwnedFd) -> io::Result<Child> {
    let number = link.as_raw_fd();
    let mut command = Command::new("/proc/self/exe");
    command
        .arg0("afield")
        .args(arguments)
        .arg(number.to_string())
        .env_remove("AFIELD_READY_FD")
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::inherit());
    let parent = Pid::current();
    let prepare = move || {
        default_signals();
        end_with_parent(libc::SIGKILL);
        // SAFETY: these calls take only integers. `F_SETFD` keeps the link open across the exec.
        unsafe {
            if Pid::current_parent() != parent {
                libc::_exit(125);
            }
            if libc::fcntl(number, libc::F_SETFD, 0) < 0 {
                return Err(io::Error::last_os_error());
            }
        }
        Ok(())
    };
    // SAFETY: the closure makes only system calls between fork and exec.
    unsafe { command.pre_exec(prepare) };
    command.spawn()
}

//! Probes for the kernel features that afield cannot do without. Distributions backport features, and containers
//! deny calls, so version numbers say little.

use std::path::Path;

use rustix::fs::OFlags;
use rustix::process::{DumpableBehavior, dumpable_behavior};

use crate::arch::{CALLS, call_in_use, nr};
use crate::{Errno, proc};

// Each list has system calls and files. The tests in `denied` find what belongs here.
const EVERYWHERE: &str = "accept4 bind capget chdir close_range dup2 epoll_create1 epoll_ctl epoll_pwait eventfd2 fcntl flock \
    fstat getdents64 getrandom getsockname ioctl kill listen mkdir openat2 pidfd_open ppoll prctl prlimit64 readlink \
    readlinkat recvfrom recvmsg rename sendmsg sendto setsockopt signalfd4 socket socketpair uname wait4 waitid \
    /proc/self/comm /proc/self/fd /proc/self/fdinfo /proc/self/stat /proc/self/status /proc/sys/kernel/random/boot_id";
const HOME: &str = "clone connect faccessat2 fdatasync fsync getcwd getgroups getpriority getresgid getresuid \
    getsockopt linkat open poll pwrite64 pwritev2 statx unlink /proc/self/cwd /proc/self/root";
const NODE: &str =
    "name_to_handle_at timerfd_create timerfd_settime writev /proc/self/limits /proc/self/syscall";
const LISTENER: &str = "clone3 getpeername memfd_create seccomp unshare";
const RESTORE: &str = "ptrace process_vm_readv process_vm_writev mremap rseq set_robust_list /proc/self/maps \
    /proc/self/smaps";
const RESTORE_AT_HOME: &str = "/proc/locks";
/// A capture also needs what a restore does.
const CAPTURE: &str = "kcmp pidfd_getfd get_robust_list tee fstatfs getitimer getrusage setitimer sigaltstack \
    /proc/self/auxv /proc/self/exe /proc/self/pagemap /proc/self/task /proc/self/timers";
const CAPTURE_AT_HOME: &str =
    "setfsgid setfsuid /proc/self/attr/current /proc/self/cmdline /proc/self/environ";

/// A kernel may be built without these. Only a denial hides state that exists.
const CONFIGURABLE: [&str; 4] = [
    "rseq",
    "/proc/self/attr/current",
    "/proc/self/pagemap",
    "/proc/self/timers",
];

/// The features that a process cannot use.
#[derive(Debug, thiserror::Error)]
pub enum Missing {
    #[error("the kernel lacks {}: use Linux 5.14 or later, without a seccomp filter that hides this", .0.join(", "))]
    Absent(Vec<&'static str>),
    #[error("a seccomp filter denies {}: {}", .0.join(", "), remedy(.0))]
    Denied(Vec<&'static str>),
    #[error("cannot read {}: allow that in the security profile, and mount all of /proc", .0.join(", "))]
    Unreadable(Vec<&'static str>),
}

fn remedy(denied: &[&str]) -> &'static str {
    let is_for_debuggers =
        |name: &&str| matches!(*name, "kcmp" | "pidfd_getfd" | "ptrace") || name.starts_with("process_vm");
    match denied.iter().all(is_for_debuggers) {
        true => "in a container, use `--cap-add SYS_PTRACE`",
        false => "in a container, use a newer profile or `--security-opt seccomp=unconfined`",
    }
}

/// Checks the features that a home needs.
pub fn check_home() -> Result<(), Missing> {
    require(&[EVERYWHERE, HOME], &[])
}

/// Checks the features that are needed to capture a process at home.
pub fn check_capture() -> Result<(), Missing> {
    require(&[CAPTURE, CAPTURE_AT_HOME, RESTORE, RESTORE_AT_HOME], &[])
}

/// Checks the features that are needed to restore a process at home.
pub fn check_restore() -> std::io::Result<()> {
    require(&[RESTORE, RESTORE_AT_HOME], &[]).map_err(std::io::Error::other)
}

/// Checks the calls whose denial the supervisor of a job would notice only after the job has begun.
pub fn check_supervisor() -> Result<(), Missing> {
    require(
        &[
            "close_range epoll_create1 epoll_ctl epoll_pwait ioctl kill pidfd_open ppoll recvmsg sendmsg setsockopt signalfd4 wait4 waitid",
        ],
        &[],
    )
}

/// Checks the calls with which a supervisor sends programs to nodes.
pub fn check_dispatch() -> Result<(), Missing> {
    require(&["ptrace process_vm_readv process_vm_writev"], &[])
}

/// Checks what `afield restore` needs besides. A service's filter may kill a process for this call, so the agent does not try it.
pub fn check_loader() -> Result<(), Missing> {
    require(&["capset"], &[])
}

/// Checks what a node daemon needs to get as far as answering a home.
pub fn check_listener() -> Result<(), Missing> {
    require(&[EVERYWHERE, LISTENER], &[])
}

/// Checks the calls that only a process with its own mount and UTS namespaces may make.
pub fn check_sandbox() -> Result<(), Missing> {
    require(&["pivot_root setdomainname"], &[])
}

/// Checks what `afield doctor` needs to run its other checks.
pub fn check_doctor() -> Result<(), Missing> {
    require(&["getdents64 kill poll prlimit64 uname /proc/self/task"], &[])
}

/// Adds what is denied to this process to the `message` of a failure that it may explain.
pub fn explain(message: String) -> String {
    let is_denial = ["Operation not permitted", "Permission denied"]
        .iter()
        .any(|text| message.contains(text));
    match is_denial.then(check_home) {
        Some(Err(missing)) => format!("{message}; {missing}"),
        _ => message,
    }
}

/// Checks the features that a node needs.
pub fn check_node() -> Result<(), Missing> {
    let has_listeners = super::seccomp::knows_flags(libc::SECCOMP_FILTER_FLAG_NEW_LISTENER);
    // An unusable `/proc` is not the kernel's fault, and is reported where it is needed.
    let namespaces = Path::new("/proc/self/ns");
    let has_clocks = !namespaces.exists() || namespaces.join("time").exists();

    let others = [
        ("seccomp user notification", has_listeners),
        ("time namespaces (CONFIG_TIME_NS)", has_clocks),
    ];
    require(&[EVERYWHERE, CAPTURE, RESTORE, NODE], &others)
}

/// Returns whether the kernel answers questions about quotas.
pub fn can_query_quotas() -> bool {
    refusal(nr::QUOTACTL_FD).is_none()
}

/// Returns the error with which a call fails before the kernel looks at its arguments.
fn refusal(number: u32) -> Option<Errno> {
    /// Neither a user's address, nor a descriptor, pid, signal or set of flags.
    const INVALID: isize = -0x8001_0000;
    let first = match number {
        // Containers deny the flags for namespaces. This one is invalid alone.
        nr::CLONE => libc::CLONE_THREAD as isize,
        nr::SETFSUID | nr::SETFSGID => -1,
        _ => INVALID,
    };

    // SAFETY: each call that this module probes has no effect with these arguments.
    let result = unsafe { libc::syscall(number.into(), first, INVALID, INVALID, INVALID, INVALID, INVALID) };
    let errno = Errno::from(&super::check(result).err()?);
    matches!(errno, Errno::ENOSYS | Errno::EPERM | Errno::EACCES).then_some(errno)
}

/// Returns the error with which `/proc/{entry}` is denied or hidden.
fn file_refusal(entry: &str) -> Option<Errno> {
    let error = match entry {
        "self/cwd" | "self/exe" | "self/root" => proc::link(entry).err(),
        // These belong to root then, which says nothing about those of other processes.
        "self/auxv" | "self/environ" | "self/fdinfo" | "self/pagemap" | "self/syscall"
            if dumpable_behavior() != Ok(DumpableBehavior::Dumpable) =>
        {
            None
        }
        _ => proc::open(entry, OFlags::RDONLY).err(),
    };
    Some(Errno::from(&error?)).filter(|errno| matches!(*errno, Errno::ENOENT | Errno::EPERM | Errno::EACCES))
}

fn require(lists: &[&'static str], others: &[(&'static str, bool)]) -> Result<(), Missing> {
    let (mut absent, mut denied, mut unreadable) = (Vec::new(), Vec::new(), Vec::new());
    for name in lists
        .iter()
        .flat_map(|list| list.split_whitespace())
        .map(call_in_use)
    {
        let file = name.strip_prefix("/proc/");
        let call = || refusal(CALLS.iter().find(|call| call.name == name)?.number);
        match file.map_or_else(call, file_refusal) {
            Some(Errno::ENOSYS | Errno::ENOENT) if CONFIGURABLE.contains(&name) => {}
            Some(Errno::ENOSYS) => absent.push(name),
            Some(_) if file.is_some() => unreadable.push(name),
            Some(_) => denied.push(name),
            None => {}
        }
    }
    absent.extend(
        others
            .iter()
            .filter_map(|(name, exists)| (!exists).then_some(*name)),
    );

    if !denied.is_empty() {
        Err(Missing::Denied(denied))
    } else if !absent.is_empty() {
        Err(Missing::Absent(absent))
    } else if !unreadable.is_empty() && Path::new("/proc/self").exists() {
        Err(Missing::Unreadable(unreadable))
    } else {
        Ok(())
    }
}

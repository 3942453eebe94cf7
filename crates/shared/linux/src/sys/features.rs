//! Probes for the kernel features that afield cannot do without. Distributions backport features, and containers
//! deny calls, so version numbers say little.

use std::path::Path;

use crate::Errno;

/// A system call's name and number.
type Named = (&'static str, libc::c_long);

const EVERYWHERE: &[Named] = &[
    ("pidfd_open", libc::SYS_pidfd_open),
    ("openat2", libc::SYS_openat2),
    ("prlimit64", libc::SYS_prlimit64),
];
const HOME: &[Named] = &[
    ("statx", libc::SYS_statx),
    ("faccessat2", libc::SYS_faccessat2),
    ("flock", libc::SYS_flock),
];
const NODE: &[Named] = &[("close_range", libc::SYS_close_range)];
const RESTORE: &[Named] = &[
    ("ptrace", libc::SYS_ptrace),
    ("process_vm_readv", libc::SYS_process_vm_readv),
    ("process_vm_writev", libc::SYS_process_vm_writev),
    ("prctl", libc::SYS_prctl),
];
/// A capture also needs the calls of a restore.
const CAPTURE: &[Named] = &[
    ("kcmp", libc::SYS_kcmp),
    ("pidfd_getfd", libc::SYS_pidfd_getfd),
    ("get_robust_list", libc::SYS_get_robust_list),
    ("tee", libc::SYS_tee),
    ("fstatfs", libc::SYS_fstatfs),
];

/// The features that a process cannot use.
#[derive(Debug, thiserror::Error)]
pub enum Missing {
    #[error("the kernel lacks {}: use Linux 5.14 or later, without a seccomp filter that hides this", .0.join(", "))]
    Absent(Vec<&'static str>),
    #[error("a seccomp filter denies {}: {}", .0.join(", "), remedy(.0))]
    Denied(Vec<&'static str>),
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
    require(&[CAPTURE, RESTORE], &[])
}

/// Checks the features that are needed to restore a process at home.
pub fn check_restore() -> std::io::Result<()> {
    require(&[RESTORE], &[]).map_err(std::io::Error::other)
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
    refusal(libc::SYS_quotactl_fd).is_none()
}

/// Returns the error with which a call fails before the kernel looks at its arguments.
fn refusal(number: libc::c_long) -> Option<Errno> {
    // SAFETY: each call that this module probes has no effect with these arguments.
    let probe =
        super::check(unsafe { libc::syscall(number, -1isize, 0usize, 0usize, 0usize, 0usize, 0usize) });
    let errno = Errno::from(&probe.err()?);
    matches!(errno, Errno::ENOSYS | Errno::EPERM | Errno::EACCES).then_some(errno)
}

fn require(calls: &[&[Named]], others: &[(&'static str, bool)]) -> Result<(), Missing> {
    let (mut absent, mut denied) = (Vec::new(), Vec::new());
    for (name, number) in calls.concat() {
        match refusal(number) {
            Some(Errno::ENOSYS) => absent.push(name),
            Some(_) => denied.push(name),
            None => {}
        }
    }
    absent.extend(
        others
            .iter()
            .filter_map(|(name, exists)| (!exists).then_some(*name)),
    );

    match (absent.is_empty(), denied.is_empty()) {
        (true, true) => Ok(()),
        (_, false) => Err(Missing::Denied(denied)),
        (false, true) => Err(Missing::Absent(absent)),
    }
}

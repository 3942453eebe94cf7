//! System call wrappers for signalling and inspecting processes.

use std::os::unix::process::CommandExt;
use std::process::Command;

use afield_linux::Pid;

/// `PR_TIMER_CREATE_RESTORE_IDS`, since Linux 6.16.
pub(crate) const TIMER_IDS: u64 = 77;

/// Returns whether this kernel lets a process choose the id of a POSIX timer.
pub fn can_choose_timer_ids() -> bool {
    const GET: u64 = 2;
    // SAFETY: takes no pointers.
    unsafe { libc::prctl(TIMER_IDS as i32, GET, 0u64, 0u64, 0u64) >= 0 }
}

/// Sends a signal to a process, if it exists.
pub fn signal(pid: Pid, signal: i32) {
    // SAFETY: takes no pointers.
    unsafe { libc::kill(pid.as_raw(), signal) };
}

/// The calling thread's scheduling policy.
pub fn own_policy() -> i32 {
    // SAFETY: takes no pointers.
    unsafe { libc::sched_getscheduler(0) }
}

/// Returns the calling thread's NUMA policy: the mode, then the node mask. Both are 0 on a kernel without NUMA.
pub fn own_memory_policy() -> [u64; 4] {
    let mut words = [0u64; 4];
    let [mode, nodes @ ..] = &mut words;
    // SAFETY: the kernel writes an `int` to `mode` and three words to `nodes`, which are both live.
    unsafe {
        libc::syscall(
            libc::SYS_get_mempolicy,
            &raw mut *mode,
            nodes.as_mut_ptr(),
            crate::numa::MAX_NODE,
            0usize,
            0usize,
        )
    };
    words
}

/// Starts a child that the calling thread traces, and must reap. It gets `SIGALRM` after `seconds`.
pub(crate) fn spawn_traced(mut command: Command, seconds: u32) -> std::io::Result<Pid> {
    // SAFETY: the closure makes two system calls without pointers, and neither allocates nor locks.
    unsafe {
        command.pre_exec(move || {
            libc::alarm(seconds);
            afield_linux::ptrace::trace_me()
        })
    };
    command.spawn().map(|child| Pid::new(child.id()))
}

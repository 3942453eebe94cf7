//! Decides which forwarded system calls and signals make it unsafe to run a program again after its node is
//! lost. Any call that is not listed here is unsafe.

use afield_abi::syscalls::{self, nr};

use crate::{EffectJournal, Severity};

/// System calls that a restarted program may safely repeat. They either only query state or affect only the
/// program itself.
#[rustfmt::skip]
const HARMLESS: &[u32] = &[
    nr::WAIT4, nr::WAITID, nr::PIDFD_OPEN, nr::GETPPID, nr::GETPGID, nr::GETPGRP, nr::GETSID, nr::SETPGID,
    nr::GETRLIMIT, nr::SETRLIMIT, nr::PRLIMIT64, nr::GETRUSAGE, nr::TIMES, nr::UNAME, nr::GETCWD, nr::UMASK,
    nr::GETPRIORITY, nr::SETPRIORITY, nr::IOPRIO_GET, nr::IOPRIO_SET, nr::PRCTL, nr::SECCOMP, nr::RT_SIGACTION,
    nr::SCHED_GETPARAM, nr::SCHED_GETSCHEDULER, nr::SCHED_GETAFFINITY, nr::SCHED_GETATTR,
    nr::GETGROUPS, nr::CAPGET, nr::GETXATTR, nr::LGETXATTR, nr::SYNC,
    nr::INOTIFY_INIT, nr::INOTIFY_INIT1, nr::INOTIFY_ADD_WATCH, nr::INOTIFY_RM_WATCH,
    nr::SOCKET, nr::GETSOCKNAME, nr::GETPEERNAME, nr::GETSOCKOPT, nr::SETSOCKOPT,
    // `posix_spawn` sets the ids that the process has already. The deputy checks for real changes.
    nr::SETUID, nr::SETGID, nr::SETRESUID, nr::SETRESGID,
];

/// Returns whether an `ioctl` on a terminal, pipe or socket only reads its state.
pub fn is_query(request: libc::Ioctl) -> bool {
    matches!(
        request,
        libc::TCGETS | libc::TCGETS2 | libc::TIOCGWINSZ | libc::TIOCGPGRP | libc::TIOCGSID | libc::FIONREAD
    )
}

impl EffectJournal {
    /// Rules out an automatic restart if a completed system call had a side effect. Restarting the program
    /// after a node failure would repeat the effect. `result` is the call's return value or negative errno.
    pub fn record_call(&self, number: u32, arguments: &[u64; 6], result: i64) {
        let continues = number == nr::CONNECT && matches!(-result as i32, libc::EINPROGRESS | libc::EINTR);
        if result < 0 && !continues || HARMLESS.contains(&number) {
            return;
        }

        let noticeable = |reason: &str| self.rule_out(Severity::Noticeable, reason);
        match number {
            nr::KILL if arguments[1] == 0 => {}
            nr::KILL => noticeable("it has sent a signal"),
            nr::CONNECT | nr::BIND | nr::ACCEPT | nr::ACCEPT4 => {
                noticeable("it has used the network or a socket")
            }
            _ => noticeable(&format!(
                "it has called {}",
                syscalls::row(number).map_or("home", |row| row.name)
            )),
        }
    }

    /// Records a signal to the program's first process, which a second run would not receive.
    pub fn record_signal(&self, signal: i32) {
        let severity = match signal {
            libc::SIGCHLD | libc::SIGWINCH | libc::SIGURG => return,
            libc::SIGCONT | libc::SIGTSTP | libc::SIGTTIN | libc::SIGTTOU => return,
            libc::SIGINT | libc::SIGQUIT | libc::SIGTERM | libc::SIGHUP => Severity::Final,
            _ => Severity::Noticeable,
        };
        self.rule_out(severity, &format!("it has received signal {signal}"));
    }
}

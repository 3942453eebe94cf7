//! Child setup between `fork` and `exec`. It uses only system calls and must not allocate.

use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::sync::Arc;

use rustix::fs::{FileType, fstat};
use rustix::stdio;

/// The user, namespaces and terminal with which a child starts.
#[derive(Clone, Default)]
pub(crate) struct ChildSetup {
    /// The uid that the child process switches to. The child uses the same number as its gid, and drops its
    /// supplementary groups.
    pub user: Option<u32>,
    /// The namespaces that the child process enters, each as (`CLONE_NEW*` flag, namespace descriptor).
    pub namespaces: Vec<(i32, Arc<OwnedFd>)>,
    /// `CLONE_NEW*` flags of the namespaces to create after entering `namespaces`.
    pub unshare: i32,
    /// Whether standard input becomes the controlling terminal.
    pub terminal: bool,
}

const CLOSE_RANGE_CLOEXEC: libc::c_uint = 4;

/// Makes a command start in a clean state, in its own session (`setsid`). It gets only descriptors 0 to 2,
/// default signal handling, umask 022 and no core dumps.
pub(crate) fn prepare(command: &mut Command, surroundings: &ChildSetup) {
    let surroundings = surroundings.clone();
    let enter = move || {
        check(i64::from(calls::setsid()))?;
        if surroundings.terminal {
            check(calls::own_terminal())?;
        }
        calls::umask_022();
        calls::default_signals();
        calls::no_core();
        calls::close_on_exec_from_3();
        for (flag, namespace) in &surroundings.namespaces {
            check(calls::setns(namespace.as_raw_fd(), *flag))?;
        }
        if let Some(user) = surroundings.user {
            // As in a login, the user owns its pipes, and so can open `/dev/stdout`.
            for stream in [stdio::stdin(), stdio::stdout(), stdio::stderr()] {
                if FileType::from_raw_mode(fstat(stream)?.st_mode) == FileType::Fifo {
                    std::os::unix::fs::fchown(stream, Some(user), Some(user))?;
                }
            }
            check(calls::become_user(user))?;
        }
        if surroundings.unshare != 0 {
            check(calls::unshare(surroundings.unshare))?;
        }
        Ok(())
    };
    // SAFETY: `enter` makes only system calls on memory that was allocated before the fork.
    unsafe { command.pre_exec(enter) };
}

/// Gives the calling thread its own namespaces, or its own root and working directory (`CLONE_FS`).
pub(crate) fn unshare_in_thread(flags: i32) -> io::Result<()> {
    assert_eq!(flags & libc::CLONE_FILES, 0);
    check(calls::unshare(flags))
}

fn check(result: i64) -> io::Result<()> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(())
    }
}

/// Safe wrappers for the system calls that set up a child between `fork` and `exec`.
mod calls {
    use super::*;

    pub fn setsid() -> i32 {
        // SAFETY: no arguments.
        unsafe { libc::setsid() }
    }

    pub fn own_terminal() -> i64 {
        // SAFETY: integers only.
        i64::from(unsafe { libc::ioctl(0, libc::TIOCSCTTY, 0) })
    }

    pub fn umask_022() {
        // SAFETY: cannot fail, touches no memory.
        unsafe { libc::umask(0o022) };
    }

    /// Resets all signal dispositions to the default, including the two signals that libc reserves.
    pub fn default_signals() {
        let action = [0_u64; 4];
        for signal in 1..=64 {
            // SAFETY: `action` is a kernel `sigaction` of zeros, that is `SIG_DFL`. `SIGKILL` and `SIGSTOP` fail.
            unsafe { libc::syscall(libc::SYS_rt_sigaction, signal, action.as_ptr(), 0, 8) };
        }
    }

    pub fn no_core() {
        let mut limit = libc::rlimit {
            rlim_cur: 0,
            rlim_max: 0,
        };
        // SAFETY: `limit` lives across both calls.
        unsafe {
            libc::getrlimit(libc::RLIMIT_CORE, &mut limit);
            limit.rlim_cur = 0;
            libc::setrlimit(libc::RLIMIT_CORE, &limit);
        }
    }

    pub fn close_on_exec_from_3() {
        // SAFETY: only marks descriptors; none is closed before the exec.
        unsafe {
            // Linux 5.10 lacks the flag.
            if libc::syscall(libc::SYS_close_range, 3, libc::c_uint::MAX, CLOSE_RANGE_CLOEXEC) != 0 {
                for number in 3..libc::getdtablesize() {
                    libc::fcntl(number, libc::F_SETFD, libc::FD_CLOEXEC);
                }
            }
        }
    }

    pub fn setns(descriptor: i32, flag: i32) -> i64 {
        // SAFETY: no memory is passed.
        i64::from(unsafe { libc::setns(descriptor, flag) })
    }

    pub fn unshare(flags: i32) -> i64 {
        // SAFETY: no caller passes `CLONE_FILES`, so all descriptors stay valid.
        i64::from(unsafe { libc::unshare(flags) })
    }

    pub fn become_user(user: u32) -> i64 {
        // SAFETY: an empty group list needs no memory. Dropping root clears the dumpable flag, which would
        // deny the process access to its own `/proc` entries.
        unsafe {
            let groups = libc::setgroups(0, std::ptr::null());
            let group = libc::setresgid(user, user, user);
            let user = libc::setresuid(user, user, user);
            libc::prctl(libc::PR_SET_DUMPABLE, 1, 0, 0, 0);
            i64::from(groups.min(group).min(user))
        }
    }
}

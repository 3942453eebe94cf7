//! The restart code with which each call is interrupted.

use crate::arch::{Call, RESTART_BLOCK, RESTART_NO_HANDLER, RESTART_SYS, nr};

/// Returns `None` for a call that signal handlers do not make fail, or that fails with `EINTR` directly.
pub(super) fn of(Call { number, arguments }: Call) -> Option<i64> {
    let [_, second, _, timeout, ..] = arguments;
    let waits_for_futex = matches!(
        second as i32 & libc::FUTEX_CMD_MASK,
        libc::FUTEX_WAIT | libc::FUTEX_WAIT_BITSET
    );

    Some(match number {
        nr::CLOCK_NANOSLEEP if second as i32 & libc::TIMER_ABSTIME != 0 => RESTART_NO_HANDLER,
        nr::NANOSLEEP | nr::CLOCK_NANOSLEEP | nr::RESTART_SYSCALL => RESTART_BLOCK,
        nr::FUTEX if waits_for_futex && timeout != 0 => RESTART_BLOCK,
        nr::FUTEX if waits_for_futex => RESTART_SYS,
        nr::PPOLL | nr::PSELECT6 | nr::RT_SIGSUSPEND | nr::MSGRCV | nr::MSGSND | nr::IO_PGETEVENTS => {
            RESTART_NO_HANDLER
        }
        nr::FCNTL if matches!(second as i32, libc::F_SETLKW | libc::F_OFD_SETLKW) => RESTART_SYS,
        nr::READ | nr::READV | nr::PREADV2 | nr::WRITE | nr::WRITEV | nr::PWRITEV2 => RESTART_SYS,
        nr::SPLICE | nr::VMSPLICE | nr::TEE | nr::SENDFILE => RESTART_SYS,
        nr::RECVFROM | nr::RECVMSG | nr::RECVMMSG | nr::SENDTO | nr::SENDMSG | nr::SENDMMSG => RESTART_SYS,
        nr::ACCEPT | nr::ACCEPT4 | nr::CONNECT | nr::OPENAT | nr::OPENAT2 | nr::IOCTL | nr::FLOCK => {
            RESTART_SYS
        }
        nr::WAIT4 | nr::WAITID | nr::MQ_TIMEDSEND | nr::MQ_TIMEDRECEIVE => RESTART_SYS,
        nr::FUTEX_WAITV | nr::FUTEX_WAIT => RESTART_SYS,
        _ => return None,
    })
}

//! Decides which intercepted calls the node's kernel executes while the tracer injects calls into a guest.
//!
//! Home supplies the image from which those calls are derived, and the memory from which they execute. Any call may
//! therefore arrive. Only registers are checked, because another process can change the guest's memory.

use afield_abi::syscalls::{Class, class_of, nr};
use afield_linux::arch::{AUDIT_ARCH, Call};

const F_SETSIG: i32 = 10;
const F_SETOWN_EX: i32 = 15;
const IOPRIO_WHO_PROCESS: i32 = 1;
const UFFD_USER_MODE_ONLY: i32 = 1;

/// Returns whether any guest may make `call` on the node, or a capture or restore needs it.
pub fn may_inject(arch: u32, call: Call) -> bool {
    let [first, second, ..] = call.arguments.map(|argument| argument as i32);

    match call.number {
        _ if arch != AUDIT_ARCH => false,
        number if matches!(class_of(number, &call.arguments), Class::Node | Class::File) => true,

        nr::MMAP | nr::MLOCK2 | nr::MLOCKALL => true,
        // Without this flag, a guest could stall the kernel in the middle of a call.
        nr::USERFAULTFD => first & UFFD_USER_MODE_ONLY != 0,

        nr::DUP3 | nr::EPOLL_CTL | nr::RECVMSG => true,
        nr::FCNTL => matches!(second, libc::F_SETFL | F_SETSIG | F_SETOWN_EX),

        // The sandbox's pid and user namespaces confine these.
        nr::RT_SIGQUEUEINFO | nr::RT_TGSIGQUEUEINFO => true,
        nr::SETRESUID | nr::SETRESGID | nr::SETFSUID | nr::SETFSGID | nr::CAPSET => true,

        nr::RT_SIGACTION | nr::SETITIMER | nr::TIMER_SETTIME => true,
        nr::UMASK | nr::PERSONALITY | nr::GETRUSAGE => true,
        nr::PRCTL => matches!(first, libc::PR_SET_NAME | libc::PR_SET_DUMPABLE),
        nr::GETPRIORITY | nr::SETPRIORITY => (first, second) == (libc::PRIO_PROCESS as i32, 0),
        nr::IOPRIO_GET | nr::IOPRIO_SET => (first, second) == (IOPRIO_WHO_PROCESS, 0),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use afield_abi::syscalls::NUMBERS;
    use afield_linux::arch::FOREIGN_CALL_BIT;

    use super::*;

    fn allows(number: u32, arguments: [i32; 2]) -> bool {
        may_inject(AUDIT_ARCH, Call::new(number, arguments.map(|it| it as u64)))
    }

    #[test]
    fn refused_calls_stay_refused() {
        let values = [
            0,
            1,
            2,
            -1,
            libc::CLONE_NEWUSER,
            libc::CLONE_NEWTIME,
            libc::F_SETLEASE,
        ];
        for number in (0..NUMBERS as u32 + 50).filter(|number| *number != nr::USERFAULTFD) {
            for arguments in values
                .into_iter()
                .flat_map(|first| values.map(|second| [first, second]))
            {
                let call = Call::new(number, arguments.map(|it| it as u64));
                let is_refused = matches!(class_of(number, &call.arguments), Class::Never(_));
                assert!(!is_refused || !allows(number, arguments), "{call:?}");
            }
        }

        assert!(!allows(nr::MMAP | FOREIGN_CALL_BIT, [0, 0]));
        assert!(!may_inject(!AUDIT_ARCH, Call::new(nr::MMAP, [])));
    }

    #[test]
    fn limits_cannot_be_bypassed() {
        let sockets = [
            nr::SOCKET,
            nr::CONNECT,
            nr::BIND,
            nr::LISTEN,
            nr::SENDTO,
            nr::SENDMSG,
        ];
        let processes = [
            nr::FORK,
            nr::CLONE,
            nr::CLONE3,
            nr::SCHED_SETAFFINITY,
            nr::PIDFD_GETFD,
        ];
        for number in sockets.into_iter().chain(processes) {
            assert!(!allows(number, [0, 0]), "{number}");
        }
    }

    #[test]
    fn arguments_are_checked() {
        for (number, needed, other) in [
            (nr::USERFAULTFD, [UFFD_USER_MODE_ONLY, 0], [0, 0]),
            (
                nr::SOCKETPAIR,
                [libc::AF_UNIX, libc::SOCK_STREAM],
                [libc::AF_UNIX, libc::SOCK_DGRAM],
            ),
            (nr::SETPRIORITY, [0, 0], [libc::PRIO_PGRP as i32, 0]),
            (nr::IOPRIO_SET, [1, 0], [1, 1]),
            (nr::PRCTL, [libc::PR_SET_NAME, 0], [libc::PR_SET_SECUREBITS, 0]),
        ] {
            assert!(allows(number, needed) && !allows(number, other), "{number}");
        }
    }
}

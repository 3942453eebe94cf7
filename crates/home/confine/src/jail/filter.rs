//! The seccomp filter of the sandbox for a job's processes at home. It blocks the ways out that namespaces
//! and Landlock leave open.

use afield_linux::Errno;
use afield_linux::arch::{FOREIGN_CALL_BIT, nr};
use afield_linux::seccomp::{Action, Filter, Test, Word, call};

/// System calls that the sandbox rejects because seccomp cannot inspect their arguments. They fail with
/// `ENOSYS`, so that programs fall back to older calls.
const UNAVAILABLE: &[u32] = &[nr::IO_URING_SETUP, nr::OPENAT2];

/// System calls that the sandbox denies. Most give access to the user's keyrings, kernel state or files
/// outside the mount namespace. Changing the root directory is denied because the agent identifies sandboxed
/// processes by their root.
const DENIED: &[u32] = &[
    nr::KEYCTL,
    nr::ADD_KEY,
    nr::REQUEST_KEY,
    nr::SYSLOG,
    nr::BPF,
    nr::PERF_EVENT_OPEN,
    nr::OPEN_BY_HANDLE_AT,
    nr::CHROOT,
    nr::SETNS,
    nr::OPEN_TREE,
    nr::MOUNT_SETATTR,
    nr::FSOPEN,
    nr::FSPICK,
];

/// Calls that set a file's mode, with the index of that argument.
const MODES: &[(u32, usize)] = &[
    (nr::CHMOD, 1),
    (nr::FCHMOD, 1),
    (nr::FCHMODAT, 2),
    (nr::FCHMODAT2, 2),
    (nr::CREAT, 1),
    (nr::MKNOD, 1),
    (nr::MKNODAT, 2),
];

/// Builds the seccomp BPF program for a job's sandbox at home. The program allows IP sockets only if
/// `has_network` is set.
pub(super) fn program(has_network: bool) -> Filter {
    let mut filter = Filter::new(Action::Fail(Errno::ENOSYS));
    // The kernel ignores the upper half of every argument that is tested here.
    let mut deny = |errno, tests: &[Test]| filter.rule(tests, Action::Fail(errno));

    deny(Errno::ENOSYS, &[Word::NUMBER.is_at_least(FOREIGN_CALL_BIT)]);
    UNAVAILABLE
        .iter()
        .for_each(|&number| deny(Errno::ENOSYS, &[call(number)]));
    DENIED
        .iter()
        .for_each(|&number| deny(Errno::EPERM, &[call(number)]));

    let sets_user = |index| Word::argument(index).has_any(libc::S_ISUID);
    for &(number, mode) in MODES {
        deny(Errno::EPERM, &[call(number), sets_user(mode)]);
    }
    let creates = (libc::O_CREAT | (libc::O_TMPFILE & !libc::O_DIRECTORY)) as u32;
    for (number, flags) in [(nr::OPEN, 1), (nr::OPENAT, 2)] {
        deny(
            Errno::EPERM,
            &[
                call(number),
                Word::argument(flags).has_any(creates),
                sets_user(flags + 1),
            ],
        );
    }

    // These type commands into the user's shell.
    for command in [libc::TIOCSTI, libc::TIOCLINUX] {
        deny(
            Errno::ENOTTY,
            &[call(nr::IOCTL), Word::argument(1).is(command as u32)],
        );
    }

    // A limit on CPU time would kill another process.
    deny(Errno::EPERM, &[call(nr::PRLIMIT64), !Word::argument(0).is(0)]);

    let families: &[i32] = if has_network {
        &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6]
    } else {
        &[libc::AF_UNIX]
    };
    let mut other_socket = vec![call(nr::SOCKET)];
    other_socket.extend(
        families
            .iter()
            .map(|&family| !Word::argument(0).is(family as u32)),
    );
    deny(Errno::EACCES, &other_socket);

    filter.otherwise(Action::Allow)
}

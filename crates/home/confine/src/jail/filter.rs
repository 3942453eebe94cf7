//! The seccomp filter of the sandbox for a job's processes at home. It blocks the ways out that namespaces
//! and Landlock leave open.

use std::mem::offset_of;

use afield_abi::arch::x86_64::AUDIT_ARCH;
use afield_abi::syscalls::nr;
use libc::{BPF_JEQ, BPF_JGE, BPF_JSET, seccomp_data, sock_filter};

/// The lowest system call number of the x32 ABI.
const X32_FIRST: u32 = 1 << 30;

/// System calls that the sandbox rejects because seccomp cannot inspect their arguments. They fail with
/// `ENOSYS`, so that programs fall back to older calls.
const UNAVAILABLE: &[u32] = &[nr::IO_URING_SETUP, nr::OPENAT2];

/// System calls that the sandbox denies. Most give access to the user's keyrings, kernel state or files
/// outside the mount namespace. Changing the root directory is denied because home's daemon identifies
/// sandboxed processes by their root.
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

fn instruction(code: u32, k: u32) -> sock_filter {
    sock_filter {
        code: code as u16,
        jt: 0,
        jf: 0,
        k,
    }
}

fn load(offset: usize) -> sock_filter {
    instruction(libc::BPF_LD | libc::BPF_W | libc::BPF_ABS, offset as u32)
}

/// A comparison of one 32-bit word of `struct seccomp_data` with a constant.
#[derive(Clone, Copy)]
struct Test {
    offset: usize,
    operation: u32,
    value: u32,
    is_negated: bool,
}

fn word(offset: usize, operation: u32, value: u32) -> Test {
    Test {
        offset,
        operation,
        value,
        is_negated: false,
    }
}

fn call(number: u32) -> Test {
    word(offset_of!(seccomp_data, nr), BPF_JEQ, number)
}

/// Builds a seccomp comparison of `value` with the low 32 bits of system call argument `index`. The high bits
/// need no check, because the kernel ignores them in every argument that this filter tests.
fn argument(index: usize, operation: u32, value: u32) -> Test {
    word(offset_of!(seccomp_data, args) + 8 * index, operation, value)
}

fn not(test: Test) -> Test {
    Test {
        is_negated: true,
        ..test
    }
}

/// Builds the seccomp BPF program for a job's sandbox at home. The program allows IP sockets only if
/// `has_network` is set.
pub(super) fn program(has_network: bool) -> Vec<sock_filter> {
    let mut program = Vec::new();
    // Fails a call with `errno` if all tests hold.
    let mut deny = |errno: i32, tests: &[Test]| {
        for (index, test) in tests.iter().enumerate() {
            let to_next_rule = (2 * (tests.len() - index) - 1) as u8;
            let (jt, jf) = if test.is_negated {
                (to_next_rule, 0)
            } else {
                (0, to_next_rule)
            };
            let jump = instruction(libc::BPF_JMP | test.operation, test.value);
            program.extend([load(test.offset), sock_filter { jt, jf, ..jump }]);
        }
        program.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ERRNO | errno as u32));
    };
    deny(
        libc::ENOSYS,
        &[not(word(offset_of!(seccomp_data, arch), BPF_JEQ, AUDIT_ARCH))],
    );
    deny(
        libc::ENOSYS,
        &[word(offset_of!(seccomp_data, nr), BPF_JGE, X32_FIRST)],
    );
    UNAVAILABLE
        .iter()
        .for_each(|&number| deny(libc::ENOSYS, &[call(number)]));
    DENIED
        .iter()
        .for_each(|&number| deny(libc::EPERM, &[call(number)]));
    let sets_user = |index| argument(index, BPF_JSET, libc::S_ISUID);
    for &(number, mode) in MODES {
        deny(libc::EPERM, &[call(number), sets_user(mode)]);
    }
    let creates = (libc::O_CREAT | (libc::O_TMPFILE & !libc::O_DIRECTORY)) as u32;
    for (number, flags) in [(nr::OPEN, 1), (nr::OPENAT, 2)] {
        deny(
            libc::EPERM,
            &[
                call(number),
                argument(flags, BPF_JSET, creates),
                sets_user(flags + 1),
            ],
        );
    }
    // These type commands into the user's shell.
    for command in [libc::TIOCSTI, libc::TIOCLINUX] {
        deny(
            libc::ENOTTY,
            &[call(nr::IOCTL), argument(1, BPF_JEQ, command as u32)],
        );
    }
    // A limit on CPU time would kill another process.
    deny(libc::EPERM, &[call(nr::PRLIMIT64), not(argument(0, BPF_JEQ, 0))]);
    let families: &[i32] = if has_network {
        &[libc::AF_UNIX, libc::AF_INET, libc::AF_INET6]
    } else {
        &[libc::AF_UNIX]
    };
    let mut other_socket = vec![call(nr::SOCKET)];
    other_socket.extend(
        families
            .iter()
            .map(|&family| not(argument(0, BPF_JEQ, family as u32))),
    );
    deny(libc::EACCES, &other_socket);
    program.push(instruction(libc::BPF_RET, libc::SECCOMP_RET_ALLOW));
    program
}

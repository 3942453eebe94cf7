//! System call table rows for process creation, exit, process relationships and resource limits.

use afield_linux::Errno;

use super::Arg::{Fd, In, InOut, Out, Value};
use super::Class::{Both, Event, Home, Never, Node};
use super::Interception::{Notify, Trace};
use super::Len::Fixed;
use super::Restart::{NoHandler, Restart};
use super::Test::{Any, Equal, MaskSet};
use super::{Handler, Row, call, nr, rule};

/// Size of `struct rusage`.
const RUSAGE_BYTES: u32 = 144;
/// Size of `siginfo_t`.
const SIGINFO_BYTES: u32 = 128;
/// Size of `struct rlimit64`.
const RLIMIT_BYTES: u32 = 16;

/// `PTRACE_GETREGS`, which not every architecture has.
pub const GET_REGISTERS: u32 = 12;
/// `PTRACE_GETFPREGS`, likewise.
pub const GET_FLOAT_REGISTERS: u32 = 14;

/// The `waitid` ID type for a pidfd.
const P_PIDFD: u32 = 3;

/// `clone` flags that create namespaces. `CLONE_NEWTIME` overlaps `clone`'s exit signal and is available only
/// in `clone3`.
const CLONE_NEW: u32 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u32;

/// Magic value that marks a `seccomp` call as injected by afield's tracer. It is passed in the call's unused
/// sixth argument.
pub const TRACERS_FILTER: u32 = 0x6166_6c64;

/// Resource limits that are read and set at home, because only home can account for or grant these resources.
/// The file size limit is also enforced on the node.
pub const HOME_LIMITS: &[u32] = &[libc::RLIMIT_NPROC, libc::RLIMIT_NICE, libc::RLIMIT_FSIZE];

pub(super) const ROWS: &[Row] = &[
    call(nr::FORK, Event(Trace)),
    call(nr::VFORK, Event(Trace)),
    call(nr::CLONE, Event(Trace))
        .rules(&[
            rule(
                0,
                MaskSet(CLONE_NEW),
                Never(Errno::EPERM),
                "flags ask for a namespace",
            ),
            rule(
                0,
                MaskSet(libc::CLONE_THREAD as u32),
                Node,
                "flags have CLONE_THREAD",
            ),
        ])
        .handler(Handler::MigrateHome)
        .note("threads are created on the node"),
    call(nr::CLONE3, Event(Trace))
        .note("as `clone`; choosing the child's cgroup or pid is treated like a namespace"),
    call(nr::EXIT, Node),
    call(nr::EXIT_GROUP, Node),
    call(nr::WAIT4, Home)
        .handler(Handler::Wait)
        .interrupted(Restart)
        .nonblocking(2, libc::WNOHANG)
        // Status and usage are written only if a child is reported.
        .shaped([Value, InOut(Fixed(4)), Value, InOut(Fixed(RUSAGE_BYTES))])
        .blocks(),
    call(nr::WAITID, Home)
        .handler(Handler::Wait)
        .interrupted(Restart)
        .nonblocking(3, libc::WNOHANG)
        // In-out, because the kernel leaves the padding of `siginfo_t` untouched.
        .shaped([
            Value,
            Value,
            InOut(Fixed(SIGINFO_BYTES)),
            Value,
            InOut(Fixed(RUSAGE_BYTES)),
        ])
        .rules(&[rule(0, Equal(P_PIDFD), Home, "idtype is P_PIDFD")
            .shaped([
                Value,
                Fd,
                InOut(Fixed(SIGINFO_BYTES)),
                Value,
                InOut(Fixed(RUSAGE_BYTES)),
            ])
            .interrupted(Restart)])
        .blocks()
        .note("a pidfd created on the node (`CLONE_PIDFD`) is translated to its pid there"),
    call(nr::GETPID, Node).note("the same number at home and on the node"),
    call(nr::GETTID, Node),
    call(nr::SET_TID_ADDRESS, Node),
    call(nr::GETPPID, Home).handler(Handler::CachedQuery),
    call(nr::GETPGID, Home)
        .handler(Handler::CachedQuery)
        .shaped([Value]),
    call(nr::GETPGRP, Home).handler(Handler::CachedQuery),
    call(nr::GETSID, Home)
        .handler(Handler::CachedQuery)
        .shaped([Value]),
    call(nr::SETSID, Home),
    call(nr::VHANGUP, Home).note("the terminal is home's"),
    call(nr::SETPGID, Home)
        .handler(Handler::ProcessGroup)
        .shaped([Value, Value]),
    call(nr::PIDFD_OPEN, Home)
        .handler(Handler::ProcessDescriptor)
        .shaped([Value, Value])
        .opens(Some(1), true),
    call(nr::PIDFD_SEND_SIGNAL, Home)
        .shaped([Fd, Value, In(Fixed(SIGINFO_BYTES)), Value])
        .note("by the node's kernel for a pidfd created there (`CLONE_PIDFD`)"),
    call(nr::PIDFD_GETFD, Event(Notify))
        .handler(Handler::ForeignDescriptor)
        .note("EPERM unless the target is a guest of the same session and user"),
    call(nr::KCMP, Never(Errno::ENOSYS)).note("kernel objects are partly home's and partly the node's"),
    call(nr::PTRACE, Never(Errno::EPERM))
        .handler(Handler::Trace)
        .rules(&[rule(
            0,
            Any(&[
                libc::PTRACE_ATTACH,
                libc::PTRACE_DETACH,
                libc::PTRACE_PEEKTEXT,
                libc::PTRACE_PEEKDATA,
                libc::PTRACE_PEEKUSER,
                GET_REGISTERS,
                GET_FLOAT_REGISTERS,
                libc::PTRACE_GETREGSET,
            ]),
            Event(Notify),
            "request attaches to, reads or detaches from a thread",
        )])
        .note("afield already traces every guest, so tracer and tracee continue at home"),
    call(nr::PRCTL, Node).handler(Handler::ProcessControl).rules(&[
        rule(
            0,
            Any(&[libc::PR_SET_NAME as u32, libc::PR_SET_DUMPABLE as u32]),
            Event(Notify),
            "option is PR_SET_NAME or PR_SET_DUMPABLE",
        ),
        rule(
            0,
            Any(&[libc::PR_SET_PDEATHSIG as u32, libc::PR_SET_CHILD_SUBREAPER as u32]),
            Home,
            "option is PR_SET_PDEATHSIG or PR_SET_CHILD_SUBREAPER",
        )
        .shaped([Value, Value, Value, Value, Value]),
        rule(
            0,
            Any(&[libc::PR_GET_PDEATHSIG as u32, libc::PR_GET_CHILD_SUBREAPER as u32]),
            Home,
            "option is PR_GET_PDEATHSIG or PR_GET_CHILD_SUBREAPER",
        )
        .shaped([Value, Out(Fixed(4)), Value, Value, Value]),
        rule(
            0,
            Any(&[
                libc::PR_GET_KEEPCAPS as u32,
                libc::PR_SET_KEEPCAPS as u32,
                libc::PR_CAPBSET_READ as u32,
                libc::PR_CAPBSET_DROP as u32,
                libc::PR_GET_SECUREBITS as u32,
                libc::PR_SET_SECUREBITS as u32,
                libc::PR_CAP_AMBIENT as u32,
                libc::PR_GET_NO_NEW_PRIVS as u32,
            ]),
            Home,
            "option is about capabilities, or PR_GET_NO_NEW_PRIVS",
        )
        .shaped([Value, Value, Value, Value, Value]),
        rule(
            0,
            Equal(libc::PR_SET_SECCOMP as u32),
            Both,
            "option is PR_SET_SECCOMP",
        )
        .shaped([Value, Value]),
        rule(
            0,
            Equal(libc::PR_SET_NO_NEW_PRIVS as u32),
            Both,
            "option is PR_SET_NO_NEW_PRIVS",
        )
        .shaped([Value, Value, Value, Value, Value]),
    ]),
    call(nr::PERSONALITY, Both)
        .rules(&[rule(0, Equal(u32::MAX), Node, "the call is a query")])
        .shaped([Value])
        .note("home's `uname` depends on it"),
    call(nr::GETRLIMIT, Node)
        .handler(Handler::Limit)
        .rules(&[rule(
            0,
            Any(HOME_LIMITS),
            Home,
            "resource is RLIMIT_NPROC, RLIMIT_NICE or RLIMIT_FSIZE",
        )])
        .shaped([Value, Out(Fixed(RLIMIT_BYTES))]),
    call(nr::SETRLIMIT, Node)
        .handler(Handler::Limit)
        .rules(&[rule(
            0,
            Any(HOME_LIMITS),
            Home,
            "resource is RLIMIT_NPROC, RLIMIT_NICE or RLIMIT_FSIZE",
        )])
        .shaped([Value, In(Fixed(RLIMIT_BYTES))]),
    call(nr::PRLIMIT64, Home)
        .handler(Handler::Limit)
        .rules(&[
            rule(
                1,
                Any(HOME_LIMITS),
                Home,
                "resource is RLIMIT_NPROC, RLIMIT_NICE or RLIMIT_FSIZE",
            ),
            rule(0, Equal(0), Node, "pid is 0"),
        ])
        .shaped([Value, Value, In(Fixed(RLIMIT_BYTES)), Out(Fixed(RLIMIT_BYTES))]),
    call(nr::GETRUSAGE, Node)
        .handler(Handler::CachedQuery)
        .rules(&[rule(
            0,
            Equal(libc::RUSAGE_CHILDREN as u32),
            Home,
            "who is RUSAGE_CHILDREN",
        )])
        .shaped([Value, Out(Fixed(RUSAGE_BYTES))])
        .note("after a move, the tracer adds the usage on earlier machines"),
    call(nr::TIMES, Home)
        .handler(Handler::CachedQuery)
        .shaped([Out(Fixed(32))]),
    call(nr::GETPRIORITY, Home)
        .handler(Handler::Priority)
        .shaped([Value, Value]),
    call(nr::SETPRIORITY, Home)
        .handler(Handler::Priority)
        .shaped([Value, Value, Value]),
    call(nr::IOPRIO_GET, Home)
        .handler(Handler::Priority)
        .shaped([Value, Value]),
    call(nr::IOPRIO_SET, Home)
        .handler(Handler::Priority)
        .shaped([Value, Value, Value]),
    call(nr::SECCOMP, Node)
        .handler(Handler::Filter)
        .rules(&[
            rule(5, Equal(TRACERS_FILTER), Node, "the tracer injected the call"),
            rule(
                0,
                Equal(libc::SECCOMP_SET_MODE_FILTER),
                Both,
                "operation is SECCOMP_SET_MODE_FILTER",
            )
            .shaped([Value]),
        ])
        .note("home checks permission; the stricter of the guest's filter and the sandbox's applies"),
    call(nr::RESTART_SYSCALL, Node).interrupted(NoHandler),
];

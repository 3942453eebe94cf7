//! Selects the node-side handler of a system call.

/// The call-specific code that the node runs first when it intercepts a system call. It may complete the
/// call, modify what is forwarded to home, or do nothing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Handler {
    /// The system call needs no special handler. Its `Class` alone decides where it is executed, such as at
    /// home or on the node.
    Class,
    /// The call works only at home, so the process is migrated there.
    MigrateHome,

    /// Handles the `sched_*` calls that take a thread ID, which may belong to a guest or to a process at
    /// home.
    Scheduling,
    /// Handles `capget` and `capset`.
    Capabilities,
    /// Handles `seccomp`.
    Filter,
    /// Handles `getrlimit`, `setrlimit` and `prlimit64`.
    Limit,
    /// Handles `prctl`.
    ProcessControl,
    /// Handles `pidfd_open`.
    ProcessDescriptor,
    /// Handles `pidfd_getfd`.
    ForeignDescriptor,
    /// Handles `setpgid`.
    ProcessGroup,
    /// Handles system calls such as `getppid` and `uname` from a cache on the node. Home's results for these
    /// calls rarely change.
    CachedQuery,
    /// Handles the CPU and I/O priority calls for a thread, process group or user.
    Priority,
    /// Handles `alarm`, `setitimer` and `timer_settime`.
    Timer,
    /// Handles `ptrace`.
    Trace,
    /// Handles the `setuid` and `setgid` families.
    User,
    /// Handles `setfsuid` and `setfsgid`.
    FileUser,
    /// Handles `wait4` and `waitid`.
    Wait,

    /// Handles `umask`.
    Umask,
    /// Handles `kill` and `rt_sigqueueinfo`.
    Signal,
    /// Handles `rt_sigaction`.
    SignalAction,
    /// Handles `tkill`, `tgkill` and `rt_tgsigqueueinfo`.
    ThreadSignal,

    /// Handles the `getxattr`, `setxattr` and `removexattr` families.
    Attribute,
    /// Handles `getxattrat`, `setxattrat` and `removexattrat`.
    AttributeAt,
    /// Handles `fchdir`.
    Directory,
    /// Handles `mknod` and `mknodat`.
    Device,
    /// Handles `readlink` and `readlinkat`.
    Link,
    /// Handles a `linkat` whose source may be a descriptor.
    HardLink,
    /// Handles the `chown` family.
    Owner,
    /// Handles the `stat` family.
    Status,
    /// Handles `syncfs`.
    Synchronisation,
    /// Handles `inotify_add_watch`.
    Watch,
    /// Handles `getcwd`.
    WorkingDirectory,

    /// Handles a `pwritev2` that overrides `O_APPEND`.
    Append,
    /// Handles `copy_file_range`.
    Copy,
    /// Handles a `write` of no bytes, which FUSE does not pass on.
    EmptyWrite,
    /// Handles `ioctl`.
    Ioctl,
    /// Handles `dup`, `dup2` and `dup3`.
    Duplicate,
    /// Handles `fcntl`.
    FileControl,
    /// Handles `mlock`, `mlock2` and `mlockall`.
    LockedMemory,
    /// Handles `futex`.
    Futex,
    /// Handles `mmap`.
    Mapping,
    /// Handles `mq_notify`.
    MessageQueue,
    /// Handles `mq_open` and `mq_unlink`.
    QueueAccess,
    /// Handles `lseek`.
    Offset,
    /// Handles `epoll_ctl`.
    Readiness,
    /// Asks home whether a System V key exists there, and gives a new segment an id that home does not use.
    IpcKey,
    /// Handles `splice` and `sendfile`.
    Splice,
    /// Handles `io_submit`.
    Submit,
    /// Handles `tee` and `vmsplice`.
    Pipe,
    /// Handles `execve` and `fexecve`, whose program may be open only at home.
    Program,

    /// Handles `accept` and `accept4`.
    Accept,
    /// Handles `bind`, `connect` and `listen`.
    Address,
    /// Handles `recvfrom`, `recvmsg` and `recvmmsg`.
    Receive,
    /// Handles `sendto`, `sendmsg` and `sendmmsg`.
    Send,
    /// Handles `getsockopt` and `setsockopt`.
    SocketOption,
    /// Handles `socketpair` for datagram sockets.
    DatagramPair,
}

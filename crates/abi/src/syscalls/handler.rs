//! What handles a call on the node.

/// What of the notify door looks at a call before its class decides: it may answer the call, change what goes home, or leave it alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Handler {
    /// Nothing: the class decides.
    Class,
    /// Home makes the call possible: the process goes there.
    Homecoming,

    /// The `sched_*` calls that name a thread, which may be a guest's or one at home.
    Scheduling,
    /// `capget`, `capset`.
    Capabilities,
    /// `seccomp`.
    Filter,
    /// `getrlimit`, `setrlimit`, `prlimit64`.
    Limit,
    /// `prctl`.
    ProcessControl,
    /// `pidfd_open`.
    ProcessDescriptor,
    /// `setpgid`.
    ProcessGroup,
    /// `getppid`, `uname` and others that ask what home seldom changes.
    Question,
    /// Priorities of a thread, a group or a user.
    Priority,
    /// `alarm` and the like.
    Timer,
    /// `ptrace`.
    Trace,
    /// `setuid` and the like.
    User,
    /// `setfsuid`, `setfsgid`.
    FileUser,
    /// `wait4`, `waitid`.
    Wait,

    /// `kill`, `rt_sigqueueinfo`.
    Signal,
    /// `rt_sigaction`.
    SignalAction,
    /// `tgkill` and the like.
    ThreadSignal,

    /// `getxattr` and the like.
    Attribute,
    /// `getxattrat` and the like.
    AttributeAt,
    /// `fchdir`.
    Directory,
    /// `mknod`, `mknodat`.
    Device,
    /// `readlink`, `readlinkat`.
    Link,
    /// `chown` and the like.
    Owner,
    /// `stat` and the like.
    Status,
    /// `syncfs`.
    Synchronisation,
    /// `inotify_add_watch`.
    Watch,
    /// `getcwd`.
    WorkingDirectory,

    /// `copy_file_range`.
    Copy,
    /// `ioctl`.
    DeviceControl,
    /// `dup` and the like.
    Duplicate,
    /// `fcntl`.
    FileControl,
    /// `mlock` and the like.
    LockedMemory,
    /// `mmap`.
    Mapping,
    /// `mq_notify`.
    MessageQueue,
    /// `mq_open` and `mq_unlink`.
    QueueAccess,
    /// `lseek`.
    Offset,
    /// `epoll_ctl`.
    Readiness,
    /// `shmget`.
    Segment,
    /// `splice`, `sendfile`.
    Splice,
    /// `tee`, `vmsplice`.
    Pipe,

    /// `accept`, `accept4`.
    Accept,
    /// `recvmsg` and the like.
    Receive,
    /// `sendmsg` and the like.
    Send,
    /// `getsockopt`, `setsockopt`.
    SocketOption,
}

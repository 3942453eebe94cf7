//! Lists which state of descriptors and open files survives migration, and which prevents it.

use super::Outcome::{Carried, Impossible, Refused};
use super::{CARRIED, HOME_ONLY, REFUSED};

rows! {
    REGULAR_FILE: CARRIED, "an open regular file, with or without a name", "";
    FLAGS: CARRIED, "file status flags and `FD_CLOEXEC`", "";
    DUPLICATE: CARRIED, "several descriptors of one open file", "";
    SHARED_FILE: CARRIED, "a file offset shared with another process", "";
    PATH: CARRIED, "an `O_PATH` descriptor", "";
    DIRECTORY: CARRIED, "an open directory", "";
    SHARED_DIRECTORY: REFUSED, "an open directory shared with a process that stays behind",
        "it can move when either has closed the descriptor";
    REMOVED_DIRECTORY: REFUSED, "an open directory that has been removed", "";
    REMOVED_LINK: REFUSED, "an `O_PATH` descriptor of a removed symbolic link or socket", "";
    DEVICE_NUMBERS: CARRIED, "seen home's device numbers (`st_dev`)",
        "see [device numbers](../compatibility.md#device-numbers)";
    DIRECTORY_WALK: [Impossible, Carried, Refused], "recorded a node's device number for an open directory",
        "move it to another node, or start it with `afield run --portable`";
    KERNEL_FILE: CARRIED, "an open file of `/proc` or `/sys`",
        "a file that describes the process or its node is reopened at the same offset";
    RECORD_LOCK: CARRIED, "record locks (`fcntl`)", "see [locks](../compatibility.md#descriptors-after-a-move)";
    FILE_LOCK: CARRIED, "a lock on an open file (`flock`, `F_OFD_SETLK`)", "";
    DIRECTORY_LOCK: REFUSED, "a lock on a directory", "";
    LEASE: HOME_ONLY, "a lease (`F_SETLEASE`)", "";
    DIRECTORY_NOTIFICATION: HOME_ONLY, "directory notifications (`F_NOTIFY`)", "`inotify` is carried";
    SIGNAL_OWNER: CARRIED, "signal-driven I/O (`O_ASYNC`, `F_SETOWN`, `F_SETSIG`)", "";
    THREAD_OWNER: REFUSED, "I/O signals directed at a secondary thread (`F_OWNER_TID`)", "";
    FOREIGN_OWNER: [Carried, Refused, Refused],
        "a pipe or socket pair that signals another process or a group", "";
    PIPE: CARRIED, "a pipe or FIFO, with its contents and capacity",
        "`tee` and `vmsplice` on a pipe that is shared bring the process home";
    REOPENED_PIPE: [Carried, Refused, Refused], "a pipe that was reopened through `/dev/fd`", "";
    SOCKET: CARRIED, "a socket",
        "some [queued descriptors](../compatibility.md#descriptors-after-a-move) must be received before a move";
    SOCKET_PAIR: CARRIED, "a socket pair, with its contents and options",
        "a move from a node waits until queued descriptors and credentials have been received";
    TERMINAL: CARRIED, "a terminal or a pseudo-terminal master", "";
    MEMORY_DEVICE: CARRIED, "`/dev/null`, `zero`, `full`, `random` or `urandom` open", "";
    DEVICE: [Refused, Carried, Carried], "a device open that is not a terminal",
        "its `ioctl` requests do not work on a node";
    EVENTFD: CARRIED, "an `eventfd`", "";
    TIMERFD: CARRIED, "a `timerfd`", "one that was created on a node does not advance during the pause";
    SHARED_TIMERFD: CARRIED, "a `timerfd` shared with another process", "";
    SIGNALFD: CARRIED, "a `signalfd`", "";
    SHARED_SIGNALFD: REFUSED, "a `signalfd` shared with a process that stays behind",
        "it can move when either has closed the descriptor";
    MEMFD: CARRIED, "a memfd that is not mapped, with its seals", "from a node, up to 256 MiB";
    INOTIFY: CARRIED, "an `inotify` instance", "";
    PIDFD: CARRIED, "a pidfd", "";
    EPOLL: CARRIED, "an `epoll` instance", "an edge (`EPOLLET`) may be reported once more";
    SHARED_EPOLL: REFUSED, "an `epoll` instance shared with another process",
        "it can move when either has closed the descriptor";
    SHARED_IN_GROUP: CARRIED,
        "a directory or `signalfd` shared by processes that move together",
        "see also the rules for [`epoll` instances and forks](../compatibility.md#descriptors-shared-through-fork)";
    STALE_EPOLL: REFUSED, "an `epoll` registration for a closed descriptor", "";
    SHARED_TABLE: REFUSED, "a descriptor table shared with another process (`CLONE_FILES`)", "";
    THREAD_TABLE: REFUSED, "a thread with its own descriptor table", "";
    IO_URING: HOME_ONLY, "an `io_uring` instance",
        "nodes do not provide `io_uring`: start the program with `afield run`, or with the sysctl \
         `kernel.io_uring_disabled=2` set (`UV_USE_IO_URING=0` is enough for Node.js 20, but not for Node.js 22)";
    KERNEL_OBJECT: HOME_ONLY, "a kernel object that nodes do not provide, such as a userfaultfd or a BPF map", "";
    UNKNOWN: REFUSED, "a descriptor of an unsupported type", "";
}

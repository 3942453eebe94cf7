//! Identifies a guest's file descriptors through `/proc/TID/fdinfo`.

use std::mem::MaybeUninit;
use std::time::Duration;
use std::{fs, io};

use crate::sys::inodes::FuseInode;
use afield_linux::Pid;
pub use afield_linux::proc::has_queued_descriptors;
use afield_linux::proc::{self, Call, Census, CurrentCall, FdInfo, Holders, call_now, empty_if_gone};
use rustix::fs::{AtFlags, CWD, Mode, OFlags, StatxFlags};

/// Name of a hidden directory in the root of the guests' sandbox. Its FUSE files represent descriptors that
/// are open at home. Only the sandbox's init process can look up the directory.
pub const HIDDEN_DIRECTORY: &str = ".afield";

/// The parsed `fdinfo` of a guest's descriptor.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Descriptor {
    /// Inode number. For files on the sandbox's root file system, this is the FUSE inode ID.
    pub inode: u64,
    /// The descriptor's current file offset, from the `pos` line of its `fdinfo`.
    pub offset: i64,
    /// The descriptor's `O_*` flags, from the `flags` line of its `fdinfo`.
    pub flags: u64,
    /// ID of the mount on which the file was opened.
    pub mount: u64,
    /// For a pidfd, the target's pid in the sandbox's pid namespace.
    pub process: Option<Pid>,
}

/// Reads the `fdinfo` of a descriptor. Returns `None` if it is not open.
pub fn try_look_up(tid: Pid, number: u32) -> io::Result<Option<Descriptor>> {
    let describe = |info: FdInfo| {
        Some(Descriptor {
            inode: info
                .number("ino")
                .or_else(|| inode_by_link(tid, number))
                .unwrap_or(0),
            offset: info.number("pos")?,
            flags: info.flags().into(),
            mount: info.number("mnt_id")?,
            // Zero or -1 once the process has ended.
            process: info.inner_id().filter(|&pid| pid != Pid::NONE),
        })
    };
    empty_if_gone(FdInfo::of(tid, number).map(describe))
}

/// Finds the inode number that `fdinfo` lacks before Linux 5.14, without causing a FUSE request.
fn inode_by_link(tid: Pid, number: u32) -> Option<u64> {
    let link = std::ffi::CString::new(format!("/proc/{tid}/fd/{number}")).ok()?;
    if let Some(FuseInode { inode, .. }) = crate::sys::inodes::fuse_inode(&link) {
        return Some(inode);
    }
    let status = rustix::fs::statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok()?;
    Some(status.stx_ino)
}

/// Like [`try_look_up`], but treats an unreadable descriptor as closed.
pub fn look_up(tid: Pid, number: u32) -> Option<Descriptor> {
    try_look_up(tid, number).ok()?
}

/// The kind of a descriptor, according to its link in `/proc/TID/fd`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorKind {
    /// A proxy file that stands in for a descriptor held at home, identified by this handle.
    Handle(u64),
    /// A file with a path. Excludes afield's proxy files, through which guests use a deputy's descriptors.
    File,
    /// An object without a path, such as a pipe or a socket.
    Private,
}

/// Classifies a descriptor by its link in `/proc/TID/fd`. Returns `None` if it is not open.
pub fn descriptor_kind(tid: Pid, number: u32) -> Option<DescriptorKind> {
    const LENGTH_MAX: usize = 64;
    let mut buffer = [MaybeUninit::uninit(); LENGTH_MAX];
    let path = format!("/proc/{tid}/fd/{number}");
    let (name, _) = rustix::fs::readlinkat_raw(CWD, path, &mut buffer).ok()?;
    Some(classify_link(name))
}

/// Classifies a descriptor by the target of its `/proc/TID/fd` link.
///
/// A descriptor held at home appears as a proxy file in a hidden directory. Guests cannot forge such a name:
/// they cannot reach that directory by path, and only the FUSE server creates names in it.
pub fn classify_link(name: &[u8]) -> DescriptorKind {
    let Some(path) = name.strip_prefix(b"/") else {
        return DescriptorKind::Private;
    };
    let handle = path
        .strip_prefix(HIDDEN_DIRECTORY.as_bytes())
        .and_then(|path| path.strip_prefix(b"/"))
        .and_then(|name| str::from_utf8(name).ok()?.parse().ok());
    handle.map_or(DescriptorKind::File, DescriptorKind::Handle)
}

/// Returns whether thread `tid` has a descriptor for the FUSE inode `node`; true if that is unknown.
///
/// Must not be called from a thread that serves FUSE requests. This reads `/proc/TID/fdinfo`, and the entry
/// of an `epoll` instance blocks while the kernel polls the watched files through FUSE.
///
/// `/proc/TID/fd` would not avoid that dependency. During `execve`, its links are unreadable until the
/// process has closed its descriptors, which also needs the FUSE server.
///
/// The search begins with descriptor `hint`, and leaves its find there.
pub fn holds_inode(tid: Pid, node: u64, hint: &mut Option<u32>) -> bool {
    let holds = |number| {
        try_look_up(tid, number).map_or(true, |found| found.is_some_and(|found| found.inode == node))
    };
    if hint.is_some_and(holds) {
        return true;
    }

    // A guest is hidden only while it exits.
    match Census::without_links(tid).find(|open| holds(open.number), |_| false) {
        Holders::None => return false,
        Holders::Some(open) => *hint = Some(open.number),
        Holders::Unknown(_) => {}
    }
    true
}

/// Returns whether descriptor `number` of guest thread `tid` refers to a directory. To avoid a FUSE request,
/// this opens `/proc/TID/fd/N/.` from outside the sandbox. That fails with `EACCES` for a FUSE directory, but
/// with `ENOTDIR` for any non-directory.
pub fn is_directory(tid: Pid, number: u32) -> bool {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let opened = rustix::fs::open(format!("/proc/{tid}/fd/{number}/."), flags, Mode::empty());
    matches!(opened, Ok(_) | Err(rustix::io::Errno::ACCESS))
}

/// Returns whether the process can open another descriptor within `RLIMIT_NOFILE`.
pub fn has_free_descriptor(tid: Pid) -> bool {
    has_free_descriptors(tid, 1)
}

/// Returns whether the process can open `count` more descriptors.
pub fn has_free_descriptors(tid: Pid, count: u64) -> bool {
    let Some(limit) = open_file_limit(tid) else {
        return true;
    };
    let Some(spare) = limit.checked_sub(count) else {
        return false;
    };
    // Fast path: descriptors are allocated lowest first, so the highest number is usually free.
    if (spare..limit).all(|number| fs::symlink_metadata(format!("/proc/{tid}/fd/{number}")).is_err()) {
        return true;
    }
    let open = proc::descriptors(tid).unwrap_or_default();
    (open.partition_point(|&number| u64::from(number) < limit) as u64) <= spare
}

/// Returns the soft `RLIMIT_NOFILE` of a process.
pub fn open_file_limit(tid: Pid) -> Option<u64> {
    proc::soft_limit(tid, rustix::process::Resource::Nofile)
}

/// Number of times to busy-poll for a thread to block, before sleeping `POLL_INTERVAL` between polls.
const SPIN_POLLS: usize = 100;
const POLL_INTERVAL: Duration = Duration::from_micros(200);

/// The CPU time, in clock ticks, after which a thread evidently does not wait for its FUSE request, as with `io_submit`.
/// Elapsed time would prove nothing: a thread with idle priority can wait long for a CPU.
const RUNNING_TICKS_MAX: u64 = 100;

/// Returns the system call through which thread `tid` caused a FUSE request. The call can be read only once
/// the thread has blocked, so this waits. Returns `None` if the thread is blocked outside a system call (in a
/// page fault), or keeps computing.
pub fn current_call(tid: Pid) -> Option<CurrentCall> {
    let ticks = || {
        let stat = proc::Stat::of(format_args!("{tid}/task/{tid}")).ok()?;
        Some(stat.field::<u64>(14)? + stat.field::<u64>(15)?)
    };

    match poll_until_blocked(|| call_now(tid), ticks) {
        Call::Blocked(call) => call,
        Call::Running => {
            tracing::warn!(
                %tid,
                "a thread does not wait for its request, so its system call is unknown"
            );
            None
        }
    }
}

/// Polls a thread until it blocks, so that its current system call can be read. A FUSE request can arrive
/// long before the requesting thread sleeps, if that thread is preempted. Guessing the call from the request
/// alone could mistake `chdir` for `access`, or `read` for `pread`.
fn poll_until_blocked(mut poll: impl FnMut() -> Call, mut ticks: impl FnMut() -> Option<u64>) -> Call {
    let mut first = None;
    let mut may_block = || ticks().is_some_and(|now| now < *first.get_or_insert(now) + RUNNING_TICKS_MAX);

    let mut looks = 0;
    loop {
        looks += 1;
        match poll() {
            Call::Running if looks < SPIN_POLLS => std::thread::yield_now(),
            Call::Running if may_block() => std::thread::sleep(POLL_INTERVAL),
            call => return call,
        }
    }
}

/// Returns the deputy's handle of a [directory whose open file is at home](afield_link::wire::INHERITED_DIRECTORY).
pub fn directory_handle(tid: Pid, number: u32) -> Option<u64> {
    let file = is_directory(tid, number).then(|| look_up(tid, number))??;
    afield_link::wire::has_directory_mark(file.flags as u32).then_some(file.offset as u64)
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, AsRawFd};

    use super::*;

    #[test]
    fn an_unreadable_descriptor_does_not_count_as_closed() {
        // The test executes itself, because the limit would affect other tests.
        if std::env::var_os("WITHOUT_DESCRIPTORS").is_none() {
            let output = std::process::Command::new("/proc/self/exe")
                .arg("an_unreadable_descriptor")
                .env("WITHOUT_DESCRIPTORS", "1")
                .output()
                .unwrap();
            assert!(
                String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"),
                "{output:?}"
            );
            return;
        }

        let pid = Pid::current();
        let inode = look_up(pid, 1).unwrap().inode;
        assert_eq!(try_look_up(pid, 1 << 30).unwrap(), None);

        let none = rustix::process::Rlimit {
            current: Some(0),
            maximum: Some(0),
        };
        rustix::process::setrlimit(rustix::process::Resource::Nofile, none).unwrap();
        assert_eq!(
            try_look_up(pid, 1).unwrap_err().raw_os_error(),
            Some(libc::EMFILE)
        );
        assert!(holds_inode(pid, inode, &mut None) && has_queued_descriptors(pid, 1));
    }

    #[test]
    fn in_flight_descriptors_are_detected() {
        let (to, from) = std::os::unix::net::UnixStream::pair().unwrap();
        let have_come = || has_queued_descriptors(Pid::current(), from.as_raw_fd() as u32);
        assert!(!have_come());
        crate::sys::sockets::send_with(&to, b"d", to.as_fd()).unwrap();
        assert!(have_come());
    }

    #[test]
    fn a_thread_that_falls_asleep_late_is_awaited() {
        let asleep = Call::Blocked(Some(CurrentCall {
            number: afield_linux::arch::nr::CHDIR,
            arguments: [0; 6],
        }));
        let mut runs = std::iter::repeat_n(Call::Running, SPIN_POLLS + 10);
        assert_eq!(
            poll_until_blocked(|| runs.next().unwrap_or(asleep), || Some(7)),
            asleep
        );
    }

    #[test]
    fn a_thread_that_computes_is_not_awaited() {
        let mut ticks = 0..;
        assert_eq!(
            poll_until_blocked(|| Call::Running, || ticks.next()),
            Call::Running
        );
    }
}

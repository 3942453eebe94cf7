//! Wrappers for seccomp user notifications, with which the node intercepts guests' system calls.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::{PoisonError, RwLock, RwLockWriteGuard};
use std::time::Duration;

use afield_abi::filter::SockFilter;

/// `struct seccomp_notif`.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Notification {
    /// The kernel's ID for the pending call.
    pub id: u64,
    /// The ID of the intercepted thread, as seen from outside the guests' pid namespace.
    pub tid: u32,
    /// The `flags` field of `struct seccomp_notif`, which the kernel always sets to zero.
    pub flags: u32,
    /// System call number.
    pub number: i32,
    /// The system call's ABI, as an `AUDIT_ARCH_*` value.
    pub arch: u32,
    /// Instruction pointer at the time of the call.
    pub instruction_pointer: u64,
    /// Argument registers.
    pub arguments: [u64; 6],
}

/// `struct seccomp_notif_resp`.
#[repr(C)]
struct Response {
    id: u64,
    value: i64,
    error: i32,
    flags: u32,
}

/// `AUDIT_ARCH_X86_64`.
pub const ARCH_X86_64: u32 = 0xc000_003e;

/// `SECCOMP_SET_MODE_FILTER`.
pub const SET_MODE_FILTER: u64 = 1;
/// `SECCOMP_FILTER_FLAG_TSYNC`.
pub const FLAG_ALL_THREADS: u64 = 1;
const FLAG_NEW_LISTENER: libc::c_ulong = 1 << 3;
const FLAG_WAIT_KILLABLE_RECV: libc::c_ulong = 1 << 5;
const IOCTL_RECV: libc::c_ulong = 0xc050_2100;
const IOCTL_SEND: libc::c_ulong = 0xc018_2101;
const IOCTL_ID_VALID: libc::c_ulong = 0x4008_2102;
const IOCTL_ADD_DESCRIPTOR: libc::c_ulong = 0x4018_2103;
const IOCTL_SET_FLAGS: libc::c_ulong = 0x4008_2104;
const SYNC_WAKE_UP: libc::c_ulong = 1;
const RESPONSE_CONTINUE: u32 = 1;
const ADD_AT_NUMBER: u32 = 1;
const ADD_AND_ANSWER: u32 = 2;

/// The response to a seccomp notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Answer {
    /// The call returns this value, or this negated errno.
    Result(i64),
    /// The node's kernel executes the call.
    Continue,
}

/// The outcome of waiting for a seccomp notification.
#[derive(Debug, Clone, Copy)]
pub enum Received {
    /// A system call was intercepted.
    Call(Notification),
    /// The wait timed out.
    TimedOut,
    /// No process uses the filter any more.
    End,
}

/// Installs a seccomp filter on the calling thread and returns its listener. Requires `CAP_SYS_ADMIN` in the
/// thread's user namespace, or `no_new_privs`.
pub fn install(filter: &[SockFilter]) -> io::Result<OwnedFd> {
    #[repr(C)]
    struct Program {
        length: u16,
        filter: *const SockFilter,
    }
    let program = Program {
        length: u16::try_from(filter.len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        filter: filter.as_ptr(),
    };
    // SAFETY: the program points to `length` instructions in the kernel's layout, alive during the call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_seccomp,
            SET_MODE_FILTER,
            FLAG_NEW_LISTENER | FLAG_WAIT_KILLABLE_RECV,
            &raw const program,
        )
    };
    let listener = super::check(result)?;
    // SAFETY: the kernel has just made this descriptor for us.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as RawFd) })
}

/// The notification descriptor of a seccomp filter.
#[derive(Debug)]
pub struct Listener {
    descriptor: OwnedFd,
    /// The ID of this seccomp listener in requests to the sandbox's init process.
    number: u32,
    /// A lock that, while held for writing, delays all responses to this listener's seccomp notifications.
    gate: RwLock<()>,
}

impl Listener {
    /// Takes ownership of a seccomp listener's descriptor. `number` identifies the listener in requests to
    /// the sandbox's init process.
    pub fn new(descriptor: OwnedFd, number: u32) -> Self {
        // Switch directly to the guest when responding. Older kernels reject the flag, which is harmless.
        // SAFETY: an ioctl on our descriptor with an integer argument.
        unsafe { libc::ioctl(descriptor.as_raw_fd(), IOCTL_SET_FLAGS, SYNC_WAKE_UP) };
        Self {
            descriptor,
            number,
            gate: RwLock::new(()),
        }
    }

    /// Returns the ID that names this seccomp listener in requests to the sandbox's init process.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Waits for the next notification, no longer than `limit`.
    pub fn receive(&self, limit: Option<Duration>) -> io::Result<Received> {
        loop {
            let mut poll = libc::pollfd {
                fd: self.descriptor.as_raw_fd(),
                events: libc::POLLIN,
                revents: 0,
            };
            let limit = limit.map(|limit| libc::timespec {
                tv_sec: limit.as_secs() as libc::time_t,
                tv_nsec: limit.subsec_nanos().into(),
            });
            let limit = limit.as_ref().map_or(std::ptr::null(), std::ptr::from_ref);
            // SAFETY: one pollfd and an optional timeout, both alive during the call; no signal mask.
            let ready = unsafe { libc::ppoll(&mut poll, 1, limit, std::ptr::null()) };
            match super::check(libc::c_long::from(ready)) {
                Ok(0) => return Ok(Received::TimedOut),
                Ok(_) => {}
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) => return Err(error),
            }
            if poll.revents & libc::POLLIN == 0 {
                return Ok(Received::End);
            }
            let mut notification = Notification::default();
            // SAFETY: the structure has the kernel's layout and is zeroed, as required.
            let result =
                unsafe { libc::ioctl(self.descriptor.as_raw_fd(), IOCTL_RECV, &raw mut notification) };
            match super::check(libc::c_long::from(result)) {
                Ok(_) => return Ok(Received::Call(notification)),
                // The thread died, or was interrupted, between the two calls.
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Delays all responses to this listener's seccomp notifications until the returned guard is dropped.
    pub fn hold(&self) -> RwLockWriteGuard<'_, ()> {
        self.gate.write().unwrap_or_else(PoisonError::into_inner)
    }

    /// Responds to a notification. Returns false if its thread no longer exists.
    pub fn answer(&self, id: u64, answer: Answer) -> io::Result<bool> {
        let _gate = self.gate.read().unwrap_or_else(PoisonError::into_inner);
        let response = match answer {
            Answer::Result(value) if value < 0 => Response {
                id,
                value: 0,
                error: value as i32,
                flags: 0,
            },
            Answer::Result(value) => Response {
                id,
                value,
                error: 0,
                flags: 0,
            },
            Answer::Continue => Response {
                id,
                value: 0,
                error: 0,
                flags: RESPONSE_CONTINUE,
            },
        };
        // SAFETY: the structure is the kernel's and alive during the call.
        let result = unsafe { libc::ioctl(self.descriptor.as_raw_fd(), IOCTL_SEND, &raw const response) };
        match super::check(libc::c_long::from(result)) {
            Ok(_) => Ok(true),
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// Installs a duplicate of `descriptor` in the process blocked on seccomp notification `id`. The
    /// duplicate gets the lowest free descriptor number. If `answer` is true, the blocked system call also
    /// completes and returns that number.
    ///
    /// # Errors
    ///
    /// `EMFILE` if the process's descriptor table is full, `ENOENT` if the process no longer exists.
    pub fn add_descriptor(
        &self,
        id: u64,
        descriptor: BorrowedFd<'_>,
        cloexec: bool,
        answer: bool,
    ) -> io::Result<i32> {
        self.add(
            id,
            descriptor,
            cloexec,
            if answer { ADD_AND_ANSWER } else { 0 },
            0,
        )
    }

    /// Replaces a process's descriptor `number` with a duplicate of `descriptor`. The process is the one
    /// blocked on seccomp notification `id`.
    ///
    /// # Errors
    ///
    /// `ENOENT` if the process no longer exists.
    pub fn replace_descriptor(
        &self,
        id: u64,
        descriptor: BorrowedFd<'_>,
        cloexec: bool,
        number: u32,
    ) -> io::Result<()> {
        self.add(id, descriptor, cloexec, ADD_AT_NUMBER, number).map(drop)
    }

    fn add(
        &self,
        id: u64,
        descriptor: BorrowedFd<'_>,
        cloexec: bool,
        flags: u32,
        number: u32,
    ) -> io::Result<i32> {
        #[repr(C)]
        struct Addition {
            id: u64,
            flags: u32,
            source: u32,
            number: u32,
            number_flags: u32,
        }
        let addition = Addition {
            id,
            flags,
            source: descriptor.as_raw_fd() as u32,
            number,
            number_flags: if cloexec { libc::O_CLOEXEC as u32 } else { 0 },
        };
        // SAFETY: the structure is the kernel's and alive during the call.
        let result = unsafe {
            libc::ioctl(
                self.descriptor.as_raw_fd(),
                IOCTL_ADD_DESCRIPTOR,
                &raw const addition,
            )
        };
        super::check(libc::c_long::from(result)).map(|number| number as i32)
    }

    /// Returns whether seccomp notification `id` is still pending. If so, the blocked thread's ID has not
    /// been reused, so memory read through that ID came from the right process.
    pub fn is_waiting(&self, id: u64) -> bool {
        // SAFETY: a pointer to a live integer.
        unsafe { libc::ioctl(self.descriptor.as_raw_fd(), IOCTL_ID_VALID, &raw const id) == 0 }
    }
}

/// Copies descriptor `number` of the process behind `pidfd`.
pub fn steal_descriptor(pidfd: BorrowedFd<'_>, number: RawFd) -> io::Result<OwnedFd> {
    // SAFETY: integers only.
    let result = unsafe { libc::syscall(libc::SYS_pidfd_getfd, pidfd.as_raw_fd(), number, 0) };
    let fd = super::check(result)?;
    // SAFETY: the kernel has just made this descriptor for us.
    Ok(unsafe { OwnedFd::from_raw_fd(fd as RawFd) })
}

/// Duplicates descriptor `number` of process `leader` into the calling process, using `pidfd_getfd`.
///
/// If the file is on the guests' FUSE file system, the caller must run inside their sandbox. That file system
/// denies access to outside processes.
pub fn descriptor_of(leader: i32, number: RawFd) -> io::Result<OwnedFd> {
    let pid = rustix::process::Pid::from_raw(leader).ok_or(io::ErrorKind::InvalidInput)?;
    let pidfd = rustix::process::pidfd_open(pid, rustix::process::PidfdFlags::empty())?;
    steal_descriptor(std::os::fd::AsFd::as_fd(&pidfd), number)
}

/// Issues `F_OFD_GETLK` for the byte at `start` on descriptor `number` of process `leader`.
///
/// The caller must be inside the guests' sandbox. This function briefly duplicates the descriptor, and
/// processes outside the sandbox must not hold its FUSE files open.
pub fn test_lock(leader: i32, number: RawFd, start: i64) -> io::Result<()> {
    let file = descriptor_of(leader, number)?;
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: the command takes a `struct flock`.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_GETLK, &raw mut lock) };
    super::check(result.into()).map(drop)
}

/// Sets `O_DIRECT` on descriptor `number` of process `leader`.
///
/// Call this from inside the sandbox, never from the FUSE server's process. This function briefly duplicates
/// the descriptor, and closing a FUSE file waits for the server. A server that exited while holding the
/// duplicate would wait for itself forever.
pub fn set_direct(leader: i32, number: RawFd) -> io::Result<()> {
    let file = descriptor_of(leader, number)?;
    let flags = rustix::fs::fcntl_getfl(&file)?;
    rustix::fs::fcntl_setfl(&file, flags | rustix::fs::OFlags::DIRECT)?;
    Ok(())
}

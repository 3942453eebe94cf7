//! seccomp(2) and seccomp_unotify(2).

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd};
use std::sync::LazyLock;
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec};

use crate::Pid;
use crate::seccomp::Filter;

/// `struct seccomp_notif`.
#[derive(Debug, Clone, Copy, Default)]
#[repr(C)]
pub struct Notification {
    /// The kernel's ID for the pending call.
    pub id: u64,
    /// The ID of the intercepted thread, in the listener's pid namespace.
    pub tid: Pid,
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

const KILLABLE_LISTENER: u64 =
    libc::SECCOMP_FILTER_FLAG_NEW_LISTENER | libc::SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV;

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
    /// The kernel executes the call.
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

/// Returns whether only a fatal signal interrupts a call whose notification has been received (Linux 5.19). Tests
/// mask the feature with `AFIELD_TEST_NO_KILLABLE_WAIT`.
pub fn has_killable_wait() -> bool {
    static FOUND: LazyLock<bool> = LazyLock::new(|| {
        std::env::var_os("AFIELD_TEST_NO_KILLABLE_WAIT").is_none() && knows_flags(KILLABLE_LISTENER)
    });
    *FOUND
}

/// Returns false if the kernel rejects these flags of `SECCOMP_SET_MODE_FILTER` as unknown.
pub fn knows_flags(flags: u64) -> bool {
    // SAFETY: the kernel checks the flags, and then fails to read the null program.
    let probe = super::check(unsafe {
        libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, 0usize)
    });
    !probe.is_err_and(|error| matches!(error.raw_os_error(), Some(libc::EINVAL | libc::ENOSYS)))
}

/// Returns the flags that install a filter with a listener.
pub fn listener_flags() -> u64 {
    match has_killable_wait() {
        true => KILLABLE_LISTENER,
        false => libc::SECCOMP_FILTER_FLAG_NEW_LISTENER,
    }
}

/// Installs a filter on the calling thread. Requires `CAP_SYS_ADMIN` in the thread's user namespace, or
/// `no_new_privs`.
pub fn install(filter: &Filter) -> io::Result<()> {
    set_filter(filter, 0).map(drop)
}

/// Installs a filter like [`install`], and returns the descriptor for a [`Listener`].
pub fn listen(filter: &Filter) -> io::Result<OwnedFd> {
    let listener = match set_filter(filter, listener_flags()) {
        Err(_) if !knows_flags(listener_flags()) => {
            return Err(io::Error::other(
                "the kernel lacks seccomp user notification: use Linux 5.14 or later",
            ));
        }
        listener => listener?,
    };
    // SAFETY: the kernel just created this descriptor, so it has no other owner.
    Ok(unsafe { OwnedFd::from_raw_fd(listener as RawFd) })
}

fn set_filter(filter: &Filter, flags: u64) -> io::Result<i64> {
    let program = libc::sock_fprog {
        len: u16::try_from(filter.instructions().len()).map_err(|_| io::ErrorKind::InvalidInput)?,
        filter: filter.instructions().as_ptr().cast_mut(),
    };
    let mode = libc::SECCOMP_SET_MODE_FILTER;
    // Before Linux 5.16, a filter would otherwise turn on mitigations that can halve a program's speed. They protect the
    // filtered process, not the machine.
    let flags = flags | libc::SECCOMP_FILTER_FLAG_SPEC_ALLOW;
    // SAFETY: the program points to `len` instructions, which the kernel only reads.
    super::check(unsafe { libc::syscall(libc::SYS_seccomp, mode, flags, &raw const program) })
}

/// The notification descriptor of a seccomp filter, owned or borrowed.
#[derive(Debug)]
pub struct Listener<F = OwnedFd>(pub F);

impl<F: AsFd> Listener<F> {
    fn control<T>(&self, request: libc::c_ulong, argument: &mut T) -> io::Result<i64> {
        // SAFETY: the callers below pass the structure that the kernel defines for each request.
        super::check(unsafe { libc::ioctl(self.0.as_fd().as_raw_fd(), request, &raw mut *argument) }.into())
    }

    /// Makes the kernel switch directly between an intercepted thread and the listening one, on the same CPU.
    /// Does nothing before Linux 6.6.
    pub fn wake_synchronously(&self) {
        // SAFETY: the request takes an integer.
        unsafe { libc::ioctl(self.0.as_fd().as_raw_fd(), IOCTL_SET_FLAGS, SYNC_WAKE_UP) };
    }

    /// Receives a notification. Fails with `ENOENT` if its thread has died or been interrupted since the listener
    /// became readable.
    pub fn read(&self) -> io::Result<Notification> {
        // The kernel requires a zeroed structure.
        let mut notification = Notification::default();
        self.control(IOCTL_RECV, &mut notification)?;
        Ok(notification)
    }

    /// Waits for the next notification, no longer than `limit`.
    pub fn receive(&self, limit: Option<Duration>) -> io::Result<Received> {
        let limit = limit
            .map(Timespec::try_from)
            .transpose()
            .map_err(io::Error::other)?;

        loop {
            let mut polls = [PollFd::new(&self.0, PollFlags::IN)];
            let received = match rustix::event::poll(&mut polls, limit.as_ref()) {
                Ok(0) => Ok(Received::TimedOut),
                Ok(_) if polls[0].revents().contains(PollFlags::IN) => self.read().map(Received::Call),
                Ok(_) => Ok(Received::End),
                Err(errno) => Err(errno.into()),
            };

            match received {
                Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => {}
                received => return received,
            }
        }
    }

    /// Responds to a notification. Returns false if its thread no longer exists.
    pub fn answer(&self, id: u64, answer: Answer) -> io::Result<bool> {
        let (val, error, flags) = match answer {
            Answer::Result(error @ ..0) => (0, error as i32, 0),
            Answer::Result(value) => (value, 0, 0),
            Answer::Continue => (0, 0, RESPONSE_CONTINUE),
        };
        let mut response = libc::seccomp_notif_resp {
            id,
            val,
            error,
            flags,
        };

        match self.control(IOCTL_SEND, &mut response) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(false),
            sent => sent.map(|_| true),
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
        let mut addition = libc::seccomp_notif_addfd {
            id,
            flags,
            srcfd: descriptor.as_raw_fd() as u32,
            newfd: number,
            newfd_flags: if cloexec { libc::O_CLOEXEC as u32 } else { 0 },
        };
        Ok(self.control(IOCTL_ADD_DESCRIPTOR, &mut addition)? as i32)
    }

    /// Returns whether seccomp notification `id` is still pending. If so, the blocked thread's ID has not
    /// been reused, so memory read through that ID came from the right process.
    pub fn is_waiting(&self, mut id: u64) -> bool {
        self.control(IOCTL_ID_VALID, &mut id).is_ok()
    }
}

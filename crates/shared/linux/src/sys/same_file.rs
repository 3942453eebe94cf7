//! Tells whether two of the caller's descriptors share an open file description, even where `kcmp` is denied.
//!
//! No method changes an offset or a flag, which other processes could notice.

use std::os::fd::{AsRawFd, BorrowedFd};

use rustix::event::epoll::{self, CreateFlags, EventData, EventFlags};
use rustix::fs::{fcntl_getfl, fstat};
use rustix::io::{DupFlags, Errno, dup3, fcntl_dupfd_cloexec};

use super::kcmp;
use crate::{Pid, ThreadFd};

/// No method has given an answer.
#[derive(Debug, thiserror::Error)]
#[error(
    "cannot tell whether it shares its offset with another descriptor, because kcmp is not allowed: in a container, use `--cap-add SYS_PTRACE` or Linux 6.10"
)]
pub struct Unknown;

/// Returns whether two descriptors share an open file description.
pub fn compare(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> Result<bool, Unknown> {
    let methods = [by_kcmp, by_query, by_status, by_epoll];
    methods
        .into_iter()
        .find_map(|method| method(one, other))
        .ok_or(Unknown)
}

fn by_kcmp(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> Option<bool> {
    // The main thread may have another descriptor table.
    let tid = Pid::from_raw(rustix::thread::gettid().as_raw_pid());
    kcmp::shares_open_file(
        ThreadFd::new(tid, one.as_raw_fd() as u32),
        ThreadFd::new(tid, other.as_raw_fd() as u32),
    )
}

/// Needs Linux 6.10.
fn by_query(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> Option<bool> {
    const F_DUPFD_QUERY: i32 = 1027;

    // SAFETY: integers only.
    let result = unsafe { libc::fcntl(one.as_raw_fd(), F_DUPFD_QUERY, other.as_raw_fd()) };
    (result >= 0).then_some(result == 1)
}

/// Compares only what never changes, since another process may be using the file.
fn by_status(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> Option<bool> {
    let identity = |file| {
        let access = fcntl_getfl(file).ok()?.bits() as i32 & (libc::O_ACCMODE | libc::O_PATH);
        fstat(file)
            .ok()
            .map(|status| (status.st_dev, status.st_ino, access))
    };
    (identity(one)? != identity(other)?).then_some(false)
}

/// An epoll instance identifies an entry by its number and its description. It takes no regular files.
fn by_epoll(one: BorrowedFd<'_>, other: BorrowedFd<'_>) -> Option<bool> {
    // Closing a copy would release the caller's record locks.
    if fstat(one).ok()?.st_mode & libc::S_IFMT == libc::S_IFREG {
        return None;
    }

    let instance = epoll::create(CreateFlags::CLOEXEC).ok()?;
    let mut copy = fcntl_dupfd_cloexec(one, 0).ok()?;
    epoll::add(&instance, &copy, EventData::new_u64(0), EventFlags::empty()).ok()?;

    dup3(other, &mut copy, DupFlags::CLOEXEC).ok()?;
    match epoll::delete(&instance, &copy) {
        Ok(()) => Some(true),
        Err(errno) => (errno == Errno::NOENT).then_some(false),
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::os::fd::{AsFd, OwnedFd};

    use super::*;

    #[test]
    fn no_method_guesses() {
        let (pipe, _writer) = std::io::pipe().unwrap();
        let regular = File::open("/proc/self/exe").unwrap();

        for (file, can_poll) in [(OwnedFd::from(pipe), true), (regular.into(), false)] {
            let reopened = File::open(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
            for (other, is_same) in [(file.try_clone().unwrap(), true), (reopened.into(), false)] {
                for method in [by_kcmp, by_query, by_status] {
                    assert_ne!(method(file.as_fd(), other.as_fd()), Some(!is_same));
                }
                assert_eq!(by_epoll(file.as_fd(), other.as_fd()), can_poll.then_some(is_same));
            }
        }
    }
}

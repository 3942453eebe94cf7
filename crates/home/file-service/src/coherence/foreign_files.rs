//! Estimates whether a process is writing to another user's file through `mmap`.
//!
//! Home normally tests for writers with a lease, but only a file's owner may take one. For other files, home
//! checks the age of the mtime. The kernel periodically writes back dirty pages and the next store then
//! updates the mtime, so an old mtime suggests that there is no writer.
//!
//! Installed files are assumed to have no writers, whatever their age. These are programs and libraries
//! anywhere, and everything under `/usr` and `/etc`, which the Filesystem Hierarchy Standard defines as
//! static. An installer may write such a file through a mapping, but the file is not used until it is
//! complete.
//!
//! Without that assumption, a node would refetch newly installed libraries and modules after every message
//! from home. Over a high-latency link, the program would make no progress.

use std::os::fd::{AsFd, BorrowedFd};
use std::sync::LazyLock;
use std::time::{Duration, SystemTime};

use afield_linux::file_systems::{FileSystemType, Property};
use rustix::fs::{CWD, Mode, OFlags};

use super::Writers;
use crate::files::{proc_path, quiet};

/// Minimum mtime age at which home assumes that another user's file has no `mmap` writers. The actual
/// threshold is derived from the kernel's writeback settings, but is never lower than this.
const AGE_MIN: Duration = Duration::from_mins(1);

/// The mtime age at which home assumes that a file has no `mmap` writers, if there is no known writeback
/// interval (as on tmpfs). The value is large because, without writeback, repeated writes to a mapped page do
/// not update the mtime.
///
/// Home needs this estimate only for other users' files, on which it cannot take a lease to detect writers.
const AGE_WITHOUT_WRITEBACK: Duration = Duration::from_hours(1);

/// The mtime age at which home assumes that another user's file has no `mmap` writers. A process that kept
/// writing through a mapping would have updated the mtime by then.
static AGE: LazyLock<Duration> = LazyLock::new(|| {
    let setting = |name| {
        let text = std::fs::read_to_string(format!("/proc/sys/vm/{name}")).ok()?;
        Some(Duration::from_millis(
            text.trim().parse::<u64>().ok()?.saturating_mul(10),
        ))
    };
    age(
        setting("dirty_expire_centisecs"),
        setting("dirty_writeback_centisecs"),
    )
});

/// Computes how old a file's mtime must be to rule out ongoing writes through `mmap`. Such a write updates
/// the mtime again only after the page has been written back. `expire` and `writeback` are the kernel's
/// `dirty_expire_centisecs` and `dirty_writeback_centisecs`.
fn age(expire: Option<Duration>, writeback: Option<Duration>) -> Duration {
    match (expire, writeback) {
        (Some(expire), Some(writeback)) if !writeback.is_zero() => {
            expire.saturating_add(writeback.saturating_mul(2)).max(AGE_MIN)
        }
        _ => AGE_WITHOUT_WRITEBACK,
    }
}

/// Estimates whether another user's file has mmap writers. `file` may be any kind of descriptor.
pub(super) fn writers(file: BorrowedFd<'_>) -> Writers {
    match is_quiescent(file) {
        true => Writers::None,
        false => Writers::Unknown,
    }
}

fn is_quiescent(file: BorrowedFd<'_>) -> bool {
    let (Ok(stat), Ok(kind)) = (rustix::fs::fstat(file), FileSystemType::of(file)) else {
        return false;
    };
    let Ok(seconds) = u64::try_from(stat.st_mtime) else {
        return true;
    };
    let changed = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
    let least = match kind.has(Property::NoWriteback) {
        true => AGE_WITHOUT_WRITEBACK,
        false => *AGE,
    };
    SystemTime::now()
        .duration_since(changed)
        .is_ok_and(|age| age > least)
        || is_static(file)
        || is_program(file)
}

/// Returns true if the file is under `/usr` or `/etc`.
fn is_static(file: BorrowedFd<'_>) -> bool {
    rustix::fs::readlink(&*proc_path(file), Vec::new()).is_ok_and(|path| {
        [b"/usr/", b"/etc/"]
            .iter()
            .any(|folder| path.to_bytes().starts_with(*folder))
    })
}

/// Whether a file starts with the ELF magic number, as programs and shared libraries do.
fn is_program(file: BorrowedFd<'_>) -> bool {
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let mut start = [0; 4];
    let count = quiet::reopen(file)
        .map_or_else(
            || rustix::fs::openat(CWD, &*proc_path(file), flags, Mode::empty()),
            Ok,
        )
        .and_then(|open| rustix::io::pread(open.as_fd(), &mut start, 0));
    count.is_ok() && start == *b"\x7fELF"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn installed_files_are_recognized_by_path_or_magic() {
        let [is_static, is_program] =
            [is_static, is_program].map(|is| move |path| is(std::fs::File::open(path).unwrap().as_fd()));
        assert!(is_program("/proc/self/exe"));
        assert!(is_static("/etc/passwd") && !is_program("/etc/passwd"));
        assert!(!is_program("/proc/self/status") && !is_static("/proc/self/status"));
    }

    #[test]
    fn polling_stops_once_stores_would_be_visible() {
        let seconds = |seconds| Some(Duration::from_secs(seconds));
        assert_eq!(age(seconds(30), seconds(5)), AGE_MIN);
        // Typical laptop settings.
        assert_eq!(age(seconds(600), seconds(60)), Duration::from_mins(12));
        assert_eq!(age(seconds(30), seconds(0)), AGE_WITHOUT_WRITEBACK);
        assert_eq!(age(None, seconds(5)), AGE_WITHOUT_WRITEBACK);
        let forever = Some(Duration::MAX);
        assert_eq!(age(forever, forever), Duration::MAX);
    }
}

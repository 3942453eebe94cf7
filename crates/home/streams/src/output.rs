//! Write-behind for the pipes, terminals and regular files that a guest inherited. The agent writes to them
//! on the guest's behalf.

use std::io::IoSlice;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_file_service::chain::Extent;
use afield_file_service::files::{WriteTimer, allows_write_behind};
use afield_home_sys::object;
use afield_home_sys::process::read_limit;
use afield_home_sys::terminal::Device;
use afield_linux::{Errno, Pid, proc};
use afield_rerun::files::ChangeRecorder;
use afield_rerun::streams::Tap;
use rustix::fs::{CWD, FileType, Mode, OFlags, SealFlags, fcntl_get_seals};
use rustix::io::ReadWriteFlags;
use rustix::pipe::{fcntl_getpipe_size, fcntl_setpipe_size};
use rustix::termios::{LocalModes, tcgetattr};

use crate::readers::name_of;

/// Capacity to which home enlarges a pipe that guests use heavily. This is Linux's default maximum for
/// unprivileged users.
pub(crate) const PIPE_BYTES: usize = 1 << 20;

/// Bytes that a guest may write to a terminal without waiting for home. The terminal's queue holds only a few
/// KiB, and the agent buffers the rest.
const TERMINAL_BYTES: usize = 32 << 10;

/// Maximum bytes that a guest may write to a regular file without waiting for home. Free disk space is
/// checked before more is allowed.
const FILE_BYTES: usize = 4 << 20;

/// The reduced write-behind limit for a regular file after a slow write, in bytes. A write that blocks on the
/// disk stalls all guests of the node.
const SLOW_FILE_BYTES: usize = 256 << 10;

/// How long write-behind to a file is suspended after a write blocks on the disk. Meanwhile the deputies make
/// the writes instead of the agent, so that a slow write blocks only one guest.
const SLOW_DISK_PAUSE: Duration = Duration::from_secs(2);

/// The kinds of inherited file that get write-behind.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OutputKind {
    Pipe,
    Terminal,
    File,
}

/// State for non-blocking writes to an inherited pipe, terminal or file.
#[derive(Debug)]
pub struct Output {
    pub(crate) sort: OutputKind,
    flags: ReadWriteFlags,
    /// Size of the next write credit for a regular file, in bytes. Credit lets guests write without waiting
    /// for home. The size doubles with each grant, up to `FILE_BYTES`.
    file_bytes: usize,
    /// The time at which a write to this file last blocked on the disk.
    slow_since: Option<Instant>,
    /// Whether a write to a regular file has failed, which ends write-behind.
    pub(crate) has_failed: bool,
    /// Whether the guests have opened another inode, so that the status of this one is of no use.
    pub(crate) is_substitute: bool,
    /// The bytes that have arrived for it and are not written. Shared with the table, for receipts.
    pub(crate) unwritten: Arc<AtomicUsize>,
    /// Records the data that guests write to this file, so that the output is not repeated if the program is
    /// restarted after losing its node.
    pub(crate) tap: Tap,
    /// Set for a regular file of a job with periodic checkpoints.
    pub(crate) recorder: Option<Arc<ChangeRecorder>>,
}

impl Output {
    /// Prepares `file` for write-behind and returns the descriptor to write to. Returns `None` if the file is
    /// unsuitable.
    pub fn new(file: OwnedFd) -> Option<(Self, OwnedFd)> {
        let flags = rustix::fs::fcntl_getfl(&file).ok()?;
        if flags.contains(OFlags::PATH) || flags & OFlags::RWMODE == OFlags::RDONLY {
            return None;
        }

        let status = rustix::fs::fstat(&file).ok()?;
        let sort = match FileType::from_raw_mode(status.st_mode) {
            // Reopening would end packet mode.
            FileType::Fifo if flags.contains(OFlags::DIRECT) => return None,
            FileType::Fifo => OutputKind::Pipe,
            // A seal can make any write to a memfd fail. Other files of tmpfs report only `F_SEAL_SEAL`.
            FileType::RegularFile if fcntl_get_seals(&file).is_ok_and(|seals| seals != SealFlags::SEAL) => {
                return None;
            }
            FileType::RegularFile => OutputKind::File,
            FileType::CharacterDevice if matches!(Device::of(file.as_fd()), Some(Device::Fixed(_))) => {
                OutputKind::Terminal
            }
            _ => return None,
        };
        let (file, flags) = match sort {
            // Do not reopen a regular file, because its offset is shared.
            OutputKind::File => (file, ReadWriteFlags::empty()),
            OutputKind::Pipe => without_waiting(file, OFlags::WRONLY)?,
            OutputKind::Terminal => (reopened(&file, OFlags::WRONLY)?, ReadWriteFlags::empty()),
        };

        let output = Self {
            sort,
            flags,
            file_bytes: FILE_BYTES,
            slow_since: None,
            has_failed: false,
            is_substitute: false,
            unwritten: Arc::default(),
            tap: Tap::default(),
            recorder: None,
        };
        Some((output, file))
    }

    /// Returns true for a pipe or terminal, which can be polled for writability. Returns false for a regular
    /// file.
    pub fn is_pollable(&self) -> bool {
        self.sort != OutputKind::File
    }

    /// Returns the raw `fstat` result of a pipe or terminal for the node to cache, since programs query it
    /// before printing. Returns an empty vector for a regular file, whose size changes.
    pub fn status(&self, file: BorrowedFd<'_>) -> Vec<u8> {
        match self.sort {
            _ if self.is_substitute => Vec::new(),
            OutputKind::File => Vec::new(),
            OutputKind::Pipe | OutputKind::Terminal => {
                object::status(file).map_or_else(|_| Vec::new(), Vec::from)
            }
        }
    }

    /// Returns true if a recent write to this file blocked on the disk. Write-behind is suspended for
    /// `SLOW_DISK_PAUSE` after such a write.
    pub fn is_slow(&self) -> bool {
        self.slow_since
            .is_some_and(|since| since.elapsed() < SLOW_DISK_PAUSE)
    }

    /// Returns how many bytes guests may write to `file` without waiting for home. `None` means that every
    /// write must wait. `written` is the number of bytes written so far. `is_limited` returns whether any
    /// guest with the file open has a file size limit.
    pub fn credit(
        &mut self,
        file: BorrowedFd<'_>,
        written: u64,
        is_limited: impl Fn() -> bool,
    ) -> Option<u64> {
        if self.is_slow() || self.has_failed {
            return None;
        }

        let credit = match self.sort {
            OutputKind::Pipe => pipe_credit(file, written).ok()?,
            // With `TOSTOP`, a background writer must be stopped.
            OutputKind::Terminal if tcgetattr(file).ok()?.local_modes.contains(LocalModes::TOSTOP) => {
                return None;
            }
            OutputKind::Terminal => TERMINAL_BYTES,
            OutputKind::File if allows_write_behind(file) && !is_limited() => {
                let credit = self.file_bytes;
                self.file_bytes = FILE_BYTES.min(2 * credit);
                credit
            }
            OutputKind::File => return None,
        };
        Some(credit as u64)
    }

    /// Writes as much of `data` as fits.
    ///
    /// # Errors
    /// Returns the errno; `EAGAIN` if nothing fits.
    pub fn write(&mut self, file: BorrowedFd<'_>, data: &[u8]) -> Result<usize, Errno> {
        let began = (self.sort == OutputKind::File).then(WriteTimer::now);
        let change = self
            .recorder
            .as_ref()
            .map(|recorder| extent(file, data).map(|extent| recorder.changing(file, extent)));
        let _change = change.transpose()?;

        let mut written = 0;
        while written < data.len() {
            let write = |part: &[u8]| rustix::io::pwritev2(file, &[IoSlice::new(part)], u64::MAX, self.flags);
            match self.tap.write(&data[written..], write) {
                Ok(0) if written == 0 => return Err(Errno::EAGAIN),
                Ok(0) => break,
                Ok(count) => written += count,
                Err(rustix::io::Errno::INTR) => {}
                Err(_) if written > 0 && self.sort != OutputKind::File => break,
                Err(errno) => {
                    self.has_failed = self.sort == OutputKind::File;
                    return Err(Errno::from(errno));
                }
            }
        }

        if began.is_some_and(|began| began.was_slow()) {
            (self.slow_since, self.file_bytes) = (Some(Instant::now()), SLOW_FILE_BYTES);
        }
        self.unwritten.fetch_sub(written, Ordering::AcqRel);
        Ok(written)
    }
}

/// Returns where `write` would put `data` in a regular file.
fn extent(file: BorrowedFd<'_>, data: &[u8]) -> rustix::io::Result<Extent> {
    Ok(match rustix::fs::fcntl_getfl(file)?.contains(OFlags::APPEND) {
        true => Extent::End(data.len() as u64),
        false => Extent::At(rustix::fs::tell(file)?, data.len() as u64),
    })
}

/// Reopens a file as non-blocking, leaving `O_NONBLOCK` on the job's open file description untouched.
fn reopened(file: &OwnedFd, access: OFlags) -> Option<OwnedFd> {
    let path = format!("/proc/thread-self/fd/{}", file.as_raw_fd());
    let flags = access | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    rustix::fs::openat(CWD, path, flags, Mode::empty()).ok()
}

/// Returns a descriptor and flags for non-blocking I/O on a pipe.
///
/// Tries to reopen the pipe with `O_NONBLOCK`. If that fails, as it does for another user's pipe, returns the
/// original descriptor with `RWF_NOWAIT`. Returns `None` if the kernel does not support that fallback,
/// as for a FIFO.
pub(crate) fn without_waiting(pipe: OwnedFd, access: OFlags) -> Option<(OwnedFd, ReadWriteFlags)> {
    match reopened(&pipe, access) {
        Some(own) => Some((own, ReadWriteFlags::empty())),
        None => {
            (name_of(pipe.as_fd()).is_some() && supports_nowait()).then_some((pipe, ReadWriteFlags::NOWAIT))
        }
    }
}

/// Returns whether the kernel supports `RWF_NOWAIT` on pipes (Linux 6.4).
fn supports_nowait() -> bool {
    std::io::pipe().is_ok_and(|(_reader, writer)| {
        rustix::io::pwritev2(
            writer,
            &[std::io::IoSlice::new(&[0])],
            u64::MAX,
            ReadWriteFlags::NOWAIT,
        )
        .is_ok()
    })
}

/// Returns how many bytes can be written to a pipe without blocking, whatever the sizes of the writes. This
/// is less than the free space, since small writes may leave pages half empty.
fn pipe_credit(pipe: BorrowedFd<'_>, written: u64) -> rustix::io::Result<usize> {
    let mut size = fcntl_getpipe_size(pipe)?;
    if size < PIPE_BYTES && written > size as u64 {
        // At the per-user limit on pipe memory, the size stays unchanged.
        size = fcntl_setpipe_size(pipe, PIPE_BYTES).unwrap_or(size);
    }
    let used = rustix::io::ioctl_fionread(pipe)?;
    let free = size.saturating_sub(usize::try_from(used).unwrap_or(size).saturating_mul(2));
    Ok((free / 2).saturating_sub(afield_linux::arch::page_bytes() as usize))
}

/// Returns whether a process has a file size limit (`RLIMIT_FSIZE`).
pub fn is_limited(pid: Pid) -> bool {
    // This runs every second for each job with an output file. `/proc` is far slower, but shows any user's processes.
    let limit = read_limit(pid, libc::RLIMIT_FSIZE).ok().map(|(soft, _)| soft);
    limit.or_else(|| proc::soft_limit(pid, rustix::process::Resource::Fsize)) != Some(u64::MAX)
}

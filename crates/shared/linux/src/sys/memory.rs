//! Reads and writes another process's memory.

use std::io;

use crate::{Errno, Pid};

/// Maximum number of iovecs per call (`UIO_MAXIOV`).
pub const PIECES_MAX: usize = 1024;

/// An address range in another process.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Span {
    /// Start address.
    pub start: u64,
    /// End address (exclusive).
    pub end: u64,
}

impl Span {
    /// Returns the length in bytes.
    pub fn length(&self) -> u64 {
        self.end.saturating_sub(self.start)
    }

    /// Returns whether the two ranges overlap.
    pub fn overlaps(&self, other: &Self) -> bool {
        self.start < other.end && other.start < self.end
    }
}

fn remote(spans: &[Span]) -> Vec<libc::iovec> {
    let piece = |span: &Span| libc::iovec {
        iov_base: span.start as *mut libc::c_void,
        iov_len: span.length() as usize,
    };
    spans.iter().take(PIECES_MAX).map(piece).collect()
}

/// Reads `spans` consecutively into `target`, which must be large enough. Returns the number of bytes before
/// the first unreadable one.
///
/// # Errors
/// `EFAULT` if the first byte is unreadable.
pub fn read_spans(tid: Pid, spans: &[Span], target: &mut [u8]) -> io::Result<usize> {
    let remote = remote(spans);
    let local = libc::iovec {
        iov_base: target.as_mut_ptr().cast(),
        iov_len: target.len(),
    };
    // SAFETY: `local` describes memory that we may write; the kernel checks the remote side.
    let count = unsafe {
        libc::process_vm_readv(
            tid.as_raw(),
            &local,
            1,
            remote.as_ptr(),
            remote.len() as libc::c_ulong,
            0,
        )
    };
    super::check(count as libc::c_long).map(|count| count as usize)
}

/// Writes `source` to `spans` consecutively. Returns the number of bytes before the first unwritable one.
///
/// # Errors
/// `EFAULT` if the first byte is unwritable.
pub fn write_spans(tid: Pid, spans: &[Span], source: &[u8]) -> io::Result<usize> {
    let remote = remote(spans);
    let local = libc::iovec {
        iov_base: source.as_ptr().cast_mut().cast(),
        iov_len: source.len(),
    };
    // SAFETY: `local` is only read by this call; the kernel checks the remote side.
    let count = unsafe {
        libc::process_vm_writev(
            tid.as_raw(),
            &local,
            1,
            remote.as_ptr(),
            remote.len() as libc::c_ulong,
            0,
        )
    };
    super::check(count as libc::c_long).map(|count| count as usize)
}

/// Reads into `target` from `address`, and returns the number of bytes before the first unreadable one.
pub fn read_some(tid: Pid, address: u64, target: &mut [u8]) -> io::Result<usize> {
    let end = address.saturating_add(target.len() as u64);
    read_spans(tid, &[Span { start: address, end }], target)
}

/// Reads the word at `address`.
pub fn read_word(tid: Pid, address: u64) -> io::Result<u64> {
    let mut word = [0; 8];
    read(tid, address, &mut word)?;
    Ok(u64::from_ne_bytes(word))
}

/// Fills `target` from another process's memory at `address`.
///
/// # Errors
/// `EFAULT` if any byte cannot be read.
pub fn read(tid: Pid, address: u64, target: &mut [u8]) -> io::Result<()> {
    match read_some(tid, address, target)? {
        count if count == target.len() => Ok(()),
        _ => Err(Errno::EFAULT.into()),
    }
}

/// Writes all of `source` to another process's memory at `address`.
///
/// # Errors
/// `EFAULT` if any byte cannot be written.
pub fn write(tid: Pid, address: u64, source: &[u8]) -> io::Result<()> {
    let span = Span {
        start: address,
        end: address.saturating_add(source.len() as u64),
    };
    match write_spans(tid, &[span], source)? {
        count if count == source.len() => Ok(()),
        _ => Err(Errno::EFAULT.into()),
    }
}

/// Asks the C library, because rustix would need `prctl` or `/proc`, which may be denied.
pub(crate) fn page_bytes() -> u64 {
    // SAFETY: takes no pointers, and cannot fail for this name.
    unsafe { libc::sysconf(libc::_SC_PAGESIZE) as u64 }
}

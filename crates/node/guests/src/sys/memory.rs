//! Reads and writes guest memory from another process.
//!
//! An access may fault in a page of one of home's files and then blocks on the FUSE server. Threads that the
//! FUSE server depends on must not call into this module.

use std::io;

use afield_linux::arch::page_bytes;
use afield_linux::{Errno, Pid, memory};

use super::credentials;

/// Nearly all paths are shorter than this.
const SHORT_STRING_BYTES: u64 = 256;

/// Retries an access to guest memory that failed with `EFAULT`, using the guest's fsuid and fsgid.
///
/// The memory may be backed by a FUSE file. FUSE refuses to page it in for a user who is not mapped in the
/// sandbox, such as the node's root.
fn as_guest<T>(tid: Pid, error: io::Error, copy: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    if error.raw_os_error() != Some(libc::EFAULT) {
        return Err(error);
    }
    credentials::assume_fs_ids(tid).map_err(|_| error)?;
    let result = copy();
    credentials::restore_fs_ids();
    result
}

/// Reads guest memory at `address` into all of `target`.
///
/// # Errors
/// `EFAULT` if any byte cannot be read.
pub fn read(tid: Pid, address: u64, target: &mut [u8]) -> io::Result<()> {
    let mut copy = || memory::read(tid, address, target);
    copy().or_else(|error| as_guest(tid, error, copy))
}

/// Writes all of `source` to guest memory at `address`.
///
/// # Errors
/// `EFAULT` if any byte cannot be written.
pub fn write(tid: Pid, address: u64, source: &[u8]) -> io::Result<()> {
    let copy = || memory::write(tid, address, source);
    copy().or_else(|error| as_guest(tid, error, copy))
}

/// Reads up to `length` bytes of guest memory at `address`, stopping at the first unreadable page.
pub fn read_while_mapped(tid: Pid, address: u64, length: usize) -> Vec<u8> {
    let mut bytes = Vec::new();
    while bytes.len() < length {
        let at = address.wrapping_add(bytes.len() as u64);
        let mut chunk = vec![0; ((page_bytes() - at % page_bytes()) as usize).min(length - bytes.len())];
        if read(tid, at, &mut chunk).is_err() {
            break;
        }
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

/// Reads a NUL-terminated string of at most `length_max` bytes (excluding the NUL).
///
/// # Errors
/// `EFAULT` if the string is unreadable, `ENAMETOOLONG` if it is too long.
pub fn read_string(tid: Pid, address: u64, length_max: usize) -> io::Result<Vec<u8>> {
    let mut string = Vec::new();
    let mut at = address;
    while string.len() <= length_max {
        // One page at a time, as the next one need not be mapped.
        let wanted = if string.is_empty() {
            SHORT_STRING_BYTES
        } else {
            page_bytes()
        };
        let mut chunk = vec![0; (page_bytes() - at % page_bytes()).min(wanted) as usize];
        read(tid, at, &mut chunk)?;
        if let Some(end) = chunk.iter().position(|&byte| byte == 0) {
            string.extend_from_slice(&chunk[..end]);
            if string.len() > length_max {
                break;
            }
            return Ok(string);
        }
        string.extend_from_slice(&chunk);
        at = at.wrapping_add(chunk.len() as u64);
    }
    Err(Errno::ENAMETOOLONG.into())
}

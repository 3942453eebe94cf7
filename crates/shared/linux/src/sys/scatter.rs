//! Writes many small ranges of a file without touching the bytes between them, which other processes may be changing.
//!
//! A `pwrite` for each would take minutes per gigabyte. The ranges are stored through a mapping instead. The kernel copies
//! them, so a truncation or a full disk causes no `SIGBUS`.

use std::ffi::c_void;
use std::io;
use std::os::fd::BorrowedFd;

use rustix::mm::{MapFlags, ProtFlags};

use super::memory::PIECES_MAX;
use crate::arch::page_bytes;

/// Fewer ranges are not worth a mapping.
pub const RANGES_MIN: usize = 32;

/// Stores a prefix of the ascending `ranges`, each an offset and its bytes, and returns the rest.
///
/// The caller must write those in the ordinary way, which reports any error. They include the last range within the file,
/// because only such a write notifies the file's watchers.
pub fn store<'a, 'b>(file: BorrowedFd<'_>, ranges: &'a [(u64, &'b [u8])]) -> &'a [(u64, &'b [u8])] {
    let mut count = 0;
    if ranges.len() >= RANGES_MIN
        && let Err(error) = store_counting(file, ranges, &mut count)
    {
        tracing::debug!("storing through a mapping: {error}");
    }
    &ranges[count..]
}

fn store_counting(file: BorrowedFd<'_>, ranges: &[(u64, &[u8])], count: &mut usize) -> io::Result<()> {
    let size = rustix::fs::fstat(file)?.st_size as u64;
    let within = ranges.partition_point(|(offset, _)| *offset < size);
    let Some(((end, _), ranges @ [(start, _), ..])) = ranges[..within].split_last() else {
        return Ok(());
    };

    let mapping = Mapping::new(file, start - start % page_bytes(), *end)?;
    for batch in ranges.chunks(PIECES_MAX) {
        mapping.store(batch)?;
        *count += batch.len();
    }
    Ok(())
}

struct Mapping {
    address: *mut c_void,
    offset: u64,
    length: usize,
}

impl Mapping {
    fn new(file: BorrowedFd<'_>, offset: u64, end: u64) -> io::Result<Self> {
        let (anywhere, length) = (std::ptr::null_mut(), end.saturating_sub(offset) as usize);
        // SAFETY: the kernel chooses unused addresses.
        let address =
            unsafe { rustix::mm::mmap(anywhere, length, ProtFlags::WRITE, MapFlags::SHARED, file, offset) }?;
        Ok(Self {
            address,
            offset,
            length,
        })
    }

    fn store(&self, ranges: &[(u64, &[u8])]) -> io::Result<()> {
        let (mut targets, mut packed) = (Vec::with_capacity(ranges.len()), Vec::new());
        for &(offset, bytes) in ranges {
            let start = offset.wrapping_sub(self.offset) as usize;
            if start.saturating_add(bytes.len()) > self.length {
                return Err(io::ErrorKind::InvalidInput.into());
            }
            targets.push(libc::iovec {
                iov_base: self.address.wrapping_byte_add(start),
                iov_len: bytes.len(),
            });
            packed.extend_from_slice(bytes);
        }

        // The kernel pins pages for each remote piece, but not for local ones.
        let source = libc::iovec {
            iov_base: packed.as_mut_ptr().cast(),
            iov_len: packed.len(),
        };
        let (tid, count) = (
            rustix::thread::gettid().as_raw_pid(),
            targets.len() as libc::c_ulong,
        );
        // SAFETY: all targets lie in the mapping, to which no reference exists. The source is only read.
        let copied = unsafe { libc::process_vm_readv(tid, targets.as_ptr(), count, &source, 1, 0) };
        match super::check(copied as libc::c_long)? as usize == packed.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::WriteZero.into()),
        }
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the whole mapping, and nothing refers to it.
        if let Err(error) = unsafe { rustix::mm::munmap(self.address, self.length) } {
            tracing::warn!("cannot unmap a file: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn gaps_and_the_size_are_preserved() {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, [b'.'; 9000]).unwrap();
        let ranges = Vec::from_iter((5000..20_000).step_by(2).map(|offset| (offset, &b"x"[..])));

        assert_eq!(store(file.as_fd(), &ranges)[0].0, 8998);
        let expected = ".".repeat(5000) + &"x.".repeat(1999) + "..";
        assert_eq!(std::fs::read_to_string(&file).unwrap(), expected);

        let truncated = Mapping::new(file.as_fd(), 0, 20_000).unwrap();
        assert!(truncated.store(&[(19_000, b"x")]).is_err());
    }
}

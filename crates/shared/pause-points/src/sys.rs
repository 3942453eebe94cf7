//! Maps the file of states.

use std::fs::File;
use std::io;

use rustix::mm::{MapFlags, ProtFlags, mmap};

use crate::slot::Slot;

/// Maps `count` slots for the rest of the process's life, and extends the file with free ones if necessary.
pub(crate) fn map(file: &File, count: usize) -> io::Result<&'static [Slot]> {
    let bytes = count * size_of::<Slot>();
    if file.metadata()?.len() < bytes as u64 {
        file.set_len(bytes as u64)?;
    }

    let access = ProtFlags::READ | ProtFlags::WRITE;
    // SAFETY: the kernel chooses an unused address.
    let start = unsafe { mmap(std::ptr::null_mut(), bytes, access, MapFlags::SHARED, file, 0) }?;
    // SAFETY: the mapping is aligned, long enough and never removed. A slot is an atomic integer, so any contents are valid, and
    // other processes may change them.
    Ok(unsafe { std::slice::from_raw_parts(start.cast(), count) })
}

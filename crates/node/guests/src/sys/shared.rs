//! Memory that forked processes share.

use std::io;

use crate::quota::Slot;

/// Allocates the table that counts each home's guests on this node. The table has `count` zeroed entries. It
/// is shared with all processes forked later, and is never unmapped.
pub fn shared_slots(count: usize) -> io::Result<&'static [Slot]> {
    // SAFETY: creates a new mapping, at an address that the kernel chooses.
    let place = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            count * size_of::<Slot>(),
            libc::PROT_READ | libc::PROT_WRITE,
            libc::MAP_SHARED | libc::MAP_ANONYMOUS,
            -1,
            0,
        )
    };
    if place == libc::MAP_FAILED {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: the mapping is page-aligned, large enough and never unmapped, and zero is valid for atomics.
    Ok(unsafe { std::slice::from_raw_parts(place.cast(), count) })
}

//! What the kernel knows of another process's pages (`PAGEMAP_SCAN`, Linux 6.7).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use super::memory::Span;

/// Writes to the page's mapping are noted (`PAGE_IS_WPALLOWED`).
pub const TRACKED: u64 = 1;
/// The page has been written since it was last protected.
pub const WRITTEN: u64 = 1 << 1;
/// It is a file's, or shared memory's.
pub const FILE: u64 = 1 << 2;
/// It is in memory.
pub const PRESENT: u64 = 1 << 3;
/// It is in swap space (or has another kind of marker).
pub const SWAPPED: u64 = 1 << 4;
/// It is the kernel's page of zeros.
pub const ZERO: u64 = 1 << 5;
/// It is a guard (`MADV_GUARD_INSTALL`); known since Linux 6.15.
pub const GUARD: u64 = 1 << 8;

/// Matching pages are protected, so that writes to them are noted from now on.
pub const PROTECT: u64 = 1;
/// Fails where writes cannot be noted.
pub const CHECK_TRACKED: u64 = 2;

/// Which pages are looked for.
#[derive(Debug, Clone, Copy, Default)]
pub struct Filter {
    /// [`PROTECT`], [`CHECK_TRACKED`].
    pub flags: u64,
    /// They have all of these,
    pub all: u64,
    /// at least one of these (0: any page),
    pub any: u64,
    /// and none of these.
    pub none: u64,
}

/// `struct pm_scan_arg`.
#[repr(C)]
struct Arguments {
    size: u64,
    flags: u64,
    start: u64,
    end: u64,
    walk_end: u64,
    regions: u64,
    regions_length: u64,
    pages_max: u64,
    inverted: u64,
    mask: u64,
    any_mask: u64,
    return_mask: u64,
}

/// `struct page_region`.
#[derive(Clone, Copy, Default)]
#[repr(C)]
struct Region {
    start: u64,
    end: u64,
    categories: u64,
}

/// Regions of one call.
const REGIONS: usize = 1024;

/// `_IOWR('f', 16, struct pm_scan_arg)`.
const SCAN: libc::c_ulong =
    3 << 30 | (size_of::<Arguments>() as libc::c_ulong) << 16 | (b'f' as libc::c_ulong) << 8 | 16;

/// Adds the matching pages of a span to `found`, from its start on; returns where the scan has ended.
///
/// # Errors
/// `ENOTTY` before Linux 6.7, `EINVAL` for a category that this kernel does not know, `EPERM` if writes cannot be noted.
pub fn scan(pagemap: &File, span: Span, filter: Filter, found: &mut Vec<Span>) -> io::Result<u64> {
    let mut regions = [Region::default(); REGIONS];
    let mut arguments = Arguments {
        size: size_of::<Arguments>() as u64,
        flags: filter.flags,
        start: span.start,
        end: span.end,
        walk_end: 0,
        regions: regions.as_mut_ptr() as u64,
        regions_length: REGIONS as u64,
        pages_max: 0,
        inverted: filter.none,
        mask: filter.all | filter.none,
        any_mask: filter.any,
        return_mask: filter.all | filter.any,
    };
    // SAFETY: the structure and the regions, whose count it has, outlive the call.
    let count = unsafe { libc::ioctl(pagemap.as_raw_fd(), SCAN, &raw mut arguments) };
    let count = super::check(count.into())? as usize;
    for region in regions.iter().take(count) {
        let span = Span {
            start: region.start,
            end: region.end,
        };
        match found.last_mut() {
            Some(last) if last.end == span.start => last.end = span.end,
            _ => found.push(span),
        }
    }
    Ok(arguments.walk_end)
}

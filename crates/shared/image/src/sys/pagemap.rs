//! Queries the state of another process's pages (`PAGEMAP_SCAN`, Linux 6.7).

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;

use afield_linux::memory::Span;

/// The page's mapping is registered for write tracking (`PAGE_IS_WPALLOWED`).
pub const TRACKED: u64 = 1;
/// The page has been written since it was last protected.
pub const WRITTEN: u64 = 1 << 1;
/// The page is backed by a file or shared memory.
pub const FILE: u64 = 1 << 2;
/// The page is resident.
pub const PRESENT: u64 = 1 << 3;
/// The page is swapped out, or has another kind of PTE marker.
pub const SWAPPED: u64 = 1 << 4;
/// The page is the shared zero page.
pub const ZERO: u64 = 1 << 5;
/// The page is in a guard region (`MADV_GUARD_INSTALL`). Reported since Linux 6.15.
pub const GUARD: u64 = 1 << 8;

/// Scan flag: write-protect the matching pages, so that later writes are tracked.
pub const PROTECT: u64 = 1;

/// Selects the pages that a scan reports.
#[derive(Debug, Clone, Copy, Default)]
pub struct Filter {
    /// Scan flags: 0 or [`PROTECT`].
    pub flags: u64,
    /// Page categories that must all be set.
    pub all: u64,
    /// Page categories of which at least one must be set; 0 matches any page.
    pub any: u64,
    /// Page categories that must not be set.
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

/// Maximum number of regions returned per ioctl.
const REGIONS: usize = 1024;

/// `_IOWR('f', 16, struct pm_scan_arg)`.
const SCAN: libc::c_ulong =
    3 << 30 | (size_of::<Arguments>() as libc::c_ulong) << 16 | (b'f' as libc::c_ulong) << 8 | 16;

/// Scans `span` from its start and appends matching pages to `found`. Returns the address at which the scan
/// stopped.
///
/// # Errors
/// `ENOTTY` before Linux 6.7, `EINVAL` for an unsupported category, `EPERM` if writes cannot be tracked.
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

    // SAFETY: the structure and the region array, whose length it states, outlive the call.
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

    // The kernel collects 512 regions at a time. If a later batch reaches the end, `walk_end` is still that of the previous one.
    let reported = regions.iter().take(count).next_back();
    Ok(arguments.walk_end.max(reported.map_or(0, |region| region.end)))
}

#[cfg(test)]
mod tests {
    use rustix::mm::{Advice, MapFlags, ProtFlags, madvise, mmap_anonymous};

    use super::*;
    use crate::pages::{PageSelection, ScanRange};

    #[test]
    fn scattered_pages_are_found_once() {
        let (pagemap, page) = (
            File::open("/proc/self/pagemap").unwrap(),
            rustix::param::page_size(),
        );
        for count in [100, 600, 1600] {
            let (length, protection) = (2 * count * page, ProtFlags::READ | ProtFlags::WRITE);
            // SAFETY: the mapping is new and never unmapped, and the writes are within it.
            let start = unsafe {
                let base =
                    mmap_anonymous(std::ptr::null_mut(), length, protection, MapFlags::PRIVATE).unwrap();
                // A kernel without huge pages refuses the advice.
                assert!(matches!(
                    madvise(base, length, Advice::LinuxNoHugepage),
                    Ok(()) | Err(rustix::io::Errno::INVAL)
                ));
                (0..count).for_each(|index| base.cast::<u8>().add(2 * index * page).write_volatile(1));
                base as u64
            };

            let span = |offset: usize, length: usize| Span {
                start: start + offset as u64,
                end: start + (offset + length) as u64,
            };
            let range = ScanRange {
                span: span(0, length),
                selection: PageSelection::Present,
                skip_zero_pages: false,
                is_anonymous: true,
            };
            let mut found = Vec::new();
            range.find(&pagemap, &mut found).unwrap();
            assert_eq!(found.len(), count);
            assert!(
                found
                    .into_iter()
                    .eq((0..count).map(|index| span(2 * index * page, page)))
            );
        }
    }
}

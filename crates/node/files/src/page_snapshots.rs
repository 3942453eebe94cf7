//! Snapshots the pages of mapped files so that only modified bytes are written back.
//!
//! The kernel writes back whole pages. But processes at home may have modified other parts of the same pages,
//! as databases with a shared mapped index do, and those changes must survive. So for files that may have
//! shared writable mappings, the FUSE server keeps a copy of each page that the kernel caches, and sends home
//! only the differences on writeback. (Distributed shared memory systems use the same technique.)
//!
//! Pages beyond the snapshot limit are written back whole.

use std::ops::Range;

use afield_abi::fuse::{Opcode, READ_LOCK_OWNER, ReadRequest};
use afield_fuse::tables::HashMap;

use crate::request::Request;

const PAGE_BYTES: usize = afield_linux::arch::PAGE_BYTES as usize;

/// Maximum number of page snapshots (64 MiB in total). Writeback compares a mapped page with its snapshot to
/// find the modified bytes; a page without a snapshot is written back whole.
const PAGES_MAX: usize = 16 << 10;

/// Maximum number of separate byte ranges sent home in the writeback of one mapped page. Beyond this, ranges
/// with short gaps between them are merged.
const PARTS_MAX: usize = 64;

/// The inode and byte range of a FUSE read with which the node's kernel fills its page cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PageFill {
    /// The inode being read.
    pub inode: u64,
    offset: u64,
    size: usize,
}

impl PageFill {
    /// Describes a read of `size` bytes at `offset` in `inode`.
    pub fn new(inode: u64, offset: u64, size: usize) -> Self {
        Self { inode, offset, size }
    }
}

type Page = Box<[u8; PAGE_BYTES]>;

/// Copies of mapped pages from before guests modified them.
#[derive(Debug, Default)]
pub struct PageSnapshots {
    /// The pages by inode and index.
    files: HashMap<u64, HashMap<u64, Page>>,
    count: usize,
}

impl PageSnapshots {
    /// Starts keeping snapshots of the pages of the inodes `inodes`. Comparing a page with its snapshot
    /// reveals guests' stores through `mmap`.
    ///
    /// Returns the inodes that were not tracked before. The caller must make the kernel reread these files,
    /// because a snapshot is taken only when the kernel reads a page.
    pub fn begin(&mut self, inodes: Vec<u64>) -> Vec<u64> {
        let is_new = |inode: &u64| !self.files.contains_key(inode);
        let new: Vec<u64> = inodes.into_iter().filter(is_new).collect();
        self.files
            .extend(new.iter().map(|inode| (*inode, HashMap::default())));
        new
    }

    /// Disables and frees the page snapshots of `inode`. Snapshots detect stores through `mmap`, so they
    /// are needed only while the file can be mapped for writing.
    pub fn end(&mut self, inode: u64) {
        if let Some(pages) = self.files.remove(&inode) {
            self.count -= pages.len();
        }
    }

    /// Returns whether page snapshots are enabled for `inode`. Comparing a page with its snapshot
    /// reveals guests' stores through `mmap`.
    pub fn has(&self, inode: u64) -> bool {
        self.files.contains_key(&inode)
    }

    /// Returns the inodes for which snapshots are enabled.
    pub fn inodes(&self) -> Vec<u64> {
        self.files.keys().copied().collect()
    }

    /// Returns the inode and byte range of a FUSE read whose data needs a snapshot. Snapshots are used to
    /// detect later stores through `mmap`. Returns `None` if the read bypasses the page cache or snapshots
    /// are not enabled for the file.
    pub fn filling(&self, request: &Request<'_>) -> Option<PageFill> {
        if request.opcode != Opcode::Read || !self.has(request.header.inode) {
            return None;
        }
        let ReadRequest {
            offset,
            size,
            read_flags,
            ..
        } = request.record().ok()?;
        // Reads that bypass the page cache carry a lock owner.
        (read_flags & READ_LOCK_OWNER == 0)
            .then(|| PageFill::new(request.header.inode, offset, size as usize))
    }

    /// Takes a snapshot of file pages as the kernel reads them into its page cache. Writeback later compares
    /// each page with its snapshot to find the bytes modified through `mmap`. Bytes beyond the end of the
    /// file are recorded as zero.
    pub fn filled(&mut self, PageFill { inode, offset, size }: PageFill, data: &[u8]) {
        let Some(pages) = self.files.get_mut(&inode) else {
            return;
        };
        for (number, start) in (offset / PAGE_BYTES as u64..).zip((0..size).step_by(PAGE_BYTES)) {
            let part = data.get(start..).unwrap_or_default();
            let part = &part[..part.len().min(PAGE_BYTES)];
            if let Some(page) = pages.get_mut(&number) {
                page[..part.len()].copy_from_slice(part);
                page[part.len()..].fill(0);
            } else if self.count < PAGES_MAX {
                let mut page = Box::new([0; PAGE_BYTES]);
                page[..part.len()].copy_from_slice(part);
                pages.insert(number, page);
                self.count += 1;
            }
        }
    }

    /// Applies a guest's `write` to the saved copies of a file's pages.
    ///
    /// At writeback, the node compares each page with its saved copy to find stores made through `mmap`.
    /// Without this update, the written data would look like such a store and be sent home again.
    pub fn written(&mut self, inode: u64, offset: u64, data: &[u8]) {
        let Some(pages) = self.files.get_mut(&inode) else {
            return;
        };
        for (number, within, part) in parts(offset, data) {
            if let Some(page) = pages.get_mut(&number) {
                page[within..within + part.len()].copy_from_slice(part);
            }
        }
    }

    /// Applies an `fallocate` that has zeroed `range`. The kernel zeroes cached pages in place, so a later store of the old
    /// value would otherwise look like no change.
    pub fn zeroed(&mut self, inode: u64, range: Range<u64>) {
        for (number, page) in self.files.get_mut(&inode).into_iter().flatten() {
            let within = |offset: u64| {
                offset
                    .saturating_sub(number * PAGE_BYTES as u64)
                    .min(PAGE_BYTES as u64) as usize
            };
            page[within(range.start)..within(range.end)].fill(0);
        }
    }

    /// Returns the ranges of `data` that guests have modified through `mmap`.
    ///
    /// `data` holds pages that the kernel is writing back. Each page is compared with its earlier snapshot,
    /// and the snapshot is then updated. A page without a snapshot counts as entirely modified.
    pub fn modified_ranges(&mut self, inode: u64, offset: u64, data: &[u8]) -> Vec<Range<usize>> {
        let mut pages = self.files.get_mut(&inode);
        let mut stored: Vec<Range<usize>> = Vec::new();
        let mut add = |range: Range<usize>| match stored.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => stored.push(range),
        };

        let mut start = 0;
        for (number, within, part) in parts(offset, data) {
            match pages.as_mut().and_then(|pages| pages.get_mut(&number)) {
                Some(page) => {
                    let before = &mut page[within..within + part.len()];
                    differences(before, part)
                        .into_iter()
                        .for_each(|range| add(start + range.start..start + range.end));
                    before.copy_from_slice(part);
                }
                None => add(start..start + part.len()),
            }
            start += part.len();
        }
        stored
    }
}

/// Splits data at page boundaries, yielding the page index, the offset in the page and the bytes.
fn parts(offset: u64, data: &[u8]) -> impl Iterator<Item = (u64, usize, &[u8])> {
    let mut at = offset;
    let mut rest = data;
    std::iter::from_fn(move || {
        let within = (at % PAGE_BYTES as u64) as usize;
        let (part, after) = rest.split_at(rest.len().min(PAGE_BYTES - within));
        let number = at / PAGE_BYTES as u64;
        (at, rest) = (at + part.len() as u64, after);
        (!part.is_empty()).then_some((number, within, part))
    })
}

/// Returns each maximal range in which all bytes of two slices differ.
fn differing_runs<'a>(before: &'a [u8], after: &'a [u8]) -> impl Iterator<Item = Range<usize>> + 'a {
    const ONES: u64 = u64::MAX / 0xff;

    // Returns the position of the next byte that `differs`, or else of the next equal one.
    let find = move |mut at: usize, differs: bool| {
        while let (Some(one), Some(other)) = (before[at..].first_chunk(), after[at..].first_chunk()) {
            let bits = u64::from_le_bytes(*one) ^ u64::from_le_bytes(*other);
            // In the second case, the lowest bit that is set lies in the first zero byte.
            let found = if differs {
                bits
            } else {
                bits.wrapping_sub(ONES) & !bits & ONES << 7
            };
            if found != 0 {
                return at + (found.trailing_zeros() / u8::BITS) as usize;
            }
            at += size_of::<u64>();
        }
        (at..after.len())
            .find(|&at| (before[at] != after[at]) == differs)
            .unwrap_or(after.len())
    };

    let mut end = 0;
    std::iter::from_fn(move || {
        let start = find(end, true);
        end = find(start, false);
        (start < end).then_some(start..end)
    })
}

/// Returns the ranges in which two slices of equal length differ. Nearby ranges are merged if there would be
/// too many.
fn differences(before: &[u8], after: &[u8]) -> Vec<Range<usize>> {
    let mut runs = differing_runs(before, after);
    let mut places: Vec<Range<usize>> = runs.by_ref().take(PARTS_MAX + 1).collect();

    // A new page that is being filled, as by a linker, would otherwise take dozens of small writes.
    if places.len() > PARTS_MAX && [0; PAGE_BYTES].starts_with(before) {
        places.truncate(1);
        places[0].end = after
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(0, |last| last + 1);
        return places;
    }

    places.extend(runs);
    let mut gap = 3;
    while places.len() > PARTS_MAX {
        let mut joined: Vec<Range<usize>> = Vec::new();
        for place in places {
            match joined.last_mut() {
                Some(last) if place.start - last.end <= gap => last.end = place.end,
                _ => joined.push(place),
            }
        }
        places = joined;
        gap *= 4;
    }
    places
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filling(offset: u64, size: usize) -> PageFill {
        PageFill {
            inode: 7,
            offset,
            size,
        }
    }

    fn ends(places: Vec<Range<usize>>) -> Vec<(usize, usize)> {
        places.into_iter().map(|place| (place.start, place.end)).collect()
    }

    #[test]
    fn modified_bytes_are_sent_home() {
        let mut snapshots = PageSnapshots::default();
        assert_eq!(snapshots.begin(vec![7, 8]), [7, 8]);
        assert_eq!(snapshots.begin(vec![7, 9]), [9]);
        // Two pages, with the file ending halfway through the second.
        let mut file = vec![b'a'; 6000];
        snapshots.filled(filling(4096, 8192), &file);
        file.resize(8192, 0);
        file[4000..4200].fill(b'b');
        file[7000] = b'c';
        assert_eq!(
            ends(snapshots.modified_ranges(7, 4096, &file)),
            [(4000, 4200), (7000, 7001)]
        );
        assert!(snapshots.modified_ranges(7, 4096, &file).is_empty());
        // Home already has the data of an ordinary write.
        snapshots.written(7, 8190, b"written");
        file[4094..4101].copy_from_slice(b"written");
        assert!(snapshots.modified_ranges(7, 4096, &file).is_empty());
        // A page without a snapshot is written whole, merged with the adjacent range.
        file[8191] = b'd';
        let more = [&file[..], &[0; 100]].concat();
        assert_eq!(ends(snapshots.modified_ranges(7, 4096, &more)), [(8191, 8292)]);
        snapshots.end(7);
        assert_eq!(ends(snapshots.modified_ranges(7, 4096, &file)), [(0, 8192)]);
        assert_eq!(snapshots.count, 0);
    }

    #[test]
    fn diff_range_count_is_bounded() {
        let before = [0; PAGE_BYTES];
        let every = |step: usize| {
            let mut after = before;
            after.iter_mut().step_by(step).for_each(|byte| *byte = 1);
            differences(&before, &after)
        };
        assert_eq!(every(64).len(), 64);
        assert_eq!(ends(every(2)), [(0, 4095)]);
        assert!(every(17).len() <= PARTS_MAX);
        assert!(differences(&before, &before).is_empty());
    }

    #[test]
    fn runs_are_exactly_the_differing_bytes() {
        for seed in 0..2000 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (before, share) = (
                Vec::from_iter((0..random.usize(..70)).map(|_| random.u8(..))),
                random.f32(),
            );
            let change = |byte: &u8| byte ^ u8::from(random.f32() < share) << random.u8(..8);
            let after = Vec::from_iter(before.iter().map(change));

            let runs = Vec::from_iter(differing_runs(&before, &after));
            assert!(runs.is_sorted_by(|one, next| one.end < next.start), "seed {seed}");
            let expected = (0..before.len()).filter(|&at| before[at] != after[at]);
            assert!(runs.into_iter().flatten().eq(expected), "seed {seed}");
        }
    }

    #[test]
    fn cache_is_bounded() {
        let mut snapshots = PageSnapshots::default();
        snapshots.begin(vec![7]);
        for page in 0..PAGES_MAX as u64 + 9 {
            snapshots.filled(filling(page * 4096, 4096), &[1]);
        }
        assert_eq!(snapshots.count, PAGES_MAX);
    }
}

//! Snapshots the pages of mapped files so that only modified bytes are written back.
//!
//! The kernel writes back whole pages. But processes at home may have modified other parts of the same pages,
//! as databases with a shared mapped index do, and those changes must survive. So for files that may have
//! shared writable mappings, the FUSE server keeps a copy of each page that the kernel caches, and sends home
//! only the differences on writeback. (Distributed shared memory systems use the same technique.)
//!
//! Every cached page of such a file has a snapshot, and no unmodified byte is ever sent. Snapshots that do not fit in memory go
//! to a [`Disk`]. If that is full too, they are [evicted](PageSnapshots::begin_eviction) together with the kernel's pages.

mod storage;

use std::collections::BTreeMap;
use std::ops::Range;

use afield_abi::fuse::{Opcode, READ_LOCK_OWNER, ReadRequest};
use afield_fuse_device::tables::HashMap;
use afield_linux::Limit;

pub use self::storage::{Disk, Page};
use self::storage::{Place, SnapshotStorage};
use crate::request::Request;

/// The unit of a snapshot. The kernel fills and drops a larger page as a whole, and so as several of these.
const PAGE_BYTES: usize = afield_linux::arch::PAGE_BYTES_MIN as usize;

const BLOCK_PAGES: u64 = u64::BITS as u64;

/// Number of blocks beyond which snapshots are evicted. These take about 140 MiB, and describe 64 GiB.
const BLOCKS_MAX: Limit = Limit::new(1 << 18, 64);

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

/// The snapshots of consecutive pages.
#[derive(Debug)]
struct Block {
    places: [Place; BLOCK_PAGES as usize],
    /// A bit for each page that the kernel has cached since the last eviction began.
    recent: u64,
}

/// The stores to a page cannot be found, because its snapshot is missing or unreadable.
#[derive(Debug, PartialEq, Eq)]
pub struct LostSnapshot;

/// Copies of mapped pages from before guests modified them.
#[derive(Debug, Default)]
pub struct PageSnapshots {
    /// The blocks by inode and index.
    files: HashMap<u64, BTreeMap<u64, Box<Block>>>,
    block_count: usize,
    storage: SnapshotStorage,
}

impl PageSnapshots {
    /// Call before the first file is mapped.
    pub fn set_disk(&mut self, disk: Box<dyn Disk>) {
        self.storage.disk = Some(disk);
    }

    /// Starts keeping snapshots of the pages of the inodes `inodes`. Comparing a page with its snapshot
    /// reveals guests' stores through `mmap`.
    ///
    /// Returns the inodes that were not tracked before. The caller must make the kernel reread these files,
    /// because a snapshot is taken only when the kernel reads a page.
    pub fn begin(&mut self, inodes: Vec<u64>) -> Vec<u64> {
        let is_new = |inode: &u64| !self.files.contains_key(inode);
        let new: Vec<u64> = inodes.into_iter().filter(is_new).collect();
        self.files
            .extend(new.iter().map(|inode| (*inode, BTreeMap::new())));
        new
    }

    /// Disables and frees the page snapshots of `inode`. Snapshots detect stores through `mmap`, so they
    /// are needed only while the file can be mapped for writing.
    pub fn end(&mut self, inode: u64) {
        for mut block in self.files.remove(&inode).unwrap_or_default().into_values() {
            block
                .places
                .iter_mut()
                .for_each(|place| self.storage.remove(place));
            self.block_count -= 1;
        }
        self.storage.trim();
    }

    /// Returns whether the snapshots take too much memory.
    pub fn needs_eviction(&self) -> bool {
        self.storage.is_overfull() || self.block_count > BLOCKS_MAX.get()
    }

    /// Returns the inodes whose pages the kernel must write back and drop before [`Self::finish_eviction`].
    pub fn begin_eviction(&mut self) -> Vec<u64> {
        let blocks = self.files.values_mut().flat_map(BTreeMap::values_mut);
        blocks.for_each(|block| block.recent = 0);
        self.inodes()
    }

    /// Frees the snapshots of the pages that the kernel has not cached again.
    pub fn finish_eviction(&mut self) {
        for blocks in self.files.values_mut() {
            blocks.retain(|_, block| {
                for (index, place) in block.places.iter_mut().enumerate() {
                    if block.recent & 1 << index == 0 {
                        self.storage.remove(place);
                    }
                }
                block.recent != 0
            });
        }
        self.block_count = self.files.values().map(BTreeMap::len).sum();
        self.storage.trim();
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
        if !self.has(inode) {
            return;
        }
        for (number, start) in (offset / PAGE_BYTES as u64..).zip((0..size).step_by(PAGE_BYTES)) {
            let part = data.get(start..).unwrap_or_default();
            let (mut page, length) = ([0; PAGE_BYTES], part.len().min(PAGE_BYTES));
            page[..length].copy_from_slice(&part[..length]);
            self.insert(inode, number, &page);
        }
    }

    fn insert(&mut self, inode: u64, number: u64, page: &Page) {
        let Some(blocks) = self.files.get_mut(&inode) else {
            return;
        };
        let block = blocks.entry(number / BLOCK_PAGES).or_insert_with(|| {
            self.block_count += 1;
            Box::new(Block {
                places: [Place::Nowhere; BLOCK_PAGES as usize],
                recent: 0,
            })
        });

        let index = (number % BLOCK_PAGES) as usize;
        self.storage.remove(&mut block.places[index]);
        block.places[index] = self.storage.add(page);
        block.recent |= 1 << index;
    }

    /// Changes a snapshot. Returns `None` if there is none. One that is unreadable is removed.
    fn edit(&mut self, inode: u64, number: u64, change: impl FnOnce(&mut Page)) -> Option<()> {
        let block = self.files.get_mut(&inode)?.get_mut(&(number / BLOCK_PAGES))?;
        let place = &mut block.places[(number % BLOCK_PAGES) as usize];
        let mut page = self.storage.read(*place);
        self.storage.remove(place);

        let page = page.as_mut()?;
        change(page);
        *place = self.storage.add(page);
        Some(())
    }

    /// Applies a guest's `write` to the saved copies of a file's pages.
    ///
    /// At writeback, the node compares each page with its saved copy to find stores made through `mmap`.
    /// Without this update, the written data would look like such a store and be sent home again.
    pub fn written(&mut self, inode: u64, offset: u64, data: &[u8]) {
        if !self.has(inode) {
            return;
        }
        for (number, within, part) in parts(offset, data) {
            if let Ok(page) = part.try_into() {
                // The kernel caches a whole page without reading it. If this is only a part of its page, and that is
                // not cached, the next read replaces the snapshot.
                self.insert(inode, number, page);
            } else {
                self.edit(inode, number, |page| {
                    page[within..][..part.len()].copy_from_slice(part)
                });
            }
        }
    }

    /// Applies an `fallocate` that has zeroed `range`. The kernel zeroes cached pages in place, so a later store of the old
    /// value would otherwise look like no change.
    pub fn zeroed(&mut self, inode: u64, range: Range<u64>) {
        let pages = range.start / PAGE_BYTES as u64..range.end.div_ceil(PAGE_BYTES as u64);
        let blocks = self.files.get(&inode).into_iter();
        let blocks =
            blocks.flat_map(|blocks| blocks.range(pages.start / BLOCK_PAGES..=pages.end / BLOCK_PAGES));

        for first in Vec::from_iter(blocks.map(|(index, _)| index * BLOCK_PAGES)) {
            for number in first.max(pages.start)..(first + BLOCK_PAGES).min(pages.end) {
                let within = |offset: u64| {
                    offset
                        .saturating_sub(number * PAGE_BYTES as u64)
                        .min(PAGE_BYTES as u64) as usize
                };
                self.edit(inode, number, |page| {
                    page[within(range.start)..within(range.end)].fill(0)
                });
            }
        }
    }

    /// Returns the ranges of `data` that guests have modified through `mmap`.
    ///
    /// `data` holds pages that the kernel is writing back. Each page is compared with its earlier snapshot,
    /// and the snapshot is then updated.
    ///
    /// # Errors
    /// Fails if a page has none. Writing it whole could undo other processes' changes.
    pub fn modified_ranges(
        &mut self,
        inode: u64,
        offset: u64,
        data: &[u8],
    ) -> Result<Vec<Range<usize>>, LostSnapshot> {
        let mut stored: Vec<Range<usize>> = Vec::new();
        let mut add = |range: Range<usize>| match stored.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => stored.push(range),
        };

        let mut start = 0;
        for (number, within, part) in parts(offset, data) {
            let compared = self.edit(inode, number, |page| {
                let before = &mut page[within..][..part.len()];
                differing_runs(before, part).for_each(|range| add(start + range.start..start + range.end));
                before.copy_from_slice(part);
            });
            compared.ok_or(LostSnapshot)?;
            start += part.len();
        }
        Ok(stored)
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

    fn ends(places: Result<Vec<Range<usize>>, LostSnapshot>) -> Vec<(usize, usize)> {
        places
            .unwrap()
            .into_iter()
            .map(|place| (place.start, place.end))
            .collect()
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
        assert!(snapshots.modified_ranges(7, 4096, &file).unwrap().is_empty());
        // Home already has the data of an ordinary write.
        snapshots.written(7, 8190, b"written");
        file[4094..4101].copy_from_slice(b"written");
        assert!(snapshots.modified_ranges(7, 4096, &file).unwrap().is_empty());

        let mut page = [1; PAGE_BYTES];
        assert_eq!(snapshots.modified_ranges(7, 0, &page), Err(LostSnapshot));
        snapshots.written(7, 0, &page);
        page.iter_mut().step_by(2).for_each(|byte| *byte = 2);
        assert_eq!(ends(snapshots.modified_ranges(7, 0, &page)).len(), PAGE_BYTES / 2);
        snapshots.zeroed(7, 10..u64::MAX);
        assert_eq!(ends(snapshots.modified_ranges(7, 0, &page)), [(10, PAGE_BYTES)]);
        snapshots.end(7);
        assert_eq!(snapshots.block_count, 0);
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
    fn eviction_keeps_only_the_pages_that_are_read_again() {
        let mut snapshots = PageSnapshots::default();
        snapshots.begin(vec![7]);
        for page in 0..20_000 {
            snapshots.filled(filling(page * 4096, 4096), &[1]);
        }
        assert!(snapshots.needs_eviction());

        assert_eq!(snapshots.begin_eviction(), [7]);
        assert_eq!(
            ends(snapshots.modified_ranges(7, 19_999 * 4096, &[1, 2])),
            [(1, 2)]
        );
        snapshots.filled(filling(0, 4096), &[3]);
        snapshots.finish_eviction();

        assert!(!snapshots.needs_eviction() && snapshots.block_count == 1);
        assert_eq!(ends(snapshots.modified_ranges(7, 0, &[3, 2])), [(1, 2)]);
        assert_eq!(snapshots.modified_ranges(7, 4096, &[1]), Err(LostSnapshot));
    }
}

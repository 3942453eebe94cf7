//! Read-ahead for files that are read sequentially, or through page faults.
//!
//! Fetching the chunks around a page fault costs less than a round trip for each that is needed. At 20 Mbit/s and 30 ms, a first
//! `cargo test` that reads ahead only sequentially sends a ninth less, but waits twice as often and takes a quarter longer.

use std::collections::{BTreeSet, HashSet};
use std::ops::Range;

use afield_link::contents::CHUNK_BYTES;

/// The initial read-ahead window, used for a read at the start of a file.
const WINDOW_BYTES_MIN: u64 = 256 << 10;

/// Maximum read-ahead window, reached after many sequential reads.
const WINDOW_BYTES_MAX: u64 = 8 << 20;

/// Number of random reads of a file after which even small ones fetch their surroundings. The kernel stops reading around
/// page faults that mostly miss, as those in a large library do.
const SPARSE_READS_MAX: u32 = 64;

const PIECE: u64 = CHUNK_BYTES as u64;

/// The read-ahead state of one file. `W` represents a waiting read.
#[derive(Debug)]
pub struct Readahead<W> {
    /// The offset at which the next sequential read starts.
    next: u64,
    /// The read-ahead window in bytes; 0 while reads are not sequential.
    window: u64,
    window_max: u64,
    /// The end offset of the read-ahead requested so far.
    until: u64,
    /// Indices of the file chunks that have been requested from home and have not arrived yet.
    in_flight: HashSet<u64>,
    /// The chunks that have ever been requested. They are in a cache, so a block leaves them out.
    requested: HashSet<u64>,
    /// Number of reads that have not followed the previous one.
    random_reads: u32,
    /// The chunks that a program is expected to read, but that could not be requested at its start.
    pub postponed: BTreeSet<u64>,
    /// The reads that wait for data from home, each with the indices of the file chunks that it needs.
    waiting: Vec<(Range<u64>, W)>,
}

impl<W> Default for Readahead<W> {
    fn default() -> Self {
        Self {
            next: 0,
            window: 0,
            window_max: WINDOW_BYTES_MAX,
            until: 0,
            in_flight: HashSet::new(),
            requested: HashSet::new(),
            random_reads: 0,
            postponed: BTreeSet::new(),
            waiting: Vec::new(),
        }
    }
}

impl<W> Readahead<W> {
    /// Records a read, and returns the ranges of file chunks to read ahead. The read covers `size` bytes at
    /// `offset`, and `bytes` is the file's length. A page fault fetches its aligned block of up to `block_chunks`.
    ///
    /// Chunks that `wanted` rejects are skipped. The returned chunks are marked as in flight.
    pub fn follow(
        &mut self,
        (offset, size): (u64, u64),
        bytes: u64,
        block_chunks: u64,
        wanted: impl FnMut(u64) -> bool,
    ) -> Vec<Range<u64>> {
        let end = offset.saturating_add(size).min(bytes);
        let follows = offset == self.next;
        self.next = end;
        if offset == 0 {
            (self.window, self.until) = (WINDOW_BYTES_MIN, 0);
        } else if follows {
            self.window = (self.window * 2).clamp(WINDOW_BYTES_MIN, self.window_max);
        } else {
            (self.window, self.until) = (0, 0);
            self.random_reads = self.random_reads.saturating_add(1);
            // The kernel reads around a page fault, whereas a program's own random reads are mostly small.
            if size <= PIECE && !self.is_busy() {
                return Vec::new();
            }

            // Of most libraries, a program needs only a few pages.
            let count = block_chunks.min((8 * u64::from(self.random_reads)).next_power_of_two());
            let own = offset / PIECE..end.div_ceil(PIECE);
            let first = own.start - own.start % count;
            let block = first..(first + count).min(bytes.div_ceil(PIECE));
            let is_new = |piece: &u64| !own.contains(piece) && !self.requested.contains(piece);
            let new: Vec<u64> = block.filter(is_new).collect();
            return self.reserve(new, wanted);
        }

        let last = bytes.div_ceil(PIECE);
        let from = self.until.max(end).div_ceil(PIECE);
        let until = end.saturating_add(self.window).div_ceil(PIECE).min(last);
        // Batch requests: wait for half a window, except at the end of the file.
        if from >= until || (until - from) * PIECE < self.window / 2 && until < last {
            return Vec::new();
        }

        self.until = until * PIECE;
        self.reserve(from..until, wanted)
    }

    /// Returns whether a read at `offset` continues several sequential ones. Loading a library takes fewer.
    pub fn is_streaming(&self, offset: u64) -> bool {
        offset == self.next && self.window > WINDOW_BYTES_MIN
    }

    /// Limits the window to what keeps `link_bytes` in flight, although it is refilled by halves.
    pub fn limit(&mut self, link_bytes: usize) {
        self.window_max = (2 * link_bytes as u64).clamp(2 * WINDOW_BYTES_MIN, WINDOW_BYTES_MAX);
    }

    /// Returns the chunks of each waiting read.
    pub fn awaited(&self) -> impl Iterator<Item = Range<u64>> {
        self.waiting.iter().map(|(pieces, _)| pieces.clone())
    }

    /// Returns whether the file has had so many random reads that more are likely.
    pub fn is_busy(&self) -> bool {
        self.random_reads > SPARSE_READS_MAX
    }

    /// Selects file chunks to fetch from `pieces`, and marks them as in flight. A chunk is skipped
    /// if it is already in flight or `wanted` rejects it. Returns the selected chunks as ranges of indices.
    pub fn reserve(
        &mut self,
        pieces: impl IntoIterator<Item = u64>,
        mut wanted: impl FnMut(u64) -> bool,
    ) -> Vec<Range<u64>> {
        let mut ranges: Vec<Range<u64>> = Vec::new();
        for piece in pieces {
            if self.in_flight.contains(&piece) || !wanted(piece) {
                continue;
            }
            self.mark_in_flight(piece..piece + 1);
            match ranges.last_mut() {
                Some(range) if range.end == piece => range.end += 1,
                _ => ranges.push(piece..piece + 1),
            }
        }
        ranges
    }

    /// Marks file chunks as being fetched from home.
    pub fn mark_in_flight(&mut self, pieces: Range<u64>) {
        self.requested.extend(pieces.clone());
        self.in_flight.extend(pieces);
    }

    /// Queues `waiter` if any of the given file chunks is still being fetched from home. Otherwise hands
    /// `waiter` back as the error.
    pub fn wait(&mut self, pieces: Range<u64>, waiter: W) -> Result<(), W> {
        if !pieces.clone().any(|piece| self.in_flight.contains(&piece)) {
            return Err(waiter);
        }
        self.waiting.push((pieces, waiter));
        Ok(())
    }

    /// Returns all waiting reads.
    pub fn into_waiting(self) -> impl Iterator<Item = W> {
        self.waiting.into_iter().map(|(_, waiter)| waiter)
    }

    /// Marks file chunks as no longer being fetched, whether they arrived or the fetch failed. Returns the
    /// waiting reads that have no chunks left in flight.
    pub fn complete(&mut self, pieces: Range<u64>) -> Vec<W> {
        for piece in pieces {
            self.in_flight.remove(&piece);
        }
        let flying = &self.in_flight;
        let has_all = |pieces: &Range<u64>| !pieces.clone().any(|piece| flying.contains(&piece));
        let ready = self.waiting.extract_if(.., |(pieces, _)| has_all(pieces));
        ready.map(|(_, waiter)| waiter).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const KERNEL: u64 = 128 << 10;

    /// Simulates reading a file of length `bytes` sequentially, and returns the number of distinct chunks
    /// read ahead.
    fn read_all(bytes: u64) -> u64 {
        let mut readahead = Readahead::<()>::default();
        let mut asked = HashSet::new();
        for offset in (0..bytes).step_by(KERNEL as usize) {
            for range in readahead.follow((offset, KERNEL), bytes, 8, |_| true) {
                assert!(range.start * PIECE >= offset + KERNEL && range.end <= bytes.div_ceil(PIECE));
                assert!(range.end * PIECE <= offset + KERNEL + WINDOW_BYTES_MAX + PIECE);
                asked.extend(range.clone());
                readahead.complete(range);
            }
        }
        asked.len() as u64
    }

    #[test]
    fn first_read_prefetches_the_remainder() {
        for bytes in [1, KERNEL, KERNEL + 1, 1 << 20, (100 << 20) + 5] {
            let first = KERNEL.min(bytes).div_ceil(PIECE);
            assert_eq!(read_all(bytes), bytes.div_ceil(PIECE) - first, "{bytes}");
        }
    }

    #[test]
    fn random_reads_do_not_trigger_readahead() {
        let mut readahead = Readahead::<()>::default();
        for offset in [5 * KERNEL, 3 * KERNEL, 2 * KERNEL, 90 * KERNEL, u64::MAX - 1] {
            assert!(readahead.follow((offset, PIECE), 1 << 30, 8, |_| true).is_empty());
        }
    }

    #[test]
    fn a_page_fault_fetches_the_rest_of_its_block() {
        let mut readahead = Readahead::<()>::default();
        let mut fault = |offset| readahead.follow((offset, KERNEL), 20 * PIECE, 8, |_| true);
        assert_eq!(fault(10 * PIECE + 4096), [8..10, 13..16]);
        assert_eq!(fault(17 * PIECE), [16..17, 19..20]);
        assert!(fault(u64::MAX - 1).is_empty());
    }

    #[test]
    fn many_small_faults_fetch_each_chunk_once() {
        let (mut readahead, mut fetched) = (Readahead::<()>::default(), Vec::new());
        for fault in 1..200 {
            let own = fault * 37 % 1000;
            for range in readahead.follow((own * PIECE, 4096), 1000 * PIECE, 128, |_| true) {
                fetched.extend(range.clone());
                readahead.complete(range);
            }
        }
        fetched.sort_unstable();
        assert!(fetched.into_iter().eq(0..1000));
    }

    #[test]
    fn cached_chunks_are_skipped() {
        let mut readahead = Readahead::<()>::default();
        let ranges = readahead.follow((0, PIECE), 1 << 20, 8, |piece| piece != 2);
        assert_eq!(ranges, [1..2, 3..5]);
        // The other pieces are already in flight.
        let again = readahead.follow((0, PIECE), 1 << 20, 8, |_| true);
        assert!(again.into_iter().flatten().eq([2]));
    }

    #[test]
    fn waiters_are_notified() {
        let mut readahead = Readahead::default();
        let ranges = readahead.follow((0, PIECE), 1 << 20, 8, |_| true);
        assert!(ranges.into_iter().flatten().eq([1, 2, 3, 4]));
        assert_eq!(readahead.wait(0..1, 'a'), Err('a'));
        assert_eq!(readahead.wait(0..2, 'b'), Ok(()));
        assert_eq!(readahead.wait(4..9, 'c'), Ok(()));
        assert_eq!(readahead.complete(2..5), ['c']);
        assert_eq!(readahead.complete(1..2), ['b']);
        assert_eq!(readahead.wait(4..9, 'd'), Err('d'));
    }
}

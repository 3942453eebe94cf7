//! Buffers pre-copied pages until the process being restored can receive them. That process must first call
//! `execve`, which would discard any pages written earlier.

use std::collections::{BTreeMap, VecDeque};
use std::io;

use afield_linux::arch::PAGE_BYTES_MIN;
use afield_linux::memory::Span;
use afield_sync::Mutex;

use crate::pages::{self, ChunkBuilder};
use crate::restore::Filler;

/// Maximum number of threads that write into one process. More would contend for its page tables.
const THREADS_MAX: usize = 8;

/// Number of consecutive memory chunks that a worker thread takes at a time. Several threads write pages into
/// the restored process, and batching keeps them from contending for the same page table.
const BATCH_CHUNKS: usize = 16;

/// Buffers memory pages copied from a running process during migration. If a page arrives more than once,
/// only its latest contents are kept.
#[derive(Debug, Default)]
pub struct PageBuffer {
    chunks: VecDeque<Vec<u8>>,
    /// Index of the buffered page ranges, keyed by start address. Each value holds the range's end address,
    /// an index into `chunks`, and a byte offset in that chunk.
    ranges: BTreeMap<u64, (u64, usize, usize)>,
}

impl PageBuffer {
    /// Stores a chunk from [`Pages`](crate::Pages), overwriting earlier versions of its pages.
    ///
    /// # Errors
    /// Fails if the chunk is malformed.
    pub fn insert(&mut self, mut chunk: Vec<u8>) -> io::Result<()> {
        const PAGE: usize = PAGE_BYTES_MIN as usize;
        let (spans, _) = pages::parse(&chunk).ok_or(io::ErrorKind::InvalidData)?;

        let mut new = ChunkBuilder::default();
        let addresses = spans.iter().flat_map(|span| (span.start..span.end).step_by(PAGE));
        for (address, at) in addresses.zip((0..).step_by(PAGE)) {
            match self.ranges.range(..=address).next_back() {
                Some((start, &(end, index, offset))) if address < end => {
                    let offset = offset + (address - start) as usize;
                    self.chunks[index][offset..offset + PAGE].copy_from_slice(&chunk[at..at + PAGE]);
                }
                _ => new.add(address, at..at + PAGE, &mut chunk),
            }
        }

        let mut offset = 0;
        for span in &new.spans {
            self.ranges
                .insert(span.start, (span.end, self.chunks.len(), offset));
            offset += span.length() as usize;
        }

        if new.finish(&mut chunk) {
            chunk.shrink_to_fit();
            self.chunks.push_back(chunk);
        }
        Ok(())
    }

    /// Adds a migrating process's final page contents to this buffer. They overwrite the versions copied
    /// while the process ran, so each page is restored only once.
    ///
    /// `present` lists the process's populated private memory, in ascending order. If `chunk` contains
    /// anything else, such as shared memory, the chunk is returned to the caller instead.
    pub fn merge(&mut self, chunk: Vec<u8>, present: &[Span]) -> io::Result<Option<Vec<u8>>> {
        let is_present = |&span: &Span| crate::reuse::contains(present, span);
        match pages::parse(&chunk).is_some_and(|(spans, _)| spans.iter().all(is_present)) {
            true => self.insert(chunk).map(|()| None),
            false => Ok(Some(chunk)),
        }
    }

    /// Returns the buffered pages as chunks that do not overlap.
    pub fn into_chunks(self) -> VecDeque<Vec<u8>> {
        self.chunks
    }
}

impl Filler {
    /// Writes the pre-copied pages from a [`PageBuffer`] into the process being restored. Several threads
    /// call [`Filler::fill_within`] in parallel.
    ///
    /// Each chunk is freed as soon as it is written, so that the kernel can reuse that memory for the next
    /// pages. This halves peak memory usage. In a virtual machine, it also avoids a hypervisor fault per
    /// page.
    pub fn fill_in_parallel(&self, chunks: VecDeque<Vec<u8>>, within: &[Span]) -> io::Result<()> {
        let cpus = std::thread::available_parallelism().map_or(1, usize::from);
        let threads = cpus.min(THREADS_MAX).min(chunks.len() / BATCH_CHUNKS);

        let chunks = <Mutex<_>>::new(chunks.into_iter());
        let work = || loop {
            let mut rest = chunks.lock();
            let batch: Vec<Vec<u8>> = rest.by_ref().take(BATCH_CHUNKS).collect();
            drop(rest);
            if batch.is_empty() {
                return io::Result::Ok(());
            }
            for chunk in batch {
                self.fill_within(&chunk, within)?;
                crate::sys::machine::free(chunk);
            }
        };

        std::thread::scope(|scope| {
            let spawn = |_| std::thread::Builder::new().spawn_scoped(scope, work).ok();
            let helpers: Vec<_> = (1..threads).filter_map(spawn).collect();
            work()?;
            helpers
                .into_iter()
                .try_for_each(|helper| helper.join().map_err(|_| io::ErrorKind::Other)?)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_rounds_replace_pages_and_add_new_ones() {
        const PAGE: usize = PAGE_BYTES_MIN as usize;
        let mut buffer = PageBuffer::default();
        for (round, numbers) in [(1, &[1, 2, 3, 7][..]), (2, &[0, 2, 4, 7]), (3, &[3, 4])] {
            let (mut chunk, mut builder) = (vec![round; numbers.len() * PAGE], ChunkBuilder::default());
            for (index, number) in numbers.iter().enumerate() {
                builder.add(
                    number * PAGE_BYTES_MIN,
                    index * PAGE..(index + 1) * PAGE,
                    &mut chunk,
                );
            }
            builder.finish(&mut chunk);
            buffer.insert(chunk).unwrap();
        }
        assert!(buffer.insert(vec![1; 9]).is_err());
        let mut found = Vec::new();
        for chunk in buffer.into_chunks() {
            let (spans, bytes) = pages::parse(&chunk).unwrap();
            let numbers = spans
                .iter()
                .flat_map(|span| span.start / PAGE_BYTES_MIN..span.end / PAGE_BYTES_MIN);
            found.extend(numbers.zip(bytes.iter().step_by(PAGE).copied()));
        }
        found.sort_unstable();
        assert_eq!(found, [(0, 2), (1, 1), (2, 2), (3, 3), (4, 3), (7, 2)]);
    }
}

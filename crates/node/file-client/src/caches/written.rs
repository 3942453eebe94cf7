//! Keeps the data that guests have written, so that reading it back needs no wait.
//!
//! The kernel drops a file's pages whenever its mtime changes, and reads partly written pages back. A copy here lasts
//! until home reports a change by another process. Home must allow the node to cache the file.
//!
//! The data of a file that was empty also goes to the content cache, in chunks.
//!
//! No reads are answered if guests use `inotify`, because they would miss those events.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use afield_fuse_device::tables::HashMap;
use afield_link::contents::{CHUNK_BYTES, DATA_BYTES_MAX, Hash, INLINE_BYTES_MAX, hash};
use afield_linux::{Errno, Limit, Timer};
use zerocopy::IntoBytes;

use crate::request::reply_header;

const CHUNK: u64 = CHUNK_BYTES as u64;

/// The distance from the end of an open file beyond which its data goes to the content cache. It bounds the work at `close`.
const UNSAVED_BYTES_MAX: u64 = 32 << 20;

/// Maximum total size of the data. The files that were written least recently are dropped first, and then the start of the last.
const BYTES_MAX: Limit = Limit::new(128 << 20, 96 << 10);

/// Maximum size of an extent, which bounds the cost of overwriting a part of it.
const EXTENT_BYTES_MAX: usize = 64 << 10;

/// The size that each file and extent counts for, besides its data.
const OVERHEAD_BYTES: usize = 128;

/// How long a file is kept after its last write.
const IDLE_TIME_MAX: Timer = Timer::new("written-data", Duration::from_mins(1), Duration::ZERO);

/// The written data, by inode.
#[derive(Debug, Default)]
pub struct WrittenData {
    files: HashMap<u64, File>,
    /// The tick of each file's last write, and its inode.
    by_age: BTreeSet<(u64, u64)>,
    ticks: u64,
    bytes: usize,
    is_disabled: bool,
}

#[derive(Debug, Default)]
struct File {
    /// By offset. They do not overlap.
    extents: BTreeMap<u64, Arc<Vec<u8>>>,
    /// Whether the rest of the file is zeros, rather than unknown.
    is_whole: bool,
    /// Whether the data may differ from home's. It is then good only for the content cache, which compares hashes.
    is_doubtful: bool,
    /// The offset from which chunks have yet to go to the content cache, if any are to. The first goes last, because
    /// programs often write a header at the end.
    unsaved: Option<u64>,
    bytes: usize,
    written_at: u64,
}

/// A copy of a range of a file. It shares the file's extents, so the bytes can be copied without the client's lock.
#[derive(Debug)]
pub struct Excerpt {
    range: Range<u64>,
    /// The extents that overlap the range, last first.
    extents: Vec<(u64, Arc<Vec<u8>>)>,
}

impl Excerpt {
    pub fn size(&self) -> usize {
        (self.range.end - self.range.start) as usize
    }

    pub fn to_vec(&self) -> Vec<u8> {
        self.join(&[])
    }

    /// Returns `prefix`, followed by the data.
    fn join(&self, prefix: &[u8]) -> Vec<u8> {
        let length = prefix.len() + self.size();
        let mut bytes = Vec::with_capacity(length);
        bytes.extend_from_slice(prefix);
        for (start, data) in self.extents.iter().rev() {
            bytes.resize(prefix.len() + start.saturating_sub(self.range.start) as usize, 0);
            let data = &data[self.range.start.saturating_sub(*start) as usize..];
            bytes.extend_from_slice(&data[..data.len().min(length - bytes.len())]);
        }
        bytes.resize(length, 0);
        bytes
    }

    /// Builds the reply to a read of the range.
    pub(crate) fn to_reply(&self, unique: u64) -> Vec<u8> {
        self.join(reply_header(unique, Errno::SUCCESS, self.size()).as_bytes())
    }

    /// Returns the data with its hash.
    pub fn to_chunk(&self) -> (Hash, Arc<[u8]>) {
        let data = self.to_vec();
        (hash(&data), data.into())
    }
}

impl File {
    /// Returns the extents that overlap `range`, last first.
    fn overlapping(&self, range: Range<u64>) -> impl Iterator<Item = (u64, &Arc<Vec<u8>>)> {
        let before_end = self.extents.range(..range.end).rev();
        before_end
            .map(|(start, data)| (*start, data))
            .take_while(move |(start, data)| start + data.len() as u64 > range.start)
    }

    fn end(&self) -> u64 {
        let last = self.extents.last_key_value();
        last.map_or(0, |(start, data)| start + data.len() as u64)
    }

    fn read(&self, range: Range<u64>) -> Excerpt {
        let share = |(start, data)| (start, Arc::clone(data));
        let extents = self.overlapping(range.clone()).map(share).collect();
        Excerpt { range, extents }
    }

    /// Returns the chunks that start in `range` and have any data. Home sends a small file with each open, and a very
    /// large output would evict much of the cache.
    fn chunks(&self, range: Range<u64>) -> Vec<Excerpt> {
        let end = self.end();
        if end <= INLINE_BYTES_MAX as u64 || end > DATA_BYTES_MAX {
            return Vec::new();
        }

        let chunks = range
            .step_by(CHUNK_BYTES)
            .map(|start| start..end.min(start + CHUNK));
        chunks
            .map(|chunk| self.read(chunk))
            .filter(|chunk| !chunk.extents.is_empty())
            .collect()
    }

    fn insert(&mut self, start: u64, data: Vec<u8>) {
        if !data.is_empty() {
            self.bytes += OVERHEAD_BYTES + data.len();
            self.extents.insert(start, Arc::new(data));
        }
    }

    fn remove(&mut self, range: Range<u64>) {
        let starts: Vec<u64> = self.overlapping(range.clone()).map(|(start, _)| start).collect();
        for start in starts {
            let mut data = Arc::unwrap_or_clone(self.extents.remove(&start).unwrap_or_default());
            self.bytes -= OVERHEAD_BYTES + data.len();

            let tail = data.split_off((range.end - start).min(data.len() as u64) as usize);
            data.truncate(range.start.saturating_sub(start) as usize);
            data.shrink_to_fit();
            self.insert(start, data);
            self.insert(range.end, tail);
        }
    }

    /// Adds `data` directly after the last extent. The extents grow in size, so that none has to be reallocated.
    fn append(&mut self, mut offset: u64, mut data: &[u8]) {
        while let Some(mut last) = self.extents.last_entry() {
            let extent = Arc::make_mut(last.get_mut());
            let (part, rest) = data.split_at(data.len().min(extent.capacity() - extent.len()));
            extent.extend_from_slice(part);
            self.bytes += part.len();
            if rest.is_empty() {
                return;
            }

            (offset, data) = (offset + part.len() as u64, rest);
            let capacity = data.len().max(2 * extent.len()).min(EXTENT_BYTES_MAX);
            self.extents
                .insert(offset, Arc::new(Vec::with_capacity(capacity)));
            self.bytes += OVERHEAD_BYTES;
        }
    }

    fn write(&mut self, offset: u64, data: &[u8]) {
        // Programs mostly append a record or overwrite one.
        if offset > 0 && offset == self.end() {
            return self.append(offset, data);
        }
        if let Some((start, extent)) = self.extents.range_mut(..=offset).next_back()
            && let Some(place) = Arc::make_mut(extent)
                .get_mut((offset - start) as usize..)
                .and_then(|it| it.get_mut(..data.len()))
        {
            return place.copy_from_slice(data);
        }
        self.remove(offset..offset + data.len() as u64);
        if let Some((start, extent)) = self.extents.range_mut(..offset).next_back()
            && start + extent.len() as u64 == offset
            && extent.len() + data.len() <= EXTENT_BYTES_MAX
        {
            self.bytes += data.len();
            return Arc::make_mut(extent).extend_from_slice(data);
        }

        for (start, part) in (offset..)
            .step_by(EXTENT_BYTES_MAX)
            .zip(data.chunks(EXTENT_BYTES_MAX))
        {
            self.insert(start, part.to_vec());
        }
    }
}

impl WrittenData {
    /// Begins to keep what guests write to `inode`. If it `is_empty`, the node will know all of it.
    pub fn begin(&mut self, inode: u64, is_empty: bool) {
        if !is_empty && self.files.contains_key(&inode) {
            return;
        }
        self.remove(inode);
        self.files.insert(inode, File::default());
        self.by_age.insert((self.ticks, inode));
        let ticks = self.ticks;
        self.change(inode, |file| {
            file.written_at = ticks;
            (file.is_whole, file.bytes) = (is_empty, OVERHEAD_BYTES);
            file.unsaved = is_empty.then_some(CHUNK);
        });
    }

    /// Begins to keep what guests write to an empty file, but only for the content cache.
    pub fn collect(&mut self, inode: u64) {
        self.begin(inode, true);
        self.forget(inode);
    }

    fn change(&mut self, inode: u64, change: impl FnOnce(&mut File)) {
        let Some(file) = self.files.get_mut(&inode) else {
            return;
        };
        self.bytes -= file.bytes;
        change(file);
        while file.bytes > BYTES_MAX.get()
            && let Some((&start, data)) = file.extents.range(CHUNK..).next()
        {
            file.is_whole = false;
            file.remove(start..start + data.len() as u64);
        }
        self.bytes += file.bytes;
        if file.written_at != self.ticks {
            self.by_age
                .remove(&(std::mem::replace(&mut file.written_at, self.ticks), inode));
            self.by_age.insert((self.ticks, inode));
        }

        while self.bytes > BYTES_MAX.get()
            && let Some(&(_, oldest)) = self.by_age.iter().find(|(_, other)| *other != inode)
        {
            self.remove(oldest);
        }
    }

    /// Applies a write that home has executed, or will execute before any later request.
    pub fn write(&mut self, inode: u64, offset: u64, data: &[u8]) {
        match offset < 1 << 62 {
            true => self.change(inode, |file| file.write(offset, data)),
            false => self.forget(inode),
        }
    }

    /// Applies a truncation or an extension to `size` bytes.
    pub fn resize(&mut self, inode: u64, size: u64) {
        self.change(inode, |file| file.remove(size..u64::MAX));
    }

    fn readable(&self, inode: u64) -> Option<&File> {
        self.files
            .get(&inode)
            .filter(|file| !file.is_doubtful && !self.is_disabled)
    }

    /// Returns whether reads of `inode` may be answered.
    pub fn has(&self, inode: u64) -> bool {
        self.readable(inode).is_some()
    }

    pub fn is_whole(&self, inode: u64) -> bool {
        self.readable(inode).is_some_and(|file| file.is_whole)
    }

    /// Returns the part of `range` that a read would return, if its data is known. `size` is the file's, if that is known.
    pub fn known_part(&self, inode: u64, range: Range<u64>, size: Option<u64>) -> Option<Range<u64>> {
        let file = self.readable(inode)?;
        let range = range.start..range.end.min(size.unwrap_or(u64::MAX)).max(range.start);
        let overlap = |(start, data): (u64, &Arc<Vec<u8>>)| {
            (start + data.len() as u64).min(range.end) - start.max(range.start)
        };
        let is_covered =
            || file.overlapping(range.clone()).map(overlap).sum::<u64>() == range.end - range.start;
        (file.is_whole && size.is_some() || is_covered()).then_some(range.clone())
    }

    /// Reads a [known](Self::known_part) range.
    pub fn read(&self, inode: u64, range: Range<u64>) -> Option<Excerpt> {
        Some(self.files.get(&inode)?.read(range))
    }

    /// Returns the next chunks of an open file that are unlikely to change again.
    pub fn settled_chunks(&mut self, inode: u64) -> Vec<Excerpt> {
        let Some(
            file @ &mut File {
                unsaved: Some(start), ..
            },
        ) = self.files.get_mut(&inode)
        else {
            return Vec::new();
        };
        // A linker writes the end of its output early, so the amount of data counts too.
        let end = file.end().saturating_sub(UNSAVED_BYTES_MAX) / CHUNK * CHUNK;
        if end <= start || file.is_whole && (file.bytes as u64) < end + UNSAVED_BYTES_MAX / 2 {
            return Vec::new();
        }

        file.unsaved = Some(end);
        file.chunks(start..end)
    }

    /// Returns the remaining chunks of a file that its last writer has closed.
    pub fn last_chunks(&mut self, inode: u64) -> Vec<Excerpt> {
        let Some(
            file @ &mut File {
                unsaved: Some(start), ..
            },
        ) = self.files.get_mut(&inode)
        else {
            return Vec::new();
        };
        let mut chunks = file.chunks(start..file.end());
        chunks.extend(file.chunks(0..CHUNK));
        self.withhold(inode);
        chunks
    }

    /// Keeps a file's data out of the content cache.
    pub fn withhold(&mut self, inode: u64) {
        self.files.entry(inode).and_modify(|file| file.unsaved = None);
        if !self.has(inode) {
            self.remove(inode);
        }
    }

    /// Stops answering reads of a file.
    pub fn forget(&mut self, inode: u64) {
        match self.files.get_mut(&inode) {
            Some(file) if file.unsaved.is_some() => file.is_doubtful = true,
            _ => self.remove(inode),
        }
    }

    fn remove(&mut self, inode: u64) {
        if let Some(file) = self.files.remove(&inode) {
            self.bytes -= file.bytes;
            self.by_age.remove(&(file.written_at, inode));
        }
    }

    pub fn forget_all(&mut self) {
        (self.files, self.by_age, self.bytes) = Default::default();
    }

    /// Makes all later reads reach home, where they raise `inotify` events.
    pub fn disable(&mut self) {
        self.is_disabled = true;
    }

    /// Undoes [`disable`](Self::disable). The data that was kept meanwhile may lack writes.
    pub fn enable(&mut self) {
        if std::mem::take(&mut self.is_disabled) {
            self.forget_all();
        }
    }

    /// Drops the files that have not been written for a while. Call once per second.
    pub fn trim(&mut self) {
        self.ticks += 1;
        while let Some(&(_, inode)) = self
            .by_age
            .first()
            .filter(|(tick, _)| tick + IDLE_TIME_MAX.get().as_secs() < self.ticks)
        {
            self.remove(inode);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn known_data_matches_a_model() {
        for seed in 0..60 {
            let mut random = fastrand::Rng::with_seed(seed);
            let (is_whole, scale) = (
                random.bool(),
                *random.choice(&[20, 2 * EXTENT_BYTES_MAX]).unwrap(),
            );
            let mut model: Vec<Option<u8>> = vec![None; if is_whole { 0 } else { scale }];
            let hole = is_whole.then_some(0);
            let mut written = WrittenData::default();
            written.begin(7, is_whole);

            for step in 1..30 {
                let (start, length) = (random.usize(..2 * scale), random.usize(1..scale));
                let expected = &model[start.min(model.len())..(start + length).min(model.len())];
                let known =
                    written.known_part(7, start as u64..(start + length) as u64, Some(model.len() as u64));
                let expected: Option<Vec<u8>> = expected.iter().copied().collect();
                assert!(
                    known.map(|range| written.read(7, range).unwrap().join(&[])) == expected,
                    "seed {seed}"
                );

                if random.usize(..5) == 0 {
                    written.resize(7, start as u64);
                    model.resize(start, hole);
                } else {
                    let start = if random.bool() { model.len() } else { start };
                    written.write(7, start as u64, &vec![step; length]);
                    model.resize(model.len().max(start + length), hole);
                    model[start..start + length].fill(Some(step));
                }
            }
            written.remove(7);
            assert_eq!((written.bytes, written.by_age.len()), (0, 0));
        }
    }

    #[test]
    fn each_chunk_of_a_large_file_is_saved_once() {
        let (mut written, mut saved) = (WrittenData::default(), Vec::new());
        let describe = |chunk: Excerpt| (chunk.join(&[])[0], chunk.size());
        let count = BYTES_MAX.get() as u64 / CHUNK + 100;
        written.begin(7, true);
        for index in 0..count {
            saved.extend(written.settled_chunks(7).into_iter().map(describe));
            written.write(7, index * CHUNK, &vec![index as u8; CHUNK_BYTES]);
        }
        written.write(7, count * CHUNK, b"end");
        written.write(7, 0, b"header");
        saved.extend(written.last_chunks(7).into_iter().map(describe));

        let body = (1..count).map(|index| (index as u8, CHUNK_BYTES));
        assert!(body.chain([(b'e', 3), (b'h', CHUNK_BYTES)]).eq(saved));
        assert!(written.bytes <= BYTES_MAX.get() && written.last_chunks(7).is_empty());
        assert_eq!(written.known_part(7, CHUNK..2 * CHUNK, Some(count * CHUNK)), None);
    }

    #[test]
    fn old_files_are_dropped() {
        let mut written = WrittenData::default();
        for inode in 1..=3 {
            written.begin(inode, true);
            written.write(inode, 0, &vec![1; BYTES_MAX.get() / 3]);
            written.trim();
        }
        assert_eq!([1, 2, 3].map(|inode| written.has(inode)), [false, true, true]);

        (0..IDLE_TIME_MAX.get().as_secs()).for_each(|_| written.trim());
        assert_eq!(written.bytes, 0);
    }
}

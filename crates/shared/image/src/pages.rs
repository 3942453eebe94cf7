//! Reads the memory pages that a migration must transfer. Pages that the target can read from a mapped file
//! are skipped.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;

use afield_linux::Pid;
use afield_linux::arch::{PAGE_BYTES_MIN, page_bytes};
use afield_linux::memory::{self, PIECES_MAX, Span};

use crate::image::Image;
use crate::maps::{Content, Mapping, flags};
use crate::memory_file::Reader;
use crate::removed::end_of_file;
use crate::sys::pagemap::{self, Filter};

/// Bits of an entry of `/proc/PID/pagemap`.
mod entry {
    pub const PRESENT: u64 = 1 << 63;
    pub const SWAPPED: u64 = 1 << 62;
    pub const FILE: u64 = 1 << 61;
    pub const EXCLUSIVE: u64 = 1 << 56;
}

/// Size of a pagemap entry.
const ENTRY_BYTES: u64 = 8;

/// An address range to scan for pages to transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ScanRange {
    pub span: Span,
    pub selection: PageSelection,
    /// Whether all-zero pages can be skipped, because the target's memory starts out zeroed.
    pub skip_zero_pages: bool,
    /// Whether the range is known to have no pages of a file. To recognize those, the kernel must visit each page's
    /// `struct page`, which makes a scan several times slower.
    pub is_anonymous: bool,
}

impl ScanRange {
    pub(crate) fn of(mapping: &Mapping, selection: PageSelection) -> Self {
        Self {
            span: mapping.span,
            selection,
            skip_zero_pages: false,
            // An image also presents the mappings of a removed file as anonymous.
            is_anonymous: matches!(mapping.content, Content::Anonymous { .. })
                && mapping.written
                && mapping.flags & flags::COPIED == 0,
        }
    }

    /// Returns the categories of the pages that need no transfer.
    pub(crate) fn excluded(&self) -> u64 {
        match self.is_anonymous {
            true => pagemap::ZERO,
            false => pagemap::ZERO | pagemap::FILE,
        }
    }

    /// Appends the ranges of the selected private pages to `found`.
    pub(crate) fn find(mut self, pagemap: &File, found: &mut Vec<Span>) -> io::Result<()> {
        while self.span.start < self.span.end {
            self.span.start = scan(pagemap, self, found)?;
        }
        Ok(())
    }
}

/// Selects the pages that a scan reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PageSelection {
    /// Selects every page. This is needed for shared memory with no backing file, because another process may
    /// have written any of its pages.
    All,
    /// Like `All`, but omits the part of a mapping that lies beyond the end of its memfd.
    WithinFile,
    /// Selects every page that the process has ever written.
    Present,
    /// Selects all pages ever written, but only in mappings registered for dirty-page tracking.
    ///
    /// This skips mappings created since tracking began, which the target machine does not have yet. At their
    /// addresses, the target may still have an older mapping that cannot be written. For example, the dynamic
    /// loader first maps a library past the end of its file, then replaces that part with the library's data.
    Tracked,
    /// Pages written since the previous scan. The scan write-protects them again.
    Written,
}

/// Reads the pages to transfer from a process, in chunks.
///
/// A chunk holds the contents of several spans, then the start and end of each (`u64`), then their count
/// (`u32`), all little-endian.
#[derive(Debug)]
pub struct Pages {
    tid: Pid,
    pagemap: File,
    /// Ranges still to be scanned, in reverse order.
    wanted: Vec<ScanRange>,
    /// Address ranges found by the pagemap scan and still to be read, in reverse order. The flag says whether
    /// the range's all-zero pages may be skipped.
    found: Vec<(Span, bool)>,
    /// Memfds whose contents are still to be read.
    files: Vec<Reader>,
    /// Whether the process is running, so that pages may be unmapped before they are read.
    is_running: bool,
    /// The userfaultfd that tracks the process's dirty pages. Holding it open keeps tracking active while the
    /// pages are read.
    pub(crate) tracker: Option<OwnedFd>,
}

/// Finds the guard regions in private memory. Returns none if the kernel does not support them.
pub(crate) fn guards(pagemap: &File, span: Span) -> io::Result<Vec<Span>> {
    let filter = Filter {
        all: pagemap::GUARD,
        ..Filter::default()
    };
    match scan_all(pagemap, span, filter) {
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        result => result,
    }
}

/// Returns all pages in `span` that match `filter`.
pub(crate) fn scan_all(pagemap: &File, span: Span, filter: Filter) -> io::Result<Vec<Span>> {
    let mut found = Vec::new();
    let mut at = span.start;
    while at < span.end {
        at = pagemap::scan(pagemap, Span { start: at, ..span }, filter, &mut found)?;
    }
    Ok(found)
}

/// Finds the private pages of a mapping that have ever been written. Appends their ranges to `found`.
pub(crate) fn find_present(pagemap: &File, mapping: &Mapping, found: &mut Vec<Span>) -> io::Result<()> {
    ScanRange::of(mapping, PageSelection::Present).find(pagemap, found)
}

/// Returns the pages in `range` that were written since they were last write-protected, and protects them.
pub(crate) fn take_written(pagemap: &File, range: ScanRange) -> io::Result<Vec<Span>> {
    let (selection, mut found) = (PageSelection::Written, Vec::new());
    ScanRange { selection, ..range }.find(pagemap, &mut found)?;
    Ok(found)
}

/// Returns whether the error means that the kernel lacks `PAGEMAP_SCAN` or a page category.
fn is_unsupported(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::ENOTTY | libc::EINVAL))
}

/// Returns the address ranges to scan for a migrating process's pages, highest address first.
pub(crate) fn scan_ranges(image: &Image) -> Vec<ScanRange> {
    let is_memory = |mapping: &Mapping| match mapping.content {
        Content::File { file, .. } => image
            .files
            .get(file as usize)
            .is_some_and(crate::MappedFile::is_copied),
        _ => false,
    };

    // Copying the unmodified pages of a private mapping would hide later stores through a shared one.
    let is_also_shared = |mapping: &Mapping| {
        mapping.is_private() && image.mappings.iter().any(|other| other.shares_range_of(mapping))
    };
    let wanted = image.mappings.iter().rev().filter_map(|mapping| {
        let all = is_memory(mapping) && !is_also_shared(mapping) || mapping.flags & flags::COPIED != 0;
        let travels = (mapping.is_private() || all) && mapping.flags & flags::DROPPABLE == 0;
        let selection = if all && is_memory(mapping) && mapping.guards.is_empty() {
            PageSelection::WithinFile
        } else if all {
            PageSelection::All
        } else {
            PageSelection::Present
        };
        travels.then_some(ScanRange {
            // A private page of zeros may hide other contents of a memfd.
            skip_zero_pages: !mapping.is_private() || matches!(mapping.content, Content::Anonymous { .. }),
            ..ScanRange::of(mapping, selection)
        })
    });
    wanted.collect()
}

impl Pages {
    /// Creates a reader for the memory pages needed to migrate a stopped process. Pages that the target can
    /// read from a mapped file are skipped.
    pub fn new(tid: Pid, image: &Image) -> io::Result<Self> {
        Self::with(tid, scan_ranges(image), false)
    }

    pub(crate) fn with(tid: Pid, wanted: Vec<ScanRange>, is_running: bool) -> io::Result<Self> {
        Ok(Self {
            tid,
            pagemap: File::open(format!("/proc/{tid}/pagemap"))?,
            wanted,
            found: Vec::new(),
            files: Vec::new(),
            is_running,
            tracker: None,
        })
    }

    /// Adds a memfd's contents to the memory to be read from a process. `number` is the memfd's descriptor in
    /// that process.
    pub fn add_memory_file(&mut self, number: u32) {
        self.files.push(Reader { number, offset: 0 });
    }

    /// Omits the pages that `mappings`, given in ascending order, have from their files, which reach the target in another way.
    pub fn leave_out(&mut self, mappings: &[&Mapping]) {
        self.wanted.retain_mut(|wanted| {
            let index = mappings.partition_point(|mapping| mapping.span.end <= wanted.span.start);
            match mappings
                .get(index)
                .filter(|mapping| mapping.span.start <= wanted.span.start)
            {
                Some(mapping) => {
                    wanted.selection = PageSelection::Present;
                    mapping.is_private()
                }
                None => true,
            }
        });
    }

    /// Reads the next chunk of the process's memory into `piece`, replacing its contents; returns false if
    /// none remains. A chunk holds at most `most_bytes` of memory, but at least one page.
    ///
    /// Reading is fastest if `piece` is a recently used buffer.
    pub fn next(&mut self, most_bytes: usize, piece: &mut Vec<u8>) -> io::Result<bool> {
        let capacity = (most_bytes as u64).max(page_bytes()) / page_bytes() * page_bytes();
        while let Some(file) = self.files.last_mut() {
            if file.next(self.tid, capacity, piece)? {
                return Ok(true);
            }
            self.files.pop();
        }

        loop {
            let mut taken: Vec<(Span, bool)> = Vec::new();
            let mut length = 0;
            while length < capacity && taken.len() < PIECES_MAX {
                if self.found.is_empty() && !self.scan_next()? {
                    break;
                }
                let Some((span, zeros_are_new)) = self.found.pop() else {
                    continue;
                };
                let end = span.end.min(span.start + (capacity - length));
                if end < span.end {
                    self.found.push((Span { start: end, ..span }, zeros_are_new));
                }
                length += end - span.start;
                taken.push((Span { end, ..span }, zeros_are_new));
            }

            if taken.is_empty() {
                return Ok(false);
            }
            if self.read(&taken, length as usize, piece)? {
                return Ok(true);
            }
        }
    }

    /// Scans the next part of the process's address space for pages to transfer. Returns false if nothing was
    /// left to scan.
    fn scan_next(&mut self) -> io::Result<bool> {
        let Some(mut wanted) = self.wanted.pop() else {
            return Ok(false);
        };

        let mut found = Vec::new();
        let end = match wanted.selection {
            PageSelection::All => {
                found.push(wanted.span);
                wanted.span.end
            }
            PageSelection::WithinFile => {
                let end = end_of_file(&File::open(format!("/proc/{}/mem", self.tid))?, wanted.span)?;
                found.extend((end > wanted.span.start).then_some(Span { end, ..wanted.span }));
                wanted.span.end
            }
            _ => scan(&self.pagemap, wanted, &mut found)?,
        };

        self.found = found
            .into_iter()
            .rev()
            .map(|span| (span, wanted.skip_zero_pages))
            .collect();
        wanted.span.start = end;
        if wanted.span.start < wanted.span.end {
            self.wanted.push(wanted);
        }
        Ok(true)
    }

    /// Reads the address ranges `taken` from the process and encodes their pages in `bytes`. Returns false if
    /// none of the pages needs to be transferred.
    fn read(&self, taken: &[(Span, bool)], length: usize, bytes: &mut Vec<u8>) -> io::Result<bool> {
        let spans: Vec<Span> = taken.iter().map(|(span, _)| *span).collect();
        bytes.resize(length, 0);

        // `process_vm_readv` is faster, but gives the process its own copy of each page that it shares since a fork.
        let is_read = match self.seems_inherited(&spans) {
            true => self.read_forced(&spans, bytes).is_ok(),
            false => memory::read_spans(self.tid, &spans, bytes).is_ok_and(|count| count == length),
        };
        if !is_read {
            if self.is_running {
                return self.read_mapped_pages(&spans, bytes);
            }
            // Some pages are not readable by the process itself.
            self.read_forced(&spans, bytes)?;
        }

        let mut kept = ChunkBuilder::default();
        let mut at = 0;
        for (span, zeros_are_new) in taken {
            for address in (span.start..span.end).step_by(page_bytes() as usize) {
                let page = at..at + page_bytes() as usize;
                at = page.end;
                if !zeros_are_new || !is_zero(&bytes[page.clone()]) {
                    kept.add(address, page, bytes);
                }
            }
        }
        Ok(kept.finish(bytes))
    }

    /// Returns whether the longest of `spans` has an anonymous page that another process maps too.
    fn seems_inherited(&self, spans: &[Span]) -> bool {
        let is_inherited = |bytes: &[u8; 8]| {
            u64::from_ne_bytes(*bytes) & (entry::PRESENT | entry::FILE | entry::EXCLUSIVE) == entry::PRESENT
        };

        spans.iter().max_by_key(|span| span.length()).is_some_and(|span| {
            let mut entries = vec![0; (span.length() / page_bytes() * ENTRY_BYTES) as usize];
            let read = self
                .pagemap
                .read_exact_at(&mut entries, span.start / page_bytes() * ENTRY_BYTES);
            read.is_ok() && entries.as_chunks().0.iter().any(is_inherited)
        })
    }

    /// Reads the process's memory in `spans` one page at a time, skipping pages that are no longer mapped.
    /// Returns false if the result contains no pages.
    fn read_mapped_pages(&self, spans: &[Span], bytes: &mut Vec<u8>) -> io::Result<bool> {
        let memory = File::open(format!("/proc/{}/mem", self.tid))?;
        let mut kept = ChunkBuilder::default();
        bytes.clear();
        for span in spans {
            for address in (span.start..span.end).step_by(page_bytes() as usize) {
                let at = bytes.len();
                bytes.resize(at + page_bytes() as usize, 0);
                match memory.read_exact_at(&mut bytes[at..], address) {
                    Ok(()) => kept.add(address, at..at + page_bytes() as usize, bytes),
                    Err(_) => bytes.truncate(at),
                }
            }
        }
        Ok(kept.finish(bytes))
    }

    /// Reads the address ranges `spans` of the process into `bytes` through `/proc/PID/mem`, which bypasses
    /// page protection.
    fn read_forced(&self, spans: &[Span], bytes: &mut [u8]) -> io::Result<()> {
        let memory = File::open(format!("/proc/{}/mem", self.tid))?;
        let mut at = 0;
        for span in spans {
            let length = span.length() as usize;
            memory.read_exact_at(&mut bytes[at..at + length], span.start)?;
            at += length;
        }
        Ok(())
    }
}

fn is_zero(page: &[u8]) -> bool {
    page.chunks(PAGE_BYTES_MIN as usize)
        .all(|part| part == [0; PAGE_BYTES_MIN as usize])
}

/// Appends to `found` the private pages that `range` selects. Returns the address at which the
/// scan stopped, which may be before the end of the range.
fn scan(pagemap: &File, range: ScanRange, found: &mut Vec<Span>) -> io::Result<u64> {
    let ScanRange { span, selection, .. } = range;
    let (flags, all) = match selection {
        PageSelection::All | PageSelection::WithinFile | PageSelection::Present => (0, 0),
        PageSelection::Tracked => (0, pagemap::TRACKED),
        // The kernel skips mappings that it cannot write-protect.
        PageSelection::Written => (pagemap::PROTECT, pagemap::WRITTEN),
    };
    let filter = Filter {
        flags,
        all,
        any: pagemap::PRESENT | pagemap::SWAPPED,
        none: range.excluded() | pagemap::GUARD,
    };

    match pagemap::scan(pagemap, span, filter, found) {
        Err(error) if is_unsupported(&error) => {}
        result => return result,
    }

    // Retry for kernels without the guard category.
    let filter = Filter {
        none: range.excluded(),
        ..filter
    };
    match pagemap::scan(pagemap, span, filter, found) {
        Err(error) if is_unsupported(&error) => scan_entries(pagemap, span, found),
        result => result,
    }
}

/// Finds written private pages from individual pagemap entries, for kernels before Linux 6.7.
fn scan_entries(pagemap: &File, span: Span, found: &mut Vec<Span>) -> io::Result<u64> {
    const ENTRIES: u64 = 8192;
    let end = span.end.min(span.start + ENTRIES * page_bytes());
    let mut entries = vec![0; ((end - span.start) / page_bytes() * ENTRY_BYTES) as usize];
    pagemap.read_exact_at(&mut entries, span.start / page_bytes() * ENTRY_BYTES)?;

    let starts = (span.start..).step_by(page_bytes() as usize);
    for (entry, start) in entries
        .as_chunks::<{ ENTRY_BYTES as usize }>()
        .0
        .iter()
        .zip(starts)
    {
        let entry = u64::from_ne_bytes(*entry);
        if entry & (entry::PRESENT | entry::SWAPPED) == 0 || entry & entry::FILE != 0 {
            continue;
        }
        let end = start + page_bytes();
        match found.last_mut() {
            Some(last) if last.end == start => last.end = end,
            _ => found.push(Span { start, end }),
        }
    }
    Ok(end)
}

/// Size of one address range (start and end) as encoded in a chunk of memory pages.
const HEAD_BYTES: usize = 16;
/// Size of the count field at the end of an encoded chunk of memory pages. The field holds the number of
/// address ranges in the chunk.
const COUNT_BYTES: usize = 4;

/// Compacts a buffer of memory pages in place, for transfer to another machine. The pages to send are moved
/// to the front, overwriting those that can be skipped.
#[derive(Default)]
pub(crate) struct ChunkBuilder {
    pub(crate) spans: Vec<Span>,
    length: usize,
}

impl ChunkBuilder {
    pub(crate) fn add(&mut self, address: u64, page: std::ops::Range<usize>, bytes: &mut [u8]) {
        let length = page.len();
        let end = address + length as u64;
        match self.spans.last_mut() {
            Some(last) if last.end == address => last.end = end,
            _ => self.spans.push(Span { start: address, end }),
        }
        if page.start != self.length {
            bytes.copy_within(page, self.length);
        }
        self.length += length;
    }

    /// Completes a chunk of memory pages by appending their address ranges and the number of ranges. Returns
    /// false if the chunk has no pages.
    pub(crate) fn finish(self, bytes: &mut Vec<u8>) -> bool {
        if self.spans.is_empty() {
            return false;
        }
        bytes.truncate(self.length);
        for span in &self.spans {
            bytes.extend_from_slice(&span.start.to_le_bytes());
            bytes.extend_from_slice(&span.end.to_le_bytes());
        }
        bytes.extend_from_slice(&(self.spans.len() as u32).to_le_bytes());
        true
    }
}

/// Decodes a chunk of memory pages into its address ranges and their contents. Returns `None` if it is
/// malformed.
pub(crate) fn parse(piece: &[u8]) -> Option<(Vec<Span>, &[u8])> {
    let (rest, count) = piece.split_last_chunk::<COUNT_BYTES>()?;
    let heads = (u32::from_le_bytes(*count) as usize).checked_mul(HEAD_BYTES)?;
    let (bytes, heads) = rest.split_at_checked(rest.len().checked_sub(heads)?)?;
    let mut spans = Vec::with_capacity(heads.len() / HEAD_BYTES);
    let mut length = 0u64;
    for head in heads.as_chunks::<HEAD_BYTES>().0 {
        let (start, end) = head.split_at(8);
        let [start, end] = [start, end].map(|word| word.first_chunk().copied().map_or(0, u64::from_le_bytes));
        if start >= end || !start.is_multiple_of(PAGE_BYTES_MIN) || !end.is_multiple_of(PAGE_BYTES_MIN) {
            return None;
        }
        length = length.checked_add(end - start)?;
        spans.push(Span { start, end });
    }
    (length == bytes.len() as u64).then_some((spans, bytes))
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};
    use std::process::{Command, Stdio};

    use afield_linux::proc::Fields;

    use super::*;

    #[test]
    fn an_inherited_heap_stays_shared() {
        let mut parent = Command::new("bash")
            .args(["-c", "printf -v heap %8000000s; (echo; read); :"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        BufReader::new(parent.stdout.take().unwrap())
            .read_line(&mut String::new())
            .unwrap();

        let pid = Pid::of(&parent);
        let mappings = crate::maps::read(pid).unwrap().mappings;
        let wanted = mappings
            .iter()
            .filter(|mapping| mapping.written)
            .map(|mapping| ScanRange::of(mapping, PageSelection::Present));
        let mut pages = Pages::with(pid, wanted.collect(), true).unwrap();
        let (mut chunk, mut bytes) = (Vec::new(), 0);
        while pages.next(1 << 20, &mut chunk).unwrap() {
            bytes += chunk.len();
        }

        let sizes = Fields::read(&format!("{pid}/smaps_rollup")).unwrap();
        parent.wait().unwrap();
        assert!(bytes > 8_000_000);
        assert!(sizes.total_bytes(&["Shared_Dirty"]) > 7_000_000);
    }

    #[test]
    fn chunks_are_parsed() {
        let page = |byte| vec![byte; PAGE_BYTES_MIN as usize];
        let mut bytes = [page(1), page(2), page(0), page(3)].concat();
        let mut kept = ChunkBuilder::default();
        for (index, address) in [(0, 0x1000), (1, 0x2000), (3, 0x9000)] {
            let start = index * PAGE_BYTES_MIN as usize;
            kept.add(address, start..start + PAGE_BYTES_MIN as usize, &mut bytes);
        }
        assert!(kept.finish(&mut bytes));
        let piece = bytes;
        let (spans, bytes) = parse(&piece).unwrap();
        let expected = [(0x1000, 0x3000), (0x9000, 0xa000)].map(|(start, end)| Span { start, end });
        assert_eq!(spans, expected);
        assert_eq!(bytes, [page(1), page(2), page(3)].concat());
        for length in 0..piece.len() {
            assert!(parse(&piece[..length]).is_none(), "{length}");
        }
    }
}

//! Releases the memory of a stopped process after the caller has saved it elsewhere.
//!
//! The process keeps its mappings, threads and descriptors. It must neither run nor be captured again until
//! the saved pages have been written back.

use std::io;

use afield_linux::Pid;
use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::inject::Injector;
use afield_linux::memory::Span;

use crate::error::Error;
use crate::image::{Image, SequenceArea};
use crate::maps::{Content, flags};
use crate::pages::{self, Pages, ScanRange};
use crate::restore::Filler;
use crate::reuse;

/// Flags of the mappings that are not swapped out. These include the main stack, because it holds the command
/// line that `ps` shows.
const RESIDENT: u32 = flags::GROWS_DOWN | flags::LOCKED | flags::SEALED | flags::DROPPABLE | flags::COPIED;

/// Swaps out the private, anonymous, writable memory of a captured process. The rest of its memory stays
/// resident.
#[derive(Debug, Clone)]
pub struct Swap {
    tid: Pid,
    released: Vec<ScanRange>,
    resident: Vec<ScanRange>,
}

impl Swap {
    /// Selects the memory to swap out of the stopped process `tid`, whose captured state is `image`.
    pub fn new(tid: Pid, image: &Image) -> Self {
        // The kernel accesses a thread's rseq area during injected calls.
        let areas = image.threads.iter().filter_map(|thread| thread.sequences);
        let mut areas: Vec<Span> = areas
            .map(|SequenceArea { address, size, .. }| Span {
                start: address / page_bytes() * page_bytes(),
                end: (address + u64::from(size)).next_multiple_of(page_bytes()),
            })
            .collect();
        areas.sort_unstable_by_key(|span| (span.start, span.end));

        let eligible = image.mappings.iter().filter(|mapping| {
            matches!(mapping.content, Content::Anonymous { .. })
                && mapping.protection & libc::PROT_WRITE as u32 != 0
                && !mapping.needs_cache_flush()
                && mapping.flags & RESIDENT == 0
        });
        let eligible: Vec<Span> = eligible.map(|mapping| mapping.span).collect();

        let parts = pages::scan_ranges(image).into_iter().flat_map(|range| {
            let spans = reuse::cut(range.span, &areas).into_iter().rev();
            spans.map(move |span| ScanRange { span, ..range })
        });
        let (released, resident) = parts
            .partition(|part| reuse::contains(&eligible, part.span) && !reuse::contains(&areas, part.span));
        Self {
            tid,
            released,
            resident,
        }
    }

    /// Returns a reader for the pages to swap out. The caller must save them before
    /// [`release`](Self::release) discards them from the process.
    pub fn pages_to_save(&self) -> io::Result<Pages> {
        Pages::with(self.tid, self.released.clone(), false)
    }

    /// Returns a reader for the process's pages that are not swapped out. A migration needs them in addition
    /// to the swapped-out pages.
    pub fn resident_pages(&self) -> io::Result<Pages> {
        Pages::with(self.tid, self.resident.clone(), false)
    }

    /// Discards the saved pages with `MADV_DONTNEED`. The calling thread must be the process's tracer.
    ///
    /// # Errors
    /// Some pages may have been discarded even after an error.
    pub fn release(&self) -> Result<(), Error> {
        Ok(Injector::scope(self.tid, |caller, injector| {
            for ScanRange { span, .. } in &self.released {
                let arguments = [span.start, span.length(), libc::MADV_DONTNEED as u64];
                injector.call_checked(caller, "releasing memory", Call::new(nr::MADVISE, arguments))?;
            }
            Ok(())
        })?)
    }

    /// Returns a writer that copies the swapped-out pages back into the process.
    pub fn filler(&self) -> Filler {
        Filler { tid: self.tid }
    }
}

//! Copies a process's memory while the process runs (pre-copy), to shorten a migration's pause.
//!
//! The kernel tracks dirty pages, and each [round](Tracking::round) returns those written since the previous
//! round. Finally the process is stopped and captured, and [`Tracking::finish`] returns the rest.
//!
//! Tracking must not start or be reset while a system call is writing to the process's memory. The kernel
//! marks a page dirty when the call pins it, but the data may arrive much later, as with a `read` from FUSE.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};
use std::sync::Arc;

use afield_linux::arch::{Call, nr};
use afield_linux::inject::{Caller, Injection, Injector, succeeded};
use afield_linux::memory::Span;
use afield_linux::{Pid, pidfd, ptrace};
use afield_sync::Mutex;

use crate::error::{Error, Step};
use crate::hold::StoppedProcess;
use crate::image::{Image, ThreadId};
use crate::maps::{Mapping, flags};
use crate::pages::{self, PageSelection, Pages, ScanRange};
use crate::reuse;
use crate::sys::pagemap::{self, Filter};
use crate::sys::userfault;
use crate::throttle::{Pacer, Throttle};

/// Tracks writes to a process's private pages until dropped.
#[derive(Debug)]
pub struct Tracking {
    tid: Pid,
    /// The userfaultfd. Closing it ends tracking.
    descriptor: OwnedFd,
    /// The tracked ranges, in ascending order.
    tracked: Vec<ScanRange>,
    /// The mappings at the time tracking started.
    former: Vec<Mapping>,
    begun: bool,
    pacer: Arc<Mutex<Pacer>>,
}

impl Tracking {
    /// Starts tracking which pages a process writes. All its threads must be stopped. `image` supplies its
    /// mappings and may be a few milliseconds old.
    ///
    /// # Errors
    ///
    /// Fails before Linux 6.7, leaving the process unchanged.
    pub fn begin(leader: ThreadId, image: &Image) -> Result<Self, Error> {
        Self::begin_with(leader.outer, image.mappings.clone(), Injection::Fast)
    }

    /// Like [`begin`](Self::begin), with the method of injection for which `process` was stopped.
    pub fn begin_captured(process: &StoppedProcess, image: &Image) -> Result<Self, Error> {
        let leader = process.threads.first().ok_or(Error::Malformed("no thread"))?;
        Self::begin_with(leader.outer, image.mappings.clone(), process.injection)
    }

    /// Starts tracking which pages a stopped process writes once it resumes. To keep the stop short, this
    /// does not capture the process's full state.
    pub fn begin_uncaptured(process: &StoppedProcess) -> Result<Self, Error> {
        let leader = process
            .threads
            .first()
            .ok_or(Error::Malformed("no thread"))?
            .outer;
        crate::capture::prepare_leader(leader, &process.threads)?;
        Self::begin_with(leader, crate::maps::read(leader)?.mappings, process.injection)
    }

    fn begin_with(tid: Pid, mappings: Vec<Mapping>, injection: Injection) -> Result<Self, Error> {
        let blocked = ptrace::blocked(tid).step("blocked signals")?;
        let mut injector = Injector::with(tid, injection)?;
        let caller = injector.prepare(tid)?;
        let descriptor = make_descriptor(&mut injector, &caller);
        ptrace::set_registers(tid, &caller.registers).step("registers")?;
        ptrace::set_blocked(tid, blocked).step("blocked signals")?;

        let descriptor = descriptor?;
        userfault::begin(&descriptor).step("tracking dirty pages")?;

        let private = mappings.iter().filter(|mapping| mapping.is_private());
        let tracked: Vec<_> = private
            .filter(|mapping| userfault::register(&descriptor, mapping.span).is_ok())
            .map(tracked_range)
            .collect();
        protect(tid, &tracked).step("tracking dirty pages")?;

        Ok(Self {
            tid,
            descriptor,
            tracked,
            former: mappings,
            begun: false,
            pacer: Arc::default(),
        })
    }

    /// Continues tracking a process's dirty pages after [`finish`](Self::finish). Pass the page reader that
    /// `finish` returned as `pages`, after reading it to the end.
    ///
    /// Returns `None` if the process has called `execve`, in which case tracking must start from scratch.
    pub fn resume(tid: Pid, pages: Pages, image: &Image) -> Option<Self> {
        let tracked = image
            .mappings
            .iter()
            .filter(|mapping| mapping.flags & flags::TRACKED != 0);
        let tracked: Vec<_> = tracked.map(tracked_range).collect();
        Some(Self {
            tid,
            descriptor: pages.tracker.filter(|_| !tracked.is_empty())?,
            tracked,
            former: image.mappings.clone(),
            begun: true,
            pacer: Arc::default(),
        })
    }

    /// Starts one pass of copying a running process's memory, and returns a page reader. The first pass
    /// covers all tracked pages. Each later pass covers those written since the previous one.
    ///
    /// During any pass but the first, no system call may be writing to the process's memory.
    pub fn round(&mut self) -> io::Result<Pages> {
        let wanted_pages = match std::mem::replace(&mut self.begun, true) {
            true => PageSelection::Written,
            false => PageSelection::Tracked,
        };
        let wanted = |&range: &ScanRange| ScanRange {
            selection: wanted_pages,
            ..range
        };
        Pages::with(self.tid, self.tracked.iter().rev().map(wanted).collect(), true)
    }

    /// Returns the size of the dirty pages that the next pre-copy round would send. The process may be
    /// running.
    pub fn dirty_bytes(&self) -> io::Result<u64> {
        dirty_bytes(self.tid, &self.tracked)
    }

    /// Slows the process down for the current round, if it writes too fast. `stop` must stop the given threads for as long
    /// as its second argument runs. The result must be dropped before the process is stopped in another way.
    pub fn throttle(&self, stop: impl FnMut(Vec<Pid>, &dyn Fn()) + Send + 'static) -> Throttle {
        let (tid, tracked) = (self.tid, self.tracked.clone());
        Throttle::start(
            tid,
            Arc::clone(&self.pacer),
            move || dirty_bytes(tid, &tracked),
            stop,
        )
    }

    /// Makes the [throttle](Self::throttle) also stop the process while it has to compete for a CPU.
    pub fn yield_cpu(&self) {
        self.pacer.lock().yields = true;
    }

    /// Starts another pre-copy round and returns the pages written since the previous one.
    ///
    /// While this function runs, all threads must be stopped, and none may be inside a system call. They may
    /// resume before the returned pages are read.
    ///
    /// # Errors
    ///
    /// After an error some writes may go unreported, so the pre-copy must be discarded.
    pub fn next_round(&mut self) -> io::Result<Pages> {
        let pagemap = File::open(format!("/proc/{}/pagemap", self.tid))?;
        let mut written = Vec::new();
        for &range in &self.tracked {
            written.extend(pages::take_written(&pagemap, range)?);
        }
        self.read_all(written)
    }

    fn read_all(&self, written: Vec<Span>) -> io::Result<Pages> {
        let wanted = |span| ScanRange {
            span,
            selection: PageSelection::All,
            skip_zero_pages: false,
            is_anonymous: false,
        };
        Pages::with(self.tid, written.into_iter().rev().map(wanted).collect(), true)
    }

    /// Returns the pages that the process has written since its memory was last copied. Also starts tracking
    /// any new private mappings in `image`, and includes their pages.
    ///
    /// The destination must therefore accept pages at any address, as a checkpoint file does. If it cannot,
    /// use [`next_round`](Self::next_round).
    pub fn extend(&mut self, image: &Image) -> io::Result<Pages> {
        let pagemap = File::open(format!("/proc/{}/pagemap", self.tid))?;
        let mut written = Vec::new();
        self.tracked.clear();

        for mapping in image.mappings.iter().filter(|mapping| mapping.is_private()) {
            let range = tracked_range(mapping);
            if mapping.flags & flags::TRACKED != 0 {
                written.extend(pages::take_written(&pagemap, range)?);
            } else if userfault::register(&self.descriptor, range.span).is_ok() {
                protect(self.tid, &[range])?;
                pages::find_present(&pagemap, mapping, &mut written)?;
            } else {
                continue;
            }
            self.tracked.push(range);
        }

        self.former.clone_from(&image.mappings);
        self.read_all(written)
    }

    /// Ends pre-copying and returns a reader for the pages that must still be sent. The process must be
    /// stopped, with its state captured in `image`.
    ///
    /// Also records in `image` which address ranges hold pages, because the process may have freed pages that
    /// were already sent.
    pub fn finish(self, image: &mut Image) -> io::Result<Pages> {
        let pagemap = File::open(format!("/proc/{}/pagemap", self.tid))?;
        let private = |mapping: &&Mapping| mapping.is_private() && mapping.flags & flags::DROPPABLE == 0;
        let mut present = Vec::new();
        for mapping in image.mappings.iter().filter(private) {
            pages::find_present(&pagemap, mapping, &mut present)?;
        }
        image.present = Some(present);

        // Mappings created or moved since tracking started are not tracked.
        let tracked = image
            .mappings
            .iter()
            .filter(|mapping| mapping.flags & flags::TRACKED != 0);
        let tracked: HashSet<u64> = tracked.map(|mapping| mapping.span.start).collect();
        let kept = reuse::kept(&self.former, &image.mappings);

        let mut rest = Vec::new();
        for wanted in pages::scan_ranges(image) {
            let is_tracked =
                wanted.selection == PageSelection::Present && tracked.contains(&wanted.span.start);
            let is_file = !wanted.skip_zero_pages;
            // The list is in reverse order.
            for span in reuse::cut(wanted.span, &kept).into_iter().rev() {
                let stays = is_tracked && (is_file || reuse::contains(&kept, span));
                rest.push(ScanRange {
                    span,
                    selection: if stays {
                        PageSelection::Written
                    } else {
                        wanted.selection
                    },
                    skip_zero_pages: false,
                    ..wanted
                });
            }
        }

        let mut pages = Pages::with(self.tid, rest, false)?;
        pages.tracker = Some(self.descriptor);
        Ok(pages)
    }
}

fn tracked_range(mapping: &Mapping) -> ScanRange {
    ScanRange::of(mapping, PageSelection::Tracked)
}

fn dirty_bytes(tid: Pid, tracked: &[ScanRange]) -> io::Result<u64> {
    let pagemap = File::open(format!("/proc/{tid}/pagemap"))?;
    let mut bytes = 0;
    for range in tracked {
        let filter = Filter {
            flags: 0,
            all: pagemap::TRACKED | pagemap::WRITTEN,
            any: pagemap::PRESENT | pagemap::SWAPPED,
            none: range.excluded(),
        };
        bytes += pages::scan_all(&pagemap, range.span, filter)?
            .iter()
            .map(Span::length)
            .sum::<u64>();
    }
    Ok(bytes)
}

/// Write-protects the tracked ranges, so that the kernel records later writes.
fn protect(tid: Pid, tracked: &[ScanRange]) -> io::Result<()> {
    let pagemap = File::open(format!("/proc/{tid}/pagemap"))?;
    let filter = Filter {
        flags: pagemap::PROTECT,
        all: pagemap::WRITTEN,
        // Without this, the kernel would install markers for all untouched pages too.
        any: pagemap::PRESENT | pagemap::SWAPPED,
        none: 0,
    };
    for range in tracked {
        pages::scan_all(&pagemap, range.span, filter)?;
    }
    Ok(())
}

fn make_descriptor(injector: &mut Injector, caller: &Caller) -> Result<OwnedFd, Error> {
    let mut taken = Err(io::Error::from(io::ErrorKind::Unsupported));
    injector.run_with(caller, |results| match *results {
        [] => Some(Call::new(nr::USERFAULTFD, [userfault::FLAGS])),
        [number] => {
            taken = succeeded(number).and_then(|number| pidfd::descriptor_of(caller.tid, number as RawFd));
            (number >= 0).then(|| Call::new(nr::CLOSE, [number as u64]))
        }
        _ => None,
    })?;
    taken.step("tracking dirty pages")
}

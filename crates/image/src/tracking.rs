//! Reading pages while their process runs, so that it stands still only for what it writes in the end.
//!
//! The kernel notes which pages are written; each [round](Tracking::round) gives those of the last. In the end the process is stopped and captured, and
//! [`Tracking::finish`] gives the rest.
//!
//! A page counts as written when the kernel takes hold of it for a call that fills it, which may do so much later: a `read` from a file system in user
//! space, for example. So noting begins, or begins anew, only while no call is in the middle of that.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::{OwnedFd, RawFd};

use crate::arch::Call;
use crate::error::{Error, Step};
use crate::image::{Image, ThreadId};
use crate::injector::{Caller, Injector};
use crate::maps::{Mapping, flags};
use crate::pages::{self, Look, Pages, Wanted};
use crate::reuse;
use crate::sys::memory::Span;
use crate::sys::pagemap::{self, Filter};
use crate::sys::{ptrace, userfault};

/// Notes which private pages of a process are written. Dropping it ends that.
#[derive(Debug)]
pub struct Tracking {
    tid: i32,
    /// Tracking ends with this.
    descriptor: OwnedFd,
    /// Memory whose writes are noted, ascending.
    tracked: Vec<Span>,
    /// The address space in which that began.
    former: Vec<Mapping>,
    begun: bool,
}

impl Tracking {
    /// Begins in a process whose threads are all stopped. Its image may be some milliseconds old.
    ///
    /// # Errors
    /// Before Linux 6.7. The process is as it was.
    pub fn begin(leader: ThreadId, image: &Image) -> Result<Self, Error> {
        let tid = leader.outer;
        let blocked = ptrace::blocked(tid).step("blocked signals")?;
        let caller = Caller::prepare(tid)?;
        let descriptor = make_descriptor(&caller);
        ptrace::set_registers(tid, &caller.registers).step("registers")?;
        ptrace::set_blocked(tid, blocked).step("blocked signals")?;
        let descriptor = descriptor?;
        userfault::begin(&descriptor).step("tracking dirty pages")?;
        let private = image.mappings.iter().filter(|mapping| mapping.is_private());
        let tracked: Vec<Span> = private
            .map(|mapping| mapping.span)
            .filter(|&span| userfault::register(&descriptor, span).is_ok())
            .collect();
        protect(tid, &tracked).step("tracking dirty pages")?;
        Ok(Self {
            tid,
            descriptor,
            tracked,
            former: image.mappings.clone(),
            begun: false,
        })
    }

    /// The pages that were written since the last round; at first all. The process may run during the first round; during any other, only if
    /// no call of it fills memory.
    pub fn round(&mut self) -> io::Result<Pages> {
        let look = match std::mem::replace(&mut self.begun, true) {
            true => Look::Written,
            false => Look::Tracked,
        };
        let wanted = |&span: &Span| Wanted {
            span,
            look,
            zeros_are_new: false,
        };
        Pages::with(self.tid, self.tracked.iter().rev().map(wanted).collect(), true)
    }

    /// The pages that are missing, of a process that has been stopped and captured since. The image learns which pages there are: some
    /// of those that have been sent are gone.
    pub fn finish(self, image: &mut Image) -> io::Result<Pages> {
        let pagemap = File::open(format!("/proc/{}/pagemap", self.tid))?;
        let private = |mapping: &&Mapping| mapping.is_private() && mapping.flags & flags::DROPPABLE == 0;
        let mut present = Vec::new();
        for mapping in image.mappings.iter().filter(private) {
            pages::find_present(&pagemap, mapping.span, &mut present)?;
        }
        image.present = Some(present);
        // What was mapped or moved since is not tracked.
        let tracked = image
            .mappings
            .iter()
            .filter(|mapping| mapping.flags & flags::TRACKED != 0);
        let tracked: HashSet<u64> = tracked.map(|mapping| mapping.span.start).collect();
        let kept = reuse::kept(&self.former, &image.mappings);
        let mut rest = Vec::new();
        for wanted in pages::wanted(image) {
            let is_tracked = wanted.look == Look::Present && tracked.contains(&wanted.span.start);
            let is_file = !wanted.zeros_are_new;
            // The first one is last.
            for span in reuse::cut(wanted.span, &kept).into_iter().rev() {
                let stays = is_tracked && (is_file || reuse::contains(&kept, span));
                rest.push(Wanted {
                    span,
                    look: if stays { Look::Written } else { wanted.look },
                    zeros_are_new: false,
                });
            }
        }
        let mut pages = Pages::with(self.tid, rest, false)?;
        pages.tracker = Some(self.descriptor);
        Ok(pages)
    }
}

/// Has the kernel note from now on what is written.
fn protect(tid: i32, tracked: &[Span]) -> io::Result<()> {
    let pagemap = File::open(format!("/proc/{tid}/pagemap"))?;
    let filter = Filter {
        flags: pagemap::PROTECT,
        all: pagemap::WRITTEN,
        // Without this the kernel would mark all of what has never been touched.
        any: pagemap::PRESENT | pagemap::SWAPPED,
        none: 0,
    };
    for &span in tracked {
        pages::scan_all(&pagemap, span, filter)?;
    }
    Ok(())
}

fn make_descriptor(caller: &Caller) -> Result<OwnedFd, Error> {
    const STEP: &str = "tracking dirty pages";
    let mut injector = Injector::new(caller.tid)?;
    let make = Call::new(libc::SYS_userfaultfd, [userfault::FLAGS]);
    let number = injector.must(caller, STEP, make)?;
    let taken = userfault::take_descriptor(caller.tid, number as RawFd).step(STEP);
    injector.must(caller, STEP, Call::new(libc::SYS_close, [number]))?;
    taken
}

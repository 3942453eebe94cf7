//! Restores processes by forking, so that the pages which they have in common stay shared.
//!
//! Only `fork` makes two processes share anonymous memory. A [`Template`] is a fork of a partly restored process. It
//! never runs, and has no descriptors, mapped files or shared memory. Its own forks keep the anonymous mappings that
//! fit their images, with the template's pages in them.
//!
//! The kernel never merges an inherited mapping with a new one, and `mremap` fails across two mappings. So a mapping is
//! inherited whole or not at all, and only if the source has inherited it too, which keeps it from merging there.

use std::io;
use std::os::fd::OwnedFd;

use afield_linux::arch::{Call, nr};
use afield_linux::clone::CloneArguments;
use afield_linux::inject::{Caller, Injector, succeeded};
use afield_linux::memory::{self, Span};
use afield_linux::{Errno, Pid, pidfd, proc};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Signal, pidfd_send_signal};
use zerocopy::IntoBytes;

use super::Restore;
use super::layout::{self, Layout};
use super::memory::first_protection;
use super::renew::{has_same_kernel, without};
use crate::error::{Error, Step};
use crate::image::{Image, ThreadId};
use crate::maps::{Content, Mapping, flags};
use crate::reuse;

const STEP: &str = "forking a template";

/// The flags that a mapping has before its restore is finished.
const EARLY_FLAGS: u32 = flags::HUGE_PAGES | flags::NO_HUGE_PAGES | flags::NOT_RESERVED | flags::ACCOUNTED;

/// A stopped process that holds the pages of an earlier restore. Dropping it kills the process.
#[derive(Debug)]
pub struct Template {
    tid: Pid,
    pidfd: OwnedFd,
    layout: Layout,
    /// The earlier image, with only the mappings that the process has.
    image: Image,
}

impl Image {
    /// Returns the ranges whose pages a [`Template`] of this process would keep, in ascending order.
    pub fn inherited(&self) -> Vec<Span> {
        let mappings = self.mappings.iter().filter(|mapping| is_inherited(mapping));
        mappings.map(|mapping| mapping.span).collect()
    }
}

impl Restore {
    /// Forks a template, which the calling thread traces. The restore continues unchanged, even after an error.
    ///
    /// # Errors
    /// Fails if the process cannot be forked.
    pub fn fork_template(&mut self) -> Result<Template, Error> {
        let tid = fork(&mut self.injector, &self.caller, &self.layout, None)?;
        let pidfd = pidfd::open(tid).inspect_err(|_| kill(tid)).step(STEP)?;
        let mut template = Template {
            tid,
            pidfd,
            layout: self.layout,
            image: self.image.clone(),
        };
        template
            .image
            .mappings
            .retain(|mapping| mapping.is_kernel() || is_plain(mapping));

        let mut calls = vec![Call::new(nr::CLOSE_RANGE, [0, u32::MAX.into(), 0])];
        for mapping in &self.image.mappings {
            let (start, length) = (mapping.span.start, mapping.span.length());
            if is_plain(mapping) && !is_inherited(mapping) {
                // The mapping stays, because the heap of a later sibling may extend into it.
                calls.push(Call::new(
                    nr::MADVISE,
                    [start, length, libc::MADV_DONTNEED as u64],
                ));
            } else if !is_plain(mapping) && !mapping.is_kernel() {
                calls.push(Call::new(nr::MUNMAP, [start, length]));
            }
        }

        let (mut injector, caller) = layout::inherit(tid, &self.layout)?;
        for result in injector.run(&caller, &calls)? {
            succeeded(result).step(STEP)?;
        }
        Ok(template)
    }

    /// Starts restoring `image` in a process from [`Template::fork`]. Continue with [`Self::map_rest`].
    ///
    /// Until [`Self::discard_except`], the ranges [`Self::inherited`] contain another process's memory.
    ///
    /// # Errors
    /// After an error the process is unusable.
    pub fn begin_forked(leader: ThreadId, image: Image, template: &Template) -> Result<Self, Error> {
        if !template.fits(&image) {
            return Err(Error::Malformed("it does not fit its template"));
        }

        let (mut injector, caller) = layout::inherit(leader.outer, &template.layout)?;
        let inherited = template.usable(&image, &kernel_mappings(leader.outer).step(STEP)?);
        let mapped = template
            .image
            .mappings
            .iter()
            .filter(|mapping| !mapping.is_kernel());
        let mapped: Vec<Span> = mapped.map(|mapping| mapping.span).collect();
        let unmap = |span: Span| Call::new(nr::MUNMAP, [span.start, span.length()]);
        let calls: Vec<Call> = without(&mapped, &inherited).into_iter().map(unmap).collect();
        for result in injector.run(&caller, &calls)? {
            succeeded(result).step(STEP)?;
        }

        Ok(Self {
            leader,
            caller,
            injector,
            layout: template.layout,
            image,
            files: Vec::new(),
            kept_files: Vec::new(),
            inherited,
            may_unshare_time: false,
            is_adapted: false,
        })
    }

    /// Creates the mappings that a forked process has not inherited. `files` holds its descriptor for each of the
    /// image's files.
    ///
    /// # Errors
    /// After an error the process is unusable.
    pub fn map_rest(&mut self, files: Vec<i32>) -> Result<(), Error> {
        if files.len() != self.image.files.len() {
            return Err(Error::Malformed("count of descriptors"));
        }
        self.files = files;
        self.map()
    }

    /// Returns the ranges that the process has inherited from a template, in ascending order.
    pub fn inherited(&self) -> &[Span] {
        &self.inherited
    }

    /// Fails if the inherited mappings cannot become the image's, because one has grown at the source.
    pub(super) fn check_inherited(&self) -> Result<(), Error> {
        if self.inherited.is_empty() {
            return Ok(());
        }

        let actual = kernel_mappings(self.leader.outer).step(STEP)?;
        let is_split = |mapping: &Mapping| {
            reuse::common(mapping.span, &self.inherited).next().is_some()
                && !reuse::contains(&actual, mapping.span)
        };
        match self.image.mappings.iter().any(is_split) {
            true => Err(Error::Malformed("an inherited mapping, which has grown")),
            false => Ok(()),
        }
    }
}

impl Template {
    /// Returns the process's id in the tracer's pid namespace.
    pub fn tid(&self) -> Pid {
        self.tid
    }

    /// Returns whether a fork can become the process of `image`.
    pub fn fits(&self, image: &Image) -> bool {
        let needs_page = |image: &Image| layout::needs_origin_page(image, self.layout.may_add_code);
        has_same_kernel(&self.image, image)
            && needs_page(&self.image) == needs_page(image)
            && !image.files.iter().any(|file| file.memory)
    }

    /// Creates a stopped process with the id `inner`, and returns its id in the tracer's pid namespace. Only the thread
    /// that traces the template may call this.
    ///
    /// # Errors
    /// Fails if the template has been killed, or the id is not available.
    pub fn fork(&self, inner: Pid) -> Result<Pid, Error> {
        // Only this thread can reap the template, so its id stays valid after this check.
        let mut polls = [PollFd::new(&self.pidfd, PollFlags::IN)];
        if poll(&mut polls, Some(&Timespec::default())) != Ok(0) {
            return Err(io::Error::from(Errno::ESRCH)).step(STEP);
        }

        let (mut injector, caller) = (Injector::new(self.tid)?, Caller::prepare(self.tid)?);
        fork(&mut injector, &caller, &self.layout, Some(inner))
    }

    /// Returns the mappings of `image` that a fork can keep. `actual` lists the fork's mappings as the kernel has merged
    /// them.
    fn usable(&self, image: &Image, actual: &[Span]) -> Vec<Span> {
        let early = |image: &Image, mapping: &Mapping| {
            let protection = first_protection(&self.layout, image, mapping);
            (protection, mapping.protection, mapping.flags & EARLY_FLAGS)
        };
        let mut usable = Vec::new();

        for (index, mapping) in image.mappings.iter().enumerate() {
            let span = mapping.span;
            let first = self
                .image
                .mappings
                .partition_point(|ours| ours.span.end <= span.start);
            let mut ours = self.image.mappings[first..]
                .iter()
                .take_while(|ours| ours.span.start < span.end);
            let is_alike = |ours: &Mapping| {
                ours.content == mapping.content && early(&self.image, ours) == early(image, mapping)
            };

            // `mprotect` may have split such a neighbour from this mapping, and could join them again.
            let was_split = |other: &Mapping| {
                (other.span.end == span.start || other.span.start == span.end)
                    && is_plain(other)
                    && other.flags & flags::ACCOUNTED != 0
                    && other.protection != mapping.protection
            };
            let mut neighbours = image.mappings.iter().skip(index.saturating_sub(1)).take(3);

            if is_inherited(mapping)
                && reuse::contains(actual, span)
                && ours.clone().next().is_some()
                && ours.all(is_alike)
                && !neighbours.any(was_split)
            {
                usable.push(span);
            }
        }
        usable
    }
}

impl Drop for Template {
    fn drop(&mut self) {
        if let Err(error) = pidfd_send_signal(&self.pidfd, Signal::KILL) {
            tracing::debug!("ending template {}: {error}", self.tid);
        }
    }
}

/// Returns whether a mapping is ordinary anonymous memory.
fn is_plain(mapping: &Mapping) -> bool {
    matches!(mapping.content, Content::Anonymous { .. })
        && mapping.flags & (flags::GROWS_DOWN | flags::DROPPABLE | flags::COPIED) == 0
}

fn is_inherited(mapping: &Mapping) -> bool {
    is_plain(mapping) && mapping.flags & flags::INHERITED != 0
}

/// Returns the ranges of a process's mappings, in ascending order.
fn kernel_mappings(tid: Pid) -> io::Result<Vec<Span>> {
    let span = |entry: proc::MapsEntry<'_>| Span {
        start: entry.range.start,
        end: entry.range.end,
    };
    Ok(proc::Maps::of(tid)?.iter().map(span).collect())
}

/// Forks a stopped process. The child gets the same parent, which reaps it.
fn fork(injector: &mut Injector, caller: &Caller, layout: &Layout, id: Option<Pid>) -> Result<Pid, Error> {
    let (place, size) = (layout.data(), size_of::<CloneArguments>() as u64);
    let mut arguments = CloneArguments {
        flags: libc::CLONE_PARENT as u64,
        ..CloneArguments::default()
    };
    if let Some(id) = id {
        (arguments.set_tid, arguments.set_tid_size) = (place + size, 1);
        memory::write(caller.tid, place + size, &id.get().to_ne_bytes()).step(STEP)?;
    }

    memory::write(caller.tid, place, arguments.as_bytes()).step(STEP)?;
    Ok(injector.clone(caller, STEP, Call::new(nr::CLONE3, [place, size]))?)
}

fn kill(tid: Pid) {
    if let Some(Err(error)) = tid
        .to_rustix()
        .map(|pid| rustix::process::kill_process(pid, Signal::KILL))
    {
        tracing::debug!("ending template {tid}: {error}");
    }
}

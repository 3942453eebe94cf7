//! Keeps the pages that forked workers have in common shared on this node.
//!
//! The first worker of a family is pre-copied like any guest, and leaves a [`Template`] with its pages. The processes of
//! the others are forks of that template. Home sends every page of every worker, as a reference to the node's
//! [store](afield_link::page_cache) if possible, and the node does not write a page that the fork already has.
//!
//! **Nothing is assumed about the workers.** A page is skipped only if the template has the same stored page at the same
//! address, and an inherited page that home has not sent is discarded before the restore continues. The process then has
//! exactly the contents that a new one would have.
//!
//! Home reads and hashes every worker, because without privilege nothing tells whether two processes map the
//! same page. A worker gets a private copy if it
//!
//! * is not pre-copied, as in a drain or before Linux 6.7, or moves to a node before Linux 5.19;
//! * has shared memory other than semaphores, or another working directory, user or limits than the first
//!   worker;
//! * has waited 15 seconds for the first worker's copy, or comes after home has cleared the idle store (the agent's
//!   `sent_pages`).

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::time::Duration;

use afield_image::{Clocks, Filler, Image, Span, Template, chunks};
use afield_link::page_cache::{Chunk, PageId, PageStore};
use afield_link::wire::Spawn;
use afield_linux::Limit;
use afield_linux::arch::page_bytes;
use afield_sync::{Condvar, Mutex};

/// Minimum size of the inherited memory for which a template is made.
const SHARED_BYTES_MIN: u64 = 16 << 20;

const TEMPLATES_MAX: Limit = Limit::new(8, 1);

/// Maximum wait for the first worker of a family. Home gives up its request after twice this time.
const WAIT_TIME_MAX: Duration = Duration::from_secs(15);

/// Identifies the processes that were forked from one program, by the random address of its initial stack.
type Family = u64;

/// The stored pages that a template holds, by address.
type Pages = BTreeMap<u64, PageId>;

/// A template, with the state that its forks inherit besides memory.
#[derive(Debug)]
pub(super) struct Sibling {
    pub(super) template: Arc<Template>,
    /// The descriptor numbers on which its seccomp filter intercepts `lseek`.
    pub(super) seekable: Vec<u32>,
    family: Family,
    spawn: Spawn,
    pages: Pages,
}

/// A session's templates.
#[derive(Debug)]
pub(super) struct Siblings {
    state: Mutex<State>,
    first_has_ended: Condvar,
    /// Limit on the memory of all templates.
    bytes_max: u64,
}

#[derive(Debug, Default)]
struct State {
    /// The oldest comes first.
    templates: VecDeque<Arc<Sibling>>,
    /// The families whose first worker is being pre-copied.
    awaited: HashSet<Family>,
}

/// Makes the other workers of a family wait until it is dropped.
struct First<'a>(&'a Siblings, Family);

/// The pages that one worker receives during its pre-copy.
pub(super) struct Heap<'a> {
    siblings: &'a Siblings,
    family: Family,
    first: Option<First<'a>>,
    /// The ranges that the worker shares with other processes at its source.
    shared: Vec<Span>,
    /// The template of its process, and the ranges that the process has kept of it.
    origin: Option<(Arc<Sibling>, Vec<Span>)>,
    /// The pages received so far, by address.
    received: BTreeMap<u64, Option<PageId>>,
    skipped_bytes: u64,
}

impl Siblings {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            state: Mutex::default(),
            first_has_ended: Condvar::new(),
            bytes_max,
        }
    }

    /// Registers an arriving process, and returns its family's template. If that is about to be made, waits for it.
    /// Returns `None` for a process that shares too little.
    pub(super) fn join(&self, image: &Image) -> Option<(Heap<'_>, Option<Arc<Sibling>>)> {
        let (family, shared) = (image.memory.start_stack, image.inherited());
        // Without killable waits, a process's calls are reported through state that the tracer keeps for each job.
        if shared.iter().map(Span::length).sum::<u64>() < SHARED_BYTES_MIN
            || !afield_linux::seccomp::has_killable_wait()
        {
            return None;
        }

        let mut state = self.state.lock();
        let is_first = state.find(family).is_none() && state.awaited.insert(family);
        if !is_first {
            let waits = |state: &mut State| state.awaited.contains(&family);
            state = self
                .first_has_ended
                .wait_timeout_while(state, WAIT_TIME_MAX, waits)
                .0;
        }

        let heap = Heap {
            siblings: self,
            family,
            first: is_first.then(|| First(self, family)),
            shared,
            origin: None,
            received: BTreeMap::new(),
            skipped_bytes: 0,
        };
        Some((heap, state.find(family)))
    }

    /// Ends all templates. Their forks keep the pages.
    pub(super) fn clear(&self) {
        self.state.lock().templates.clear();
    }

    fn insert(&self, sibling: Sibling) {
        let templates = &mut self.state.lock().templates;
        templates.retain(|other| other.family != sibling.family);
        templates.push_back(Arc::new(sibling));

        let bytes = |sibling: &Arc<Sibling>| sibling.pages.len() as u64 * page_bytes();
        while templates.len() > TEMPLATES_MAX.get()
            || templates.iter().map(bytes).sum::<u64>() > self.bytes_max
        {
            templates.pop_front();
        }
    }
}

impl State {
    fn find(&self, family: Family) -> Option<Arc<Sibling>> {
        self.templates
            .iter()
            .find(|sibling| sibling.family == family)
            .cloned()
    }
}

impl Drop for First<'_> {
    fn drop(&mut self) {
        self.0.state.lock().awaited.remove(&self.1);
        self.0.first_has_ended.notify_all();
    }
}

impl Sibling {
    /// Returns whether a fork has the state with which a new process for `spawn` would start.
    pub(super) fn fits(&self, spawn: &Spawn, image: &Image) -> bool {
        let settings = |spawn: &Spawn| (spawn.ids, spawn.ipc_owner, spawn.is_spread, spawn.cpus.len());
        let tid = self.template.tid();
        let (ours, wanted) = (Clocks::offsets(tid), Clocks(spawn.clocks_ns));

        // The link changes if the template's directory is renamed, removed or replaced.
        let directory = std::fs::read_link(format!("/proc/{tid}/cwd"));

        settings(&self.spawn) == settings(spawn)
            && self.spawn.limits == spawn.limits
            && ours.lag_behind(wanted).max(wanted.lag_behind(ours)) <= Clocks::TOLERANCE
            && self.template.fits(image)
            && directory.is_ok_and(|path| path.as_os_str().as_bytes() == spawn.directory)
    }
}

impl Heap<'_> {
    /// Records that the worker's process is a fork of `sibling`, and has kept the ranges `inherited`.
    pub(super) fn inherit(&mut self, sibling: Arc<Sibling>, inherited: Vec<Span>) {
        self.origin = Some((sibling, inherited));
    }

    /// Records a pre-copied chunk of a move that does not use the store, and so leaves no template.
    pub(super) fn record_unstored(&mut self, chunk: &[u8]) -> io::Result<()> {
        self.first = None;
        self.received
            .extend(chunks::addresses(chunk)?.map(|address| (address, None)));
        Ok(())
    }

    /// Writes those pages of a pre-copied chunk that the process does not have yet.
    pub(super) fn fill(
        &mut self,
        filler: Filler,
        store: &Mutex<PageStore>,
        chunk: &Chunk,
        buffer: &mut Vec<u8>,
    ) -> io::Result<()> {
        // The addresses follow the pages, and take less than one.
        store
            .lock()
            .expand(chunk, buffer, |_| false)
            .map_err(io::Error::other)?;
        let addresses: Vec<u64> = chunks::addresses(buffer)?.collect();
        if addresses.len() != chunk.ids().len() {
            return Err(io::ErrorKind::InvalidData.into());
        }

        let mut missing = Vec::new();
        for (&address, &id) in addresses.iter().zip(chunk.ids()) {
            let is_untouched = self.received.insert(address, id).is_none();
            let is_inherited = self.origin.as_ref().is_some_and(|(sibling, inherited)| {
                id.is_some() && sibling.pages.get(&address).copied() == id && contains(inherited, address)
            });
            match is_untouched && is_inherited {
                true => self.skipped_bytes += page_bytes(),
                false => missing.push(address),
            }
        }

        missing.sort_unstable();
        let is_missing = |index: usize| missing.binary_search(&addresses[index]).is_ok();
        store
            .lock()
            .expand(chunk, buffer, is_missing)
            .map_err(io::Error::other)?;
        filler.fill_within(buffer, &spans(missing))
    }

    /// Returns the ranges of the pages received so far, if the process has others from a template.
    pub(super) fn received(&self) -> Option<Vec<Span>> {
        self.origin.as_ref().map(|_| spans(self.received.keys().copied()))
    }

    /// Returns the pages of a template of the process. Returns `None` if they are too few or too many, or if most of
    /// them are in a template already.
    pub(super) fn template_pages(&self) -> Option<Pages> {
        let shared = self
            .received
            .iter()
            .filter(|(address, _)| contains(&self.shared, **address));
        let stored = shared.filter_map(|(address, id)| Some((*address, (*id)?)));
        let bytes = stored.clone().count() as u64 * page_bytes();
        tracing::debug!("a worker has inherited {} of {bytes} bytes", self.skipped_bytes);

        // The template keeps its version of each page that the workers overwrite.
        let (_, free_bytes) = afield_linux::machine::memory();
        let sizes = SHARED_BYTES_MIN..=self.siblings.bytes_max.min(free_bytes / 2);
        (sizes.contains(&bytes) && self.skipped_bytes < bytes / 2).then(|| stored.collect())
    }

    /// Makes `template` that of the worker's family.
    pub(super) fn leave(self, template: Template, pages: Pages, spawn: &Spawn, seekable: &[u32]) {
        self.siblings.insert(Sibling {
            template: Arc::new(template),
            seekable: seekable.to_vec(),
            family: self.family,
            spawn: spawn.clone(),
            pages,
        });
    }
}

/// Returns whether one of the sorted `spans` contains `address`.
fn contains(spans: &[Span], address: u64) -> bool {
    let index = spans.partition_point(|span| span.end <= address);
    spans.get(index).is_some_and(|span| span.start <= address)
}

/// Joins the pages at the sorted `addresses` into ranges.
fn spans(addresses: impl IntoIterator<Item = u64>) -> Vec<Span> {
    let mut spans: Vec<Span> = Vec::new();
    for start in addresses {
        let end = start + page_bytes();
        match spans.last_mut() {
            Some(last) if last.end >= start => last.end = end,
            _ => spans.push(Span { start, end }),
        }
    }
    spans
}

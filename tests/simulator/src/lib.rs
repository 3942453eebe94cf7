//! Runs the shipped file client against the shipped file service, in an order that a seed chooses.
//!
//! A run has two nodes with three guests each, and a real process at home. Each follows a random script on one small
//! tree in a temporary directory. The guests call a model of the kernel's caches and locks. The simulator delays
//! every request, frame, task and invalidation at random. It also kills guests and cuts links, and each run switches a
//! random set of shortcuts off. Some jobs hold the tree, or have build steps. The `oracle` then
//! checks what the guests have seen. In two runs of ten, all processes follow one of the `protocols` instead.
//!
//! In three runs of ten, home takes the tree for a shared file system. A second real process is then its other client,
//! whose events are discarded.
//!
//! In one run of four, links go down for nights, during which guests run on and their writes are spooled.
//!
//! Home's file system and fanotify are real. A seed therefore repeats its run only as long as the files' timestamps
//! compare in the same way, which they usually do.
//!
//! Further runs shrink every [`Limit`], have all processes store into `columns` of one mapped file, make the guests `lockers`, are `installs`, give a job `neighbours`,
//! or count in a `named_file` whose locks the nodes grant.
//!
//! Each seed also has a run in which the nodes use their own clock, and may have a volume. It may be a build whose `timeline` is known
//! exactly, an outage with `saves` at home, or one of the `workdays` with several jobs and watchers.
//!
//! Not covered are loads from mappings, record locks in deputies, waits for locks, retained files, mount points, `/proc`, and the FUSE server's
//! record of the old versions that guests have read during an outage.

mod columns;
mod freshness;
mod guest;
mod home;
mod installs;
mod kernel;
mod lockers;
mod named_file;
mod neighbours;
mod node;
mod oracle;
mod protocols;
mod saves;
mod script;
mod tasks;
mod timeline;
mod trees;
mod workdays;
mod world;

use std::fmt::Write as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use afield_link::shortcuts::Shortcut;
use afield_linux::Limit;

use self::script::{Plan, Theme};
use self::trees::Trees;
use self::world::{Failure, World};

static PAGE_SIZE: AtomicUsize = AtomicUsize::new(4096);

/// Maximum time spent on shortening a failed run.
const SHRINK_TIME_MAX: Duration = Duration::from_secs(8);

/// Number of events that are printed for a failure.
const HISTORY_LINES_MAX: usize = 150;

/// Returns the page size of the simulated nodes, in which files are written and compared. A page holds copies of one number.
pub fn page_bytes() -> usize {
    PAGE_SIZE.load(Ordering::SeqCst)
}

/// Sets the page size for the whole process. No simulation may be running.
pub fn set_page_bytes(bytes: usize) {
    PAGE_SIZE.store(bytes, Ordering::SeqCst);
}

/// Returns the contents of `count` pages.
pub fn pages(tag: u32, count: usize) -> Vec<u8> {
    tag.to_ne_bytes().repeat(count * page_bytes() / 4)
}

fn tags(data: &[u8]) -> Vec<u32> {
    let tag = |page: &[u8]| u32::from_ne_bytes(*page.first_chunk().expect("a whole page"));
    data.chunks(page_bytes()).map(tag).collect()
}

/// The coverage of a series of runs.
#[derive(Debug)]
pub struct Coverage {
    pub runs: u64,
    pub observations: usize,
    /// The writes that were waiting for home when an outage was noticed.
    pub interrupted_writes: usize,
    /// How often a node has evicted its page snapshots.
    pub evictions: usize,
    /// The requests that each shortcut has answered, in the order of [`Shortcut::ALL`].
    pub hits: Vec<u64>,
    /// The same on the nodes whose first job was a watcher, after that has ended.
    pub hits_after_watcher: Vec<u64>,
    /// The jobs that home has ended because a late change would have destroyed a save.
    pub protected_saves: usize,
}

/// Simulates the runs of `seeds`. `process` is the executable of the real processes.
///
/// # Errors
/// Describes the first run that fails, with its seed and a shortened history.
pub fn simulate(process: &Path, seeds: impl Iterator<Item = u64>) -> Result<Coverage, String> {
    let mut trees = Trees::default();
    let mut processes = [process; 2].map(home::Process::start);
    let mut coverage = Coverage {
        runs: 0,
        observations: 0,
        interrupted_writes: 0,
        evictions: 0,
        hits: vec![0; Shortcut::ALL.len()],
        hits_after_watcher: vec![0; Shortcut::ALL.len()],
        protected_saves: 0,
    };

    for (seed, plan) in seeds.flat_map(|seed| Plan::all(seed).map(move |plan| (seed, plan))) {
        let mut run = |plan: &Plan, coverage: &mut Coverage| {
            World::new(plan, trees.take(plan.theme == Theme::Workday), &mut processes).run(coverage)
        };
        Limit::set_all_small(plan.has_small_limits);
        timeline::set_skew(plan.skew_ms);
        if let Err(failure) = run(&plan, &mut coverage) {
            let (plan, failure) = shrink(plan, failure, |plan| run(plan, &mut coverage).err());
            return Err(report(seed, &plan, &failure));
        }
    }
    Ok(coverage)
}

/// Removes calls from the scripts for as long as the run fails. Without them the order of events is different, so each
/// candidate also gets other schedules.
fn shrink(
    mut plan: Plan,
    mut failure: Failure,
    mut run: impl FnMut(&Plan) -> Option<Failure>,
) -> (Plan, Failure) {
    let (start, mut random) = (Instant::now(), fastrand::Rng::with_seed(plan.schedule));
    while start.elapsed() < SHRINK_TIME_MAX {
        let candidate = plan.shortened(&mut random);
        if let Some(other) = run(&candidate) {
            (plan, failure) = (candidate, other);
        }
    }
    (plan, failure)
}

fn report(seed: u64, plan: &Plan, failure: &Failure) -> String {
    let mut text = format!(
        "seed {seed} fails; repeat it with AFIELD_FILES_SEED={seed} AFIELD_FILES_PAGE_BYTES={}\n\nShortened to:\n{plan}\n",
        page_bytes()
    );
    let skipped = failure.history.len().saturating_sub(HISTORY_LINES_MAX);
    for line in &failure.history[skipped..] {
        writeln!(text, "{line}").expect("a string");
    }
    text + "\n" + &failure.violation
}

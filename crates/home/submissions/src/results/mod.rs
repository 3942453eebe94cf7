//! Brings a snapshot's changes home.
//!
//! A file at home is replaced or removed only if it is as the job has found it, and no process has it open for writing. Otherwise the job's
//! version goes beside it. A database and its journals are one unit, and so is a directory that both sides have created.
//!
//! Each batch is downloaded under temporary names, synced, put in place, synced again, and only then settled with the node. A fetch that is
//! interrupted can therefore be repeated: what is in place already is recognized by its contents.

mod areas;
mod directories;
mod files;
mod transfer;

use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use afield_pause_points::PausePoint;
use afield_snapshot::calls::Settle;
use afield_snapshot::changes::{Change, Outcome, Settled};
use afield_snapshot::{Entry, Id};

pub use self::areas::Areas;
use self::directories::Directories;
use self::files::{Member, Placer};
use crate::Result;
use crate::client::Client;

/// The limits of a batch. An interruption repeats at most so much.
const BATCH_BYTES_MAX: u64 = 256 << 20;
const BATCH_FILES_MAX: usize = 2048;

/// The start of the name under which a file arrives.
const PART_PREFIX: &str = ".afield-part-";

/// The changes that a fetch may make to home's files.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Licence {
    /// Only new files arrive under their own names.
    Add,
    /// Files that home has left unchanged are replaced or removed.
    Replace,
    /// Any is.
    Overwrite,
}

pub struct Fetch<'a> {
    pub client: &'a Client,
    pub snapshot: Id,
    /// The name in `FILE.afield-JOB`.
    pub job: &'a str,
    pub licence: Licence,
    /// Whether these are all of the results, whose conflicts then decide the status of `afield attach`.
    pub completes: bool,
    /// The times after the first of these are reduced by the second, because the node's clock is so far ahead.
    pub skew_ns: (i64, i64),
    /// The sources that get this time instead of their own.
    pub renewed: (HashSet<&'a Path>, i64),
    /// The bytes that remain, for a display.
    pub remaining: &'a AtomicU64,
}

/// Why a change was not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    ChangedAtHome,
    OpenAtHome,
    /// The [licence](Licence) does not allow it.
    Protected,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Conflict {
    pub path: PathBuf,
    /// Where the job's version is. `None` if the job has removed the file.
    pub beside: Option<PathBuf>,
    pub why: Obstacle,
}

#[derive(Debug, Default)]
pub struct Report {
    pub files: usize,
    pub bytes: u64,
    pub removals: usize,
    pub conflicts: Vec<Conflict>,
    /// The files that a running job has changed during their transfer. They stay on the node.
    pub unsteady: Vec<PathBuf>,
}

/// Returns the pending changes that `is_wanted` accepts, with the rest of their databases.
pub fn select(all: &[Change], is_wanted: impl Fn(&Change) -> bool) -> Vec<&Change> {
    let pending = || all.iter().filter(|it| it.is_pending);
    let families = HashSet::<PathBuf>::from_iter(pending().filter(|it| is_wanted(it)).map(Change::family));
    pending().filter(|it| families.contains(&it.family())).collect()
}

/// Tells the node that the user does not want these changes.
pub fn discard(client: &Client, snapshot: Id, changes: &[&Change]) -> Result<()> {
    client.call(Settle {
        snapshot,
        changes: changes.iter().map(|it| it.settled(Outcome::Unapplied)).collect(),
        conflicts: 0,
        is_last: true,
        completes: false,
    })
}

impl Fetch<'_> {
    /// Fetches the `selected` ones among `all` of the snapshot's changes. The `report` is valid even after an error.
    pub fn run(&self, all: &[Change], selected: &[&Change], report: &mut Report) -> Result<()> {
        self.remaining.store(
            selected.iter().map(|it| it.bytes()).fold(0, u64::saturating_add),
            std::sync::atomic::Ordering::Relaxed,
        );
        let mut directories = Directories::new(self, all);
        for change in selected.iter().filter(|it| it.new.is_some()) {
            directories.make(if change.is_directory() {
                &change.path
            } else {
                parent_of(&change.path)
            })?;
        }
        directories.sync()?;
        report.conflicts.extend_from_slice(&directories.conflicts);
        self.settle(
            std::mem::take(&mut directories.settled),
            directories.conflicts.len(),
            false,
        )?;

        // In reverse order, a directory's entries go before it does, and a journal before its database.
        let mut units = BTreeMap::<PathBuf, Vec<Member>>::new();
        for change in selected.iter().rev().filter(|it| !it.is_directory()) {
            units
                .entry(change.family())
                .or_default()
                .push(directories.member(change));
        }
        let mut units = units.into_values().rev().peekable();
        while units.peek().is_some() {
            let (mut bytes, mut count) = (0_u64, 0);
            let batch = Vec::from_iter(std::iter::from_fn(|| {
                let unit = units.next_if(|_| bytes < BATCH_BYTES_MAX && count < BATCH_FILES_MAX)?;
                bytes = unit
                    .iter()
                    .map(|it| it.change.bytes())
                    .fold(bytes, u64::saturating_add);
                count += unit.len();
                Some(unit)
            }));
            self.fetch_batch(batch, report)?;
        }

        directories.set_times()?;
        self.settle(Vec::new(), 0, true)
    }

    fn fetch_batch(&self, mut batch: Vec<Vec<Member>>, report: &mut Report) -> Result<()> {
        let placed = transfer::download(self, &mut batch).and_then(|()| {
            PausePoint::CommandPlace.reach();
            let (count, mut placer) = (report.conflicts.len(), Placer::new(self, report));
            batch.iter().try_for_each(|unit| placer.place(unit))?;
            Ok((placer.settled, report.conflicts.len() - count))
        });
        let removed = batch.iter().flatten().try_for_each(Member::remove_part);
        let (settled, conflicts) = placed?;
        removed?;

        transfer::sync(batch.iter().flatten().map(|it| parent_of(&it.place)))?;
        PausePoint::CommandSettle.reach();
        self.settle(settled, conflicts, false)
    }

    fn settle(&self, changes: Vec<Settled>, conflicts: usize, is_last: bool) -> Result<()> {
        if changes.is_empty() && !is_last {
            return Ok(());
        }
        self.client.call(Settle {
            snapshot: self.snapshot,
            changes,
            conflicts: if self.completes { conflicts as u64 } else { 0 },
            is_last,
            completes: is_last && self.completes,
        })
    }

    /// Returns the time at home that a time of the node stands for.
    fn time_at_home(&self, time_ns: i64) -> i64 {
        let (after, ahead) = self.skew_ns;
        if time_ns > after {
            time_ns.saturating_sub(ahead)
        } else {
            time_ns
        }
    }

    /// Returns the time that a job's file gets at home.
    pub fn time_of(&self, path: &Path, file: &Entry) -> i64 {
        let (sources, present_ns) = &self.renewed;
        if sources.contains(path) {
            *present_ns
        } else {
            self.time_at_home(file.stamp.modified_ns)
        }
    }

    /// Returns the names under which the job's version of `path` may be saved, in order.
    fn beside<'p>(&'p self, path: &'p Path) -> impl Iterator<Item = PathBuf> + 'p {
        /// Leaves room for a journal's suffix.
        const NAME_BYTES_MAX: usize = 240;

        (1..=u16::MAX).map(move |number| {
            let mut suffix = format!(".afield-{}", self.job);
            suffix += &if number > 1 {
                format!(".{number}")
            } else {
                String::new()
            };
            let mut name = path.file_name().unwrap_or_default().as_encoded_bytes().to_vec();
            name.truncate(NAME_BYTES_MAX.saturating_sub(suffix.len()));
            name.extend(suffix.as_bytes());
            path.with_file_name(<std::ffi::OsString as std::os::unix::ffi::OsStringExt>::from_vec(
                name,
            ))
        })
    }
}

fn parent_of(path: &Path) -> &Path {
    path.parent().unwrap_or(path)
}

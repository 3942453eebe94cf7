//! The copies that the user asks for with `--copy`.
//!
//! Nothing at home changes until the files of all volumes have been checked and have arrived.
//!
//! Nothing is copied if a pattern matches nothing, a path is a directory on only one side, or home's directory is
//! read-only.

use std::collections::BTreeSet;
use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use afield_link::copies::{Entry, EntryKind, Selection, VolumeIdentity};
use afield_text::{printable, shell_word};

use super::cleaning::note_directory;
use super::kept::keep;
use super::kinds::is_for_editor;
use super::listing::{Checked, Entries};
use super::obstacles::{Obstacles, check_writable, nearest_existing};
use super::record::{Copies, Locked, Record, Version, now};
use super::stage::{Skipped, Stage, draft_name, leave_out};
use super::{Cause, CopyError, Destination, Source, at, existing, place};
use crate::no_follow;

/// The number of files at which a record takes no more from `--copy`, since each job's start examines them all.
const FILES_MAX: usize = 8192;

/// The result of a copy that has not failed as a whole.
#[derive(Debug, Default)]
pub struct Outcome {
    /// One for each selection.
    pub copied: Vec<Copied>,
    pub skipped: Vec<CopyError>,
    /// Why copies could not be recorded. They then count as the user's files.
    pub unrecorded: Vec<Cause>,
    /// The messages about files that were moved aside, or are still growing.
    pub notices: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Copied {
    pub files: u64,
    pub bytes: u64,
}

/// If it `is_forced`, newer files at home are replaced, and growing ones are copied as far as they go.
pub fn copy_requested(
    home: Destination,
    source: Source,
    selections: &[Selection],
    is_forced: bool,
) -> Result<Outcome, CopyError> {
    let mut plans = Vec::new();
    for selection in selections {
        let mut plan = Plan::new(home, source, selection, is_forced)?;
        plan.check()?;
        plans.push(plan);
    }

    let mut stages = Vec::new();
    for plan in &mut plans {
        let mut stage = new_stage(home, plan.volume).map_err(at(plan.volume))?;
        stage.accepts_growing = is_forced;
        stage.fetch(source, &mut plan.entries, &mut plan.skipped)?;
        stages.push(stage);
    }
    // The transfer may have taken hours.
    plans.iter_mut().try_for_each(Plan::check)?;

    let mut outcome = Outcome::default();
    for (plan, mut stage) in plans.into_iter().zip(stages) {
        stage.files.retain(|member, _| plan.entries.contains_key(member));
        date_results(&plan, &mut stage)?;
        let to_keep = endangered(&plan, &stage);
        let recorded = record(&plan, &stage);
        // The copies would conceal a clean, and the next one may remove only them.
        note_directory(plan.volume, home.state).map_err(at(plan.volume))?;
        keep(home, plan.volume, &to_keep, &mut outcome.notices)?;
        stage.install(&plan.entries, |_| true)?;
        let saved = recorded.and_then(|mut locked| locked.save());
        outcome.unrecorded.extend(saved.err());
        note_directory(plan.volume, home.state).map_err(at(plan.volume))?;

        for member in stage.growing.iter().filter(|it| stage.files.contains_key(*it)) {
            let path = shell_word(&plan.volume.join(member));
            let text = format!("a job is still writing {path}, so home has only what it has written so far");
            outcome.notices.push(printable(&text));
        }
        let sizes = stage.files.values().map(|file| file.status.len());
        outcome.copied.push(Copied {
            files: stage.files.len() as u64,
            bytes: sizes.fold(0, u64::saturating_add),
        });
        let skipped = plan.skipped.into_iter();
        outcome
            .skipped
            .extend(skipped.map(|(member, cause)| at(&place(plan.volume, member))(cause)));
    }
    Ok(outcome)
}

/// Stages on the file system of the destination, unless the node can reach that place.
fn new_stage<'a>(home: Destination<'a>, volume: &'a Path) -> io::Result<Stage<'a>> {
    let parent = if home.guard.view().is_restricted() {
        DirBuilder::new().recursive(true).mode(0o700).create(home.state)?;
        home.state
    } else {
        nearest_existing(volume)
    };
    Stage::new(home, volume, parent.join(draft_name()?))
}

/// Gives the present time to the files that replace a result of `copy` in `afield.toml`, as an automatic copy would.
fn date_results(plan: &Plan, stage: &mut Stage) -> Result<(), CopyError> {
    let record = Record::peek(plan.volume, plan.home.state);
    let automatic = record.files.iter().filter(|file| file.digest.is_some());
    let paths = automatic
        .chain(&record.outdated)
        .map(|file| Path::new(&file.path));
    let results = BTreeSet::from_iter(paths.filter(|member| !is_for_editor(member)));

    let now = now();
    stage.set_times(|member| results.contains(member).then_some(now))
}

/// Returns home's files that must outlast the copy: the results of `copy` in `afield.toml` from other volumes, and those that a
/// half-written file would replace. A log only continues its earlier copy.
fn endangered(plan: &Plan, stage: &Stage) -> BTreeSet<PathBuf> {
    let copies = Record::peek(plan.volume, plan.home.state).copies();
    stage.endangered(&[], |member| match stage.growing.contains(member) {
        true => !stage.continues(member),
        false => copies.get(member).is_some_and(|copy| {
            copy.digest.is_some() && !is_for_editor(member) && !copy.is_from(plan.identity)
        }),
    })
}

/// Notes the staged files as afield's. No automatic copy runs until the result is dropped.
fn record(plan: &Plan, stage: &Stage) -> Result<Locked, Cause> {
    let mut locked = Locked::open(plan.volume, plan.home.state)?;
    let copies = locked.record.copies();

    // A file that replaces a copy does not count. Of the others, those near the top are the likeliest to be results.
    let (mut files, mut new): (Vec<_>, Vec<_>) = stage
        .files
        .iter()
        .partition(|(member, _)| copies.contains_key(*member));
    new.sort_by_cached_key(|(member, _)| member.iter().count());
    files.extend(new.into_iter().take(FILES_MAX.saturating_sub(copies.len())));

    let versions = files.into_iter().filter_map(|(member, file)| {
        Some(Version::new(
            plan.entries.get(member)?,
            plan.home.node,
            plan.identity,
            &file.status,
        ))
    });
    locked.record.files = copies.into_values().chain(versions).collect();
    locked.save()?;
    Ok(locked)
}

/// The files to copy from one volume.
struct Plan<'a> {
    home: Destination<'a>,
    volume: &'a Path,
    identity: Option<VolumeIdentity>,
    entries: Entries,
    skipped: Skipped,
    replaces_newer: bool,
}

impl<'a> Plan<'a> {
    fn new(
        home: Destination<'a>,
        source: Source,
        selection: &'a Selection,
        replaces_newer: bool,
    ) -> Result<Self, CopyError> {
        let volume = Path::new(&selection.target);
        home.check_grant(volume, true)?;
        let mut listing = Checked::fetch(source, selection).map_err(at(volume))?;

        // The match may be in a directory that the node cannot read.
        let mut patterns = selection.patterns.iter().zip(&listing.are_matched);
        if let Some((pattern, _)) =
            patterns.find(|(_, is_matched)| !**is_matched && listing.unreadable.is_empty())
        {
            return Err(at(&place(volume, &pattern.text))(Cause::NoMatch));
        }

        for (member, entry) in std::mem::take(&mut listing.ignore_files) {
            if listing.may_add(&member) && volume.join(&member).symlink_metadata().is_err() {
                listing.entries.insert(member, entry);
            }
        }

        Ok(Self {
            home,
            volume,
            identity: listing.volume,
            skipped: listing.skipped(),
            entries: listing.entries,
            replaces_newer,
        })
    }

    /// Leaves out the files that would damage a database, and fails if anything else is in the way.
    fn check(&mut self) -> Result<(), CopyError> {
        no_follow::directory(nearest_existing(self.volume)).map_err(at(self.volume))?;

        let obstacles = Obstacles::new(self.volume);
        for (member, entry) in self
            .entries
            .iter()
            .filter(|(_, it)| it.kind != EntryKind::Directory)
        {
            let checked = obstacles.check_versions(entry, |other| self.entries.contains_key(other));
            if let Err(cause) = checked.and_then(|()| obstacles.check_writers(member)) {
                self.skipped.insert(member.clone(), cause);
            }
        }
        leave_out(&mut self.entries, &mut self.skipped);

        self.home.check_grants(self.volume, &self.entries)?;
        let copies = Record::peek(self.volume, self.home.state).copies();
        self.entries.iter().try_for_each(|(member, entry)| {
            let path = &place(self.volume, member);
            self.check_entry(entry, path, &copies).map_err(at(path))
        })
    }

    fn check_entry(&self, entry: &Entry, path: &Path, copies: &Copies) -> Result<(), Cause> {
        if entry.kind == EntryKind::Device {
            return Err(Cause::Device);
        }

        let is_newer = |old: &Metadata| {
            (old.mtime(), old.mtime_nsec()) > entry.stamp.modified
                && copies.get(Path::new(&entry.path)).is_none_or(|copy| {
                    // A result has the time of its arrival. A link is younger than its data, which may now take its place.
                    copy.written(self.volume) > entry.stamp.modified && !old.is_symlink()
                })
        };
        match existing(path.symlink_metadata())? {
            Some(old) if old.is_dir() != (entry.kind == EntryKind::Directory) => Err(Cause::OtherKind),
            Some(old) if old.is_dir() => Ok(()),
            Some(old) if is_newer(&old) && !self.replaces_newer => Err(Cause::Newer),
            _ => check_writable(path),
        }
    }
}

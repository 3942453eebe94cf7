//! The copies that the user asks for with `--copy`.
//!
//! Nothing at home changes until the files of all volumes have been checked and have arrived. A database is known by the
//! names of its journals, since an encrypted one has no signature.

use std::cell::LazyCell;
use std::collections::HashSet;
use std::fs::{DirBuilder, Metadata};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::Path;

use afield_link::copies::{Entry, EntryKind, Selection};
use afield_linux::proc::Census;
use afield_patterns::{JOURNALS, family_of};
use rustix::fs::{Access, AtFlags, CWD, StatxFlags, access, makedev, statx};

use super::listing::{Checked, Entries};
use super::record::{FILES_MAX, Locked, Version, is_copy};
use super::stage::{Skipped, Stage, draft_name, leave_out};
use super::{Cause, CopyError, Destination, Source, at, existing, place};
use crate::no_follow;

/// The result of a copy that has not failed as a whole.
#[derive(Debug, Default)]
pub struct Outcome {
    /// One for each selection.
    pub copied: Vec<Copied>,
    pub skipped: Vec<CopyError>,
    /// Why copies could not be recorded. They then count as the user's files.
    pub unrecorded: Vec<Cause>,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct Copied {
    pub files: u64,
    pub bytes: u64,
}

pub fn copy_requested(
    home: Destination,
    source: Source,
    selections: &[Selection],
    replaces_newer: bool,
) -> Result<Outcome, CopyError> {
    let mut plans = Vec::new();
    for selection in selections {
        let mut plan = Plan::new(home, source, selection, replaces_newer)?;
        plan.check()?;
        plans.push(plan);
    }

    let mut stages = Vec::new();
    for plan in &mut plans {
        let mut stage = new_stage(home, plan.volume).map_err(at(plan.volume))?;
        stage.fetch(source, &mut plan.entries, &mut plan.skipped, None)?;
        stages.push(stage);
    }
    // The transfer may have taken hours.
    plans.iter_mut().try_for_each(Plan::check)?;

    let mut outcome = Outcome::default();
    for (plan, mut stage) in plans.into_iter().zip(stages) {
        stage.files.retain(|member, _| plan.entries.contains_key(member));
        let recorded = record(home, plan.volume, &stage);
        stage.install(&plan.entries, |_| true)?;
        outcome.unrecorded.extend(recorded.err());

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

/// Returns the device and inode numbers of the files that the user's processes have open for writing.
fn written_files() -> HashSet<(u64, u64)> {
    let census = Census::of_machine(|_| true);
    let writing = census.references.iter().filter(|open| open.access().writes);
    // A descriptor may have been closed since, and its file system's server may be down.
    let statuses =
        writing.flat_map(|open| statx(CWD, open.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO));
    statuses
        .map(|it| (makedev(it.stx_dev_major, it.stx_dev_minor), it.stx_ino))
        .collect()
}

fn nearest_existing(path: &Path) -> &Path {
    let exists = |above: &&Path| above.symlink_metadata().is_ok();
    path.ancestors().find(exists).unwrap_or(path)
}

/// Notes the staged files as afield's, if they are few. No automatic copy runs until the result is dropped.
fn record(home: Destination, volume: &Path, stage: &Stage) -> Result<Locked, Cause> {
    let mut locked = Locked::open(volume, home.state)?;
    locked.prune();
    if locked.record.files.len() + stage.files.len() <= FILES_MAX {
        let versions = stage
            .files
            .iter()
            .map(|(member, file)| Version::new(member, &file.status, None));
        locked.record.files.extend(versions);
        locked.save()?;
    }
    Ok(locked)
}

/// The files to copy from one volume.
struct Plan<'a> {
    home: Destination<'a>,
    volume: &'a Path,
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
        let listing = Checked::fetch(source, selection).map_err(at(volume))?;

        // The match may be in a directory that the node cannot read.
        let mut patterns = selection.patterns.iter().zip(&listing.are_matched);
        if let Some((pattern, _)) =
            patterns.find(|(_, is_matched)| !**is_matched && listing.unreadable.is_empty())
        {
            return Err(at(&place(volume, &pattern.text))(Cause::NoMatch));
        }

        let unreadable = listing.unreadable.into_iter();
        Ok(Self {
            home,
            volume,
            entries: listing.entries,
            skipped: unreadable
                .map(|(member, why)| (member, Cause::Node(why)))
                .collect(),
            replaces_newer,
        })
    }

    /// Leaves out the files that would damage a database, and fails if anything else is in the way.
    fn check(&mut self) -> Result<(), CopyError> {
        no_follow::directory(nearest_existing(self.volume)).map_err(at(self.volume))?;

        // The writer would continue in a file without a name.
        let written = LazyCell::new(written_files);
        let is_open = |member: &Path| {
            let old = place(self.volume, member).symlink_metadata();
            old.is_ok_and(|old| written.contains(&(old.dev(), old.ino())))
        };
        for (member, entry) in &self.entries {
            if entry.kind != EntryKind::Directory
                && let Some(cause) =
                    (self.mixes_versions(member)).or_else(|| is_open(member).then_some(Cause::OpenAtHome))
            {
                self.skipped.insert(member.clone(), cause);
            }
        }
        leave_out(&mut self.entries, &mut self.skipped);

        self.home.check_grants(self.volume, &self.entries)?;
        self.entries.iter().try_for_each(|(member, entry)| {
            let path = &place(self.volume, member);
            self.check_entry(member, entry, path).map_err(at(path))
        })
    }

    /// Says if copying a file would put a database and a journal of different versions side by side.
    fn mixes_versions(&self, member: &Path) -> Option<Cause> {
        let stays = |other: &Path| {
            let status = self.volume.join(other).symlink_metadata().ok()?;
            (!status.is_dir() && !self.entries.contains_key(other)).then_some(status)
        };

        let database = family_of(member);
        if database != member {
            return stays(&database).map(|_| Cause::ForeignDatabase(self.volume.join(&database)));
        }
        JOURNALS.iter().find_map(|suffix| {
            let mut journal = member.as_os_str().to_owned();
            journal.push(suffix);
            // SQLite may keep an empty rollback journal for good. An empty log belongs to a program that may yet write to it.
            let is_live = stays(journal.as_ref())?.len() > 0 || *suffix != "-journal";
            is_live.then(|| Cause::ForeignJournal(self.volume.join(journal)))
        })
    }

    fn check_entry(&self, member: &Path, entry: &Entry, path: &Path) -> Result<(), Cause> {
        if entry.kind == EntryKind::Device {
            return Err(Cause::Device);
        }

        // A link is younger than its data, which may now take the place of the link's own copy.
        let is_newer = |old: &Metadata| {
            (old.mtime(), old.mtime_nsec()) > entry.stamp.modified
                && !(old.is_symlink() && is_copy(self.volume, member, self.home.state))
        };
        match existing(path.symlink_metadata())? {
            Some(old) if old.is_dir() != (entry.kind == EntryKind::Directory) => Err(Cause::OtherKind),
            Some(old) if old.is_dir() => Ok(()),
            Some(old) if is_newer(&old) && !self.replaces_newer => Err(Cause::Newer),
            _ => {
                let directory = nearest_existing(path.parent().unwrap_or(path));
                Ok(access(directory, Access::WRITE_OK | Access::EXEC_OK).map_err(io::Error::from)?)
            }
        }
    }
}

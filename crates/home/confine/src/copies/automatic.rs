//! The copies that `copy` in `afield.toml` makes when a job ends.
//!
//! They must not make a build at home look up to date. With a recent time, a copied header would look newer than its
//! generator. With an old one, home's objects would look newer than the header. Files are therefore copied only to a
//! directory in which home has not built, and get a time in 1970:
//!
//! | file | seconds |
//! |---|---|
//! | an automatic copy, and the directories above it | 1 more for each change, since clangd goes by size and time |
//! | a copy by `--copy`, which may be an object, once an automatic one has changed | 1, and so the oldest of all |

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use afield_link::contents::Hash;
use afield_link::copies::{Entry, EntryKind, Listing, Selection};
use afield_patterns::family_of;
use rustix::fs::{AtFlags, unlinkat};
use rustix::io::Errno;

use super::listing::{Checked, Entries};
use super::record::{Locked, Survey, Version, is_editors};
use super::stage::{Skipped, Stage};
use super::{Cause, CopyError, Destination, Source, at, existing, place};
use crate::no_follow;

/// Ninja takes 0 for a missing file.
const OLDEST: (i64, i64) = (1, 0);

/// Makes home's copies agree with the `listing` that the node has sent unasked. Uses `source` only if they do not.
/// Returns the problems to report.
pub fn copy_changes(
    home: Destination,
    source: Source,
    selection: &Selection,
    listing: Listing,
) -> Vec<CopyError> {
    let volume = Path::new(&selection.target);
    let copy = || {
        let mut update = Update {
            home,
            volume,
            locked: Locked::open(volume, home.state).map_err(at(volume))?,
        };
        update.run(source, selection, listing)
    };
    copy().unwrap_or_else(|error| vec![error])
}

struct Update<'a> {
    home: Destination<'a>,
    volume: &'a Path,
    locked: Locked,
}

/// The differences between a listing and home's copies.
struct Changes {
    /// The files to copy, and their directories.
    entries: Entries,
    /// The automatic copies whose source is gone.
    gone: Vec<PathBuf>,
    problems: Vec<CopyError>,
}

impl<'a> Update<'a> {
    fn run(
        &mut self,
        source: Source,
        selection: &Selection,
        listing: Listing,
    ) -> Result<Vec<CopyError>, CopyError> {
        let volume = self.volume;
        let Survey { copies, has_others } = self.locked.record.survey();
        if has_others {
            return self.leave_alone(!listing.entries.is_empty() || !listing.is_complete);
        }
        if std::mem::take(&mut self.locked.record.is_reported) {
            self.locked.save().map_err(at(volume))?;
        }

        let mut checked = Checked::default();
        checked.add(selection, listing).map_err(at(volume))?;
        let mut changes = self.compare(checked, &copies);
        // Another job may have made and copied those files since the listing. A changed file needs no such care, since
        // the node delivers only its present version.
        if !changes.gone.is_empty() {
            changes = self.compare(Checked::fetch(source, selection).map_err(at(volume))?, &copies);
        }
        if changes.entries.is_empty() && changes.gone.is_empty() {
            return Ok(changes.problems);
        }

        let time = (OLDEST.0 + 1 + i64::from(self.locked.record.generation), 0);
        let (stage, skipped) = self.fetch(source, &mut changes.entries, time)?;
        let busy = BTreeSet::from_iter(skipped.keys().map(|member| family_of(member)));
        changes.gone.retain(|member| !busy.contains(&family_of(member)));

        // The job that is writing a file copies it when it ends.
        let failed = skipped
            .into_iter()
            .filter(|(_, cause)| !matches!(cause, Cause::Busy | Cause::Companion(_)));
        changes
            .problems
            .extend(failed.map(|(member, cause)| at(&place(volume, member))(cause)));
        if stage.files.is_empty() && changes.gone.is_empty() {
            return Ok(changes.problems);
        }

        let Survey { copies, has_others } = self.locked.record.survey();
        if has_others {
            return self.leave_alone(true);
        }
        self.apply(&stage, &changes, &copies, time)?;
        Ok(changes.problems)
    }

    fn leave_alone(&mut self, has_matches: bool) -> Result<Vec<CopyError>, CopyError> {
        if !has_matches || std::mem::replace(&mut self.locked.record.is_reported, true) {
            return Ok(Vec::new());
        }
        self.locked.save().map_err(at(self.volume))?;
        Ok(vec![at(self.volume)(Cause::OtherFiles)])
    }

    fn compare(&self, listing: Checked, copies: &BTreeMap<PathBuf, Version>) -> Changes {
        let is_gone = |member: &Path| {
            listing.entries.get(member).and_then(digest_of).is_none()
                && !member
                    .ancestors()
                    .any(|above| listing.unreadable.contains_key(above))
        };
        let automatic = copies.iter().filter(|(_, copy)| copy.digest.is_some());
        let gone = automatic
            .map(|(member, _)| member.clone())
            .filter(|member| is_gone(member))
            .collect();
        let problems = listing.problems(self.volume);

        let is_changed = |(member, entry): &(&PathBuf, &Entry)| {
            let known = copies.get(*member).and_then(|copy| copy.digest);
            digest_of(entry).is_some_and(|digest| Some(digest) != known) && !is_editors(member)
        };
        let changed = listing.entries.iter().filter(is_changed);
        let needed =
            BTreeSet::from_iter(changed.flat_map(|(member, _)| member.ancestors().map(Path::to_owned)));

        let mut entries = listing.entries;
        entries.retain(|member, _| needed.contains(member));
        Changes {
            entries,
            gone,
            problems,
        }
    }

    fn fetch(
        &self,
        source: Source,
        entries: &mut Entries,
        time: (i64, i64),
    ) -> Result<(Stage<'a>, Skipped), CopyError> {
        self.home.check_grants(self.volume, entries)?;

        // An agent that was killed has left its stage.
        let directory = self.locked.scratch_path();
        let mut stage = existing(fs::remove_dir_all(&directory))
            .and_then(|_| Stage::new(self.home, self.volume, directory.clone()))
            .map_err(|error| at(self.volume)(Cause::State(directory, error)))?;

        let mut skipped = Skipped::new();
        stage.fetch(source, entries, &mut skipped, Some(time))?;
        Ok((stage, skipped))
    }

    /// Changes home's directory, which has only these `copies`.
    fn apply(
        &mut self,
        stage: &Stage,
        Changes { entries, gone, .. }: &Changes,
        copies: &BTreeMap<PathBuf, Version>,
        time: (i64, i64),
    ) -> Result<(), CopyError> {
        let volume = self.volume;
        let is_untouched = |member: &Path| copies.get(member).is_some_and(|copy| copy.is_untouched(volume));
        let to_age = Vec::from_iter(
            copies
                .iter()
                .filter(|(_, it)| it.digest.is_none() && it.modified != OLDEST),
        );

        let aged = to_age.iter().map(|&(_, copy)| Version {
            modified: OLDEST,
            ..copy.clone()
        });
        let new = stage.files.iter().map(|(member, file)| {
            Version::new(member, &file.status, entries.get(member).and_then(digest_of))
        });
        let record = &mut self.locked.record;
        record.files = copies.values().cloned().chain(aged).chain(new).collect();
        record.generation = record.generation.wrapping_add(1);
        self.locked.save().map_err(at(volume))?;

        for (member, _) in to_age.into_iter().filter(|(member, _)| is_untouched(member)) {
            set_time(&place(volume, member), OLDEST)?;
        }
        for member in gone.iter().filter(|member| is_untouched(member)) {
            remove(volume, member).map_err(at(&place(volume, member)))?;
        }
        stage.install(entries, is_untouched)?;

        // A directory can be the target of a rule too.
        let changed = stage.files.keys().chain(gone);
        BTreeSet::from_iter(changed.flat_map(|member| member.ancestors().skip(1)))
            .into_iter()
            .try_for_each(|directory| set_time(&place(volume, directory), time))
    }
}

fn digest_of(entry: &Entry) -> Option<Hash> {
    match entry.kind {
        EntryKind::File { digest, .. } => digest,
        _ => None,
    }
}

fn set_time(path: &Path, time: (i64, i64)) -> Result<(), CopyError> {
    let set =
        no_follow::parent(path).and_then(|(directory, name)| no_follow::set_time(directory, name, time));
    existing(set).map(drop).map_err(at(path))
}

/// Removes a copy, and the directories below the volume's that are then empty.
fn remove(volume: &Path, member: &Path) -> io::Result<()> {
    for inner in member.ancestors().take_while(|inner| inner.parent().is_some()) {
        let path = volume.join(inner);
        let (directory, name) = no_follow::parent(&path)?;
        let flags = if inner == member {
            AtFlags::empty()
        } else {
            AtFlags::REMOVEDIR
        };
        match unlinkat(directory, name, flags) {
            Err(Errno::NOTEMPTY) => break,
            removed => removed?,
        }
    }
    Ok(())
}

//! The copies that `copy` in `afield.toml` makes when a job ends.
//!
//! A result gets the time at which it arrives, so that make at home remakes what depends on it.
//!
//! The files for the editor must not make a build at home look up to date. With a recent time, a copied header would look newer
//! than its generator. With an old one, home's objects would look newer than the header. They are therefore copied only to a
//! directory in which home has not built, and get a time in 1970:
//!
//! | file | seconds |
//! |---|---|
//! | a file for the editor, and the directories above it that have no result | 1 more for each change, since clangd goes by size and time |
//! | a build's output from `--copy`, once a file for the editor has changed | 1, and so the oldest of all |

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use afield_link::copies::{Listing, Selection};
use afield_patterns::IGNORE_FILE;
use afield_text::{printable, shell_word};
use rustix::fs::{AtFlags, unlinkat};

use super::changes::Changes;
use super::kept::keep;
use super::kinds::{is_build_output, is_for_editor};
use super::listing::{Checked, Entries};
use super::record::{Copies, Locked, OLDEST, Time, Version, now};
use super::stage::{Skipped, Stage, leave_out};
use super::{Cause, CopyError, Destination, Source, at, existing, place};
use crate::no_follow;

/// Maximum number of messages about the files that one volume does not deliver.
const PROBLEMS_MAX: usize = 5;

/// Maximum number of vanished results that a message names.
const NAMES_MAX: usize = 50;

/// Brings home's copies up to date with the `listing` that the node has sent unasked. Uses `source` only if they differ.
/// Returns the messages for the user.
pub fn copy_changes(
    home: Destination,
    source: Source,
    selection: &Selection,
    listing: Listing,
) -> Vec<String> {
    let volume = Path::new(&selection.target);
    let mut notices = Vec::new();
    let copy = || {
        let mut update = Update {
            home,
            source,
            selection,
            volume,
            locked: Locked::open(volume, home.state).map_err(at(volume))?,
            notices: &mut notices,
        };
        update.run(listing)
    };
    let problems = copy().unwrap_or_else(|error| vec![error]);

    notices.extend(problems.iter().take(PROBLEMS_MAX).map(ToString::to_string));
    if problems.len() > PROBLEMS_MAX {
        notices.push(format!("cannot copy {} more", problems.len() - PROBLEMS_MAX));
    }
    notices
}

struct Update<'a> {
    home: Destination<'a>,
    source: Source<'a>,
    selection: &'a Selection,
    volume: &'a Path,
    locked: Locked,
    /// The messages that no later job repeats.
    notices: &'a mut Vec<String>,
}

impl<'a> Update<'a> {
    fn run(&mut self, sent: Listing) -> Result<Vec<CopyError>, CopyError> {
        let mut listing = Checked::default();
        listing.add(self.selection, sent).map_err(at(self.volume))?;

        // Another job may have changed and copied files since that listing. The node delivers only their present versions.
        let changes = self.compare(&listing);
        if !changes.needs_fresh_listing() {
            let problems = self.update(&listing, changes)?;
            if !problems.iter().any(|it| matches!(it.cause, Cause::Outdated)) {
                return Ok(problems);
            }
        }

        let listing = Checked::fetch(self.source, self.selection).map_err(at(self.volume))?;
        self.update(&listing, self.compare(&listing))
    }

    fn compare(&self, listing: &Checked) -> Changes {
        Changes::new(&self.locked.record, self.home.node, self.selection, listing)
    }

    fn update(&mut self, listing: &Checked, mut changes: Changes) -> Result<Vec<CopyError>, CopyError> {
        if changes.files.is_empty() {
            self.note(&mut changes)?;
            return self.problems(listing, changes.skipped);
        }

        let mut entries = listing.with_directories(&changes.files);
        let (mut stage, undelivered) = self.fetch(&mut entries)?;

        // Home's directory may have changed during the transfer.
        let mut changes = self.compare(listing);
        changes.skipped.extend(undelivered);
        changes.files.retain(|member, _| stage.files.contains_key(member));
        leave_out(&mut changes.files, &mut changes.skipped);
        stage.files.retain(|member, _| changes.files.contains_key(member));

        self.note(&mut changes)?;
        if !changes.files.is_empty() {
            self.apply(&mut stage, listing, &changes)?;
        }
        self.problems(listing, changes.skipped)
    }

    /// Records what the comparison has found, and says what needs saying only once.
    fn note(&mut self, changes: &mut Changes) -> Result<(), CopyError> {
        let record = &mut self.locked.record;
        if let Some(cause) = changes.build.take() {
            if !std::mem::replace(&mut record.is_reported, true) {
                let volume = self.volume.display();
                self.notices.push(printable(&format!(
                    "`copy` in afield.toml leaves the headers, sources and compilation database out of {volume}: {cause}"
                )));
            }
        } else if changes.files.keys().any(|member| is_for_editor(member)) {
            record.is_reported = false;
        }

        if !changes.vanished.is_empty() {
            self.notices
                .push(vanished(self.volume, self.home.node, &changes.vanished));
        }
        for member in &changes.vanished {
            if let Some(copy) = changes.copies.get_mut(member) {
                (copy.node, copy.has_vanished) = (Some(self.home.node.into()), true);
            }
        }

        if changes.has_news || !changes.vanished.is_empty() {
            record.files = changes.copies.values().cloned().collect();
        }
        self.locked.save().map_err(at(self.volume))
    }

    /// Returns the messages that each job repeats, including those of the last jobs on other nodes.
    fn problems(&mut self, listing: &Checked, skipped: Skipped) -> Result<Vec<CopyError>, CopyError> {
        let elsewhere = self.note_outdated(listing, &skipped)?;

        // The job that is writing a file copies it when it ends. Until then, only an outdated result can mislead.
        let problem = |(member, cause): (PathBuf, Cause)| {
            let path = place(self.volume, &member);
            let cause = match cause {
                Cause::Busy | Cause::Companion(_) if is_for_editor(&member) || !path.exists() => return None,
                Cause::Busy => Cause::Outdated,
                cause => cause,
            };
            Some(CopyError { path, cause })
        };
        Ok(skipped.into_iter().filter_map(problem).chain(elsewhere).collect())
    }

    /// Records which of home's files this node's results could not replace. Returns errors for those of other nodes.
    fn note_outdated(&mut self, listing: &Checked, skipped: &Skipped) -> Result<Vec<CopyError>, CopyError> {
        let (volume, node, outdated) = (self.volume, self.home.node, &mut self.locked.record.outdated);
        outdated.retain(|file| file.node.as_deref() != Some(node) && file.is_untouched(volume));
        let unnamed = outdated
            .iter()
            .filter(|file| !skipped.contains_key(Path::new(&file.path)));
        let error = |file: &Version| {
            at(&volume.join(&file.path))(Cause::OutdatedElsewhere(file.node.clone().unwrap_or_default()))
        };
        let errors = unnamed.map(error).collect();

        for (member, cause) in skipped {
            if !is_for_editor(member)
                && !matches!(cause, Cause::Older(_))
                && let Some(entry) = listing.entries.get(member)
                && let Ok(status) = volume.join(member).symlink_metadata()
            {
                outdated.push(Version::new(entry, node, listing.volume, &status));
            }
        }
        // An unchanged record is not written, whichever node has the job.
        outdated.sort_by(|one, other| (&one.path, &one.node).cmp(&(&other.path, &other.node)));
        self.locked.save().map_err(at(volume))?;
        Ok(errors)
    }

    fn fetch(&self, entries: &mut Entries) -> Result<(Stage<'a>, Skipped), CopyError> {
        self.home.check_grants(self.volume, entries)?;

        let mut stage = Stage::under_lock(self.home, self.volume, &self.locked)?;
        let mut skipped = Skipped::new();
        stage.fetch(self.source, entries, &mut skipped)?;
        Ok((stage, skipped))
    }

    /// Changes home's directory.
    fn apply(&mut self, stage: &mut Stage, listing: &Checked, changes: &Changes) -> Result<(), CopyError> {
        let entries = &listing.with_directories(&changes.files);
        let (volume, copies) = (self.volume, &changes.copies);
        let is_untouched = |member: &Path| copies.get(member).is_some_and(|copy| copy.is_untouched(volume));
        let is_replaced = |(_, database): &&(PathBuf, PathBuf)| entries.contains_key(database);
        let journals = Vec::from_iter(changes.journals.iter().filter(is_replaced).map(|(it, _)| it));
        for journal in &journals {
            self.home.check_grant(&volume.join(journal), false)?;
        }

        // A volume from a disk's snapshot has its identity, but older files.
        let is_irreplaceable = |member: &Path| {
            let is_older = |copy: &Version| {
                (entries.get(member)).is_some_and(|it| Some(it.stamp.modified) < copy.source_modified)
            };
            let copy = copies
                .get(member)
                .filter(|_| !is_for_editor(member) && !member.ends_with(IGNORE_FILE));
            copy.is_some_and(|copy| !copy.is_from(listing.volume) || is_older(copy))
        };
        let to_keep = stage.endangered(&journals, is_irreplaceable);

        let is_new = |member: &Path| !changes.same_contents.contains(member);
        let has_headers = changes.files.keys().any(|it| is_for_editor(it) && is_new(it));
        let to_age = if has_headers {
            self.outputs(changes)
        } else {
            Vec::new()
        };
        let (old, now) = (
            (OLDEST.0 + 1 + i64::from(self.locked.record.generation), 0),
            now(),
        );
        stage.set_times(|member| match copies.get(member) {
            Some(copy) if !is_new(member) => Some(copy.modified),
            _ if is_for_editor(member) => Some(old),
            _ => Some(now),
        })?;

        // A version with a new mode has the size and time of the former one, so it is recorded only once it is in place.
        let staged = changes.files.values().zip(stage.files.values());
        let (new, with_new_mode): (Vec<_>, Vec<_>) = staged
            .map(|(entry, file)| Version::new(entry, self.home.node, listing.volume, &file.status))
            .partition(|version| is_new(version.path.as_ref()));
        let aged = to_age.iter().map(|&copy| Version {
            modified: OLDEST,
            source_modified: Some(copy.written(volume)),
            ..copy.clone()
        });
        let record = &mut self.locked.record;
        record.files = copies.values().cloned().chain(aged).chain(new).collect();
        record.generation = record.generation.wrapping_add(has_headers.into());
        self.locked.save().map_err(at(volume))?;

        for copy in to_age.into_iter().filter(|copy| copy.is_untouched(volume)) {
            set_time(&place(volume, &copy.path), OLDEST)?;
        }
        keep(self.home, volume, &to_keep, self.notices)?;
        // Beside a newer database, SQLite would read old rows from a journal.
        for journal in journals.into_iter().filter(|journal| is_untouched(journal)) {
            remove(&volume.join(journal))?;
        }
        stage.install(entries, is_untouched)?;
        for directory in editor_directories(&changes.files, copies) {
            set_time(&place(volume, directory), old)?;
        }

        self.locked.record.files.extend(with_new_mode);
        self.locked.save().map_err(at(volume))
    }

    /// Returns the files from `--copy` that may have been built from a header's former version, and that the node may change.
    fn outputs<'b>(&self, changes: &'b Changes) -> Vec<&'b Version> {
        let is_output = |copy: &&Version| {
            let (member, path) = (Path::new(&copy.path), self.volume.join(&copy.path));
            copy.digest.is_none()
                && copy.modified != OLDEST
                && !changes.files.contains_key(member)
                && path
                    .symlink_metadata()
                    .is_ok_and(|status| is_build_output(member, &status))
                && self.home.check_grant(&path, false).is_ok()
        };
        changes.copies.values().filter(is_output).collect()
    }
}

/// Returns the directories above the new files that hold copies only for the editor. A directory can be the target of a rule too.
fn editor_directories<'a>(files: &'a Entries, copies: &'a Copies) -> BTreeSet<&'a Path> {
    let mut directories = BTreeSet::from_iter(files.keys().flat_map(|member| member.ancestors().skip(1)));
    let is_result = |member: &&PathBuf| !is_for_editor(member) && !member.ends_with(IGNORE_FILE);
    for above in files
        .keys()
        .chain(copies.keys())
        .filter(is_result)
        .flat_map(|it| it.ancestors())
    {
        directories.remove(above);
    }
    directories
}

fn vanished(volume: &Path, node: &str, members: &[PathBuf]) -> String {
    let names = members.iter().take(NAMES_MAX).map(|member| shell_word(member));
    let mut names = Vec::from_iter(names).join(", ");
    if members.len() > NAMES_MAX {
        names += &format!(" and {} more", members.len() - NAMES_MAX);
    }
    printable(&format!(
        "volume {} on {node} no longer has {names}; what was copied home stays there until you remove it",
        shell_word(volume)
    ))
}

fn set_time(path: &Path, time: Time) -> Result<(), CopyError> {
    let set =
        no_follow::parent(path).and_then(|(directory, name)| no_follow::set_time(directory, name, time));
    existing(set).map(drop).map_err(at(path))
}

pub(super) fn remove(path: &Path) -> Result<(), CopyError> {
    let removed = no_follow::parent(path)
        .and_then(|(directory, name)| Ok(unlinkat(directory, name, AtFlags::empty())?));
    existing(removed).map(drop).map_err(at(path))
}

//! Decides what an automatic copy changes at home. It changes nothing itself.
//!
//! A database and its journals are one *family*, which is compared and replaced as a whole. Any other file is a family of its own.
//! Versions from two volumes are ordered by their modification times, and so by two clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_link::copies::{Entry, EntryKind, Selection, VolumeIdentity};
use afield_patterns::family_of;
use afield_text::shell_word;

use super::kinds::{is_build_output, is_editor_cache, is_for_editor};
use super::listing::{Checked, Entries, digest_of, patterns_of, selects};
use super::obstacles::{Obstacles, check_writable};
use super::record::{Copies, Record, Version, digest_at};
use super::stage::{Skipped, leave_out};
use super::survey::find_other;
use super::{Cause, existing, place};

const OWNER_EXECUTES: u32 = 0o100;

/// The differences between a listing and home's directory. Paths are those in the volume.
#[derive(Default)]
pub(super) struct Changes {
    /// Home's copies, with what the listing has shown about those that stay.
    pub copies: Copies,
    /// Whether it has shown anything that the record lacks.
    pub has_news: bool,
    /// The files to copy, without their directories.
    pub files: Entries,
    /// Those of them that differ only in their modes.
    pub same_contents: BTreeSet<PathBuf>,
    /// The copies of journals that must not outlast their databases, and those databases.
    pub journals: Vec<(PathBuf, PathBuf)>,
    /// The results that are no longer in their volume, and have yet to be named.
    pub vanished: Vec<PathBuf>,
    pub skipped: Skipped,
    /// Why the files for the editor are left out.
    pub build: Option<Cause>,
}

impl Changes {
    pub fn new(record: &Record, node: &str, selection: &Selection, listing: &Checked) -> Self {
        let mut comparison = Comparison {
            volume: record.directory(),
            node,
            identity: listing.volume,
            obstacles: Obstacles::new(record.directory()),
            changes: Self {
                copies: record.copies(),
                skipped: listing.skipped(),
                ..Self::default()
            },
        };

        let mut families = BTreeMap::<PathBuf, Vec<&Entry>>::new();
        for (member, entry) in &listing.entries {
            if entry.kind != EntryKind::Directory && !is_editor_cache(member) {
                families
                    .entry(family_of(member, entry.mode))
                    .or_default()
                    .push(entry);
            }
        }
        let (for_editor, results): (Vec<_>, Vec<_>) =
            families.into_iter().partition(|(name, _)| is_for_editor(name));

        comparison.add_editor_files(record, for_editor.into_iter().flat_map(|(_, family)| family));
        for (name, family) in &results {
            comparison.add_result(name, family);
        }
        leave_out(&mut comparison.changes.files, &mut comparison.changes.skipped);
        comparison.add_ignore_files(listing);
        comparison.add_vanished(selection, listing);
        comparison.changes
    }

    /// Returns whether an outdated listing could have caused a removal or a false message.
    pub fn needs_fresh_listing(&self) -> bool {
        !self.vanished.is_empty()
            || !self.journals.is_empty()
            || self
                .skipped
                .values()
                .any(|cause| matches!(cause, Cause::Older(_)))
    }
}

struct Comparison<'a> {
    volume: &'a Path,
    node: &'a str,
    identity: Option<VolumeIdentity>,
    obstacles: Obstacles<'a>,
    changes: Changes,
}

impl Comparison<'_> {
    fn copy_of(&self, entry: &Entry) -> Option<&Version> {
        self.changes.copies.get(Path::new(&entry.path))
    }

    fn is_copied(&self, entry: &Entry) -> bool {
        self.copy_of(entry)
            .is_some_and(|copy| copy.digest == digest_of(entry))
    }

    fn add_editor_files<'a>(&mut self, record: &Record, entries: impl Iterator<Item = &'a Entry>) {
        let changed = Vec::from_iter(entries.filter(|it| !self.is_copied(it) || self.has_new_mode(it)));
        if changed.is_empty() {
            return;
        }

        self.changes.build = match find_other(record, is_build_output) {
            Ok(output) => output.map(|member| Cause::Built(place(self.volume, member))),
            Err(error) => Some(Cause::MayHaveBuilt(error)),
        };
        if self.changes.build.is_none() {
            for entry in changed {
                self.add(entry, self.is_copied(entry), self.check_place(entry));
            }
        }
    }

    fn add_result(&mut self, name: &Path, family: &[&Entry]) {
        let is_listed = |member: &Path| family.iter().any(|entry| entry.path == member);
        let is_same = family.iter().all(|entry| self.has_contents(entry));
        let mut journals = match !is_same && is_listed(name) {
            true => self.obstacles.journals(name),
            false => Vec::new(),
        };
        // A file that may be no journal stays, and so stops the copy.
        journals.retain(|journal| {
            !is_listed(journal)
                && self.changes.copies.contains_key(journal)
                && self.obstacles.is_journal(journal) == Some(true)
        });

        // Version 1 of the record dated results in 1970, so make at home may have missed this one.
        let mut copies = family.iter().filter_map(|entry| self.copy_of(entry));
        let needs_date =
            is_same && copies.any(|copy| copy.source_modified.is_none() && copy.digest.is_some());

        let newest = family.iter().map(|entry| entry.stamp.modified).max();
        let replaced = family.iter().filter_map(|entry| self.copy_of(entry));
        let is_older = !needs_date
            && replaced
                .chain(
                    journals
                        .iter()
                        .filter_map(|journal| self.changes.copies.get(journal)),
                )
                .any(|copy| {
                    !copy.belongs_to(self.node, self.identity) && Some(copy.written(self.volume)) > newest
                });

        let is_same = is_same && !needs_date;
        if is_same && (is_older || !family.iter().any(|entry| self.has_new_mode(entry))) {
            family.iter().for_each(|entry| self.confirm(entry, is_older));
            return;
        }

        let goes = |other: &Path| is_listed(other) || journals.iter().any(|journal| journal == other);
        for entry in family {
            let check = || {
                self.check_place(entry)?;
                if is_older {
                    return Err(Cause::Older(self.command(name)));
                }
                self.obstacles.check_versions(entry, goes)?;
                self.obstacles.check_writers(entry.path.as_ref())
            };
            self.add(entry, is_same, check());
        }
        let removals = journals.into_iter().map(|journal| (journal, name.to_owned()));
        self.changes.journals.extend(removals);
    }

    /// Adds the `.gitignore` of each directory that has or gets a copy, unless home has its own.
    fn add_ignore_files(&mut self, listing: &Checked) {
        for (member, entry) in &listing.ignore_files {
            let directory = member.parent().unwrap_or(member);
            let mut copies = self.changes.files.keys().chain(self.changes.copies.keys());
            if copies.any(|copy| copy.starts_with(directory))
                && listing.may_add(member)
                && !self.is_copied(entry)
                && self.check_place(entry).is_ok()
            {
                self.add(entry, false, Ok(()));
            }
        }
    }

    fn add_vanished(&mut self, selection: &Selection, listing: &Checked) {
        let patterns = patterns_of(selection);
        let changes = &mut self.changes;
        let is_gone = |(member, copy): &(&PathBuf, &Version)| {
            !copy.has_vanished
                && (copy.node.is_none() || copy.belongs_to(self.node, self.identity))
                && listing.entries.get(*member).and_then(digest_of).is_none()
                && !member.ancestors().any(|above| listing.unreadable.contains_key(above))
                && !changes.journals.iter().any(|(journal, _)| journal == *member)
                && !is_for_editor(member)
                && selects(&patterns, member)
                // `--copy` also brings links and FIFOs, which an automatic listing omits.
                && self.volume.join(member).symlink_metadata().is_ok_and(|status| status.is_file())
        };
        let gone = changes.copies.iter().filter(is_gone);
        changes.vanished = gone.map(|(member, _)| member.clone()).collect();
    }

    fn add(&mut self, entry: &Entry, has_same_contents: bool, check: Result<(), Cause>) {
        let member = PathBuf::from(&entry.path);
        if let Err(cause) = check {
            self.changes.skipped.insert(member, cause);
            return;
        }

        if has_same_contents {
            self.changes.same_contents.insert(member.clone());
        }
        // Hard links could not have different times.
        let kind = EntryKind::File {
            has_hard_links: false,
            digest: digest_of(entry),
        };
        self.changes.files.insert(
            member,
            Entry {
                kind,
                ..entry.clone()
            },
        );
    }

    /// Notes that home's copy has the contents of this volume's file. It belongs to the volume that wrote them last.
    fn confirm(&mut self, entry: &Entry, is_older: bool) {
        let Some(copy) = self.changes.copies.get_mut(Path::new(&entry.path)) else {
            return;
        };

        let former = copy.clone();
        copy.digest = digest_of(entry);
        if copy.volume.is_none() && copy.belongs_to(self.node, None) {
            copy.origin = copy.origin.or(self.identity);
        }
        if !is_older || copy.node.is_none() {
            (copy.node, copy.volume) = (Some(self.node.into()), self.identity);
            copy.source_modified = copy.source_modified.max(Some(entry.stamp.modified));
            copy.source_mode = copy.source_mode.or(Some(entry.mode));
            copy.has_vanished = false;
        }
        self.changes.has_news |= *copy != former;
    }

    /// Returns whether home's file has the entry's contents. It need not be a copy.
    fn has_contents(&self, entry: &Entry) -> bool {
        let recorded = self.copy_of(entry).and_then(|copy| copy.digest);
        let hashed = || {
            let path = self.volume.join(&entry.path);
            let has_size = path
                .symlink_metadata()
                .is_ok_and(|it| it.len() == entry.stamp.bytes);
            has_size.then(|| digest_at(&path))?
        };
        recorded.or_else(hashed) == digest_of(entry)
    }

    /// Returns whether a job has changed the mode of a copy's source. A `chmod` at home lasts until then.
    fn has_new_mode(&self, entry: &Entry) -> bool {
        self.copy_of(entry).is_some_and(|copy| match copy.source_mode {
            Some(mode) => mode != entry.mode,
            None => {
                let status = self.volume.join(&entry.path).symlink_metadata();
                status.is_ok_and(|status| (status.mode() ^ entry.mode) & OWNER_EXECUTES != 0)
            }
        })
    }

    /// Fails unless a file's path at home is free, or has an untouched copy.
    fn check_place(&self, entry: &Entry) -> Result<(), Cause> {
        let member = Path::new(&entry.path);
        for above in member.ancestors().skip(1) {
            let directory = place(self.volume, above);
            if directory.symlink_metadata().is_ok_and(|status| !status.is_dir()) {
                return Err(Cause::NoDirectory(directory));
            }
        }

        let path = self.volume.join(member);
        match existing(path.symlink_metadata())? {
            Some(old) if old.is_dir() => Err(Cause::OtherKind),
            Some(_) if self.copy_of(entry).is_none() => Err(Cause::NoCopy(self.command(member))),
            _ => check_writable(&path),
        }
    }

    /// Returns the command that replaces home's file in any case.
    fn command(&self, member: &Path) -> String {
        let (node, path) = (
            shell_word(self.node.as_ref()),
            shell_word(&self.volume.join(member)),
        );
        format!("afield node volumes {node} --copy {path} --force")
    }
}

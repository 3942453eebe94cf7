//! Finds the file changes of `--scratch` jobs by a three-way comparison: the file in the copy-on-write store,
//! home's current file, and the recorded attributes of home's original.
//!
//! A path at which home already has the jobs' version is not a change. That makes `afield changes --keep`
//! repeatable.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rustix::fs::{FileType, Statx};
use rustix::io;

use crate::files::{Item, Metadata};
use crate::journal::{Entry, FileCopy, Initial, Journal, Snapshot, split, time};
use crate::store::in_tree;
use crate::{At, Error, Store};

/// The way in which jobs have changed a path in the copy-on-write layer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    Added,
    /// The job's version of the file differs from home's. The contents, type, mode, owner, extended
    /// attributes and mtime are compared. A directory's mtime is ignored.
    Changed,
    Removed,
}

impl fmt::Display for Kind {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(match self {
            Self::Added => "added",
            Self::Changed => "changed",
            Self::Removed => "removed",
        })
    }
}

/// Says how home's real file changed after a `--scratch` job changed its own version. Applying the job's
/// version would overwrite the change at home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Conflict {
    #[error("created at home")]
    Created,
    #[error("changed at home")]
    Changed,
    #[error("removed at home")]
    Removed,
    #[error("has new entries at home")]
    NewEntries,
}

/// A file that `--scratch` jobs have added, changed or removed in their copy-on-write store, but not yet at
/// home.
#[derive(Debug)]
pub struct Change {
    /// The absolute path at home.
    pub path: PathBuf,
    pub kind: Kind,
    /// The type of the file that the job added, changed or removed.
    pub file_type: FileType,
    /// How home's file has changed since the `--scratch` job modified its own version, if at all. Applying
    /// the job's version would overwrite the change at home.
    pub conflict: Option<Conflict>,
    /// The attributes of home's file at this path, or `None` if there was none. They were read when the job's
    /// changes were listed.
    pub(crate) home: Option<Snapshot>,
    pub(crate) source: Option<Source>,
}

/// A job's new or modified version of a file in the copy-on-write store, which `afield changes --keep`
/// installs at home.
#[derive(Debug)]
pub(crate) struct Source {
    /// The path of the job's version of the file, such as `tree/a/b`, relative to the copy-on-write store's
    /// `layer` subdirectory.
    pub stored: PathBuf,
    pub stat: Statx,
    /// The mode, owner and extended attributes that the file should have at home.
    pub metadata: Metadata,
    pub copy: Option<FileCopy>,
}

impl Change {
    /// Returns true if the changed file is at or below one of `paths`, or if `paths` is empty.
    pub fn is_within(&self, paths: &[PathBuf]) -> bool {
        paths.is_empty() || paths.iter().any(|path| self.path.starts_with(path))
    }

    /// Returns the changed file's inode number in the copy-on-write store, by which hard links are
    /// recognized. Returns `None` for a removal.
    pub(crate) fn inode(&self) -> Option<u64> {
        self.source.as_ref().map(|source| source.stat.stx_ino)
    }
}

/// The result of comparing the files in the copy-on-write store of `--scratch` jobs with home's current
/// files.
#[derive(Debug, Default)]
pub(crate) struct Survey {
    /// The files that `--scratch` jobs have added, changed or removed compared with home, sorted by path.
    pub changes: Vec<Change>,
    /// All paths in the copy-on-write store with their inode numbers, parents first.
    pub stored: Vec<(PathBuf, u64)>,
    /// The files in the copy-on-write store that are identical to home's file at the same path. Maps each
    /// one's inode number to that path.
    pub equal: HashMap<u64, PathBuf>,
    /// The directories whose mtime has changed in the copy-on-write layer but not at home, each with the
    /// attributes of its copy.
    pub directory_times: Vec<(PathBuf, Statx)>,
    /// Updated records for the copy-on-write store's log. Each holds the attributes of a directory at home
    /// that also has a copy in the store. They replace the old records when the log is next rewritten.
    pub merged: Vec<Entry>,
}

/// The two versions of one path: a `--scratch` job's copy-on-write file and home's real file. Either may be
/// missing.
struct Pair {
    path: PathBuf,
    upper: Option<Item>,
    home: Option<Item>,
    /// The uid and gid to give a new file when it is committed from the copy-on-write store to home's file
    /// system. `None` leaves the owner unchanged.
    ///
    /// Set when root commits a user's file to someone else's directory that is not world-writable. The file
    /// then belongs to the directory's owner, as after `sudo make install`.
    new_owner: Option<(u32, u32)>,
}

struct Surveyor<'a> {
    journal: &'a Journal,
    /// The uid of the copy-on-write store's owner. Set only when root inspects another user's store.
    other_user: Option<u32>,
    survey: Survey,
    /// Directories that no longer exist at home, but have an unmodified copy in the copy-on-write store. Such
    /// a directory is included in the list of jobs' changes only if a job changed something inside it.
    vanished: Vec<Change>,
}

impl Store {
    /// Returns the files that `--scratch` jobs have added, changed or removed compared with home, sorted by
    /// path.
    pub fn changes(&self) -> Result<Vec<Change>, Error> {
        Ok(self.survey()?.changes)
    }

    pub(crate) fn survey(&self) -> Result<Survey, Error> {
        let journal = self.journal();
        let is_root = rustix::process::geteuid().is_root();
        let mut surveyor = Surveyor {
            journal: &journal,
            other_user: Some(self.layer.stat.stx_uid).filter(|&uid| is_root && uid != 0),
            survey: Survey::default(),
            vanished: Vec::new(),
        };
        for copy in journal.copies.values() {
            surveyor.visit_unnamed(self, copy).at(&copy.path)?;
        }
        let mut pair = Rc::new(Pair {
            path: PathBuf::from("/"),
            upper: self.layer.child("tree".as_ref()).at(&self.path)?,
            home: Some(Item::of(&self.home.fd).at(&self.path)?),
            new_owner: None,
        });
        let mut pending = Vec::new();
        loop {
            surveyor.visit(&pair).at(&pair.path)?;
            let mut names: BTreeSet<_> = journal.names_in(&pair.path).cloned().collect();
            if let Some(upper) = &pair.upper {
                names.extend(upper.names().at(&pair.path)?);
            }
            pending.extend(
                names
                    .into_iter()
                    .map(|name| (Rc::clone(&pair), pair.path.join(name))),
            );
            let Some((parent, path)) = pending.pop() else {
                return Ok(surveyor.finish());
            };
            pair = Rc::new(surveyor.descend(&parent, &path).at(&path)?);
        }
    }
}

impl Surveyor<'_> {
    fn descend(&self, parent: &Pair, path: &Path) -> io::Result<Pair> {
        let child = |item: &Option<Item>| item.as_ref().map_or(Ok(None), |item| item.child(split(path).1));
        // A file that a user installed in root's directory belongs to root, as after `sudo make install`.
        let new_owner = match (&parent.home, self.other_user) {
            (Some(Item { stat, .. }), Some(user)) => {
                (stat.stx_uid != user && stat.stx_mode & 0o002 == 0).then_some((stat.stx_uid, stat.stx_gid))
            }
            _ => parent.new_owner,
        };
        Ok(Pair {
            path: path.to_owned(),
            upper: child(&parent.upper)?,
            home: child(&parent.home)?,
            new_owner,
        })
    }

    fn visit(&mut self, pair: &Pair) -> io::Result<()> {
        let entry = self.journal.entry(&pair.path);
        let Some(upper) = &pair.upper else {
            if let Some(home) = pair.home.as_ref().filter(|_| self.journal.is_hidden(&pair.path)) {
                let change = self.change(pair, home.file_type(), None)?;
                self.survey.changes.push(change);
            }
            return Ok(());
        };
        self.survey.stored.push((pair.path.clone(), upper.stat.stx_ino));
        let (source, is_pristine) = self.source(pair, upper, in_tree(&pair.path));
        if upper.is_directory() {
            return self.visit_directory(pair, upper, source, is_pristine);
        }
        let original = entry.map(|entry| &entry.original);
        let is_own_copy = original.is_some_and(|then| {
            source
                .copy
                .as_ref()
                .is_some_and(|copy| copy.original.id == then.id)
        });
        let is_home_unchanged = original
            .zip(pair.home.as_ref())
            .is_some_and(|(then, home)| self.journal.is_unchanged(then, &Snapshot::of(&home.stat)));
        // Replacing a file with an equal one is still a change, because it affects hard links.
        if (is_own_copy || !is_home_unchanged)
            && pair.home.as_ref().is_some_and(|home| source.equals(upper, home))
        {
            self.survey.equal.insert(upper.stat.stx_ino, pair.path.clone());
        } else if is_home_unchanged || !(is_own_copy && is_pristine) {
            let change = self.change(pair, upper.file_type(), Some(source))?;
            self.survey.changes.push(change);
        }
        Ok(())
    }

    fn visit_directory(
        &mut self,
        pair: &Pair,
        upper: &Item,
        source: Source,
        is_pristine: bool,
    ) -> io::Result<()> {
        let Some(home) = pair.home.as_ref().filter(|home| home.is_directory()) else {
            let change = self.change(pair, FileType::Directory, Some(source))?;
            match is_pristine {
                true => self.vanished.push(change),
                false => self.survey.changes.push(change),
            }
            return Ok(());
        };
        let now = Snapshot::of(&home.stat);
        let then = self
            .journal
            .entry(&pair.path)
            .map(|entry| entry.original)
            .filter(Snapshot::is_directory);
        if time(upper.stat.stx_mtime) != now.mtime && then.is_none_or(|then| then.mtime == now.mtime) {
            self.survey.directory_times.push((pair.path.clone(), upper.stat));
        }
        if is_pristine {
            return Ok(());
        }
        let merged = |original, initial| Entry {
            path: pair.path.clone(),
            original,
            hidden: false,
            initial,
        };
        if source.metadata == home.metadata() {
            self.survey
                .merged
                .push(merged(now, Some(Initial::of(&upper.metadata()))));
            return Ok(());
        }
        if self.journal.is_hidden(&pair.path) {
            self.survey.merged.extend(then.map(|then| merged(then, None)));
        }
        let is_intact = self.journal.touched.contains_key(&now.id)
            || then.is_some_and(|then| then.permissions() == now.permissions());
        self.survey.changes.push(Change {
            path: pair.path.clone(),
            kind: Kind::Changed,
            file_type: FileType::Directory,
            conflict: (!is_intact).then_some(then.map_or(Conflict::Created, |_| Conflict::Changed)),
            home: Some(now),
            source: Some(source),
        });
        Ok(())
    }

    /// Detects a file that a `--scratch` job modified and then unlinked. If the original has other hard links
    /// at home, they must still get the modification, so it is added to the job's list of changes.
    fn visit_unnamed(&mut self, store: &Store, copy: &FileCopy) -> io::Result<()> {
        if copy.original.links <= self.journal.hidden_links(&copy.original.id).max(1) {
            return Ok(());
        }
        let stored = Path::new("copies").join(copy.number.to_string());
        let upper = store.layer.get(&stored)?;
        let pair = Pair {
            path: copy.path.clone(),
            upper: None,
            home: store.home.find(&copy.path)?,
            new_owner: None,
        };
        let (source, is_pristine) = self.source(&pair, &upper, stored);
        if let Some(home) = &pair.home
            && upper.stat.stx_nlink == 1
            && !is_pristine
            && copy.original.id.matches(&Snapshot::of(&home.stat).id)
            && !source.equals(&upper, home)
        {
            let change = self.change(&pair, upper.file_type(), Some(source))?;
            self.survey.changes.push(change);
        }
        Ok(())
    }

    /// Determines the metadata that `upper`, a job's version of a file, should get at home. Also returns true
    /// if `upper` is an unmodified copy of home's original, judging by its attributes.
    fn source(&self, pair: &Pair, upper: &Item, stored: PathBuf) -> (Source, bool) {
        let copy = self.journal.copy_with_inode(upper.stat.stx_ino);
        let entry = self.journal.entry(&pair.path).filter(|_| upper.is_directory());
        let origin = match copy {
            Some(copy) => Some((&copy.original, &copy.initial)),
            None => entry.and_then(|entry| Some((&entry.original, entry.initial.as_ref()?))),
        };
        let (mut metadata, now) = (upper.metadata(), Snapshot::of(&upper.stat));
        let mut is_pristine = false;
        if let Some((original, initial)) = origin {
            is_pristine = *initial == Initial::of(&metadata)
                && (upper.is_directory() || (now.size, now.mtime) == (original.size, original.mtime));
            (metadata.mode, metadata.uid, metadata.gid) = initial.translate(original, now.permissions());
        } else if let Some(owner) = pair.new_owner {
            (metadata.uid, metadata.gid) = owner;
        }
        let source = Source {
            stored,
            stat: upper.stat,
            metadata,
            copy: copy.cloned(),
        };
        (source, is_pristine)
    }

    /// Builds the description of a job's change to one path. `source` is the job's version of the file, or
    /// `None` for a removal. If the file has also changed at home, the result is marked as a conflict.
    fn change(&self, pair: &Pair, file_type: FileType, source: Option<Source>) -> io::Result<Change> {
        let then = self.journal.entry(&pair.path).map(|entry| entry.original);
        let conflict = match (&then, &pair.home) {
            (None, None) => None,
            (None, Some(_)) => Some(Conflict::Created),
            // `--keep` itself removes a file before it puts a directory there, and the reverse.
            (Some(then), None) => {
                (then.is_directory() == (file_type == FileType::Directory)).then_some(Conflict::Removed)
            }
            (Some(then), Some(home)) if then.is_directory() && home.is_directory() => {
                let is_known = |name| self.journal.is_hidden(&pair.path.join(name));
                (!home.names()?.into_iter().all(is_known)).then_some(Conflict::NewEntries)
            }
            (Some(then), Some(home)) => {
                (!self.journal.is_unchanged(then, &Snapshot::of(&home.stat))).then_some(Conflict::Changed)
            }
        };
        Ok(Change {
            path: pair.path.clone(),
            kind: match (&source, then) {
                (None, _) => Kind::Removed,
                (Some(_), None) => Kind::Added,
                (Some(_), Some(_)) => Kind::Changed,
            },
            file_type,
            conflict,
            home: pair.home.as_ref().map(|home| Snapshot::of(&home.stat)),
            source,
        })
    }

    fn finish(mut self) -> Survey {
        let changes = &mut self.survey.changes;
        self.vanished.retain(|directory| {
            changes
                .iter()
                .any(|change| change.path.starts_with(&directory.path))
        });
        changes.append(&mut self.vanished);
        changes.sort_by(|left, right| left.path.cmp(&right.path));
        self.survey
    }
}

impl Source {
    /// Returns true if the file `home` already matches the job's version, `upper`. Compares the mode, owner,
    /// extended attributes, mtime and data.
    pub fn equals(&self, upper: &Item, home: &Item) -> bool {
        time(self.stat.stx_mtime) == time(home.stat.stx_mtime)
            && self.metadata == home.metadata()
            && upper.has_same_data(home)
    }
}

/// Checks that `--scratch` jobs changed a file at or below each of `paths`. This catches paths that the user
/// has mistyped.
pub(crate) fn check_selection(changes: &[Change], paths: &[PathBuf]) -> Result<(), Error> {
    let is_unused = |path: &&PathBuf| !changes.iter().any(|change| change.path.starts_with(path));
    paths
        .iter()
        .find(is_unused)
        .map_or(Ok(()), |path| Err(Error::NoChange(path.clone())))
}

//! Finds the file changes of `--scratch` jobs by a three-way comparison: the file in the copy-on-write store,
//! home's current file, and the recorded attributes of home's original.
//!
//! A path at which home already has the jobs' version is not a change.

use std::collections::{BTreeSet, HashMap};
use std::fmt;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use afield_linux::Pid;
use rustix::fs::{FileType, Statx};
use rustix::io;

use crate::encrypted::{iv_name, sidecar};
use crate::files::{Item, Metadata};
use crate::journal::{CopyJournal, Entry, FileCopy, FileId, Initial, Snapshot, split, time};
use crate::selection::below;
use crate::store::in_tree;
use crate::{At, Error, ScratchStore};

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
    /// Holds the process, if it is visible.
    #[error("open for writing at home{}", .0.map(|pid| format!(" by process {pid}")).unwrap_or_default())]
    Open(Option<Pid>),
    /// The IV or sidecar is gone, and the store has no copy of it.
    #[error("its encrypted name or directory was removed at home")]
    Unreadable,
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
    /// True if home's directory stays, and only its attributes change.
    pub(crate) merges: bool,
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
    /// True for an unmodified copy of home's original, judging by its attributes.
    pub is_pristine: bool,
}

impl Change {
    /// Returns true if the changed file is at or below one of `paths`, or if `paths` is empty.
    pub fn is_within(&self, paths: &[PathBuf]) -> bool {
        paths.is_empty() || paths.iter().any(|path| self.path.starts_with(path))
    }

    /// Returns true if home has a directory here that is removed or replaced.
    pub(crate) fn removes_directory(&self) -> bool {
        !self.merges && self.home.is_some_and(|home| home.is_directory())
    }

    /// Returns true for an edit that only the other hard links of a removed file receive.
    pub(crate) fn is_unnamed(&self) -> bool {
        self.source
            .as_ref()
            .is_some_and(|source| source.stored.starts_with("copies"))
    }

    /// Returns true if this file began as a copy of the one that home has at the path of `other`.
    pub(crate) fn is_copy_of(&self, other: &Self) -> bool {
        let copy = self.source.as_ref().and_then(|source| source.copy.as_ref());
        copy.zip(other.home)
            .is_some_and(|(copy, home)| copy.original.id.matches(&home.id))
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
    /// True if the parent is an encrypted directory at home.
    is_encrypted: bool,
}

struct Surveyor<'a> {
    journal: &'a CopyJournal,
    /// The uid of the copy-on-write store's owner. Set only when root inspects another user's store.
    other_user: Option<u32>,
    survey: Survey,
    /// Directories and IVs that home no longer has, and of which the store has an unmodified copy. They count
    /// as changes only if a job changed something in the directory.
    vanished: Vec<Change>,
}

impl ScratchStore {
    /// Returns the files that `--scratch` jobs have added, changed or removed compared with home, sorted by
    /// path.
    pub fn changes(&self) -> Result<Vec<Change>, Error> {
        let mut changes = self.survey()?.changes;
        self.mark_open_files(&mut changes)?;
        Ok(changes)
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
            is_encrypted: false,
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
                return surveyor.finish(self);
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
        let upper = child(&parent.upper)?;
        Ok(Pair {
            path: path.to_owned(),
            is_encrypted: upper.as_ref().is_some_and(Item::is_directory)
                && iv(parent.home.as_ref())?.is_some(),
            upper,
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

        let source = self.source(pair, upper, in_tree(&pair.path))?;
        if upper.is_directory() {
            return self.visit_directory(pair, upper, source);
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
        } else if is_home_unchanged || !(is_own_copy && source.is_pristine) {
            let change = self.change(pair, upper.file_type(), Some(source))?;
            self.survey.changes.push(change);
        } else if pair.path.ends_with(iv_name())
            && !pair.home.as_ref().is_some_and(|home| upper.has_same_data(home))
        {
            let change = self.change(pair, upper.file_type(), Some(source))?;
            self.vanished.push(change);
        }
        Ok(())
    }

    fn visit_directory(&mut self, pair: &Pair, upper: &Item, source: Source) -> io::Result<()> {
        let is_pristine = source.is_pristine;
        let (own_iv, home_iv) = (iv(Some(upper))?, iv(pair.home.as_ref())?);
        let has_other_iv = own_iv
            .as_ref()
            .zip(home_iv.as_ref())
            .is_some_and(|(own, home)| !own.has_same_data(home));
        let is_replaced = self.journal.entry(&pair.path).is_some_and(|entry| {
            pair.home
                .as_ref()
                .is_none_or(|home| !entry.original.id.matches(&FileId::of(&home.stat)))
        });
        // Release 0.1 did not copy the IV.
        let has_lost_iv = is_replaced && own_iv.is_none() && (pair.is_encrypted || home_iv.is_some());

        let can_merge = |home: &&Item| home.is_directory() && !has_other_iv && !has_lost_iv;
        let Some(home) = pair.home.as_ref().filter(can_merge) else {
            let mut change = self.change(pair, FileType::Directory, Some(source))?;
            if has_lost_iv {
                change.conflict = Some(Conflict::Unreadable);
            } else if has_other_iv && is_replaced {
                change.conflict = Some(Conflict::Created);
            }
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
            moved_to: None,
            successor: None,
        };
        if source.metadata == home.metadata()? {
            self.survey
                .merged
                .push(merged(now, Some(Initial::of(&upper.metadata()?))));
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
            merges: true,
        });
        Ok(())
    }

    /// Detects a file that a `--scratch` job modified and then unlinked. If the original has other hard links
    /// at home, they must still get the modification, so it is added to the job's list of changes.
    fn visit_unnamed(&mut self, store: &ScratchStore, copy: &FileCopy) -> io::Result<()> {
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
            is_encrypted: false,
        };
        let source = self.source(&pair, &upper, stored)?;
        if let Some(home) = &pair.home
            && upper.stat.stx_nlink == 1
            && !source.is_pristine
            && copy.original.id.matches(&Snapshot::of(&home.stat).id)
            && !source.equals(&upper, home)
        {
            let change = self.change(&pair, upper.file_type(), Some(source))?;
            self.survey.changes.push(change);
        }
        Ok(())
    }

    /// Determines the metadata that `upper`, a job's version of a file, should get at home.
    fn source(&self, pair: &Pair, upper: &Item, stored: PathBuf) -> io::Result<Source> {
        let copy = self.journal.copy_with_inode(upper.stat.stx_ino);
        let entry = self.journal.entry(&pair.path).filter(|_| upper.is_directory());
        let origin = match copy {
            Some(copy) => Some((&copy.original, &copy.initial)),
            None => entry.and_then(|entry| Some((&entry.original, entry.initial.as_ref()?))),
        };
        let (mut metadata, now) = (upper.metadata()?, Snapshot::of(&upper.stat));
        let mut is_pristine = false;
        if let Some((original, initial)) = origin {
            is_pristine = *initial == Initial::of(&metadata)
                && (upper.is_directory() || (now.size, now.mtime) == (original.size, original.mtime));
            let shown = initial.translate(original, now.permissions());
            (metadata.mode, metadata.uid, metadata.gid) = (shown.mode, shown.uid, shown.gid);
        } else if let Some(owner) = pair.new_owner {
            (metadata.uid, metadata.gid) = owner;
        }

        Ok(Source {
            stored,
            stat: upper.stat,
            metadata,
            copy: copy.cloned(),
            is_pristine,
        })
    }

    /// Builds the description of a job's change to one path. `source` is the job's version of the file, or
    /// `None` for a removal. If the file has also changed at home, the result is marked as a conflict.
    fn change(&self, pair: &Pair, file_type: FileType, source: Option<Source>) -> io::Result<Change> {
        let then = self.journal.entry(&pair.path).map(|entry| entry.original);
        let conflict = match (&then, &pair.home) {
            (None, None) => None,
            (None, Some(_)) => Some(Conflict::Created),
            // The job has removed it too, to put a directory in place of a file or the reverse.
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
            merges: false,
        })
    }

    fn finish(mut self, store: &ScratchStore) -> Result<Survey, Error> {
        let changes = &mut self.survey.changes;
        changes.sort_by(|left, right| left.path.cmp(&right.path));
        self.vanished.retain(|Change { path, file_type, .. }| {
            let directory = if *file_type == FileType::Directory {
                path
            } else {
                split(path).0
            };
            !below(changes, directory).is_empty()
        });
        changes.append(&mut self.vanished);
        changes.sort_by(|left, right| left.path.cmp(&right.path));

        for index in 0..changes.len() {
            if let Some(path) = sidecar(&changes[index].path).filter(|_| changes[index].source.is_some())
                && below(changes, &path).is_empty()
                && store.home.find(&path).at(&path)?.is_none()
            {
                changes[index].conflict = Some(Conflict::Unreadable);
            }
        }
        Ok(self.survey)
    }
}

/// Returns the IV file of an encrypted directory.
fn iv(directory: Option<&Item>) -> io::Result<Option<Item>> {
    directory.map_or(Ok(None), |directory| directory.child(iv_name()))
}

impl Source {
    /// Returns true if the file `home` already matches the job's version, `upper`. Compares the mode, owner,
    /// extended attributes, mtime and data.
    pub fn equals(&self, upper: &Item, home: &Item) -> bool {
        time(self.stat.stx_mtime) == time(home.stat.stx_mtime)
            && home.metadata().is_ok_and(|metadata| metadata == self.metadata)
            && upper.has_same_data(home)
    }
}

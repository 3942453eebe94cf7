//! Applies the file changes of `--scratch` jobs from their copy-on-write store to home's real files (`afield
//! changes --keep`).
//!
//! Conflicts and permissions are checked before anything is written. Each file is normally written under a
//! temporary name and renamed into place. A file is updated in place only if its data is unchanged, or if
//! replacing it would break hard links or change its owner. The store is left intact until home's files have
//! been synced, so an interrupted command can be repeated.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;
use rustix::io::{self, Errno};

use crate::files::{self, Item, as_owner};
use crate::journal::{FileId, Record, Snapshot, split};
use crate::survey::{Source, check_selection};
use crate::{At, Change, Conflict, Error, Store, store};

/// The temporary name under which `afield changes --keep` writes a file at home before renaming it into
/// place. It is fixed, so that repeating an interrupted command removes the leftover file.
const TEMPORARY: &str = ".afield-keep";

/// Number of files above which syncing their whole file system is cheaper than syncing each.
const SYNCED_FILES_MAX: usize = 256;

/// Splits the changes of `--scratch` jobs into those selected by `paths` and the rest. A change is selected
/// if it is at or below one of `paths`. So are a selected file's other hard links and its new parent
/// directories.
fn select<'a>(changes: &'a [Change], paths: &[PathBuf]) -> (Vec<&'a Change>, Vec<&'a Change>) {
    let named = changes.iter().filter(|change| change.is_within(paths));
    let inodes: HashSet<u64> = named.filter_map(Change::inode).collect();
    let is_selected = |change: &&Change| {
        change.is_within(paths) || change.inode().is_some_and(|inode| inodes.contains(&inode))
    };
    let parents: HashSet<&Path> = changes
        .iter()
        .filter(is_selected)
        .flat_map(|change| change.path.ancestors())
        .collect();
    changes.iter().partition(|change| {
        is_selected(change) || parents.contains(&*change.path) && !change.has_directory_at_home()
    })
}

impl Change {
    fn has_directory_at_home(&self) -> bool {
        self.home.is_some_and(|home| home.is_directory())
    }
}

struct Keeper<'a> {
    store: &'a Store,
    /// The file changes of `--scratch` jobs to apply to home's real files, sorted by path.
    changes: Vec<&'a Change>,
    /// Each file's destination at home, by its inode number in the copy-on-write store. This preserves hard
    /// links: a file's other names are linked to the same destination.
    placed: HashMap<u64, (PathBuf, FileId)>,
}

impl Store {
    /// Moves the file changes of `--scratch` jobs from the copy-on-write store to home's real files. Returns
    /// the number of changes applied.
    ///
    /// Only changes at or below `paths` are applied; an empty list selects all. A conflict with a change made
    /// at home is an error, unless `force` is set.
    pub fn keep(self, paths: &[PathBuf], force: bool) -> Result<usize, Error> {
        let survey = self.survey()?;
        // A path that an interrupted run has already applied is no mistake.
        let is_stored = |path: &PathBuf| {
            self.journal().is_hidden(path) || survey.stored.iter().any(|(stored, _)| stored == path)
        };
        let unknown: Vec<PathBuf> = paths.iter().filter(|path| !is_stored(path)).cloned().collect();
        check_selection(&survey.changes, &unknown)?;
        let (changes, others) = select(&survey.changes, paths);
        let conflicts: Vec<_> = changes
            .iter()
            .filter_map(|change| Some((change.path.clone(), change.conflict?)))
            .collect();
        if !force && !conflicts.is_empty() {
            return Err(Error::Conflicts(conflicts));
        }
        let mut keeper = Keeper {
            store: &self,
            changes,
            placed: HashMap::new(),
        };
        for (inode, path) in &survey.equal {
            let id = FileId::of(&self.home.get(path).at(path)?.stat);
            keeper.placed.insert(*inode, (path.clone(), id));
        }
        keeper.apply(&others.iter().map(|change| &*change.path).collect())?;
        for (path, stat) in &survey.directory_times {
            if paths.is_empty() || paths.iter().any(|selected| path.starts_with(selected)) {
                // Only its owner may set the times of a directory such as `/tmp`.
                let _ = self
                    .home
                    .get(path)
                    .and_then(|home| files::set_times(home.fd, stat));
            }
        }
        let applied: Vec<PathBuf> = keeper.changes.iter().map(|change| change.path.clone()).collect();
        self.sync_home(applied.iter().chain(survey.equal.values()))?;
        match others.is_empty() {
            true => store::clear(&self.path)?,
            false => self.prune(&applied)?,
        }
        Ok(applied.len())
    }

    /// Makes home's files at `paths` and their directory entries durable.
    fn sync_home<'a>(&self, paths: impl Iterator<Item = &'a PathBuf>) -> Result<(), Error> {
        let paths: HashSet<&Path> = paths.flat_map(|path| path.ancestors().take(2)).collect();
        let mut devices = HashSet::new();
        for path in &paths {
            if let Some(file) = self.home.find(path).at(path)?
                && matches!(file.file_type(), FileType::RegularFile | FileType::Directory)
                && let Ok(open) = files::reader(&file.fd)
            {
                let result = match paths.len() {
                    ..=SYNCED_FILES_MAX => rustix::fs::fsync(open),
                    _ if devices.insert(FileId::of(&file.stat).device) => rustix::fs::syncfs(open),
                    _ => Ok(()),
                };
                // Some file systems cannot sync a directory.
                if result != Err(Errno::INVAL) {
                    result.at(path)?;
                }
            }
        }
        Ok(())
    }
}

impl Keeper<'_> {
    /// Applies the selected changes of `--scratch` jobs to home's files. `postponed` lists the paths of the
    /// unselected changes, which must stay as they are at home.
    fn apply(&mut self, postponed: &HashSet<&Path>) -> Result<(), Error> {
        let changes = self.changes.clone();
        let sources = || {
            changes
                .iter()
                .filter_map(|change| Some((*change, change.source.as_ref()?)))
        };
        let mut updates = Vec::new();
        for (change, source) in sources() {
            if !self.placed.contains_key(&source.stat.stx_ino)
                && let Some((path, home)) = self.reusable(change, source).at(&change.path)?
                // Other hard links must get the change, even if the old name stays for now.
                && (home.links > 1 || !postponed.contains(&*path))
            {
                self.placed.insert(source.stat.stx_ino, (path.clone(), home.id));
                updates.push((path, home, source));
            }
        }
        self.check_permissions()?;
        for (path, home, source) in updates {
            self.check_unchanged(&path, Some(home))?;
            self.update(&path, source).at(&path)?;
        }
        for (change, source) in sources() {
            if !self.is_in_place(change) {
                if change.has_directory_at_home() {
                    self.remove_below(&change.path)?;
                }
                self.check_unchanged(&change.path, change.home)?;
                self.install(change, source).at(&change.path)?;
            }
        }
        // Removals come last, so that a renamed file can be linked to its new name first.
        self.remove_below(Path::new("/"))?;
        for (change, source) in sources().filter(|(change, _)| change.file_type == FileType::Directory) {
            let directory = self.store.home.get(&change.path).at(&change.path)?;
            files::set_times(directory.fd, &source.stat).at(&change.path)?;
        }
        Ok(())
    }

    /// Finds the file at home to update in place with a `--scratch` job's change. `source` is the job's
    /// version of the file. Returns the path and attributes of home's file, or `None` if a new file must be
    /// created.
    fn reusable(&self, change: &Change, source: &Source) -> io::Result<Option<(PathBuf, Snapshot)>> {
        if change.file_type == FileType::Directory {
            return Ok(change
                .home
                .filter(Snapshot::is_directory)
                .map(|home| (change.path.clone(), home)));
        }
        let Some(copy) = &source.copy else { return Ok(None) };
        let Some(home) = self.store.home.find(&copy.path)? else {
            return Ok(None);
        };
        let now = Snapshot::of(&home.stat);
        let is_original = match copy.path == change.path {
            true => copy.original.id.matches(&now.id) && home.file_type() == change.file_type,
            false => self.store.journal().is_unchanged(&copy.original, &now),
        };
        let (parent, user) = (
            self.store.home.get(split(&copy.path).0)?,
            rustix::process::geteuid(),
        );
        let is_replaceable = now.links == 1
            && (user.is_root() || user.as_raw() == now.uid)
            && parent.stat.stx_mnt_id == home.stat.stx_mnt_id
            && parent.is_changeable();
        let is_reused =
            is_original && (!is_replaceable || self.store.layer.get(&source.stored)?.has_same_data(&home));
        Ok(is_reused.then(|| (copy.path.clone(), now)))
    }

    /// Returns true if applying `change` updates home's file in place, without replacing or removing its
    /// inode.
    fn is_in_place(&self, change: &Change) -> bool {
        let placed = change.inode().and_then(|inode| self.placed.get(&inode));
        placed
            .zip(change.home)
            .is_some_and(|((_, id), home)| *id == home.id)
    }

    fn check_permissions(&self) -> Result<(), Error> {
        let written = self.changes.iter().map(|change| match self.is_in_place(change) {
            true => (&*change.path, true),
            false => (split(&change.path).0, false),
        });
        let mut unwritable = Vec::new();
        for (path, is_in_place) in written.collect::<BTreeSet<_>>() {
            let home = self.store.home.find(path).at(path)?;
            if home.is_some_and(|home| (is_in_place || home.is_directory()) && !home.is_changeable()) {
                unwritable.push(path.to_owned());
            }
        }
        unwritable.dedup();
        match unwritable.is_empty() {
            true => Ok(()),
            false => Err(Error::Unwritable(unwritable)),
        }
    }

    /// Fails if another process has created or changed home's file at `path` since the check for conflicts.
    /// `then` holds the attributes that the check saw, or `None` if there was no file.
    fn check_unchanged(&self, path: &Path, then: Option<Snapshot>) -> Result<(), Error> {
        let Some(home) = self.store.home.find(path).at(path)? else {
            return Ok(());
        };
        let now = Snapshot::of(&home.stat);
        match then {
            Some(then) if then.is_directory() && now.is_directory() => Ok(()),
            Some(then) if self.store.journal().is_unchanged(&then, &now) => Ok(()),
            _ => Err(Error::Raced(path.to_owned())),
        }
    }

    /// Modifies home's file at `path` in place so that its data and metadata match `source`, a job's version
    /// in the copy-on-write store.
    fn update(&self, path: &Path, source: &Source) -> io::Result<()> {
        let (upper, home) = (self.store.layer.get(&source.stored)?, self.store.home.get(path)?);
        if source.equals(&upper, &home) {
            return Ok(());
        }
        let id = FileId::of(&home.stat);
        self.store.record(Record::Touch { id, rewrite: true })?;
        if !upper.has_same_data(&home) {
            as_owner(&upper.fd, || upper.copy_data(&home))?;
        }
        home.set_metadata(&source.metadata)?;
        match files::set_times(&home.fd, &source.stat) {
            // Write permission on another user's file does not allow setting its times.
            Err(Errno::PERM) => Ok(()),
            result => result,
        }
    }

    /// Installs `source`, a job's version of a file, at home. A copy or hard link is created under a
    /// temporary name and then renamed into place.
    fn install(&mut self, change: &Change, source: &Source) -> io::Result<()> {
        let (parent, name) = split(&change.path);
        let (parent, temporary) = (self.store.home.get(parent)?, OsStr::new(TEMPORARY));
        parent.remove(temporary)?;
        let replace = || {
            let id = self.prepare(source, &parent)?;
            self.before_unlink(change)?;
            if change.has_directory_at_home()
                || change.home.is_some() && change.file_type == FileType::Directory
            {
                parent.remove(name)?;
            }
            as_owner(&parent.fd, || {
                rustix::fs::renameat(&parent.fd, temporary, &parent.fd, name)
            })?;
            Ok(id)
        };
        let id = replace().inspect_err(|_: &Errno| {
            let _ = parent.remove(temporary);
        })?;
        self.placed.insert(source.stat.stx_ino, (change.path.clone(), id));
        Ok(())
    }

    /// Copies a job's file `source` into home's directory `parent`, under the name `TEMPORARY`. If home
    /// already has the file under another name, tries to make a hard link instead.
    fn prepare(&self, source: &Source, parent: &Item) -> io::Result<FileId> {
        let temporary = OsStr::new(TEMPORARY);
        if let Some(&(ref path, id)) = self.placed.get(&source.stat.stx_ino)
            && let Some(existing) = self.store.home.find(path)?
            && FileId::of(&existing.stat) == id
        {
            self.store.record(Record::Touch { id, rewrite: false })?;
            match as_owner(&parent.fd, || files::link(&existing.fd, &parent.fd, temporary)) {
                // The file system has no hard links, or the file belongs to another user.
                Err(Errno::PERM | Errno::XDEV | Errno::OPNOTSUPP) => {}
                result => return result.map(|()| id),
            }
        }
        let upper = self.store.layer.get(&source.stored)?;
        let new = upper.create_like(parent, temporary)?;
        as_owner(&upper.fd, || upper.copy_data(&new))?;
        new.set_metadata(&source.metadata)?;
        files::set_times(&new.fd, &source.stat)?;
        Ok(FileId::of(&new.stat))
    }

    /// Logs that a file at home is about to lose one of several hard links. Without this record, the file's
    /// new ctime could be mistaken for a change by another process. Call before unlinking any file at home.
    fn before_unlink(&self, change: &Change) -> io::Result<()> {
        match change.home.filter(|home| home.links > 1 && !home.is_directory()) {
            Some(Snapshot { id, .. }) => self.store.record(Record::Touch { id, rewrite: false }),
            None => Ok(()),
        }
    }

    /// Deletes from home the files at or below `directory` that `--scratch` jobs have removed, children
    /// first.
    fn remove_below(&self, directory: &Path) -> Result<(), Error> {
        let removals = self.changes.iter().rev().filter(|change| change.source.is_none());
        for change in removals.filter(|change| change.path.starts_with(directory)) {
            let (path, (parent, name)) = (&change.path, split(&change.path));
            let Some(parent) = self.store.home.find(parent).at(path)?.filter(Item::is_directory) else {
                continue;
            };
            self.check_unchanged(path, change.home)?;
            let has_new_entries = |other: &&Change| {
                other.conflict == Some(Conflict::NewEntries) && other.path.starts_with(path)
            };
            match self.before_unlink(change).and_then(|()| parent.remove(name)) {
                // Even with `--force`, files that no job has seen are not removed.
                Err(Errno::NOTEMPTY) if self.changes.iter().any(has_new_entries) => {}
                result => result.at(path)?,
            }
        }
        Ok(())
    }
}

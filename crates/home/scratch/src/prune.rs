//! Removes applied or discarded changes from the copy-on-write layer's store, so that jobs see home's files
//! at those paths again.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, OFlags};
use rustix::io;

use crate::files::{self, errno};
use crate::journal::{Entry, FileId, Record, Snapshot, split};
use crate::store::in_tree;
use crate::survey::check_selection;
use crate::{At, Change, Error, Store};

impl Store {
    /// Discards the changes that `--scratch` jobs made at or below `paths`, without applying them to home.
    /// Returns how many there were.
    pub fn discard(self, paths: &[PathBuf]) -> Result<usize, Error> {
        let changes = self.changes()?;
        check_selection(&changes, paths)?;
        let (dropped, others): (Vec<_>, Vec<_>) =
            changes.into_iter().partition(|change| change.is_within(paths));
        let removes_parent = |change: &Change| {
            (change.source.is_none() || change.file_type != FileType::Directory)
                && paths.iter().any(|path| path.starts_with(&change.path))
        };
        if let Some(change) = others.into_iter().find(removes_parent) {
            return Err(Error::RemovedParent(change.path));
        }
        let dropped: Vec<PathBuf> = dropped.into_iter().map(|change| change.path).collect();
        self.prune(&dropped)?;
        Ok(dropped.len())
    }

    /// Removes applied or discarded changes from the copy-on-write store. `finished` lists their exact paths.
    /// Also removes all files and log records that no remaining change needs. Consumes `self`, because the
    /// log file is replaced.
    pub(crate) fn prune(self, finished: &[PathBuf]) -> Result<(), Error> {
        let survey = self.survey()?;
        let finished: HashSet<&PathBuf> = finished.iter().collect();
        let remaining = || {
            survey
                .changes
                .iter()
                .filter(|change| !finished.contains(&change.path))
        };
        let inodes: HashSet<u64> = remaining().filter_map(Change::inode).collect();
        let links = survey
            .stored
            .iter()
            .filter(|(path, inode)| inodes.contains(inode) && !finished.contains(path));
        let paths = remaining()
            .map(|change| &change.path)
            .chain(links.map(|(path, _)| path));
        let needed: HashSet<&Path> = paths.flat_map(|path| path.ancestors()).collect();

        let journal = self.journal();
        let entries = journal.entries().chain(&survey.merged);
        let entries: HashMap<&Path, &Entry> = entries.map(|entry| (&*entry.path, entry)).collect();
        // A file that `--keep` has completely updated or relinked gets a new snapshot. One that it was still
        // writing keeps its `Touch` record.
        let sources = || remaining().filter_map(|change| change.source.as_ref()?.copy.as_ref());
        let unfinished: HashSet<FileId> = sources().map(|copy| copy.original.id).collect();
        let mut records = Vec::new();
        for entry in entries
            .into_values()
            .filter(|entry| needed.contains(&*entry.path))
        {
            let mut entry = entry.clone();
            if journal.touched.contains_key(&entry.original.id)
                && let Some(home) = self.home.find(&entry.path).at(&entry.path)?
                && journal.is_unchanged(&entry.original, &Snapshot::of(&home.stat))
            {
                entry.original = Snapshot::of(&home.stat);
            }
            records.push(Record::Entry(entry));
        }
        let touched = journal.touched.iter().filter(|(id, _)| unfinished.contains(id));
        records.extend(touched.map(|(&id, &rewrite)| Record::Touch { id, rewrite }));
        // Once its original is visible again, a copy is an ordinary new file.
        let copies = sources().filter(|copy| !finished.contains(&copy.path));
        let copies: HashMap<String, _> = copies.map(|copy| (copy.number.to_string(), copy)).collect();
        records.extend(copies.values().map(|&copy| Record::Copy(copy.clone())));

        // The journal goes first: a hidden path without a file in the tree would count as a removal.
        if journal.bytes > 0 || !records.is_empty() {
            self.replace_journal(&records).at(&self.path)?;
        }
        for (path, _) in survey
            .stored
            .iter()
            .rev()
            .filter(|(path, _)| !needed.contains(&**path))
        {
            let stored = in_tree(path);
            let (parent, name) = split(&stored);
            let parent = self.layer.get(parent).at(path)?;
            files::unnoticed(&parent.fd, || parent.remove(name)).at(path)?;
        }
        for name in self.copies.names().at(&self.path)? {
            if !copies.contains_key(&*name.to_string_lossy()) {
                self.copies.remove(&name).at(&self.path)?;
            }
        }
        Ok(())
    }

    /// Atomically replaces the copy-on-write store's log file with `records`. The file's owner is preserved,
    /// because root may be working on another user's store.
    fn replace_journal(&self, records: &[Record]) -> io::Result<()> {
        let old = self.layer.get("journal".as_ref())?;
        self.layer.remove("journal.new".as_ref())?;
        let new = old.create_like(&self.layer, "journal.new".as_ref())?;
        new.set_metadata(&old.metadata())?;
        let mut file = File::from(files::reopen(&new.fd, OFlags::WRONLY)?);
        let text: String = records.iter().map(Record::to_line).collect();
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_data())
            .map_err(errno)?;
        rustix::fs::renameat(&self.layer.fd, "journal.new", &self.layer.fd, "journal")
    }
}

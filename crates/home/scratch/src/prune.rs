//! Removes applied or discarded changes from the copy-on-write layer's store, so that jobs see home's files
//! at those paths again.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, OFlags};
use rustix::io;

use crate::encrypted::iv_name;
use crate::files::{self, errno};
use crate::journal::{Entry, FileId, Record, Snapshot, split};
use crate::store::in_tree;
use crate::{At, Change, Error, Kind, ScratchStore, selection};

impl ScratchStore {
    /// Drops the changes at or below `paths` and the other halves of their renames, and returns them all.
    pub fn discard(self, paths: &[PathBuf], dry_run: bool) -> Result<Vec<Change>, Error> {
        self.check_not_interrupted()?;
        let changes = self.survey()?.changes;
        let paths = selection::resolve_links(&self, &changes, paths);
        let dropped = selection::to_discard(&self, changes, &paths)?;
        if dry_run {
            return Ok(dropped);
        }

        // Without a reserve, a full store has space for a new journal only after this. The journal does not
        // mention new files, but they must outlast the removals that they may stand for.
        if dropped.iter().all(|change| change.kind == Kind::Added) {
            for change in dropped
                .iter()
                .filter(|change| change.file_type != FileType::Directory)
            {
                self.remove_stored(&change.path)?;
            }
        }

        self.prune(
            &dropped
                .iter()
                .map(|change| change.path.clone())
                .collect::<Vec<_>>(),
        )?;
        Ok(dropped)
    }

    fn remove_stored(&self, path: &Path) -> Result<(), Error> {
        let stored = in_tree(path);
        let (parent, name) = split(&stored);
        let parent = self.layer.get(parent).at(path)?;
        files::unnoticed(&parent.fd, || parent.remove(name)).at(path)
    }

    /// Removes applied or discarded changes from the copy-on-write store. `finished` lists their exact paths.
    /// Also removes all files and log records that no remaining change needs. The log file is replaced, so
    /// the store must be opened again before further use.
    pub(crate) fn prune(&self, finished: &[PathBuf]) -> Result<(), Error> {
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
        let mut needed: HashSet<&Path> = paths.flat_map(|path| path.ancestors()).collect();
        let is_needed_iv = |path: &Path| path.ends_with(iv_name()) && needed.contains(split(path).0);
        let ivs: Vec<_> = survey
            .stored
            .iter()
            .filter(|(path, _)| is_needed_iv(path))
            .collect();
        needed.extend(ivs.iter().map(|(path, _)| &**path));

        let journal = self.journal();
        let entries = journal.entries().chain(&survey.merged);
        let entries: HashMap<&Path, &Entry> = entries.map(|entry| (&*entry.path, entry)).collect();
        // A file that `--keep` has completely updated or relinked gets a new snapshot. One that it was still
        // writing keeps its `Touch` record.
        let sources = || remaining().filter_map(|change| change.source.as_ref()?.copy.as_ref());
        let unfinished: HashSet<FileId> = sources().map(|copy| copy.original.id).collect();
        let mut records = Vec::new();
        for &entry in entries.values().filter(|entry| needed.contains(&*entry.path)) {
            let mut entry = entry.clone();
            // A removed directory is visible again if one of its entries is.
            entry.hidden &= !(entry.original.is_directory() && finished.contains(&entry.path));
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
        let ivs = ivs
            .iter()
            .filter_map(|(_, inode)| journal.copy_with_inode(*inode));
        let copies = sources().chain(ivs).filter(|copy| !finished.contains(&copy.path));
        let copies: HashMap<String, _> = copies.map(|copy| (copy.number.to_string(), copy)).collect();
        records.extend(copies.values().map(|&copy| Record::Copy(copy.clone())));

        // The journal goes first: a hidden path without a file in the tree would count as a removal.
        // Directories stay in it until they are gone, because a copy without a record would count as a change.
        let unneeded = || {
            survey
                .stored
                .iter()
                .rev()
                .filter(|(path, _)| !needed.contains(&**path))
        };

        let lasting = records.len();
        let directories =
            unneeded().filter_map(|(path, _)| entries.get(&**path).filter(|entry| !entry.hidden));
        records.extend(directories.map(|&entry| Record::Entry(entry.clone())));
        if journal.bytes > 0 || !records.is_empty() {
            self.release_reserve()?;
            self.replace_journal(&records).at(&self.path)?;
        }

        unneeded().try_for_each(|(path, _)| self.remove_stored(path))?;
        if records.len() > lasting {
            self.replace_journal(&records[..lasting]).at(&self.path)?;
        }
        for name in self.copies.names().at(&self.path)? {
            if !copies.contains_key(&*name.to_string_lossy()) {
                self.copies.remove(&name).at(&self.path)?;
            }
        }
        Ok(())
    }

    /// Atomically replaces the copy-on-write store's log file with `records`. The file's owner is preserved,
    /// because root may be working on another user's store. For the same reason this works relative to the open directory, which
    /// `atomic_file` cannot: that user could make a path lead elsewhere.
    fn replace_journal(&self, records: &[Record]) -> io::Result<()> {
        let old = self.layer.get("journal".as_ref())?;
        self.layer.remove("journal.new".as_ref())?;
        let new = old.create_like(&self.layer, "journal.new".as_ref())?;
        new.set_metadata(&old.metadata()?)?;
        let mut file = File::from(files::reopen(&new.fd, OFlags::WRONLY)?);
        let text: String = records.iter().map(Record::to_line).collect();
        file.write_all(text.as_bytes())
            .and_then(|()| file.sync_data())
            .map_err(errno)?;
        rustix::fs::renameat(&self.layer.fd, "journal.new", &self.layer.fd, "journal")
    }
}

//! Follows home's files through jobs' renames, so that both halves are kept or discarded together.
//!
//! Names are followed rather than inodes, because editors replace a file. Some first rename it to a backup and
//! later remove that, so the file that takes the vacated name is followed too.

use std::collections::BTreeMap;
use std::path::Path;

use rustix::io;

use crate::ScratchStore;
use crate::journal::{Entry, FileId, Record, StoredPath};
use crate::store::in_tree;

impl ScratchStore {
    /// Records that jobs have renamed the file or tree at `old` to `new`, or have exchanged the two.
    pub fn note_rename(&self, old: &Path, new: &Path, is_exchange: bool) -> io::Result<()> {
        let mut moves = vec![(old, new)];
        moves.extend(is_exchange.then_some((new, old)));
        let renamed = |path: &Path| {
            moves.iter().find_map(|(from, to)| {
                let rest = path.strip_prefix(from).ok()?;
                Some(StoredPath(to.iter().chain(rest).collect()))
            })
        };

        let entries: BTreeMap<_, _> = moves
            .iter()
            .flat_map(|(from, _)| self.journal().followed_to(from))
            .map(|entry| (entry.path.clone(), entry))
            .collect();
        entries.into_values().try_for_each(|mut entry| {
            let successor = entry.successor.as_ref().and_then(|path| renamed(&path.0));
            entry.successor = successor.or_else(|| Some(StoredPath(entry.location().to_owned())));
            entry.moved_to = renamed(entry.location()).or(entry.moved_to);
            self.record(Record::Entry(entry))
        })
    }

    /// Records that jobs have removed or replaced the file `id` at `path`, in case it is a renamed file of home's.
    pub fn note_removal(&self, id: &FileId, path: &Path) -> io::Result<()> {
        let journal = self.journal();
        let copy = journal.copy_of(id).filter(|copy| copy.path != path);
        let origin = copy.and_then(|copy| journal.entry(&copy.path)).cloned();
        let followed = journal.followed_to(path);
        drop(journal);

        // The file was moved by `link` and `unlink`, or under release 0.1.
        if let Some(entry) = origin.filter(|entry| entry.moved_to.is_none()) {
            let moved_to = Some(StoredPath(path.to_owned()));
            self.record(Record::Entry(Entry { moved_to, ..entry }))?;
        }

        let exists = |path: &Path| self.layer.get(&in_tree(path)).is_ok();
        for mut entry in followed {
            let has_successor = entry.successor.as_ref().is_some_and(|other| exists(&other.0));
            if has_successor && entry.location() == path && !exists(path) {
                entry.moved_to = entry.successor.take();
                self.record(Record::Entry(entry))?;
            }
        }
        Ok(())
    }
}

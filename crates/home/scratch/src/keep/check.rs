//! Decides how each selected change is applied, and finds the obstacles. Writes nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::path::{Path, PathBuf};

use afield_linux::Pid;
use rustix::fs::{FileType, StatxAttributes};
use rustix::io;

use super::plan::Plan;
use super::swap::Swap;
use super::update::Update;
use crate::files::Item;
use crate::journal::{FileId, Snapshot, StoredPath, split, time};
use crate::survey::Source;
use crate::{At, Change, Conflict, Error, ScratchStore};

/// A file to create in a work directory.
pub(super) struct NewFile<'a> {
    pub path: &'a Path,
    pub staged: PathBuf,
    pub source: &'a Source,
}

/// A plan that has passed the checks, and what is needed to prepare it.
#[derive(Default)]
pub(super) struct Checked<'a> {
    pub plan: Plan,
    /// Parents first.
    pub new_files: Vec<NewFile<'a>>,
    /// Maps an inode number in the store to the file at home to which its further names are linked.
    pub placed: HashMap<u64, PathBuf>,
    /// Home's files whose ctime the plan changes.
    pub originals: HashSet<FileId>,
}

impl ScratchStore {
    pub(super) fn check_conflicts(
        &self,
        changes: &mut [Change],
        paths: &[PathBuf],
        force: bool,
    ) -> Result<(), Error> {
        if !(force && paths.is_empty()) {
            self.mark_open_files(changes)?;
        }

        // `--force` does not overwrite a file that the user has not named, such as the source of a rename.
        let is_forced = |change: &Change| {
            force
                && change.conflict != Some(Conflict::Unreadable)
                && (change.is_within(paths) || change.home.is_none())
        };
        let conflicts = changes.iter().filter(|change| !is_forced(change));
        let conflicts: Vec<_> = conflicts
            .filter_map(|change| Some((change.path.clone(), change.conflict?)))
            .collect();
        match conflicts.is_empty() {
            true => Ok(()),
            false => Err(Error::Conflicts(conflicts)),
        }
    }
}

impl<'a> Checked<'a> {
    /// Plans `changes`, which are sorted by path. `equal` has the files that home already has.
    pub fn new(
        store: &ScratchStore,
        changes: &'a [Change],
        equal: &HashMap<u64, PathBuf>,
    ) -> Result<Self, Error> {
        let mut checked = Self {
            placed: equal.clone(),
            ..Self::default()
        };
        checked.plan.token = RandomState::new().hash_one(Pid::current());

        let names = changes
            .iter()
            .filter_map(|change| Some((change.home?.id, &*change.path)));
        let names: HashMap<FileId, &Path> = names.collect();
        for change in changes {
            checked.plan_update(store, change, &names).at(&change.path)?;
        }
        checked.plan_swaps(store, changes)?;

        checked.check_permissions(store, changes)?;
        Ok(checked)
    }

    /// Decides whether home's inode is reused for a change. `names` has a path of each affected inode.
    fn plan_update(
        &mut self,
        store: &ScratchStore,
        change: &Change,
        names: &HashMap<FileId, &Path>,
    ) -> io::Result<()> {
        let is_new = |source: &&Source| !self.placed.contains_key(&source.stat.stx_ino);
        let Some(source) = change.source.as_ref().filter(is_new) else {
            return Ok(());
        };

        let (path, id) = match (&source.copy, change.home) {
            (_, Some(home)) if change.merges => (&*change.path, home.id),
            (Some(copy), _) => (
                *names.get(&copy.original.id).unwrap_or(&&*copy.path),
                copy.original.id,
            ),
            _ => return Ok(()),
        };
        let is_original =
            |home: &Item| id.matches(&FileId::of(&home.stat)) && home.file_type() == change.file_type;
        let Some(home) = store.home.find(path)?.filter(is_original) else {
            return Ok(());
        };

        let (upper, now) = (store.layer.get(&source.stored)?, Snapshot::of(&home.stat));
        let is_unchanged = source
            .copy
            .as_ref()
            .is_none_or(|copy| store.journal().is_unchanged(&copy.original, &now));
        // A file that jobs have only renamed or linked keeps what was written to it at home.
        if source.is_pristine && !is_unchanged || !change.merges && source.equals(&upper, &home) {
            self.placed.insert(source.stat.stx_ino, path.to_owned());
            return Ok(());
        }

        let parent = store.home.get(split(path).0)?;
        let is_replaceable = now.links == 1 && home.is_owned() && may_remove(&parent, &home);
        let has_new_data = !change.merges && !upper.has_same_data(&home);
        let checked = change.home.filter(|home| home.id == now.id);
        if has_new_data && is_replaceable || !is_unchanged && checked.is_none() {
            return Ok(());
        }

        self.placed.insert(source.stat.stx_ino, path.to_owned());
        self.originals.extend((!change.merges).then_some(now.id));
        self.plan.updates.push(Update {
            number: self.plan.updates.len(),
            original: path.to_owned(),
            path: path.to_owned(),
            old: checked.unwrap_or(now),
            old_metadata: home.metadata()?,
            metadata: source.metadata.clone(),
            atime: time(source.stat.stx_atime),
            mtime: time(source.stat.stx_mtime),
            data: has_new_data.then(|| StoredPath(Path::new("/").join(&source.stored))),
        });
        Ok(())
    }

    fn plan_swaps(&mut self, store: &ScratchStore, changes: &'a [Change]) -> Result<(), Error> {
        let occupied = occupied(store, changes)?;
        let mut slots = HashMap::new();
        // The outermost swapped path that is at or above the current change.
        let mut top: Option<&Path> = None;
        for change in changes {
            let path = &*change.path;
            top = top.filter(|top| path.starts_with(top));
            let reused = change.inode().and_then(|inode| self.placed.get(&inode));
            let reused = reused
                .map(|reused| store.home.get(reused).at(reused))
                .transpose()?;
            let reused = reused.map(|file| FileId::of(&file.stat));
            let stays = top.is_none() && change.home.is_some_and(|home| Some(home.id) == reused);
            if stays || change.merges || change.is_unnamed() || occupied.contains(path) {
                continue;
            }

            let top = *top.get_or_insert(path);
            if top == path || change.home.is_some() {
                let swap = Swap {
                    number: self.plan.swaps.len(),
                    path: path.to_owned(),
                    anchor: split(top).0.to_owned(),
                    old: change.home,
                };
                slots.insert(path, swap.slot(&self.plan));
                self.plan.swaps.push(swap);
            }

            if let Some(source) = &change.source {
                let mut staged = slots[top].clone();
                staged.extend(path.components().skip(top.components().count()));
                self.new_files.push(NewFile { path, staged, source });
            }

            let displaced = change
                .home
                .filter(|home| !home.is_directory())
                .map(|home| home.id);
            self.originals.extend(displaced.into_iter().chain(reused));
            self.plan.linked.extend(reused.map(|id| id.inode));
        }

        // Entries go before their directory, and a renamed file gets its new name before it loses the old one.
        self.plan.swaps.reverse();
        self.plan.swaps.sort_by_key(|swap| swap.old.is_some());
        for update in &mut self.plan.updates {
            if let Some(slot) = slots.get(&*update.original) {
                update.path.clone_from(slot);
            }
        }
        Ok(())
    }

    /// Checks that the plan is permitted, and records the modes of the read-only directories that it changes.
    fn check_permissions(&mut self, store: &ScratchStore, changes: &[Change]) -> Result<(), Error> {
        let (mut unwritable, mut modes) = (BTreeSet::new(), BTreeMap::new());
        for Swap { path, old, .. } in &self.plan.swaps {
            let (above, name) = split(path);
            let parent = store.home.get(above).at(above)?;
            if !parent.is_changeable() || is_protected(&parent) {
                unwritable.insert(above);
            } else if parent
                .child(name)
                .at(path)?
                .is_some_and(|file| !may_remove(&parent, &file))
            {
                unwritable.insert(path);
            }
            modes.insert(above, parent.stat.stx_mode);
            modes.extend(old.filter(Snapshot::is_directory).map(|old| (&**path, old.mode)));
        }

        for update in &self.plan.updates {
            let file = store.home.get(&update.original).at(&update.original)?;
            let needs_owner = update.metadata.mode != update.old.mode;
            if !file.is_changeable() || is_protected(&file) || needs_owner && !file.is_owned() {
                unwritable.insert(&update.original);
            }
        }

        if !unwritable.is_empty() {
            return Err(Error::Unwritable(
                unwritable.into_iter().map(Path::to_owned).collect(),
            ));
        }

        let read_only = |modes: &BTreeMap<&Path, u16>| {
            let modes = modes.iter().filter(|(_, mode)| **mode & 0o700 != 0o700);
            modes
                .map(|(&path, &mode)| (StoredPath(path.to_owned()), mode))
                .collect()
        };
        self.plan.modes_before = read_only(&modes);

        let directories = changes
            .iter()
            .filter(|change| change.file_type == FileType::Directory);
        modes.extend(
            directories.filter_map(|change| Some((&*change.path, change.source.as_ref()?.metadata.mode))),
        );
        self.plan.modes_after = read_only(&modes);
        Ok(())
    }
}

/// Returns the removed directories that stay because they hold files that no job has seen, which even
/// `--force` does not remove. Fails if such a directory cannot stay.
fn occupied<'a>(store: &ScratchStore, changes: &'a [Change]) -> Result<HashSet<&'a Path>, Error> {
    let (mut gone, mut occupied) = (HashSet::<&Path>::new(), HashSet::new());
    for change in changes.iter().rev().filter(|change| !change.merges) {
        let path = &*change.path;
        let names = match change.removes_directory() {
            true => store.home.get(path).and_then(|home| home.names()).at(path)?,
            false => Vec::new(),
        };

        if names.iter().all(|name| gone.contains(&*path.join(name))) {
            gone.insert(path);
        } else if change.source.is_none() && !names.iter().any(|name| name == crate::encrypted::iv_name()) {
            occupied.insert(path);
        } else {
            return Err(Error::Occupied(path.to_owned()));
        }
    }
    Ok(occupied)
}

fn is_protected(file: &Item) -> bool {
    file.stat
        .stx_attributes
        .intersects(StatxAttributes::IMMUTABLE | StatxAttributes::APPEND)
}

fn may_remove(parent: &Item, file: &Item) -> bool {
    let is_sticky = parent.stat.stx_mode & 0o1000 != 0;
    parent.is_changeable()
        && parent.stat.stx_mnt_id == file.stat.stx_mnt_id
        && !is_protected(parent)
        && !is_protected(file)
        && (!is_sticky || parent.is_owned() || file.is_owned())
}

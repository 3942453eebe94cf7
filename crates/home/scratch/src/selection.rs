//! Extends the changes that the user has named by those from which they cannot be separated, such as the other
//! half of a rename.
//!
//! `--discard` never drops a job's data that the user has not named. It leaves a renamed and edited file as a
//! new one, or refuses and lists the missing paths.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::path::{Path, PathBuf};

use rustix::fs::FileType;

use crate::encrypted::{iv_name, sidecar};
use crate::journal::{FileId, split, time};
use crate::{At, Change, Error, Kind, ScratchStore};

/// The relations of a change to other changes, by index.
#[derive(Default, Clone)]
struct Ties {
    /// The paths from which jobs moved the file here.
    sources: Vec<usize>,
    /// The removed files with the same data and mtime, as after `mv` between file systems.
    likely_sources: Vec<usize>,
    /// The inverse of `sources` and `likely_sources`.
    targets: Vec<usize>,
    /// The sidecar of a long encrypted name, or the reverse.
    companions: Vec<usize>,
}

struct Selection<'a> {
    /// Sorted by path, so that a tree is a range.
    changes: &'a [Change],
    ties: Vec<Ties>,
    /// The names of each inode in the store.
    links: HashMap<u64, Vec<usize>>,
    selected: Vec<bool>,
}

/// Replaces each of `paths` that is only another hard link of a changed file with the path of that change. A node opens files
/// by their inodes, so the layer may have any of their names.
pub(crate) fn resolve_links(store: &ScratchStore, changes: &[Change], paths: &[PathBuf]) -> Vec<PathBuf> {
    let resolve = |path: &PathBuf| {
        if !below(changes, path).is_empty() {
            return path.clone();
        }

        // A path that cannot be followed is reported as having no change.
        let id = store
            .home
            .find(path)
            .ok()
            .flatten()
            .map(|file| FileId::of(&file.stat));
        let is_edit = |change: &&Change| change.is_copy_of(change) && change.home.map(|home| home.id) == id;
        changes
            .iter()
            .find(is_edit)
            .map_or(path, |change| &change.path)
            .clone()
    };
    paths.iter().map(resolve).collect()
}

/// Checks that there is a change at or below each of `paths`, which catches typing mistakes.
pub(crate) fn check_selection(changes: &[Change], paths: &[PathBuf]) -> Result<(), Error> {
    let unused = paths.iter().find(|path| below(changes, path).is_empty());
    unused.map_or(Ok(()), |path| Err(Error::NoChange(path.clone())))
}

/// Returns the indexes of the changes at or below `path`.
pub(crate) fn below(changes: &[Change], path: &Path) -> Range<usize> {
    let start = changes.partition_point(|change| *change.path < *path);
    start..start + changes[start..].partition_point(|change| change.path.starts_with(path))
}

/// Returns the changes that `--keep PATHS` applies.
pub(crate) fn to_keep(
    store: &ScratchStore,
    changes: Vec<Change>,
    paths: &[PathBuf],
) -> Result<Vec<Change>, Error> {
    if paths.is_empty() {
        return Ok(changes);
    }
    let selected = Selection::new(store, &changes, paths)?.extend(Selection::kept_with);
    Ok(retain(changes, selected))
}

/// Returns the changes that `--discard PATHS` drops. Fails rather than drop data that is not below `paths`.
pub(crate) fn to_discard(
    store: &ScratchStore,
    changes: Vec<Change>,
    paths: &[PathBuf],
) -> Result<Vec<Change>, Error> {
    check_selection(&changes, paths)?;

    let mut required = BTreeSet::new();
    let selected = Selection::new(store, &changes, paths)?
        .extend(|selection, index| selection.discarded_with(index, &mut required));
    required.retain(|&index| !selected[index]);
    match required.is_empty() {
        true => Ok(retain(changes, selected)),
        false => Err(Error::Inseparable(
            required
                .iter()
                .map(|&index| changes[index].path.clone())
                .collect(),
        )),
    }
}

fn retain(changes: Vec<Change>, selected: Vec<bool>) -> Vec<Change> {
    let pairs = changes.into_iter().zip(selected);
    pairs
        .filter_map(|(change, is_selected)| is_selected.then_some(change))
        .collect()
}

impl<'a> Selection<'a> {
    fn new(store: &ScratchStore, changes: &'a [Change], paths: &[PathBuf]) -> Result<Self, Error> {
        let mut this = Self {
            changes,
            ties: vec![Ties::default(); changes.len()],
            links: HashMap::new(),
            selected: changes.iter().map(|change| change.is_within(paths)).collect(),
        };

        let (mut originals, mut removed) = (HashMap::<_, Vec<_>>::new(), HashMap::<_, Vec<_>>::new());
        for (index, change) in changes.iter().enumerate() {
            match (change.inode(), change.home) {
                (Some(inode), _) => this.links.entry(inode).or_default().push(index),
                (None, Some(home)) if home.size > 0 && !home.is_directory() => {
                    removed.entry((home.size, home.mtime)).or_default().push(index);
                }
                _ => {}
            }
            if let Some(entry) = store.journal().entry(&change.path) {
                originals.entry(entry.original.id).or_default().push(index);
                let targets = this
                    .at(entry.location())
                    .filter(|_| entry.location() != change.path);
                for target in targets.filter(|&target| changes[target].source.is_some()) {
                    this.tie(index, target);
                }
            }
            for other in sidecar(&change.path).map_or(0..0, |path| this.at(&path)) {
                this.ties[index].companions.push(other);
                this.ties[other].companions.push(index);
            }
        }

        for (index, change) in changes.iter().enumerate() {
            let Some(source) = &change.source else { continue };
            if let Some(copy) = &source.copy {
                let names = originals.get(&copy.original.id).map_or(&[][..], Vec::as_slice);
                // Editing one hard link and removing another is no rename.
                let is_moved = !names.contains(&index);
                for &name in names
                    .iter()
                    .filter(|&&name| changes[name].inode() != change.inode())
                {
                    if is_moved || changes[name].path == copy.path {
                        this.tie(name, index);
                    }
                }
                continue;
            }

            for &other in removed
                .get(&(source.stat.stx_size, time(source.stat.stx_mtime)))
                .into_iter()
                .flatten()
            {
                let home = store.home.get(&changes[other].path).at(&changes[other].path)?;
                if store
                    .layer
                    .get(&source.stored)
                    .at(&change.path)?
                    .has_same_data(&home)
                {
                    this.ties[index].likely_sources.push(other);
                    this.ties[other].targets.push(index);
                }
            }
        }
        Ok(this)
    }

    fn tie(&mut self, source: usize, target: usize) {
        self.ties[target].sources.push(source);
        self.ties[source].targets.push(target);
    }

    fn at(&self, path: &Path) -> Range<usize> {
        let start = self.changes.partition_point(|change| *change.path < *path);
        start..self.changes.partition_point(|change| *change.path <= *path)
    }

    fn above(&self, index: usize) -> impl Iterator<Item = usize> {
        self.changes[index]
            .path
            .ancestors()
            .skip(1)
            .flat_map(|path| self.at(path))
    }

    fn links(&self, index: usize) -> impl Iterator<Item = usize> {
        let names = self.changes[index]
            .inode()
            .and_then(|inode| self.links.get(&inode));
        names.into_iter().flatten().copied()
    }

    /// Selects what `related` returns for each selected change, until nothing is added.
    fn extend(mut self, mut related: impl FnMut(&Self, usize) -> Vec<usize>) -> Vec<bool> {
        let mut pending: Vec<usize> = (0..self.changes.len())
            .filter(|&index| self.selected[index])
            .collect();
        let mut directories = BTreeSet::new();
        loop {
            let more = match pending.pop() {
                Some(index) => related(&self, index),
                None => match directories.pop_last() {
                    Some(directory) => self.renamed_tree(directory),
                    None => return self.selected,
                },
            };

            for index in more {
                if !std::mem::replace(&mut self.selected[index], true) {
                    pending.push(index);
                    if !self.ties[index].sources.is_empty() || !self.ties[index].targets.is_empty() {
                        directories.extend(self.above(index));
                    }
                }
            }
        }
    }

    /// Returns an added or removed tree if all its files are selected. Directories thus follow renamed files.
    fn renamed_tree(&self, directory: usize) -> Vec<usize> {
        let tree = below(self.changes, &self.changes[directory].path);
        let follows = |index: usize| {
            let change = &self.changes[index];
            self.selected[index] || change.file_type == FileType::Directory && change.kind != Kind::Changed
        };
        match tree.clone().all(follows) {
            true => tree.collect(),
            false => Vec::new(),
        }
    }

    fn kept_with(&self, index: usize) -> Vec<usize> {
        let (change, ties) = (&self.changes[index], &self.ties[index]);
        let mut related = [&ties.sources[..], &ties.targets, &ties.companions].concat();
        related.extend(self.links(index).chain(self.at(&change.path)));

        if change.source.is_some() {
            related.extend(self.above(index).filter(|&above| !self.changes[above].merges));
            related.extend(
                change
                    .path
                    .ancestors()
                    .flat_map(|path| self.at(&path.join(iv_name()))),
            );
        }

        if change.removes_directory() {
            related.extend(below(self.changes, &change.path));
        }
        if change.path.ends_with(iv_name()) {
            related.extend(below(self.changes, split(&change.path).0));
        }
        related
    }

    /// Returns the related changes that can be dropped without loss, and adds the others to `required`.
    fn discarded_with(&self, index: usize, required: &mut BTreeSet<usize>) -> Vec<usize> {
        let (change, ties) = (&self.changes[index], &self.ties[index]);
        let mut needed: Vec<usize> = self
            .at(&change.path)
            .chain(ties.companions.iter().copied())
            .collect();
        if self.links(index).all(|name| self.selected[name]) {
            needed.extend(ties.sources.iter().chain(&ties.likely_sources));
        }

        if change.home.is_some() {
            needed.extend(
                self.above(index)
                    .filter(|&above| self.changes[above].removes_directory()),
            );
            needed.extend(self.at(&change.path.join(iv_name())));
        }

        if change.source.is_some() && change.path.ends_with(iv_name()) {
            needed.extend(below(self.changes, split(&change.path).0));
        }

        let own_sidecar = sidecar(&change.path);
        let (mut related, with_data): (Vec<_>, Vec<_>) = needed.into_iter().partition(|&other| {
            self.changes[other].source.is_none() || Some(&self.changes[other].path) == own_sidecar.as_ref()
        });
        required.extend(with_data);

        // Home's names of one file cannot have different contents.
        if change.is_copy_of(change) {
            related.extend(
                self.links(index)
                    .filter(|&name| change.is_copy_of(&self.changes[name])),
            );
        }

        // A renamed file that jobs have also edited stays, as a new file.
        related.extend(ties.targets.iter().filter(|&&target| {
            let target = &self.changes[target];
            let is_pristine = target.source.as_ref().is_some_and(|source| source.is_pristine);
            is_pristine && target.kind == Kind::Added && target.is_copy_of(change)
        }));
        related
    }
}

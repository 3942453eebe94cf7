//! The user's approvals of `afield.toml` files.
//!
//! An approval is for certain options at a path, as long as that path has the same [`owner`]. It also covers the same options at the
//! same place in the other [checkouts](Checkout) of a repository. The [list](entry) is beside the configuration, where no
//! confined job can write. A worktree counts only if the user owns it and the repository lists it, so a copied one does not, and a
//! moved one needs `git worktree repair`.
//!
//! The list has the options themselves, which stay [in force](in_force) when the file changes or disappears.

mod entry;
mod in_force;
mod owner;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};
use afield_linux::xdg::Base;

use super::{Checkout, ProjectFile};
use crate::config::{Settings, spelling};
use entry::Entry;
pub use in_force::{Approved, FileState};
use owner::{Owner, Owners};

const APPROVALS: &str = "approved_projects";

/// The contents of the list.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Approvals {
    entries: Vec<Entry>,
    /// The approved files without their comments, by their hashes. Releases up to 0.7.0 have recorded none.
    options: BTreeMap<String, String>,
    /// The other lines, which may be a later release's.
    unknown: Vec<String>,
}

impl Approvals {
    pub fn read(settings: &Settings) -> Result<Self, FileError> {
        Self::read_from(&settings.folder.join(APPROVALS))
    }

    /// Like [`read`](Self::read), for a command within a job, which may be unable to read the settings.
    pub fn read_without_settings(environment: &dyn Fn(&str) -> Option<OsString>) -> Result<Self, FileError> {
        Self::read_from(&Base::Config.own_directory(environment).join(APPROVALS))
    }

    /// Changes the stored list under its lock.
    pub fn change(
        settings: &Settings,
        change: impl FnOnce(&mut Self) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        Self::change_in(&settings.folder.join(APPROVALS), change)
    }

    fn read_from(list: &Path) -> Result<Self, FileError> {
        let unnamed = owner::unnamed(list)?;
        match files::read(list, OthersAccess::Read) {
            Err(error) if error.is_missing() => Ok(Self::default()),
            text => Ok(Self::parse(&text?, unnamed)),
        }
    }

    fn change_in(
        list: &Path,
        change: impl FnOnce(&mut Self) -> Result<(), FileError>,
    ) -> Result<(), FileError> {
        files::change(list, |text| {
            let mut new = Self::parse(text, owner::unnamed(list)?);
            change(&mut new)?;
            new.options
                .retain(|hash, _| new.entries.iter().any(|entry| entry.hash == *hash));
            Ok((new.to_string(), ()))
        })
    }

    /// Returns whether the user has approved the options that `file` has.
    pub fn cover(&self, file: &ProjectFile) -> bool {
        self.entries_for(&file.root, &Owners::of(&file.root))
            .any(|entry| entry.hash == file.hash() || self.has_options(entry, file))
    }

    /// Approves `file`. Each other checkout whose file is covered gets its own entry, so that a worktree on an older commit keeps its
    /// options when the approval that it has shared is replaced.
    pub fn approve(&mut self, file: &ProjectFile) -> Result<(), FileError> {
        let (roots, owners) = (Vec::from_iter(roots(&file.root)), Owners::of(&file.root));
        let owner = owners.preferred().map_err(|source| FileError::Io {
            path: file.root.clone(),
            source,
        })?;

        let old = self.clone();
        self.entries.retain(|entry| !roots.contains(&entry.root));
        for root in roots {
            let is_covered = |other: &ProjectFile| other.bytes == file.bytes || old.cover(other);
            let hash = if root == file.root {
                self.record_options(file)
            } else if let Some(other) = ProjectFile::read(&root).ok().filter(is_covered) {
                self.record_options(&other)
            } else if let Some(entry) = old.entry_at(&root, &owners) {
                // A file that is changed, missing or unreadable for now keeps the approval that it has.
                entry.hash.clone()
            } else {
                continue;
            };
            self.entries.push(Entry { hash, owner, root });
        }
        Ok(())
    }

    /// Withdraws the approvals of all present and former checkouts of the project of `file`, whatever their files contain.
    pub fn revoke(&mut self, file: &ProjectFile) {
        let (roots, owners) = (Vec::from_iter(roots(&file.root)), Owners::of(&file.root));
        let (own, others): (Vec<_>, Vec<_>) = self.entries.drain(..).partition(|it| roots.contains(&it.root));

        // An entry for another path would apply again if one of the project's checkouts were put there.
        let may_return = |entry: &Entry| match entry.owner {
            // Only the contents can show that a vacated path was this project's.
            Owner::BornBy(_) => {
                let is_revoked = entry.hash == file.hash() || own.iter().any(|it| it.hash == entry.hash);
                is_revoked && entry.root.try_exists().is_ok_and(|exists| !exists)
            }
            owner => roots.iter().any(|root| owners.include(owner, &entry.root, root)),
        };
        self.entries
            .extend(others.into_iter().filter(|it| !may_return(it)));
    }

    /// Returns the hash of `file`.
    fn record_options(&mut self, file: &ProjectFile) -> String {
        // Only valid files are approved, unless an earlier release has read them differently.
        let text = file.text();
        if let Ok(table) =
            spelling::table(&text).and_then(|mut it| spelling::deserialize::<toml::Table>(&mut it))
        {
            self.options.insert(file.hash(), table.to_string());
        }
        file.hash()
    }

    /// Returns the entries for the project in `root`: that of its own checkout, that of the main one, and then the others.
    fn entries_for(&self, root: &Path, owners: &Owners) -> impl Iterator<Item = &Entry> {
        roots(root).filter_map(|root| self.entry_at(&root, owners))
    }

    /// `root` is the project's directory in one of its checkouts.
    fn entry_at(&self, root: &Path, owners: &Owners) -> Option<&Entry> {
        let applies = |entry: &&Entry| entry.root == root && owners.include(entry.owner, root, root);
        self.entries.iter().find(applies)
    }

    /// Returns the options of `entry`, as a file in `root`.
    fn options_of(&self, entry: &Entry, root: &Path) -> Option<ProjectFile> {
        self.options.get(&entry.hash).map(|text| ProjectFile {
            root: root.into(),
            bytes: text.as_bytes().into(),
        })
    }

    /// Returns whether the options of `entry` are recorded, and are those of `file`.
    fn has_options(&self, entry: &Entry, file: &ProjectFile) -> bool {
        self.options_of(entry, &file.root).is_some_and(|approved| {
            entry.hash == file.hash()
                || matches!((approved.parse(), file.parse()), (Ok(one), Ok(other)) if one.is_equivalent(&other))
        })
    }
}

/// Returns a project's directory in each checkout, `root` first. The others are examined only if they are asked for.
pub fn roots(root: &Path) -> impl Iterator<Item = PathBuf> {
    let own = std::iter::once(root).filter_map(Checkout::containing);
    let others = own.flat_map(move |own| {
        let others = own.others().into_iter();
        others.filter_map(move |other| own.translate(root, &other))
    });
    std::iter::once(root.to_owned()).chain(others)
}

impl ProjectFile {
    fn hash(&self) -> String {
        blake3::hash(&self.bytes).to_string()
    }
}

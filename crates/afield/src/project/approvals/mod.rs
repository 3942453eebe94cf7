//! The user's approvals of `afield.toml` files.
//!
//! An approval is for certain bytes at a path, as long as that path has the same [`owner`]. It also covers the same bytes at the
//! same place in the other [checkouts](Checkout) of a repository. The [entries](entry) are beside the configuration, where no
//! confined job can write. A worktree counts only if the user owns it and the repository lists it, so a copied one does not, and a
//! moved one needs `git worktree repair`.

mod entry;
mod owner;
#[cfg(test)]
mod tests;

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};
use afield_linux::xdg::Base;

use super::Checkout;
use super::{Approval, ProjectFile};
use crate::config::Settings;
use entry::Entry;
use owner::{Owner, Owners};

const APPROVALS: &str = "approved_projects";

impl ProjectFile {
    pub fn approval(&self, settings: &Settings) -> Result<Approval, FileError> {
        self.approval_in(&settings.folder.join(APPROVALS))
    }

    /// Like [`approval`](Self::approval), for a command within a job, which may be unable to read the settings.
    pub fn approval_without_settings(
        &self,
        environment: &dyn Fn(&str) -> Option<OsString>,
    ) -> Result<Approval, FileError> {
        let folder = Base::Config.own_directory(environment);
        self.approval_in(&folder.join(APPROVALS))
    }

    /// For a `directory` that has no file, returns an empty one in the nearest place that has an approval. A checkout of an older
    /// commit removes the file, and jobs would then silently see home's build instead of the volume.
    pub fn removed(directory: &Path, settings: &Settings) -> Result<Option<Self>, FileError> {
        let entries = read(&settings.folder.join(APPROVALS))?;
        let mut listed = directory
            .ancestors()
            .filter(|root| entries.iter().any(|entry| entry.root == *root));
        let root = listed.find(|root| hash_of(root, &Owners::of(root), &entries).is_some());
        Ok(root.map(|root| Self {
            root: root.into(),
            bytes: Vec::new(),
        }))
    }

    /// Gives the approval, or withdraws those of all present and former checkouts, whatever their files contain.
    pub fn set_approved(&self, is_approved: bool, settings: &Settings) -> Result<(), FileError> {
        self.set_approved_in(is_approved, &settings.folder.join(APPROVALS))
    }

    fn approval_in(&self, list: &Path) -> Result<Approval, FileError> {
        let (entries, owners, hash) = (read(list)?, Owners::of(&self.root), self.hash());
        if hash_of(&self.root, &owners, &entries) == Some(&*hash) {
            return Ok(Approval::Valid);
        }

        let roots = self.roots();
        let approved = Vec::from_iter(roots.iter().filter_map(|root| hash_of(root, &owners, &entries)));
        Ok(match &approved[..] {
            [] => Approval::Missing,
            all if all.contains(&&*hash) => Approval::Valid,
            _ => Approval::Outdated,
        })
    }

    fn set_approved_in(&self, is_approved: bool, list: &Path) -> Result<(), FileError> {
        let (roots, owners) = (self.roots(), Owners::of(&self.root));
        files::change(list, |text| {
            let (old, unknown) = entry::parse(text, owner::unnamed(list)?);
            let mut new = old.clone();
            new.retain(|entry| !roots.contains(&entry.root));

            if is_approved {
                let owner = owners.preferred().map_err(|source| FileError::Io {
                    path: self.root.clone(),
                    source,
                })?;
                new.extend(
                    self.approved_hashes(&roots, &owners, &old)
                        .map(|(root, hash)| Entry {
                            hash,
                            owner,
                            root: root.clone(),
                        }),
                );
            } else {
                new.retain(|entry| !self.may_return_through(entry, &roots, &owners, &old));
            }

            let lines = new.iter().map(Entry::to_string).chain(unknown);
            Ok((lines.map(|line| line + "\n").collect(), ()))
        })
    }

    /// Returns what `roots` may contain once this file is approved. Each checkout whose file is covered gets its own entry, so that a
    /// worktree on an older commit keeps its options when the approval that it has shared is replaced.
    fn approved_hashes<'a>(
        &'a self,
        roots: &'a [PathBuf],
        owners: &'a Owners,
        old: &'a [Entry],
    ) -> impl Iterator<Item = (&'a PathBuf, String)> {
        let former = |root: &PathBuf| hash_of(root, owners, old);
        let is_covered =
            move |hash: &String| *hash == self.hash() || roots.iter().any(|root| former(root) == Some(hash));

        roots.iter().filter_map(move |root| {
            let hash = match *root == self.root {
                true => self.hash(),
                // A file that is missing or unreadable for now keeps the approval that it has.
                false => (Self::read(root).ok().map(|file| file.hash()))
                    .filter(is_covered)
                    .or_else(|| former(root).map(str::to_owned))?,
            };
            Some((root, hash))
        })
    }

    /// Returns whether an `entry` for another path would apply again if one of the project's checkouts were put there.
    fn may_return_through(&self, entry: &Entry, roots: &[PathBuf], owners: &Owners, old: &[Entry]) -> bool {
        match entry.owner {
            // Only the contents can show that a vacated path was this project's.
            Owner::BornBy(_) => {
                let is_same = |other: &Entry| other.hash == entry.hash && roots.contains(&other.root);
                let is_revoked = entry.hash == self.hash() || old.iter().any(is_same);
                is_revoked && entry.root.try_exists().is_ok_and(|exists| !exists)
            }
            owner => roots.iter().any(|root| owners.include(owner, &entry.root, root)),
        }
    }

    /// Returns the project's directory in each checkout, this one first.
    pub fn roots(&self) -> Vec<PathBuf> {
        let mut roots = vec![self.root.clone()];
        if let Some(own) = Checkout::containing(&self.root) {
            roots.extend(
                own.others()
                    .iter()
                    .filter_map(|other| own.translate(&self.root, other)),
            );
        }
        roots
    }

    fn hash(&self) -> String {
        blake3::hash(&self.bytes).to_string()
    }
}

fn read(list: &Path) -> Result<Vec<Entry>, FileError> {
    let unnamed = owner::unnamed(list)?;
    match files::read(list, OthersAccess::Read) {
        Err(error) if error.is_missing() => Ok(Vec::new()),
        text => Ok(entry::parse(&text?, unnamed).0),
    }
}

/// Returns the hash that is approved for the file in `root`, which is the project's directory in one of its checkouts.
fn hash_of<'a>(root: &Path, owners: &Owners, entries: &'a [Entry]) -> Option<&'a str> {
    let applies = |entry: &&Entry| entry.root == root && owners.include(entry.owner, root, root);
    entries.iter().find(applies).map(|entry| &*entry.hash)
}

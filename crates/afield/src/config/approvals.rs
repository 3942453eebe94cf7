//! The user's approvals of `afield.toml` files, as lines `HASH PATH`.
//!
//! An approval also covers the same bytes at the same place in the other [checkouts](super::worktree) of a repository. The lines
//! are beside the configuration, where no confined job can write.

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};

use super::Settings;
use super::project::{Approval, NAME, ProjectFile};
use super::worktree::Checkout;

const APPROVALS: &str = "approved_projects";

impl ProjectFile {
    pub fn approval(&self, settings: &Settings) -> Result<Approval, FileError> {
        let text = read(settings)?;
        let hash = self.hash();
        if hash_of(&self.root, &text) == Some(&*hash) {
            return Ok(Approval::Valid);
        }

        let roots = self.roots();
        let approved: Vec<_> = roots.iter().filter_map(|root| hash_of(root, &text)).collect();
        Ok(match &approved[..] {
            [] => Approval::Missing,
            all if all.contains(&&*hash) => Approval::Valid,
            _ => Approval::Outdated,
        })
    }

    /// For a `directory` that has no file, returns an empty one in the nearest place that has an approval. A checkout of an older
    /// commit removes the file, and jobs would then silently see home's build instead of the volume.
    pub fn removed(directory: &Path, settings: &Settings) -> Result<Option<Self>, FileError> {
        let text = read(settings)?;
        let root = directory.ancestors().find(|root| hash_of(root, &text).is_some());
        Ok(root.map(|root| Self {
            root: root.into(),
            bytes: Vec::new(),
        }))
    }

    /// Gives the approval, or withdraws those of all checkouts, whatever their files contain.
    pub fn set_approved(&self, is_approved: bool, settings: &Settings) -> Result<(), FileError> {
        let roots = self.roots();
        files::change(&settings.folder.join(APPROVALS), |text| {
            let paths: Vec<_> = roots.iter().map(|root| escaped_path(root)).collect();
            let is_foreign = |line: &&str| {
                line.split_once(' ')
                    .is_none_or(|(_, path)| !paths.iter().any(|own| own == path))
            };

            let mut lines: Vec<_> = text.lines().filter(is_foreign).map(str::to_owned).collect();
            if is_approved {
                lines.extend(self.approving_lines(&roots, text));
            }
            Ok((lines.into_iter().map(|line| line + "\n").collect(), ()))
        })
    }

    /// Returns the lines for all `roots` once this file is approved. Each checkout whose file is covered gets its own, so that a
    /// worktree on an older commit keeps its options when the approval that it has shared is replaced.
    fn approving_lines(&self, roots: &[PathBuf], old: &str) -> Vec<String> {
        let own = self.hash();
        let is_covered = |hash: &String| {
            *hash == own || roots.iter().any(|root| hash_of(root, old) == Some(hash.as_str()))
        };

        let line = |root: &PathBuf| {
            let hash = match *root == self.root {
                true => own.clone(),
                // A file that is missing or unreadable for now keeps the approval that it has.
                false => (Self::read(root).ok().map(|file| file.hash()))
                    .filter(is_covered)
                    .or_else(|| hash_of(root, old).map(str::to_owned))?,
            };
            Some(format!("{hash} {}", escaped_path(root)))
        };
        roots.iter().filter_map(line).collect()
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

fn read(settings: &Settings) -> Result<String, FileError> {
    match files::read(&settings.folder.join(APPROVALS), OthersAccess::Read) {
        Err(error) if error.is_missing() => Ok(String::new()),
        text => text,
    }
}

fn escaped_path(root: &Path) -> String {
    root.join(NAME).as_os_str().as_bytes().escape_ascii().to_string()
}

/// Returns the hash that `approvals` have for the file in `root`.
fn hash_of<'a>(root: &Path, approvals: &'a str) -> Option<&'a str> {
    let wanted = escaped_path(root);
    let mut entries = approvals.lines().filter_map(|line| line.split_once(' '));
    entries.find(|(_, path)| *path == wanted).map(|(hash, _)| hash)
}

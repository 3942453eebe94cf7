//! Finds the approved options that apply in a directory.
//!
//! A job without the project's volumes would see home's old build. So the last approved options apply until others are approved or
//! revoked, whatever has become of the file. A changed file can only take something away: its ports, and its entries of `own` and `download`.

use std::collections::BTreeSet;
use std::fmt;
use std::path::{Path, PathBuf};

use afield_link::secure::files::FileError;

use super::Approvals;
use super::owner::Owners;
use crate::config::{ConfigError, Settings};
use crate::failure::Failure;
use crate::project::file::{directories_above, has_file};
use crate::project::{Checkout, Project, ProjectFile};

/// A project that has an approval.
pub struct Approved {
    /// Has the approved options. It is empty if those are unknown.
    pub file: ProjectFile,
    pub are_options_known: bool,
    pub state: FileState,
}

/// How a project's file relates to its approval.
pub enum FileState {
    /// It has the approved options.
    Current,
    Changed(Box<Project>),
    /// It is invalid or unreadable, so the user may have deleted any entry.
    Invalid(ConfigError),
    Missing,
}

impl fmt::Display for FileState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Current => f.write_str("is approved"),
            Self::Changed(_) => f.write_str("has changed"),
            Self::Invalid(error) => write!(f, "is invalid ({error})"),
            Self::Missing => f.write_str("is missing"),
        }
    }
}

impl Approved {
    /// Returns the options for a job, and the [grants](Project::grants) that are approved but have ended.
    pub fn options(&self) -> Result<(Project, BTreeSet<String>), Failure> {
        if !self.are_options_known {
            bail!(
                "{} {}, and an earlier release has approved it without recording its options, so a job could see home's \
                 directories instead of the volumes: run `afield init` to approve it again, or `afield init --revoke`",
                self.file.name(),
                self.state
            );
        }

        let mut project = self.file.parse()?;
        let approved = project.grants();
        match &self.state {
            FileState::Current | FileState::Missing => {}
            FileState::Changed(present) => project.retain_grants_of(present),
            FileState::Invalid(_) => project.retain_grants_of(&Project::default()),
        }
        let ended = &approved - &project.grants();
        Ok((project, ended))
    }
}

impl Approvals {
    /// Returns the nearest project in or above `directory` that has an approval.
    pub fn find(&self, directory: &Path) -> Option<Approved> {
        // This spares other repositories the search of their worktrees. Only at the top do a project's checkouts differ in name.
        let may_be_listed = |root: &&Path| {
            let tops = Vec::from_iter(Checkout::at(root).iter().flat_map(Checkout::named_roots));
            let is_alike = |other: &PathBuf| other.file_name() == root.file_name() || tops.contains(other);
            self.entries.iter().any(|entry| is_alike(&entry.root))
        };
        directories_above(directory)
            .filter(may_be_listed)
            .find_map(|root| self.at(root))
    }

    fn at(&self, root: &Path) -> Option<Approved> {
        let owners = Owners::of(root);
        let last = self.entries_for(root, &owners).next()?;
        let state = match has_file(root).then(|| ProjectFile::read(root)) {
            Some(Ok(file)) if self.cover(&file) => {
                return Some(Approved {
                    file,
                    are_options_known: true,
                    state: FileState::Current,
                });
            }
            Some(file) => file
                .and_then(|file| file.parse())
                .map_or_else(FileState::Invalid, |present| FileState::Changed(present.into())),
            None => FileState::Missing,
        };

        let file = self.options_of(last, root);
        Some(Approved {
            are_options_known: file.is_some(),
            file: file.unwrap_or_else(|| ProjectFile {
                root: root.into(),
                bytes: Vec::new(),
            }),
            state,
        })
    }

    /// Makes sure that the options of a covered `file` are those that apply once it has changed or gone. They may be another
    /// checkout's or not recorded yet, and an approval from before `git init` does not outlast a new file.
    pub fn remember(&self, file: &ProjectFile, settings: &Settings) -> Result<(), FileError> {
        match self.remembers(file) {
            true => Ok(()),
            false => Self::change(settings, |list| list.renew(file)),
        }
    }

    pub(super) fn remembers(&self, file: &ProjectFile) -> bool {
        let owners = Owners::of(&file.root);
        let last = self.entries_for(&file.root, &owners).next();
        last.is_some_and(|last| {
            self.has_options(last, file) && owners.preferred().is_ok_and(|it| it == last.owner)
        })
    }

    /// The user may have revoked the approval since the list was read.
    pub(super) fn renew(&mut self, file: &ProjectFile) -> Result<(), FileError> {
        match self.cover(file) {
            true => self.approve(file),
            false => Ok(()),
        }
    }

    /// Returns the nearest project in or above `directory` that has a file or an approval.
    pub fn nearest(&self, directory: &Path) -> Result<Option<ProjectFile>, ConfigError> {
        let approved = self.find(directory).map(|it| it.file);
        Ok(ProjectFile::find_below(directory, approved.as_ref().map(|file| &*file.root))?.or(approved))
    }
}

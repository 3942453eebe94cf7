//! The inputs of a job's plan other than its arguments and the settings.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use afield_proto::print_notice;

use super::fallback;
use crate::cli::Run;
use crate::config::{ConfigError, Settings};
use crate::failure::Failure;
use crate::project::{self, Approval, ProjectFile};

/// Exists only in a sandbox, whose job already has its options.
const SANDBOX_MARK: &str = "/.afield/proc";

pub struct Facts {
    /// The working directory, or the root if that has been removed.
    pub directory: PathBuf,
    /// The variable `PATH`.
    pub search_path: Option<OsString>,
    /// The variable `TMPDIR`.
    pub temporary: Option<OsString>,
    /// Whether an `afield.toml` has been looked for.
    pub seeks_project: bool,
    pub project: Option<Found>,
    /// For a job that may fall back, the notice that says why no node takes it.
    pub absence: Option<String>,
}

/// The `afield.toml` that the user may expect to apply.
pub struct Found {
    pub file: ProjectFile,
    pub whereabouts: Whereabouts,
}

pub enum Whereabouts {
    /// With its approval, or the reason why that is unknown.
    InProject(Result<Approval, String>),
    /// In the main checkout, or above the job's linked worktree.
    OutsideWorktree,
    /// Only its approval is left.
    Removed,
}

impl Facts {
    pub fn gather(arguments: &Run, settings: &Settings) -> Result<Self, Failure> {
        let directory = std::env::current_dir().ok();
        let seeks_project =
            !arguments.no_project && !project::is_ignored()? && !Path::new(SANDBOX_MARK).exists();
        let project = match &directory {
            Some(directory) if seeks_project => {
                // Another user's file in `/tmp` must stop no job.
                let ignore = |error: &_| print_notice(format!("ignoring {error}"));
                locate(directory, settings).inspect_err(ignore).unwrap_or(None)
            }
            _ => None,
        };

        Ok(Self {
            directory: directory.unwrap_or_else(|| "/".into()),
            search_path: std::env::var_os("PATH"),
            temporary: std::env::var_os("TMPDIR"),
            seeks_project,
            project,
            absence: fallback::absence(arguments, settings)?,
        })
    }
}

fn locate(directory: &Path, settings: &Settings) -> Result<Option<Found>, ConfigError> {
    let (file, whereabouts) = if let Some(file) = ProjectFile::find(directory)? {
        let approval = file.approval(settings).map_err(|error| error.to_string());
        (file, Whereabouts::InProject(approval))
    } else if let Some(file) = ProjectFile::outside_worktree(directory)? {
        (file, Whereabouts::OutsideWorktree)
    } else if let Some(file) = ProjectFile::removed(directory, settings)? {
        (file, Whereabouts::Removed)
    } else {
        return Ok(None);
    };
    Ok(Some(Found { file, whereabouts }))
}

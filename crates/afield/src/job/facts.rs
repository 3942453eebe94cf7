//! The inputs of a job's plan other than its arguments and the settings.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};

use afield_deputy::run::program;
use afield_link::devices::CUDA_VARIABLE;
use afield_link::secure::files::FileError;
use afield_proto::print_notice;

use super::fallback;
use crate::cli::Run;
use crate::config::{ConfigError, PathBase, Settings};
use crate::failure::Failure;
use crate::project::git::GitVariables;
use crate::project::{self, Approvals, Approved, FileState, ProjectFile};

/// Exists only in a sandbox, whose job already has its options.
const SANDBOX_MARK: &str = "/.afield/proc";

pub struct Facts {
    pub base: PathBase,
    pub git: GitVariables,
    /// For a job in a project, the absolute path at which home has its program.
    pub program: Option<PathBuf>,
    /// For a job that encrypts, the regular files that it inherits for writing.
    pub outputs: Vec<PathBuf>,
    /// The variable `TMPDIR`.
    pub temporary: Option<OsString>,
    /// The variable `CUDA_VISIBLE_DEVICES`.
    pub gpu_selection: Option<String>,
    /// Whether an `afield.toml` has been looked for.
    pub seeks_project: bool,
    pub project: Option<Approved>,
    pub ignored: Option<Ignored>,
    /// For a job that may fall back, the notice that says why no node takes it.
    pub absence: Option<String>,
}

/// An `afield.toml` that the user may expect to apply, and that does not.
pub enum Ignored {
    Unapproved(ProjectFile),
    /// It is in the main checkout, or above the job's linked worktree.
    OutsideWorktree(ProjectFile),
    /// The approvals cannot be read.
    Undecided(FileError),
}

impl Facts {
    pub fn gather(arguments: &Run, settings: &Settings) -> Result<Self, Failure> {
        let base = PathBase::of_process();
        let seeks_project =
            !arguments.no_project && !project::is_ignored()? && !Path::new(SANDBOX_MARK).exists();
        let (project, ignored) = match &base.working {
            Some(directory) if seeks_project => locate(directory, settings),
            _ => (None, None),
        };

        let program = project
            .as_ref()
            .and_then(|_| find_program(arguments.command.first()?));
        let encrypts = !arguments.view.storage.encrypt.is_empty() || !settings.layers.encrypt.is_empty();
        Ok(Self {
            git: GitVariables::of_process(),
            program: program.map(|path| base.absolute(&path)),
            outputs: match encrypts {
                true => inherited_outputs().map_err(Failure::internal)?,
                false => Vec::new(),
            },
            temporary: std::env::var_os("TMPDIR"),
            gpu_selection: std::env::var_os(CUDA_VARIABLE).map(|list| list.to_string_lossy().into_owned()),
            seeks_project,
            project,
            ignored,
            absence: fallback::absence(arguments, settings, &base)?,
            base,
        })
    }
}

fn find_program(name: &OsStr) -> Option<PathBuf> {
    let search = std::env::var_os("PATH");
    let path = program::find(name.as_bytes(), search.as_deref().map(OsStrExt::as_bytes)).ok()?;
    Some(OsString::from_vec(path).into())
}

fn inherited_outputs() -> io::Result<Vec<PathBuf>> {
    let links = std::fs::read_dir("/proc/self/fd")?.collect::<io::Result<Vec<_>>>()?;
    // The mode of such a link shows how the descriptor was opened.
    Ok(links
        .into_iter()
        .filter(|link| link.metadata().is_ok_and(|link| !link.permissions().readonly()))
        .flat_map(|link| link.path().read_link())
        .filter(|path| path.is_file())
        .collect())
}

fn locate(directory: &Path, settings: &Settings) -> (Option<Approved>, Option<Ignored>) {
    let approvals = match Approvals::read(settings) {
        Ok(approvals) => approvals,
        Err(error) if matches!(ProjectFile::find(directory), Ok(Some(_))) => {
            return (None, Some(Ignored::Undecided(error)));
        }
        Err(error) => {
            print_notice(format!("ignoring {error}"));
            Approvals::default()
        }
    };

    let project = approvals.find(directory);
    if let Some(current) = project
        .as_ref()
        .filter(|it| matches!(it.state, FileState::Current))
        && let Err(error) = approvals.remember(&current.file, settings)
    {
        // The configuration may be read-only, and this job has its options anyway.
        tracing::debug!("cannot record the options of {}: {error}", current.file.name());
    }

    // Another user's file in `/tmp` must stop no job.
    let ignore = |error: &_| print_notice(format!("ignoring {error}"));
    let ignored = find_ignored(directory, project.as_ref()).inspect_err(ignore);
    (project, ignored.unwrap_or(None))
}

fn find_ignored(directory: &Path, project: Option<&Approved>) -> Result<Option<Ignored>, ConfigError> {
    Ok(
        match ProjectFile::find_below(directory, project.map(|it| &*it.file.root))? {
            Some(file) => Some(Ignored::Unapproved(file)),
            None if project.is_some() => None,
            None => ProjectFile::outside_worktree(directory)?.map(Ignored::OutsideWorktree),
        },
    )
}

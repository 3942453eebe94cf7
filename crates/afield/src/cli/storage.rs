//! The options for the scratch and encryption layers, and those of `afield changes`.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Default, Clone, PartialEq, Args)]
#[command(next_help_heading = "Layers")]
pub struct StorageOptions {
    /// Hold back the job's changes to files, or to those below PATH, until you apply them with `afield changes`
    #[arg(long, value_name = "PATH", hide_short_help = true)]
    #[arg(num_args = 0..=1, require_equals = true, default_missing_value = "/")]
    pub scratch: Vec<PathBuf>,
    /// Store the held-back changes in DIR; implies --scratch
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub scratch_dir: Option<PathBuf>,
    /// Allow held-back changes to other users' files in DIR; implies --scratch
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub scratch_writable: Vec<PathBuf>,
    /// Store the files below DIR encrypted, in gocryptfs's format
    #[arg(long, value_name = "DIR", hide_short_help = true)]
    pub encrypt: Vec<PathBuf>,
    /// Read the password for --encrypt from the first line of FILE
    #[arg(long, value_name = "FILE", hide_short_help = true, alias = "passfile")]
    pub password_file: Option<PathBuf>,
    /// Read the password for --encrypt from a shell command's output
    #[arg(
        long,
        value_name = "CMD",
        hide_short_help = true,
        conflicts_with = "password_file"
    )]
    pub password_command: Option<OsString>,
}

#[derive(Debug, Args)]
#[command(
    after_help = "The changes of all `afield run --scratch` jobs accumulate until they are kept or discarded.\n\
                  Exit status: 1 if --keep finds conflicts or lacks permissions, and so applies nothing; 125 for\n\
                  other errors, such as a --keep that fails and is rolled back.",
    group(clap::ArgGroup::new("modification").args(["keep", "discard"]))
)]
pub struct Changes {
    /// Only the changes at or below these paths
    #[arg(value_name = "PATH")]
    pub paths: Vec<PathBuf>,
    /// Those of this detached job, or of all that match a pattern
    #[arg(long, value_name = "JOB", conflicts_with_all = ["diff", "dry_run", "scratch_dir"])]
    pub job: Option<String>,
    /// Show the changes as a unified diff
    #[arg(long, group = "action")]
    pub diff: bool,
    /// Apply the changes, unless the same files have changed at home
    #[arg(long, group = "action")]
    pub keep: bool,
    /// Drop the changes
    #[arg(long, group = "action")]
    pub discard: bool,
    /// Print a JSON array
    #[arg(long, group = "action")]
    pub json: bool,
    /// Overwrite what has changed at home, or forget a job whose node is gone
    #[arg(long, requires = "modification")]
    pub force: bool,
    /// With --keep or --discard, check and list the changes, but change nothing
    #[arg(long, requires = "modification")]
    pub dry_run: bool,
    /// The directory that stores the changes, as given to `afield run`
    #[arg(long, value_name = "DIR")]
    pub scratch_dir: Option<PathBuf>,
}

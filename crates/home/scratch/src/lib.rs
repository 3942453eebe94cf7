//! The on-disk store behind `afield run --scratch` and `afield changes`.
//!
//! A [`ScratchStore`] holds a tree of ordinary files that is laid over home's root directory, and a [`journal`] of
//! the files at home that jobs have replaced or removed. `docs/internals/formats.md` specifies the layout.
//!
//! | module | purpose |
//! |---|---|
//! | `store` | directory layout, version and locking; copying files in |
//! | [`journal`] | the state of home's files when a job first changed them |
//! | `survey` | compares the store with home, and detects conflicts |
//! | `diff` | formats a change as a unified diff |
//! | `writers` | finds files that are open for writing at home |
//! | `selection` | the changes that must be kept or discarded together |
//! | `encrypted` | the files on which encrypted names depend |
//! | `keep` | applies changes to home, all or none |
//! | `prune` | drops what was applied, discarded or never modified |
//! | [`files`] | file operations on `O_PATH` descriptors |
//!
//! A job controls the names and symbolic links in the tree, so no path is resolved through a symbolic link,
//! either in the store or at home.

// Each test needs its own process. A child of another test would hold its files open until `execve`.
#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

mod diff;
mod encrypted;
pub mod files;
pub mod journal;
mod keep;
mod prune;
mod renames;
mod selection;
mod store;
mod survey;
#[cfg(test)]
mod tests;
mod writers;

use std::io;
use std::path::{Path, PathBuf};

pub use diff::printable;
pub use keep::{FormerVersion, KeepOptions, Kept, Recovery};
pub use store::ScratchStore;
pub use survey::{Change, Conflict, Kind};
pub use writers::Writers;

/// An error from the copy-on-write store that holds the file changes of `--scratch` jobs.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("{}: {}", printable(.0), .1)]
    Io(PathBuf, io::Error),
    #[error("{0} is neither empty nor a scratch layer; choose another directory with --scratch-dir")]
    NotAStore(PathBuf),
    #[error("the scratch layer in {0} has format {1}, which this release cannot read; upgrade afield")]
    Version(PathBuf, String),
    #[error(
        "line {1} of {0} is damaged; copy what you need from the directory `tree` next to it, then run \
         `afield changes --discard`"
    )]
    Damaged(PathBuf, usize),
    #[error(
        "the scratch layer in {0} is in use; wait for its jobs to end (see `afield ps`), or choose another \
         layer with --scratch-dir"
    )]
    Busy(PathBuf),
    #[error("the scratch layer has no change at or below {}; `afield changes` lists them", printable(.0))]
    NoChange(PathBuf),
    #[error("other changes depend on these")]
    Inseparable(Vec<PathBuf>),
    #[error("the directory {} has files that no job has seen", printable(.0))]
    Occupied(PathBuf),
    #[error("`afield changes --keep` has not finished with the scratch layer in {0}; run it again")]
    Interrupted(PathBuf),
    #[error("an `afield changes --keep` of user {0} has not finished; run it again as that user")]
    OtherUser(u32),
    #[error("nothing was applied: {0}")]
    Undone(Box<Error>, Vec<FormerVersion>),
    #[error(
        "{0}; nothing is lost, but `afield changes --keep` has not finished: remove the cause and run it again"
    )]
    Unfinished(Box<Error>),
    #[error("{} changed at home while the changes were being applied", printable(.0))]
    Raced(PathBuf),
    #[error("{path} must be rewritten in place, and other processes cannot be kept from using it meanwhile, because {why}; if none will, use `--keep --force {path}`", path = printable(.0), why = .1)]
    Unguarded(PathBuf, &'static str),
    #[error("another process has opened {} while it was being rewritten, and may have lost a write; check that file", printable(.0))]
    Overtaken(PathBuf),
    #[error("some files have also changed at home")]
    Conflicts(Vec<(PathBuf, Conflict)>),
    #[error("some files cannot be written")]
    Unwritable(Vec<PathBuf>),
}

/// Attaches the path of the affected file to an I/O error.
trait At<T> {
    fn at(self, path: &Path) -> Result<T, Error>;
}

impl<T, E: Into<io::Error>> At<T> for Result<T, E> {
    fn at(self, path: &Path) -> Result<T, Error> {
        self.map_err(|error| Error::Io(path.to_owned(), error.into()))
    }
}

//! The facts about git and Jujutsu that `afield run` and `afield init` need, so that a volume does not mislead them.
//!
//! git itself is never run. It may be missing, or refuse a repository of another owner, as in many containers. Even `git ls-files` runs
//! `core.fsmonitor`, and in a partial clone can start a fetch, and the options that prevent this differ between versions. A child
//! would also cost each job milliseconds, and leave it a `SIGCHLD`. A library such as gix-index would add dozens of crates and load
//! every entry, whereas `index` only scans the names.

mod discovery;
mod index;
mod jujutsu;
mod repository;
mod tracked;

use std::io;
use std::path::{Path, PathBuf};

pub use discovery::cross_mount_points;
pub use tracked::{Tracked, tracked_in};

use crate::failure::error_text;

/// A file of a repository cannot be read, or is malformed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", path.display(), error_text(source))]
pub struct GitError {
    /// The name of the program that the file belongs to.
    pub tool: &'static str,
    path: PathBuf,
    source: io::Error,
}

fn at(path: &Path) -> impl Fn(io::Error) -> GitError {
    move |source| GitError {
        tool: "git",
        path: path.to_owned(),
        source,
    }
}

fn malformed(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

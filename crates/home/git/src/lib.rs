//! Reads a git repository's files: which paths it or Jujutsu tracks, and which worktrees it has. This crate never writes.
//!
//! git itself is never run. It may be missing, or refuse a repository of another owner, as in many containers. Even `git ls-files` runs
//! `core.fsmonitor`, and in a partial clone can start a fetch, and the options that prevent this differ between versions. A child
//! would also cost each job milliseconds, and leave it a `SIGCHLD`. A library such as gix-index would add dozens of crates and load
//! every entry, whereas `index` only scans the names.

pub mod index;
mod jujutsu;
pub mod repository;
pub mod tracked;
mod worktree;

use std::io;
use std::path::{Path, PathBuf};

use afield_text::error_text;
pub use worktree::Checkout;

/// A file of a repository cannot be read, or is malformed.
#[derive(Debug, thiserror::Error)]
#[error("{}: {}", path.display(), error_text(source))]
pub struct GitError {
    /// The name of the program that the file belongs to.
    pub tool: &'static str,
    pub path: PathBuf,
    pub source: io::Error,
}

/// Returns a function that attributes an error to git's file `path`.
pub fn at(path: &Path) -> impl Fn(io::Error) -> GitError {
    move |source| GitError {
        tool: "git",
        path: path.to_owned(),
        source,
    }
}

pub fn malformed(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why)
}

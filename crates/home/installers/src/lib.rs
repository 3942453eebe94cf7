//! Finds the public archive from which a file was installed, by reading its installer's records.
//!
//! The records are hostile text, and one that cannot be read counts as absent. An answer is only a hint: a node uses downloaded data only
//! if its hash is the one that home names. This crate never uses the network and never writes. It does not check hosts either, which
//! is the job of [`afield_archives::Hosts`].

mod conda;
mod hugging_face;
pub mod python;
mod records;
mod rustup;
#[cfg(test)]
mod testing;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_archives::{Format, Source};

/// A download from which files were installed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Archive {
    /// A printable name for users, such as `torch 2.9.0`.
    pub name: String,
    pub source: Source,
    pub format: Format,
    /// The size of the download, as recorded or estimated.
    pub bytes: u64,
    /// The installed files, in the order of their bytes. Each is absolute, below the installation's root, and has no `..`.
    /// That is a check of the record's text: a file may be missing, changed, or behind a symbolic link.
    pub files: Vec<PathBuf>,
}

impl Archive {
    fn contains(&self, path: &Path) -> bool {
        let found = self
            .files
            .binary_search_by(|file| file.as_os_str().cmp(path.as_os_str()));
        found.is_ok()
    }
}

/// Finds archives, and caches the records that it has read until they change.
#[derive(Debug, Default)]
pub struct Installers {
    conda: conda::Environments,
    hugging_face: hugging_face::Repositories,
    rustup: rustup::Toolchains,
    wheels: python::Wheels,
}

impl Installers {
    /// Returns the archive from which a regular file was installed. `path` is its absolute real path.
    ///
    /// `listed` has the normalized names of the Python distributions that may be looked up in an index. For a file outside any
    /// installation, this costs one `stat` for each of its ancestors.
    pub fn archive_of(&mut self, path: &Path, listed: &BTreeSet<String>) -> Option<Arc<Archive>> {
        // conda's Python packages have a `RECORD` too, but they are other builds than the wheels.
        if let Some(package) = self.conda.package_of(path) {
            return package.is_downloadable.then_some(package.archive);
        }

        self.wheels
            .archive_of(path, listed)
            .or_else(|| self.rustup.archive_of(path))
            .or_else(|| self.hugging_face.archive_of(path))
    }
}

/// Estimates the size of a compressed archive. Wheels and toolchains shrink to between a quarter and a half.
fn compressed(installed_bytes: u64) -> u64 {
    installed_bytes / 3
}

/// Returns the files below `root` with these relative paths, as [`Archive::files`] requires.
fn files_below<'a>(root: &Path, relative: impl IntoIterator<Item = &'a str>) -> Vec<PathBuf> {
    let plain = relative.into_iter().filter(|path| records::is_plain(path));
    let mut files: Vec<PathBuf> = plain
        .take(records::FILES_MAX)
        .map(|path| root.join(path))
        .collect();
    files.sort_unstable_by(|one, other| one.as_os_str().cmp(other.as_os_str()));
    files.dedup();
    files
}

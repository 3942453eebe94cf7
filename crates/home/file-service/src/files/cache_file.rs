//! Reads and replaces the files in which an agent leaves its caches for the next one.

use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;

use afield_linux::atomic_file::{self, Options};

/// Returns `None` if there is no such file.
pub(super) fn read(path: &Path, bytes_max: u64) -> io::Result<Option<Vec<u8>>> {
    match std::fs::metadata(path) {
        Ok(found) if found.len() > bytes_max => Err(io::ErrorKind::FileTooLarge.into()),
        Ok(_) => std::fs::read(path).map(Some),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Replaces the file atomically.
pub(super) fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)?;
    }

    atomic_file::replace(path, bytes, Options::PRIVATE)
}

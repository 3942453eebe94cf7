//! Access to key and trust files. They must be writable only by their owner and, if secret, readable only by
//! their owner.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_linux::atomic_file::{self, Options};
use thiserror::Error;

/// Error from accessing a file that holds a private key or a list of trusted peers.
#[derive(Debug, Error)]
pub enum FileError {
    /// The file cannot be read or written.
    #[error("{}: {source}", path.display())]
    Io {
        /// The path of the file.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The file's type, owner or permissions are unsafe.
    #[error("{}: {why}: {remedy}", path.display())]
    Unsafe {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        why: String,
        /// How the user can fix the problem.
        remedy: String,
    },
    /// The file's contents are invalid.
    #[error("{}: {why}", path.display())]
    Content {
        /// The path of the file.
        path: PathBuf,
        /// A description of the problem.
        why: String,
    },
    /// A line of the file is invalid.
    #[error("{}:{line}: {}", path.display(), afield_text::printable(why))]
    Line {
        /// The path of the file.
        path: PathBuf,
        /// The line number, starting at 1.
        line: usize,
        /// A description of the problem.
        why: String,
    },
}

impl FileError {
    /// Returns true if the file does not exist.
    pub fn is_missing(&self) -> bool {
        matches!(self, Self::Io { source, .. }
            if matches!(source.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory))
    }
}

/// The access that users other than the owner may have to a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OthersAccess {
    /// Users other than the owner may neither read nor write the file.
    Nothing,
    /// Users other than the owner may read the file, but not write it.
    Read,
    /// The file's owner and permissions are not checked.
    Anything,
}

fn failed(path: &Path) -> impl FnOnce(io::Error) -> FileError + '_ {
    move |source| FileError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Rejects a file whose type, owner or permissions are unsafe.
fn check(path: &Path, file: &File, others: OthersAccess) -> Result<(), FileError> {
    let found = file.metadata().map_err(failed(path))?;
    let uid = rustix::process::geteuid().as_raw();
    let shown = path.display();
    let (why, remedy) = if !found.is_file() {
        ("not a regular file".to_owned(), "replace it with one".to_owned())
    } else if others == OthersAccess::Anything {
        return Ok(());
    } else if found.uid() != uid && (others == OthersAccess::Nothing || found.uid() != 0) {
        (
            format!("belongs to user {}, not to you ({uid})", found.uid()),
            format!("chown {uid} {shown}"),
        )
    } else if others == OthersAccess::Nothing && found.mode() & 0o077 != 0 {
        (
            format!("accessible to other users (mode {:04o})", found.mode() & 0o7777),
            format!("chmod 600 {shown}, and if another user may have read it, remove it and make a new key"),
        )
    } else if found.mode() & 0o022 != 0 {
        (
            format!("others may write to it (mode {:04o})", found.mode() & 0o7777),
            format!("chmod go-w {shown}"),
        )
    } else {
        return Ok(());
    };
    Err(FileError::Unsafe {
        path: path.to_owned(),
        why,
        remedy,
    })
}

/// Reads a file after checking its owner and permissions.
pub fn read(path: &Path, others: OthersAccess) -> Result<String, FileError> {
    Ok(afield_text::file::decode(&read_bytes(path, others)?))
}

fn read_bytes(path: &Path, others: OthersAccess) -> Result<Vec<u8>, FileError> {
    let mut options = OpenOptions::new();
    // Do not block if the path is a FIFO.
    options.read(true).custom_flags(libc::O_NONBLOCK);
    let file = options.open(path).map_err(failed(path))?;
    check(path, &file, others)?;
    afield_text::file::read(file).map_err(failed(path))
}

/// Creates any missing parent directories of `path`, with mode 0700.
fn make_folder(path: &Path) -> Result<(), FileError> {
    let Some(folder) = path.parent() else {
        return Ok(());
    };
    fs::DirBuilder::new()
        .mode(0o700)
        .recursive(true)
        .create(folder)
        .map_err(failed(folder))
}

/// Atomically creates a file with mode 0600, unless it exists. Returns true if this call created it.
pub fn create(path: &Path, text: &str) -> Result<bool, FileError> {
    make_folder(path)?;
    atomic_file::create(path, text.as_bytes(), Options::PRIVATE.synced()).map_err(failed(path))
}

/// Atomically replaces a file's contents, preserving its owner, its mode and symbolic links to it.
pub fn replace(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let path = &fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
    let write = |file: &mut File| {
        file.write_all(bytes)?;
        if let Ok(old) = fs::metadata(path) {
            // On failure, the file remains private to this user.
            let _ = std::os::unix::fs::fchown(&*file, Some(old.uid()), Some(old.gid()))
                .and_then(|()| file.set_permissions(old.permissions()));
        }
        Ok(())
    };
    atomic_file::replace_with(path, Options::PRIVATE.synced(), write).map_err(failed(path))
}

/// Updates a file under a lock that excludes other processes. `change` receives the current text, which is
/// empty if the file is missing.
pub fn change<T>(
    path: &Path,
    change: impl FnOnce(&str) -> Result<(String, T), FileError>,
) -> Result<T, FileError> {
    change_with(path, OthersAccess::Read, change)
}

/// Updates the text file at `path` under an exclusive lock. `change` receives the old text, and returns the
/// new text and a value for the caller. `others` is the access that other users may have to the file.
pub fn change_with<T, E: From<FileError>>(
    path: &Path,
    others: OthersAccess,
    change: impl FnOnce(&str) -> Result<(String, T), E>,
) -> Result<T, E> {
    make_folder(path)?;
    let mut name = path.as_os_str().to_owned();
    name.push(".lock");
    let lock_path = PathBuf::from(name);
    let mut options = OpenOptions::new();
    options.write(true).create(true).truncate(false).mode(0o600);
    let lock = options.open(&lock_path).map_err(failed(&lock_path))?;
    rustix::io::retry_on_intr(|| rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive))
        .map_err(|errno| failed(&lock_path)(errno.into()))?;
    let bytes = match read_bytes(path, others) {
        Err(error) if error.is_missing() => Vec::new(),
        other => other?,
    };
    let old = afield_text::file::decode(&bytes);
    let (new, result) = change(&old)?;
    if new != old {
        replace(path, &afield_text::file::encode(&new, &bytes))?;
    }
    Ok(result)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn a_change_keeps_the_mode_and_symbolic_links() {
        let folder = tempfile::tempdir().unwrap();
        let (path, link) = (folder.path().join("file"), folder.path().join("link"));
        change(&path, |_| Ok(("old".to_owned(), ()))).unwrap();
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o600);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();

        change(&link, |_| Ok(("new".to_owned(), ()))).unwrap();
        assert!(link.is_symlink());
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(path.metadata().unwrap().mode() & 0o777, 0o644);
    }

    #[test]
    fn files_of_others_are_refused() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = temporary.path().join("files");
        let path = folder.join("deep/secret");
        assert!(read(&path, OthersAccess::Read).unwrap_err().is_missing());
        assert!(create(&path, "one").unwrap());
        assert!(!create(&path, "two").unwrap());
        assert_eq!(read(&path, OthersAccess::Nothing).unwrap(), "one");
        let set = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        set(0o640);
        let message = read(&path, OthersAccess::Nothing).unwrap_err().to_string();
        assert!(
            message.contains("mode 0640") && message.contains("chmod 600"),
            "{message}"
        );
        assert_eq!(read(&path, OthersAccess::Read).unwrap(), "one");
        set(0o620);
        let message = read(&path, OthersAccess::Read).unwrap_err().to_string();
        assert!(message.contains("chmod go-w"), "{message}");
        set(0o600);
        assert_eq!(change(&path, |old| Ok((format!("{old}+"), 7))).unwrap(), 7);
        assert_eq!(read(&path, OthersAccess::Nothing).unwrap(), "one+");
        assert!(
            read(&folder, OthersAccess::Read)
                .unwrap_err()
                .to_string()
                .contains("regular")
        );
    }
}

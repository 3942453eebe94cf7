//! Writes a state file atomically, so that a reader sees the old contents or the new ones, but never a part.
//!
//! The contents go to a temporary file in the same directory, which then gets the file's name. A failure removes the
//! temporary file, but a killed process leaves it behind. The caller creates the directory, takes any lock, and syncs
//! the directory if the new name has to survive a crash.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use tempfile::TempPath;

/// Ends the name of every temporary file.
pub const TEMPORARY_SUFFIX: &str = ".part";

/// How a file is written.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// The new file's permissions, before the umask applies.
    pub mode: u32,
    /// Whether the contents reach the disk before the file gets its name.
    pub is_synced: bool,
    pub temporary: TemporaryName,
}

impl Options {
    /// The permissions and the durability of [`fs::write`].
    pub const PLAIN: Self = Self {
        mode: 0o666,
        is_synced: false,
        temporary: TemporaryName::Unique,
    };
    /// For a file that only its owner may access.
    pub const PRIVATE: Self = Self {
        mode: 0o600,
        ..Self::PLAIN
    };

    #[must_use]
    pub const fn synced(self) -> Self {
        Self {
            is_synced: true,
            ..self
        }
    }

    #[must_use]
    pub const fn through(self, temporary: TemporaryName) -> Self {
        Self { temporary, ..self }
    }
}

/// The name of the temporary file, by which a caller recognizes leftovers.
#[derive(Debug, Clone, Copy)]
pub enum TemporaryName {
    /// `NAME.RANDOM.part`. Of several concurrent writers, the last one wins.
    Unique,
    /// Likewise, but with this prefix instead of `NAME.`.
    Prefixed(&'static str),
    /// `.NAME.part`, so that each write removes the previous one's leftover. There must be one writer at a time.
    Reused,
}

/// Replaces or creates the file at `path`. A symbolic link there is itself replaced.
pub fn replace(path: &Path, contents: &[u8], options: Options) -> io::Result<()> {
    replace_with(path, options, |file| file.write_all(contents))
}

/// Like [`replace`], but `write` fills the new file, and may set its attributes.
pub fn replace_with(
    path: &Path,
    options: Options,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    Ok(write_temporary(path, options, write)?.persist(path)?)
}

/// Creates the file at `path`, unless it exists. Returns whether this call has created it.
pub fn create(path: &Path, contents: &[u8], options: Options) -> io::Result<bool> {
    let temporary = write_temporary(path, options, |file| file.write_all(contents))?;

    // NFS has hard links, but no `RENAME_NOREPLACE`.
    match fs::hard_link(&temporary, path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(false),
        linked => linked.map(|()| true),
    }
}

/// Also closes the file, since no process could execute it while it is open for writing.
fn write_temporary(
    path: &Path,
    options: Options,
    write: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<TempPath> {
    let (mut file, temporary) = open_temporary(path, options)?;
    write(&mut file)?;
    if options.is_synced {
        file.sync_all()?;
    }
    Ok(temporary)
}

fn open_temporary(path: &Path, options: Options) -> io::Result<(File, TempPath)> {
    const RANDOM_LETTERS: usize = 6;
    let (directory, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(ErrorKind::InvalidFilename)?;
    let (prefix, random_letters) = match options.temporary {
        TemporaryName::Unique => (OsString::from_iter([name, ".".as_ref()]), RANDOM_LETTERS),
        TemporaryName::Prefixed(prefix) => (prefix.into(), RANDOM_LETTERS),
        TemporaryName::Reused => (OsString::from_iter([".".as_ref(), name]), 0),
    };

    // `tempfile_in` would hide the error number, and add the temporary name to the message.
    let open = |path: &Path| {
        let mut new = File::options();
        new.write(true).create_new(true).mode(options.mode);
        match new.open(path) {
            Err(error) if error.kind() == ErrorKind::AlreadyExists && random_letters == 0 => {
                fs::remove_file(path)?;
                new.open(path)
            }
            opened => opened,
        }
    };
    let temporary = tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(random_letters)
        .suffix(TEMPORARY_SUFFIX)
        .make_in(directory, open)?;
    Ok(temporary.into_parts())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt, symlink};

    use super::*;

    fn names(directory: &Path) -> Vec<String> {
        let name = |entry: io::Result<fs::DirEntry>| entry.unwrap().file_name().into_string().unwrap();
        let mut names: Vec<_> = fs::read_dir(directory).unwrap().map(name).collect();
        names.sort();
        names
    }

    #[test]
    fn overlapping_writers_publish_only_whole_files() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        replace(&path, b"old", Options::PLAIN).unwrap();
        let reader = File::open(&path).unwrap();

        replace_with(&path, Options::PLAIN.synced(), |file| {
            file.write_all(b"first half, ")?;
            assert_eq!(fs::read(&path)?, b"old");
            replace(&path, b"another writer", Options::PLAIN)?;
            assert_eq!(fs::read(&path)?, b"another writer");
            file.write_all(b"second half")
        })
        .unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"first half, second half");
        assert_eq!(io::read_to_string(reader).unwrap(), "old");
        assert_eq!(names(directory.path()), ["state"]);
    }

    #[test]
    fn a_failure_keeps_its_error_number_and_changes_nothing() {
        let directory = tempfile::tempdir().unwrap();
        let (path, folder) = (directory.path().join("state"), directory.path().join("folder"));
        fs::write(&path, "old").unwrap();
        fs::create_dir(&folder).unwrap();
        let errno = |result: io::Result<()>| result.unwrap_err().raw_os_error().unwrap();

        let run_out = |file: &mut File| {
            file.write_all(b"new")?;
            Err(io::Error::from_raw_os_error(libc::ENOSPC))
        };
        assert_eq!(errno(replace_with(&path, Options::PLAIN, run_out)), libc::ENOSPC);
        assert_eq!(errno(replace(&folder, b"new", Options::PLAIN)), libc::EISDIR);
        assert_eq!(
            errno(replace(&folder.join("a/b"), b"new", Options::PLAIN)),
            libc::ENOENT
        );

        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(names(directory.path()), ["folder", "state"]);
    }

    #[test]
    fn the_mode_applies_from_the_start_and_links_are_not_followed() {
        let directory = tempfile::tempdir().unwrap();
        let (path, other) = (directory.path().join("state"), directory.path().join("other"));
        fs::write(&other, "other").unwrap();
        symlink(&other, &path).unwrap();

        replace_with(&path, Options::PRIVATE, |file| {
            assert_eq!(file.metadata()?.mode() & 0o777, 0o600);
            file.write_all(b"secret")
        })
        .unwrap();
        assert_eq!(fs::read(&other).unwrap(), b"other");

        replace(&path, b"public", Options::PLAIN).unwrap();
        let mode = |path: &Path| path.symlink_metadata().unwrap().mode();
        assert_eq!(mode(&path), mode(&other));
    }

    #[test]
    fn temporary_files_have_the_documented_names() {
        for (temporary, prefix) in [
            (TemporaryName::Unique, "state.json."),
            (TemporaryName::Prefixed(".new-"), ".new-"),
            (TemporaryName::Reused, ".state.json"),
        ] {
            let (directory, mut seen) = (tempfile::tempdir().unwrap(), Vec::new());
            let path = directory.path().join("state.json");
            replace_with(&path, Options::PLAIN.through(temporary), |_| {
                seen = names(directory.path());
                Ok(())
            })
            .unwrap();
            assert!(
                seen[0].starts_with(prefix) && seen[0].ends_with(".part"),
                "{seen:?}"
            );
        }
    }

    #[test]
    fn a_reused_name_leaves_no_leftover() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        fs::write(directory.path().join(".state.part"), "a longer leftover").unwrap();

        replace(&path, b"new", Options::PLAIN.through(TemporaryName::Reused)).unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(names(directory.path()), ["state"]);
    }

    #[test]
    fn creating_keeps_an_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        assert!(create(&path, b"one", Options::PRIVATE).unwrap());
        assert!(!create(&path, b"two", Options::PRIVATE).unwrap());

        assert_eq!(fs::read(&path).unwrap(), b"one");
        assert_eq!(names(directory.path()), ["key"]);
    }
}

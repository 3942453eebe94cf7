//! Reads installers' records within limits, and caches what is derived from them until they change.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustix::fs::{Mode, OFlags};

/// Maximum size of a record. conda's record of a package with 20,000 files has 10 MB.
const BYTES_MAX: u64 = 32 << 20;

/// Maximum number of entries that are read from a directory.
const ENTRIES_MAX: usize = 1 << 14;

/// Maximum number of files that are known in one installation. A large Python environment has 100,000.
pub(crate) const FILES_MAX: usize = 1 << 19;

const PATH_BYTES_MAX: usize = 1024;

/// Returns true if a record's path is relative, has only one spelling, and cannot lead upwards.
pub(crate) fn is_plain(path: &str) -> bool {
    let is_name = |name: &str| !matches!(name, "" | "." | "..");
    path.len() <= PATH_BYTES_MAX && !path.contains('\0') && path.split('/').all(is_name)
}

/// Identifies a version of a file or directory.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    bytes: u64,
    changed: (i64, i64),
}

impl Stamp {
    fn of(path: &Path) -> Option<Self> {
        let status = fs::metadata(path).ok()?;
        Some(Self {
            inode: status.ino(),
            bytes: status.len(),
            changed: (status.ctime(), status.ctime_nsec()),
        })
    }
}

/// The files and directories from which a value was derived, including those that were missing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Inputs(Vec<(PathBuf, Option<Stamp>)>);

impl Inputs {
    pub fn add(&mut self, path: &Path) {
        self.0.push((path.to_owned(), Stamp::of(path)));
    }

    pub fn add_all(&mut self, other: &Self) {
        self.0.extend_from_slice(&other.0);
    }

    pub fn are_unchanged(&self) -> bool {
        self.0.iter().all(|(path, stamp)| Stamp::of(path) == *stamp)
    }

    /// Like [`read`], and adds the file.
    pub fn read(&mut self, path: &Path) -> Option<String> {
        self.add(path);
        read(path)
    }

    /// Adds a directory, and returns the sorted names in it.
    pub fn list(&mut self, directory: &Path) -> Vec<String> {
        self.add(directory);
        let names = fs::read_dir(directory).and_then(|entries| {
            let names = entries.take(ENTRIES_MAX).map(|entry| Ok(entry?.file_name()));
            names.collect::<io::Result<Vec<OsString>>>()
        });
        let names = logged(directory, names).into_iter().flatten();
        let mut names: Vec<String> = names.filter_map(|name| name.into_string().ok()).collect();
        names.sort_unstable();
        names
    }
}

/// Returns the text of a regular file, with `\n` line ends and no byte-order mark.
pub(crate) fn read(path: &Path) -> Option<String> {
    logged(path, read_bytes(path)).map(|bytes| afield_text::file::decode(&bytes))
}

fn read_bytes(path: &Path) -> io::Result<Vec<u8>> {
    // Merely opening a device or a FIFO has effects. The flags and the second check are for a file that is replaced meanwhile.
    let check = |status: fs::Metadata| match status.is_file() && status.len() <= BYTES_MAX {
        true => Ok(status.len()),
        false => Err(io::Error::other("not a regular file of a record's size")),
    };
    check(fs::metadata(path)?)?;
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    let length = check(file.metadata()?)?;

    let mut bytes = Vec::new();
    file.take(length).read_to_end(&mut bytes)?;
    Ok(bytes)
}

fn logged<T>(path: &Path, result: io::Result<T>) -> Option<T> {
    match result {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => None,
        result => usable(path, result),
    }
}

/// Returns what was read from the record at `path`, or logs that it is ignored. A parser's message could quote a token, so it is left out.
pub(crate) fn usable<T, E>(path: &Path, result: Result<T, E>) -> Option<T> {
    if result.is_err() {
        tracing::debug!(
            "ignoring {}, which is unreadable or malformed",
            afield_text::shown_path(path)
        );
    }
    result.ok()
}

/// The `CAPACITY` most recently used values, each valid until one of its inputs changes.
#[derive(Debug)]
pub(crate) struct Cache<K, T, const CAPACITY: usize> {
    /// The most recently used is last.
    entries: Vec<(K, Inputs, Arc<T>)>,
}

impl<K, T, const CAPACITY: usize> Default for Cache<K, T, CAPACITY> {
    fn default() -> Self {
        Self { entries: Vec::new() }
    }
}

impl<K: PartialEq, T, const CAPACITY: usize> Cache<K, T, CAPACITY> {
    /// Returns the value for `key` and its inputs. `derive` computes a missing or outdated value, and may reuse parts of the latter.
    pub fn get(&mut self, key: K, derive: impl FnOnce(&mut Inputs, Option<&T>) -> T) -> (Arc<T>, &Inputs) {
        let entry = match self.remove(&key) {
            Some(entry) if entry.1.are_unchanged() => entry,
            outdated => {
                let mut inputs = Inputs::default();
                let value = derive(&mut inputs, outdated.as_ref().map(|entry| &*entry.2));
                (key, inputs, Arc::new(value))
            }
        };

        if self.entries.len() == CAPACITY {
            self.entries.remove(0);
        }
        let (_, inputs, value) = self.entries.push_mut(entry);
        (value.clone(), inputs)
    }

    pub fn remove(&mut self, key: &K) -> Option<(K, Inputs, Arc<T>)> {
        let index = self.entries.iter().rposition(|entry| entry.0 == *key)?;
        Some(self.entries.remove(index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::Tree;

    #[test]
    fn only_regular_files_of_a_limited_size_are_read() {
        let tree = Tree::new();
        assert_eq!(
            read(&tree.write("marked", "\u{feff}a\r\nb\r\n")).unwrap(),
            "a\nb\n"
        );

        let fifo = tree.path("fifo");
        rustix::fs::mkfifoat(rustix::fs::CWD, &fifo, Mode::RWXU).unwrap();
        let large = tree.path("large");
        File::create(&large).unwrap().set_len(BYTES_MAX + 1).unwrap();
        for path in [
            fifo,
            large,
            tree.link("device", "/dev/zero"),
            tree.link("loop", "loop"),
        ] {
            assert_eq!(read(&path), None, "{path:?}");
        }
    }

    #[test]
    fn a_value_is_derived_again_only_after_a_change_or_its_eviction() {
        let tree = Tree::new();
        let mut cache = Cache::<&str, Option<String>, 2>::default();
        let mut derives = |name| {
            let mut has_derived = false;
            cache.get(name, |inputs, _| {
                has_derived = true;
                inputs.read(&tree.path(name))
            });
            has_derived
        };

        assert_eq!(
            ["a", "a", "b", "a", "c", "a", "b"].map(&mut derives),
            [true, false, true, false, true, false, true]
        );
        tree.write("a", "new");
        assert_eq!(["a", "a", "b"].map(&mut derives), [true, false, false]);
    }
}

//! Reads chunks of home's files from identical files on the node: installed libraries, copies below the
//! directories of `direct=`, and those in the user's [own account](crate::account).
//!
//! A path only says where to look. Each chunk is checked against home's hash, so the node's file may differ or change at any time.

use std::ffi::OsStr;
use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::PathBuf;

use afield_link::contents::{CHUNK_BYTES, Hash, hash};
use rustix::fs::{Mode, OFlags, ResolveFlags};

use crate::Store;

/// The directory whose public files need no grant.
const SYSTEM: &str = "/usr/";

/// A file that the node may have installed too.
#[derive(Debug)]
pub struct Installed {
    path: PathBuf,
    size: u64,
}

impl Installed {
    /// Returns `None` unless the node may have a copy of home's file at `path`. Does no I/O.
    pub fn at(path: &[u8], size: u64) -> Option<Self> {
        (!path.is_empty()).then(|| Self {
            path: OsStr::from_bytes(path).into(),
            size,
        })
    }

    /// Reads the chunk at `index`. Returns `None` unless its hash is `wanted`.
    ///
    /// `copy` keeps the node's file open for one batch of chunks. A data set can have more files than a process can keep open.
    pub fn read(&self, index: u64, wanted: &Hash, store: &Store, copy: &mut Option<File>) -> Option<Vec<u8>> {
        if let Some(file) = copy {
            return self.read_from(file, index, wanted);
        }

        let attempt = |file: File| {
            let piece = self.read_from(&file, index, wanted)?;
            *copy = Some(file);
            Some(piece)
        };
        let granted = || store.direct.open_granted(&self.path).ok();
        let mut candidates = (self.open_public().or_else(granted).into_iter()).chain(
            store
                .account
                .iter()
                .flat_map(|it| it.candidates(&self.path, self.size)),
        );
        candidates.find_map(attempt)
    }

    fn read_from(&self, file: &File, index: u64, wanted: &Hash) -> Option<Vec<u8>> {
        let start = index * CHUNK_BYTES as u64;
        let mut piece = vec![0; self.size.saturating_sub(start).min(CHUNK_BYTES as u64) as usize];
        file.read_exact_at(&mut piece, start).ok()?;
        (hash(&piece) == *wanted).then_some(piece)
    }

    /// Returns `None` unless the file has the right size, is world-readable, and is writable only by root.
    fn open_public(&self) -> Option<File> {
        let path = self.path.strip_prefix(SYSTEM).ok()?;
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let system = rustix::fs::open(SYSTEM, flags, Mode::empty()).ok()?;
        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let within = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
        let file = File::from(rustix::fs::openat2(&system, path, flags, Mode::empty(), within).ok()?);

        let status = file.metadata().ok()?;
        let public = status.uid() == 0 && status.mode() & 0o004 != 0 && status.mode() & 0o022 == 0;
        (status.is_file() && public && status.len() == self.size).then_some(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_public_root_owned_files_are_system_files() {
        // This file exists on every system, but may be a symbolic link.
        let path = std::fs::canonicalize("/usr/bin/env").unwrap();
        let env = std::fs::read(&path).unwrap();
        let name = path.as_os_str().as_encoded_bytes();
        let piece = &env[..env.len().min(CHUNK_BYTES)];
        let parent = tempfile::tempdir().unwrap();
        let policy = crate::Policy {
            directory: parent.path().join("store"),
            most_bytes: 0,
            may_grow: false,
        };
        let store = Store::open(&policy, "home").unwrap();
        let found = |name: &[u8], size: usize, hash: &Hash| {
            Installed::at(name, size as u64)?.read(0, hash, &store, &mut None)
        };

        let right = hash(piece);
        assert_eq!(found(name, env.len(), &right).as_deref(), Some(piece));
        assert_eq!(found(name, env.len() + 1, &right), None);
        assert_eq!(found(name, env.len(), &hash(b"")), None);
        assert_eq!(found(b"", env.len(), &right), None);
        assert_eq!(found(b"/usr/../etc/passwd", env.len(), &right), None);
        assert_eq!(found(b"/usr/bin", 4096, &right), None);
        assert_eq!(found(b"/etc/passwd", env.len(), &right), None);
    }
}

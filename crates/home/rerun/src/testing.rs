//! A simulated program that changes files through a layer, for tests.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::chain::{Attribute, Chain, Entry, Extent, Handle, Layer, Level, NewFile, Result};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};

/// The kinds of change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Change {
    Replace,
    Unlink,
    RemoveDirectory,
    MakeDirectory,
    SetMode,
    Link,
    Rename,
    Exchange,
    Symlink,
    Truncate,
    Append,
    WriteInPlace,
}

/// A temporary directory with the files `a`, `b` and `d/a`, and the way to them.
pub struct Program {
    pub root: PathBuf,
    chain: Chain,
    _directory: tempfile::TempDir,
}

impl Program {
    pub fn new(layer: impl Layer + 'static) -> Self {
        let directory = tempfile::tempdir_in(std::env::temp_dir().canonicalize().unwrap()).unwrap();
        let root = directory.path().join("tree");
        fs::create_dir_all(root.join("d")).unwrap();
        for name in ["a", "b", "d/a"] {
            fs::write(root.join(name), name.repeat(5000)).unwrap();
        }

        let mut chain = Chain::default();
        chain.register(Level::Journal, Arc::new(layer));
        Self {
            root,
            chain,
            _directory: directory,
        }
    }

    /// Makes random changes, and prints them in case the test fails. Calls `between` after each.
    pub fn change_randomly(&self, seed: u64, mut between: impl FnMut(&mut fastrand::Rng)) {
        use Change::*;
        const PATHS: [&str; 8] = ["a", "b", "c", "d", "e", "d/a", "d/c", "e/a"];
        #[rustfmt::skip]
        const CHANGES: [Change; 14] = [
            Replace, Replace, Unlink, RemoveDirectory, MakeDirectory, SetMode, Link, Rename, Rename, Exchange, Symlink,
            Truncate, Append, WriteInPlace,
        ];

        let (mut random, mut made) = (fastrand::Rng::with_seed(seed), Vec::new());
        for _ in 0..seed % 80 + 4 {
            let step = (
                CHANGES[random.usize(..14)],
                PATHS[random.usize(..8)],
                PATHS[random.usize(..8)],
            );
            made.extend(self.change(step.0, step.1, step.2).map(|()| step));
            between(&mut random);
        }
        println!("seed {seed}: {made:?}");
    }

    fn entry(&self, path: &str) -> Result<Entry<'static>> {
        let (parent, name) = path.split_once('/').unwrap_or((".", path));
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
        let directory = rustix::fs::open(self.root.join(parent), flags, Mode::empty())?;
        Ok(Entry {
            directory: std::borrow::Cow::Owned(self.chain.top().root(directory)?),
            name: CString::new(name).unwrap().into(),
            spare: None,
        })
    }

    /// Opens or creates a file, writes three bytes, and returns the open file.
    pub fn write(&self, path: &str, flags: OFlags) -> Result<Box<dyn Handle>> {
        let (next, entry, flags) = (self.chain.top(), self.entry(path)?, flags | OFlags::WRONLY);
        let handle = match next.lookup(&entry) {
            Ok(file) => next.open(&file, flags)?,
            Err(_) => next.create(&entry, flags, Mode::RWXU)?.1,
        };
        let offset = rustix::fs::fstat(&handle)?.st_size as u64 * 5 / 6;
        let change = handle.changing(match flags.contains(OFlags::APPEND) {
            true => Extent::End(3),
            false => Extent::At(offset, 3),
        });
        rustix::io::pwrite(handle.as_fd(), b"new", offset)?;
        drop(change);
        Ok(handle)
    }

    pub fn change(&self, change: Change, path: &str, other: &str) -> Result<()> {
        let (next, entry) = (self.chain.top(), self.entry(path)?);
        let set = |attribute| next.set_attribute(&next.lookup(&entry)?, attribute);
        match change {
            Change::Replace => self.write(path, OFlags::TRUNC).map(drop),
            Change::Unlink => next.remove(&entry, AtFlags::empty()),
            Change::RemoveDirectory => next.remove(&entry, AtFlags::REMOVEDIR),
            Change::MakeDirectory => next.make(&entry, NewFile::Directory(Mode::RWXU)),
            Change::SetMode => set(Attribute::Mode(Mode::RWXU | Mode::XGRP)),
            Change::Link => next.link(&next.lookup(&entry)?, &self.entry(other)?),
            Change::Rename => next.rename(&entry, &self.entry(other)?, RenameFlags::empty()),
            Change::Exchange => next.rename(&entry, &self.entry(other)?, RenameFlags::EXCHANGE),
            Change::Symlink => next.make(&entry, NewFile::Symlink(c"missing")),
            Change::Truncate => set(Attribute::Size(other.len() as u64 * 2000)),
            Change::Append => self.write(path, OFlags::APPEND).map(drop),
            Change::WriteInPlace => self.write(path, OFlags::empty()).map(drop),
        }
    }
}

/// Returns the mode, contents and modification time of everything below `directory`.
pub fn tree(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let status = path.symlink_metadata().unwrap();
        if status.is_dir() {
            files.extend(tree(&path));
        }
        let contents = fs::read_to_string(&path).ok().zip(status.modified().ok());
        files.insert(path, format!("{:o} {contents:?}", status.mode()));
    }
    files
}

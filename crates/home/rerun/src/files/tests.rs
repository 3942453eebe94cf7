//! Tests that log a simulated program's file changes and then roll them back.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fs;
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_export::chain::{Attribute, Chain, Entry, Level, NewFile, Result};
use rustix::fs::{AtFlags, Mode, OFlags, RenameFlags};

use super::{Recorder, RecordingLayer, undo};
use crate::{Journal, Policy};

/// Test fixture: a temporary directory with some files, and a simulated program whose changes to them go into
/// an undo log.
struct Program {
    root: PathBuf,
    chain: Chain,
    journal: Arc<Journal>,
}

impl Program {
    fn new(name: &str) -> Self {
        let root = std::env::temp_dir()
            .canonicalize()
            .unwrap()
            .join(format!("afield-undo-{}-{name}", std::process::id()));
        fs::create_dir_all(root.join("d")).unwrap();
        for name in ["a", "b", "d/a"] {
            fs::write(root.join(name), name).unwrap();
        }
        let policy = Policy {
            automatic: true,
            retries: 0,
        };
        let recorder = Arc::new(Recorder::new(Journal::create(policy, |file| file).unwrap()));
        let (journal, mut chain) = (Arc::clone(recorder.journal()), Chain::default());
        chain.register(
            Level::Journal,
            Arc::new(RecordingLayer(move |_: u32| Some(Arc::clone(&recorder)))),
        );
        Self { root, chain, journal }
    }

    fn entry(&self, path: &str) -> Result<Entry<'static>> {
        let (parent, name) = path.split_once('/').unwrap_or((".", path));
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::NOFOLLOW;
        let directory = rustix::fs::open(self.root.join(parent), flags, Mode::empty())?;
        Ok(Entry {
            directory: std::borrow::Cow::Owned(self.chain.top().root(directory)?),
            name: CString::new(name).unwrap().into(),
        })
    }

    fn write(&self, path: &str, flags: OFlags) -> Result<()> {
        let (next, entry, flags) = (self.chain.top(), self.entry(path)?, flags | OFlags::WRONLY);
        let handle = match next.lookup(&entry) {
            Ok(file) => next.open(&file, flags)?,
            Err(_) => next.create(&entry, flags, Mode::RWXU)?.1,
        };
        rustix::io::write(handle.as_fd(), b"new").map(drop)
    }

    fn change(&self, kind: usize, path: &str, other: &str) -> Result<()> {
        let (next, entry) = (self.chain.top(), self.entry(path)?);
        match kind {
            0 | 1 => self.write(path, OFlags::TRUNC),
            2 => next.remove(&entry, AtFlags::empty()),
            3 => next.remove(&entry, AtFlags::REMOVEDIR),
            4 => next.make(&entry, NewFile::Directory(Mode::RWXU)),
            5 => next.set_attribute(&next.lookup(&entry)?, Attribute::Mode(Mode::RWXU | Mode::XGRP)),
            6 => next.link(&next.lookup(&entry)?, &self.entry(other)?),
            _ => next.rename(&entry, &self.entry(other)?, RenameFlags::empty()),
        }
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.root);
    }
}

fn tree(directory: &Path) -> BTreeMap<PathBuf, String> {
    let mut files = BTreeMap::new();
    for path in fs::read_dir(directory)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        let status = path.metadata().unwrap();
        if status.is_dir() {
            files.extend(tree(&path));
        }
        let contents = fs::read_to_string(&path).ok().zip(status.modified().ok());
        files.insert(path, format!("{:o} {contents:?}", status.mode()));
    }
    files
}

#[test]
fn random_changes_are_undone() {
    const PATHS: [&str; 8] = ["a", "b", "c", "d", "e", "d/a", "d/c", "e/a"];
    for seed in 0..200_u64 {
        let mut state = seed;
        let mut below = |bound: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        let program = Program::new("random");
        let before = tree(&program.root);
        let mut steps: Vec<_> = (0..seed / 5 + 4)
            .map(|_| (below(9), PATHS[below(8)], PATHS[below(8)]))
            .collect();
        steps.retain(|&(kind, path, other)| program.change(kind, path, other).is_ok());
        if !program.journal.is_reversible() {
            assert!(
                steps.iter().any(|step| step.0 == 6),
                "seed {seed}: no hard link in {steps:?}"
            );
            continue;
        }
        undo(&program.journal).unwrap_or_else(|error| panic!("seed {seed}: {error}: {steps:?}"));
        assert_eq!(tree(&program.root), before, "seed {seed}: {steps:?}");
    }
}

#[test]
fn appends_and_changes_in_place_rule_out_a_rerun() {
    for (path, flags, reason) in [
        ("a", OFlags::APPEND, "appended to"),
        ("new", OFlags::APPEND, "appended to"),
        ("a", OFlags::empty(), "modified"),
    ] {
        let program = Program::new("ruled-out");
        program.write(path, flags).unwrap();
        let expected = format!("it has {reason} {}", program.root.join(path).display());
        assert!(program.journal.obstacle().unwrap().starts_with(&expected));
    }
}

#[test]
fn later_changes_by_other_processes_are_kept() {
    for path in ["a", "new"] {
        let program = Program::new("others");
        program.write(path, OFlags::TRUNC).unwrap();
        fs::write(program.root.join(path), "newer").unwrap();
        assert!(
            undo(&program.journal)
                .unwrap_err()
                .to_string()
                .contains("another process")
        );
        assert_eq!(fs::read(program.root.join(path)).unwrap(), b"newer");
    }
}

#[test]
fn crate_metadata_stays_in_place() {
    let program = Program::new("metadata");
    program.write("full.rmeta", OFlags::TRUNC).unwrap();
    program.change(7, "full.rmeta", "libx.rmeta").unwrap();
    undo(&program.journal).unwrap();
    assert_eq!(fs::read(program.root.join("libx.rmeta")).unwrap(), b"new");
}

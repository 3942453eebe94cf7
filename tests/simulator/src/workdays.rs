//! Runs in which one job follows another in a larger tree, while the user edits it. Some jobs are watchers.
//!
//! The jobs read as compilers, interpreters and `make` do, so that home's predictions come true.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::files::prefetch::{self, Checkout, PrefetchBatch, Prefetcher, Program, load_traces};
use fastrand::Rng;
use libc::{O_CREAT, O_RDONLY, O_RDWR, O_TRUNC, O_WRONLY};

use crate::kernel::{NAMES, pid_of};
use crate::script::Call::{self, *};
use crate::timeline;

/// The directory that has a subdirectory for each of [`NAMES`], with a file for each. Those are packages, and worktrees.
pub const PACKAGES: &str = "packages";

/// A directory with those names, and too many others to be listed with attributes at once.
pub const LARGE: &str = "large";

/// The node remembers the entries of this name, which lead to its own files.
pub const FIXED: &str = "sys";

fn name(random: &mut Rng) -> &'static str {
    NAMES[random.usize(..NAMES.len())]
}

fn read(path: String) -> [Call; 3] {
    [Open(path, O_RDONLY), Read(0, 1), Close]
}

fn episode(random: &mut Rng, directory: &str) -> Vec<Call> {
    let files = NAMES.map(|name| format!("{directory}/{name}"));
    let (create, write) = (O_RDWR | O_CREAT | O_TRUNC, Write(0, 1, random.u32(100..)));
    match random.u8(..10) {
        0..3 => files.into_iter().flat_map(read).collect(),
        3 => (NAMES
            .iter()
            .map(|package| format!("{PACKAGES}/{package}/{}", name(random))))
        .flat_map(read)
        .collect(),
        4 => NAMES
            .iter()
            .map(|package| Statx(format!("{PACKAGES}/{package}/{}", name(random))))
            .chain(files.map(Statx))
            .collect(),
        5 => NAMES.map(|name| Stat(format!("{LARGE}/{name}"))).into(),
        6 => vec![
            Stat(FIXED.into()),
            Mkdir(FIXED.into()),
            Stat(FIXED.into()),
            Message,
        ],
        7 => {
            // As pytest captures output.
            let temporary = "temporary".to_owned();
            vec![
                Open(temporary.clone(), create),
                Unlink(temporary),
                Fstat,
                Truncate(0),
                write,
                Fstat,
                Truncate(0),
                Fstat,
                Close,
            ]
        }
        8 => {
            let (source, copy) = (&files[random.usize(..2)], &files[random.usize(2..4)]);
            let calls = [Open(copy.clone(), create), write, Copy(source.clone()), Fstat];
            [&read(source.clone())[..], &calls, &read(copy.clone())].concat()
        }
        _ => {
            let mut calls = timeline::build(random, true);
            calls.truncate(40);
            [calls, read("c".into()).into(), read("d/c".into()).into()].concat()
        }
    }
}

/// Returns the calls of a node's only guest.
pub fn jobs(random: &mut Rng) -> Vec<Call> {
    let mut calls = Vec::new();
    for number in 0..random.usize(2..5) {
        let job = Job {
            program: random.u8(..2),
            package: NAMES[random.usize(..2)],
        };
        calls.extend([Close, Start(job)]);
        if random.u8(..if number == 0 { 3 } else { 8 }) == 0 {
            calls.push(Watch([libc::IN_MODIFY, libc::IN_ALL_EVENTS][random.usize(..2)]));
        }
        calls.extend((0..random.usize(1..5)).flat_map(|_| episode(random, &job.directory())));
    }
    calls
}

pub fn edits(random: &mut Rng) -> Vec<Call> {
    let edit = |_| {
        let directory = format!("{PACKAGES}/{}", NAMES[random.usize(..2)]);
        let directory = if random.u8(..6) == 0 { LARGE } else { &directory };
        let (path, write) = (
            format!("{directory}/{}", name(random)),
            Write(0, 1, random.u32(100..)),
        );
        let create = |path: &str| Open(path.into(), O_WRONLY | O_CREAT | O_TRUNC);
        Section(match random.u8(..8) {
            0 => vec![Rmdir(FIXED.into()), Mkdir(FIXED.into())],
            1 => vec![Chmod(Some(path), 0o644 | random.u32(..0o200))],
            2..5 => vec![create("saved"), write, Close, Rename("saved".into(), path)],
            _ => vec![create(&path), write, Close],
        })
    };
    (0..20).map(edit).collect()
}

/// A job that starts in one of the packages, and has a volume there.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Job {
    program: u8,
    package: &'static str,
}

#[derive(Debug)]
struct Worktree(PathBuf);

impl Checkout for Worktree {
    fn root(&self) -> &Path {
        &self.0
    }

    fn other_roots(&self) -> Vec<PathBuf> {
        let all = NAMES.iter().map(|name| self.0.with_file_name(name));
        all.filter(|root| *root != self.0).collect()
    }

    fn tracked(&self, is_wanted: &mut dyn FnMut(&Path) -> bool) -> Vec<PathBuf> {
        let all = NAMES.iter().map(PathBuf::from);
        all.filter(|path| is_wanted(path)).collect()
    }
}

impl Job {
    pub fn directory(self) -> String {
        format!("{PACKAGES}/{}", self.package)
    }

    /// Returns whether the sandbox looks the directory up, to mount the volume.
    pub fn mounts(self) -> bool {
        self.program == 0
    }

    pub fn program(self) -> Program {
        let path = format!("/{PACKAGES}/program{}", self.program);
        path.as_bytes().into()
    }

    /// Returns what the agent sends before the job starts. `tree` is the exported directory.
    pub fn prefetch(self, prefetcher: &Prefetcher, tree: &Path) -> Vec<PrefetchBatch> {
        relocate_traces(tree);
        let (directory, mut batches) = (Path::new("/").join(self.directory()), Vec::new());
        let mut send = crate::home::collect(&mut batches);

        let volumes = self.mounts().then_some(&*directory).into_iter();
        let Ok(()) = prefetcher.prefetch_mounts(volumes, std::iter::empty(), &mut send);
        let start = (pid_of(0), directory.as_os_str().as_encoded_bytes());
        let Ok(()) = prefetcher.prefetch_working_directory(start, &mut send);
        let Ok(()) = prefetcher.prefetch_edits(&mut send);
        let Ok(()) = prefetcher.prefetch_worktree(|| Some(Arc::new(Worktree(directory)) as _), &mut send);
        let Ok(()) = prefetcher.prefetch_program(&self.program(), send);
        batches
    }
}

/// Makes home forget the requests of earlier runs, so that a seed does not depend on them.
pub fn forget_traces(tree: &Path) {
    load_traces(&tree.join("absent")).expect("no traces");
}

/// Strips `tree` from the recorded paths. Home replays them from the exported directory, which is `/` everywhere but here.
fn relocate_traces(tree: &Path) {
    let directory = tempfile::tempdir().expect("a temporary directory");
    let file = directory.path().join("traces");
    prefetch::save_traces(&file, u64::MAX).expect("the traces");
    let (saved, mut relocated) = (std::fs::read(&file).expect("the traces"), Vec::new());

    let prefix = [tree.as_os_str().as_encoded_bytes(), b"/"].concat();
    let mut rest = &saved[..];
    while let Some(start) = rest.windows(prefix.len()).position(|it| it == prefix) {
        // A path follows its length, which has seven bits in each byte.
        let (before, length) = match &rest[..start] {
            [before @ .., low @ 0x80..=0xff, high] => {
                (before, usize::from(*high) << 7 | usize::from(low & 0x7f))
            }
            [before @ .., length] => (before, usize::from(*length)),
            [] => panic!("a path without a length"),
        };
        relocated.extend(before);
        relocated.push((length + 1 - prefix.len()) as u8);
        rest = &rest[start + prefix.len() - 1..];
    }
    std::fs::write(&file, [&relocated, rest].concat()).expect("the traces");
    load_traces(&file).expect("the traces");
}

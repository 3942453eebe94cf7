//! Remembers the files that afield has copied to one directory, to tell them from the user's.
//!
//! A copy is *untouched* while it has the recorded size and modification time. The record is saved before the files get their
//! names, and has the old versions too, so an interrupted copy leaves no file that passes for the user's.
//! `docs/internals/formats.md` describes the file.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_link::contents::Hash;
use afield_linux::atomic_file::{self, Options, TemporaryName};
use serde::{Deserialize, Serialize};

use super::stage::DRAFT_PREFIX;
use super::{Cause, existing};

const VERSION: u32 = 1;

/// Maximum number of recorded files, since each job's start examines them all.
pub(super) const FILES_MAX: usize = 8192;

/// The number of entries after which a directory counts as having other files.
const ENTRIES_MAX: usize = 1 << 16;

const SURVEYS_MAX: usize = 16;
const LOCK_TIME_MAX: Duration = Duration::from_secs(120);
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// The ends of the paths at which editors and language servers keep their own files. No build reads those.
const EDITORS_FILES: [&str; 8] = [
    ".cache/clangd",
    ".clangd",
    ".ccls-cache",
    ".qtc_clangd",
    ".cmake/api/v1/query",
    ".idea",
    ".vscode",
    ".DS_Store",
];

/// One version of a file that afield has copied.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Version {
    pub path: OsString,
    pub bytes: u64,
    pub modified: (i64, i64),
    /// `None` if the user has requested the copy.
    pub digest: Option<Hash>,
}

impl Version {
    pub fn new(path: &Path, status: &Metadata, digest: Option<Hash>) -> Self {
        Self {
            path: path.into(),
            bytes: status.len(),
            modified: (status.mtime(), status.mtime_nsec()),
            digest,
        }
    }

    fn describes(&self, status: &Metadata) -> bool {
        !status.is_dir()
            && (self.bytes, self.modified) == (status.len(), (status.mtime(), status.mtime_nsec()))
    }

    pub fn is_untouched(&self, volume: &Path) -> bool {
        let status = volume.join(&self.path).symlink_metadata();
        status.is_ok_and(|status| self.describes(&status))
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    directory: OsString,
    /// Counts the automatic copies that have changed something.
    pub generation: u32,
    /// Whether a job has reported that the directory is left alone.
    pub is_reported: bool,
    pub files: Vec<Version>,
}

/// The contents of a directory.
pub(super) struct Survey {
    /// Incomplete if it `has_others`.
    pub copies: BTreeMap<PathBuf, Version>,
    pub has_others: bool,
}

/// Returns whether home's `directory` holds any file other than afield's untouched copies and editors' caches, or may do so.
/// `state` is afield's state directory.
pub fn has_other_files(directory: &Path, state: &Path) -> bool {
    let load = || {
        Record::load(&path_of(directory, state), directory).unwrap_or_else(|cause| {
            tracing::debug!("no file in {} counts as a copy: {cause}", directory.display());
            Record::new(directory)
        })
    };

    // Without the lock, a file may be that of a copy which has begun since the record was read.
    let mut record = load();
    for _ in 0..SURVEYS_MAX {
        if !record.survey().has_others {
            return false;
        }
        let former = std::mem::replace(&mut record, load());
        if former.files == record.files {
            break;
        }
    }
    true
}

/// Returns whether a file is known to be an untouched copy.
pub(super) fn is_copy(directory: &Path, member: &Path, state: &Path) -> bool {
    Record::load(&path_of(directory, state), directory).is_ok_and(|record| {
        let mut versions = record.files.iter();
        versions.any(|version| version.path == member && version.is_untouched(directory))
    })
}

/// Returns whether a path in a volume belongs to an editor.
pub(super) fn is_editors(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_bytes();
    let is_swap_file = name.starts_with(b".") && matches!(name, [.., b'.', b's', b'w', _]);
    // rust-analyzer has these at the top of cargo's directory. Further down, they could be a build's outputs.
    let top = path.iter().next().unwrap_or_default().as_bytes();

    is_swap_file
        || name.starts_with(b".#")
        || top == b"rust-analyzer"
        || top
            .strip_prefix(b"flycheck")
            .is_some_and(|rest| rest.iter().all(u8::is_ascii_digit))
        || path
            .ancestors()
            .any(|above| EDITORS_FILES.iter().any(|known| above.ends_with(known)))
}

fn path_of(directory: &Path, state: &Path) -> PathBuf {
    let hash = blake3::hash(directory.as_os_str().as_bytes());
    state.join("copies").join(&hash.to_hex()[..32])
}

impl Record {
    fn new(directory: &Path) -> Self {
        Self {
            version: VERSION,
            directory: directory.into(),
            generation: 0,
            is_reported: false,
            files: Vec::new(),
        }
    }

    fn load(path: &Path, directory: &Path) -> Result<Self, Cause> {
        let Some(bytes) = existing(fs::read(path)).map_err(in_state(path))? else {
            return Ok(Self::new(directory));
        };
        match serde_json::from_slice::<Self>(&bytes) {
            Ok(record) if record.version == VERSION && record.directory == directory => Ok(record),
            _ => Err(Cause::Format(path.into())),
        }
    }

    pub fn survey(&self) -> Survey {
        let mut copies = BTreeMap::new();
        let has_others = self.walk(&mut copies).unwrap_or_else(|error| {
            tracing::debug!("{} may have any files: {error}", self.directory.display());
            true
        });
        Survey { copies, has_others }
    }

    /// Collects untouched copies. Returns true at the first other file.
    fn walk(&self, copies: &mut BTreeMap<PathBuf, Version>) -> io::Result<bool> {
        let mut versions = BTreeMap::<&Path, Vec<&Version>>::new();
        for version in &self.files {
            versions.entry(version.path.as_ref()).or_default().push(version);
        }

        let (top, mut pending, mut count) = (Path::new(&self.directory), vec![PathBuf::new()], 0);
        while let Some(member) = pending.pop() {
            let path = super::place(top, &member);
            let Some(status) = existing(path.symlink_metadata())? else {
                continue;
            };

            if !status.is_dir() {
                let mut known = versions.get(member.as_path()).into_iter().flatten();
                match known.rfind(|version| version.describes(&status)) {
                    Some(&version) => copies.insert(member, version.clone()),
                    None => return Ok(true),
                };
                continue;
            }
            for entry in existing(path.read_dir())?.into_iter().flatten() {
                let name = entry?.file_name();
                let inner = member.join(&name);
                if !is_editors(&inner) && !name.as_bytes().starts_with(DRAFT_PREFIX.as_bytes()) {
                    pending.push(inner);
                }

                count += 1;
                if count > ENTRIES_MAX {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }
}

/// A record that no other copy uses meanwhile.
pub(super) struct Locked {
    pub record: Record,
    path: PathBuf,
    _lock: File,
}

impl Locked {
    pub fn open(directory: &Path, state: &Path) -> Result<Self, Cause> {
        let path = path_of(directory, state);
        let folder = path.parent().unwrap_or(state);
        let lock = DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .and_then(|()| File::create(path.with_extension("lock")))
            .map_err(in_state(folder))?;

        let deadline = Instant::now() + LOCK_TIME_MAX;
        while let Err(error) = lock.try_lock() {
            match error {
                TryLockError::WouldBlock if Instant::now() < deadline => std::thread::sleep(LOCK_INTERVAL),
                TryLockError::WouldBlock => return Err(Cause::Locked),
                TryLockError::Error(error) => return Err(in_state(folder)(error)),
            }
        }
        Ok(Self {
            record: Record::load(&path, directory)?,
            path,
            _lock: lock,
        })
    }

    /// Returns a path in the state directory that only the holder of the lock uses.
    pub fn scratch_path(&self) -> PathBuf {
        self.path.with_extension("stage")
    }

    /// Keeps only the last version of each file that is still in place.
    pub fn prune(&mut self) {
        let volume = Path::new(&self.record.directory);
        let present = self
            .record
            .files
            .drain(..)
            .filter(|file| file.is_untouched(volume));
        let by_path = BTreeMap::from_iter(present.map(|file| (file.path.clone(), file)));
        self.record.files = by_path.into_values().collect();
    }

    pub fn save(&self) -> Result<(), Cause> {
        let options = Options::PLAIN.synced().through(TemporaryName::Reused);
        let write = || atomic_file::replace(&self.path, &serde_json::to_vec(&self.record)?, options);
        write().map_err(in_state(&self.path))
    }
}

fn in_state(path: &Path) -> impl Fn(io::Error) -> Cause {
    |error| Cause::State(path.into(), error)
}

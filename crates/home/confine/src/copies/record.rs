//! Remembers the files that afield has copied to one directory, to tell them from the user's.
//!
//! A copy is *untouched* while it has the recorded size and modification time. The record is saved before the files get their
//! names, and has the old versions too, so an interrupted copy leaves no file that passes for the user's.
//!
//! A record is found by the directory's path. If it was written for another directory at that path, or there is none, the
//! project may have been renamed: the other records are then searched for copies that have left their directory for this one.
//! A record whose directory has left its path is renamed to `ID.old`, and is still searched.
//!
//! # Format
//!
//! This is version 2. The record is `copies/ID` in home's state directory, where `ID` is the volume's. A release leaves
//! a record of a later version unchanged, and takes all files in that directory for the user's. The record is one JSON
//! object, and is replaced by renaming `ID.new`. A process that changes the record or the copies holds an exclusive
//! `flock` on `ID.lock`. `ID.stage` has the files of an automatic copy until they are complete.
//!
//! | field | value |
//! |---|---|
//! | `version` | 2 |
//! | `directory` | the absolute path of home's directory, as `{"Unix":BYTES}` |
//! | `identity` | that directory's `[inode number, birth time in nanoseconds or 0]`, or `null` if it did not exist |
//! | `generation` | the number of automatic copies that have changed a file for the editor |
//! | `is_reported` | whether a job has said that home has built there, since a file for the editor was last copied |
//! | `files` | objects with the fields below; of several for one path, the last counts |
//! | `outdated` | such objects for home's files that a result could not replace, one for each `node` with that result |
//!
//! | field of a file | value |
//! |---|---|
//! | `path` | relative to the directory, and in the same form |
//! | `bytes`, `modified` | the copy's size, and its time as `[seconds, nanoseconds]` |
//! | `digest` | the 32 bytes of the contents' BLAKE3 hash, or `null` if only `--copy` has selected the file |
//! | `node` | the name of the node that had the file, or `null` if that is unknown or the project has been renamed |
//! | `volume` | the identity of the volume that had it, as a number, or `null` likewise |
//! | `origin` | that of the volume from which it was copied, or `null` if unknown |
//! | `source_modified`, `source_mode` | the file's time and permission bits in the volume, or `null` if unknown |
//! | `has_vanished` | whether no job has to say that the volume lacks the file. With a `node`, no new volume gets the file |
//! | `removed_on` | the names of the nodes on which the user has removed the volume since the file was copied |
//!
//! The next automatic copy dates the editor's files 2 + `generation` seconds after the epoch.
//!
//! `volume`, `origin` and `removed_on` are optional.
//!
//! Version 1 lacks `identity`, `outdated`, and the fields of a file after `digest`. The next copy rewrites it as
//! version 2. The time of such a file's arrival, its `ctime`, then stands in for `source_modified`.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::{self, DirBuilder, File, Metadata, TryLockError};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, UNIX_EPOCH};

use afield_link::contents::Hash;
use afield_link::copies::{Entry, VolumeIdentity};
use afield_linux::atomic_file::{self, Options, TemporaryName};
use serde::{Deserialize, Serialize};

use super::kinds::is_for_editor;
use super::listing::digest_of;
use super::{Cause, existing};
use crate::no_follow;

const VERSION: u32 = 2;

/// The extension of a record whose directory has left its path.
const RETIRED: &str = "old";

const LOCK_TIME_MAX: Duration = Duration::from_mins(2);
const LOCK_INTERVAL: Duration = Duration::from_millis(5);

/// The precisions with which file systems store times. A file may be staged on another one than its directory's.
const TIME_UNITS_NS: [i64; 6] = [1, 100, 1_000, 1_000_000, 10_000_000, 1_000_000_000];

/// Seconds and nanoseconds since the epoch.
pub(super) type Time = (i64, i64);

pub(super) fn now() -> Time {
    let time = UNIX_EPOCH.elapsed().unwrap_or_default();
    (time.as_secs() as i64, time.subsec_nanos().into())
}

/// The oldest time that a copy gets. Ninja takes 0 for a missing file.
pub(super) const OLDEST: Time = (1, 0);

/// Untouched copies, by their paths in the volume.
pub(super) type Copies = BTreeMap<PathBuf, Version>;

/// One version of a file that afield has copied. Version 1 of the format ends with `digest`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Version {
    pub path: OsString,
    pub bytes: u64,
    pub modified: Time,
    /// `None` if only `--copy` has selected the file.
    pub digest: Option<Hash>,
    /// The node whose volume for this directory had the file.
    pub node: Option<String>,
    /// That volume. It changes when another turns out to have the same contents, or is seeded with them.
    pub volume: Option<VolumeIdentity>,
    /// The volume that has delivered the file, and may replace it.
    pub origin: Option<VolumeIdentity>,
    pub source_modified: Option<Time>,
    pub source_mode: Option<u32>,
    /// Whether a job has said that the volume no longer has the file.
    #[serde(default)]
    pub has_vanished: bool,
    /// The nodes on which the user has removed the volume since.
    #[serde(default)]
    pub removed_on: Vec<String>,
}

impl Version {
    /// Describes home's file with this `status` as a copy of `source`.
    pub fn new(source: &Entry, node: &str, volume: Option<VolumeIdentity>, status: &Metadata) -> Self {
        Self {
            path: source.path.clone(),
            bytes: status.len(),
            modified: (status.mtime(), status.mtime_nsec()),
            digest: digest_of(source),
            node: Some(node.into()),
            volume,
            origin: volume,
            source_modified: Some(source.stamp.modified),
            source_mode: Some(source.mode),
            has_vanished: false,
            removed_on: Vec::new(),
        }
    }

    /// Returns whether this `volume` on `node` is the last that was known to have the file. Older records have only the name.
    pub fn belongs_to(&self, node: &str, volume: Option<VolumeIdentity>) -> bool {
        match self.volume {
            Some(_) => self.volume == volume,
            None => self.node.as_deref() == Some(node),
        }
    }

    /// Returns whether the file is known to have come from `volume`.
    pub fn is_from(&self, volume: Option<VolumeIdentity>) -> bool {
        volume.is_some() && self.origin == volume
    }

    /// Returns whether a job has removed the file from its volume.
    pub fn is_withdrawn(&self) -> bool {
        self.has_vanished && self.node.is_some()
    }

    pub fn describes(&self, status: &Metadata) -> bool {
        let (seconds, fraction) = self.modified;
        let is_rounded = |unit: &i64| status.mtime_nsec() == fraction - fraction % unit;
        !status.is_dir()
            && (self.bytes, seconds) == (status.len(), status.mtime())
            && TIME_UNITS_NS.iter().any(is_rounded)
    }

    pub fn is_untouched(&self, volume: &Path) -> bool {
        let status = volume.join(&self.path).symlink_metadata();
        status.is_ok_and(|status| self.describes(&status))
    }

    /// Returns the version that home's file is a copy of. A result stays one if it only has a new time, as after `git stash pop`.
    fn in_place(&self, volume: &Path) -> Option<Self> {
        let path = volume.join(&self.path);
        let status = path.symlink_metadata().ok()?;
        if self.describes(&status) {
            return Some(self.clone());
        }

        let may_be_restored = status.is_file()
            && status.len() == self.bytes
            && self.source_modified.is_some()
            && !is_for_editor(self.path.as_ref());
        (may_be_restored && self.digest.is_some() && digest_at(&path) == self.digest).then(|| Self {
            modified: (status.mtime(), status.mtime_nsec()),
            ..self.clone()
        })
    }

    /// Returns the latest time at which a job can have written this version.
    pub fn written(&self, volume: &Path) -> Time {
        let kept = (self.digest.is_none() && self.modified != OLDEST).then_some(self.modified);
        self.source_modified.or(kept).unwrap_or_else(|| {
            let status = volume.join(&self.path).symlink_metadata();
            status.map_or((i64::MAX, 0), |status| (status.ctime(), status.ctime_nsec()))
        })
    }
}

/// Returns the hash of a regular file at home, if it can be read.
pub(super) fn digest_at(path: &Path) -> Option<Hash> {
    let hash = || {
        io::Result::Ok(
            blake3::Hasher::new()
                .update_reader(no_follow::open(path)?)?
                .finalize(),
        )
    };
    let hash = hash().inspect_err(|error| tracing::debug!("cannot hash {}: {error}", path.display()));
    hash.ok().map(Into::into)
}

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub(super) struct Record {
    version: u32,
    directory: OsString,
    /// The directory's inode number and birth time, if it exists.
    identity: Option<(u64, u64)>,
    /// Counts the automatic copies that have changed a file for the editor.
    pub generation: u32,
    /// Whether a job has reported that home has built in the directory.
    pub is_reported: bool,
    pub files: Vec<Version>,
    /// Home's files that a result could not replace, each with that result's node.
    #[serde(default)]
    pub outdated: Vec<Version>,
}

fn path_of(directory: &Path, state: &Path) -> PathBuf {
    let hash = blake3::hash(directory.as_os_str().as_bytes());
    state.join("copies").join(&hash.to_hex()[..32])
}

fn identify(directory: &Path) -> Option<(u64, u64)> {
    let status = directory.symlink_metadata().ok()?;
    let birth = status.created().unwrap_or(UNIX_EPOCH).duration_since(UNIX_EPOCH);
    Some((status.ino(), birth.unwrap_or_default().as_nanos() as u64))
}

impl Record {
    fn new(directory: &Path) -> Self {
        Self {
            version: VERSION,
            directory: directory.into(),
            identity: None,
            generation: 0,
            is_reported: false,
            files: Vec::new(),
            outdated: Vec::new(),
        }
    }

    /// Reads the record without its lock. If that fails, no file counts as a copy.
    pub fn peek(directory: &Path, state: &Path) -> Self {
        let path = path_of(directory, state);
        let mut record = Self::load(&path, directory).unwrap_or_else(|cause| {
            tracing::debug!("no file in {} counts as a copy: {cause}", directory.display());
            Self::new(directory)
        });
        if !record.is_current() {
            record.inherit(&path);
        }
        record
    }

    fn read(path: &Path) -> Result<Option<Self>, Cause> {
        let parse = |bytes: Vec<u8>| match serde_json::from_slice::<Self>(&bytes) {
            Ok(record) if (1..=VERSION).contains(&record.version) => Ok(record),
            _ => Err(Cause::Format(path.into())),
        };
        existing(fs::read(path))
            .map_err(in_state(path))?
            .map(parse)
            .transpose()
    }

    fn load(path: &Path, directory: &Path) -> Result<Self, Cause> {
        match Self::read(path)? {
            Some(record) if record.directory != directory => Err(Cause::Format(path.into())),
            record => Ok(record.unwrap_or_else(|| Self::new(directory))),
        }
    }

    pub fn directory(&self) -> &Path {
        self.directory.as_ref()
    }

    /// Returns whether the record was written for the directory that now has its path.
    fn is_current(&self) -> bool {
        self.version == VERSION && self.identity == identify(self.directory())
    }

    /// Returns the last version of each file that is still in place.
    pub fn copies(&self) -> Copies {
        let present = self
            .files
            .iter()
            .filter_map(|file| file.in_place(self.directory()));
        present.map(|file| (file.path.clone().into(), file)).collect()
    }

    /// Adds the copies that have moved here from the directories of the records beside `own`. Returns those of these
    /// records whose directory is gone.
    fn inherit(&mut self, own: &Path) -> Vec<PathBuf> {
        let folder = own.parent().filter(|_| self.directory().exists());
        let entries = folder.into_iter().flat_map(fs::read_dir).flatten().flatten();
        let is_other = |path: &PathBuf| path != own && path.extension().is_none_or(|it| it == RETIRED);

        let mut abandoned = Vec::new();
        for path in entries.map(|entry| entry.path()).filter(is_other) {
            // A damaged record concerns only its own directory.
            let Ok(Some(other)) = Self::read(&path) else {
                continue;
            };
            let moved = self.moved_from(&other);
            if !moved.is_empty() {
                self.files.splice(..0, moved);
                self.generation = self.generation.max(other.generation);
                abandoned.extend((!other.directory().exists()).then_some(path));
            }
        }
        abandoned
    }

    fn moved_from(&self, other: &Self) -> Vec<Version> {
        let (here, there) = (self.directory(), other.directory());
        if here.file_name() != there.file_name() {
            return Vec::new();
        }

        let has_moved = |file: &&Version| {
            // Many projects have a header with the same size and the same date in 1970.
            let is_ambiguous = file.modified.1 == 0 && file.digest.is_some();
            // A file that the user has duplicated is the user's.
            (file.is_untouched(here) || here == there && file.in_place(here).is_some())
                && (here == there || !file.is_untouched(there))
                && (!is_ambiguous || digest_at(&here.join(&file.path)) == file.digest)
        };
        // The directory's new path has other volumes, from which the files have not vanished.
        let inherited = |file: &Version| Version {
            node: file.node.clone().filter(|_| file.has_vanished),
            volume: None,
            has_vanished: true,
            removed_on: Vec::new(),
            ..file.clone()
        };
        other.files.iter().filter(has_moved).map(inherited).collect()
    }
}

/// A record that no other copy uses meanwhile.
pub(super) struct Locked {
    pub record: Record,
    saved: Record,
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

        let record = Record::load(&path, directory)?;
        let mut locked = Self {
            saved: record.clone(),
            record,
            path,
            _lock: lock,
        };
        if !locked.record.is_current() {
            locked.take_over()?;
        }
        Ok(locked)
    }

    /// Makes the record that of the directory which now has its path.
    fn take_over(&mut self) -> Result<(), Cause> {
        let retire =
            |path: &Path| existing(fs::rename(path, path.with_extension(RETIRED))).map_err(in_state(path));

        let abandoned = self.record.inherit(&self.path);
        // The former directory may have been renamed, and has yet to inherit its copies.
        if !self.saved.files.is_empty() && self.saved.copies().is_empty() {
            retire(&self.path)?;
        }
        self.record.files = self.record.copies().into_values().collect();
        self.save()?;

        // They would pass for current if the project got its former name back.
        abandoned.iter().try_for_each(|path| retire(path).map(drop))
    }

    /// Returns a path in the state directory that only the holder of the lock uses.
    pub fn scratch_path(&self) -> PathBuf {
        self.path.with_extension("stage")
    }

    /// Writes the record if it has changed, or if its directory has been created.
    pub fn save(&mut self) -> Result<(), Cause> {
        self.record.version = VERSION;
        self.record.identity = identify(self.record.directory());
        if self.record == self.saved {
            return Ok(());
        }

        let options = Options::PLAIN.synced().through(TemporaryName::Reused);
        let write = || atomic_file::replace(&self.path, &serde_json::to_vec(&self.record)?, options);
        write().map_err(in_state(&self.path))?;
        self.saved = self.record.clone();
        Ok(())
    }
}

fn in_state(path: &Path) -> impl Fn(io::Error) -> Cause {
    |error| Cause::State(path.into(), error)
}

//! Home's records of the nodes with detached jobs. `docs/internals/formats.md` has the layout.
//!
//! The jobs themselves are recorded only on their node, so a submission that is killed leaves either a whole job or none. Home's record of a
//! snapshot precedes that, and is what lets the node ask for files.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::io::{ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_linux::atomic_file::{self, Options};
use afield_snapshot::jobs::{SnapshotState, Status};
use afield_snapshot::{Id, RawPath, frames};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::{About, Result, digest};

/// How long a record waits for the node to list its snapshot. After that, its submission has failed.
const SUBMISSION_TIME_MAX: Duration = Duration::from_hours(24);

/// Maximum number of a project's earlier misses that are sent beforehand. The latest count.
const USES_MAX: usize = 1 << 18;

/// The suffixes of a project's files that only save time.
const USES: &str = "used";
const HASHES: &str = "hashes";

/// Returns what identifies this machine and its root directory. A container may share home's state, but has other files.
pub fn origin() -> String {
    let root = fs::metadata("/").map(|root| (root.ino(), root.created().ok()));
    digest(format!("{} {:?}", afield_link::origin::OURS.machine, root.ok()).as_bytes())
}

/// The directory with all nodes' records.
#[derive(Debug, Clone)]
pub struct Records(PathBuf);

impl Records {
    pub fn new(state: &Path) -> Self {
        Self(state.join("detached"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the node with this ssh address. It need not have any record.
    pub fn node(&self, name: &str, url: &str) -> Node {
        Node {
            name: name.to_owned(),
            url: url.to_owned(),
            directory: self.0.join(digest(url.as_bytes())),
        }
    }

    pub fn nodes(&self) -> Result<Vec<Node>> {
        let mut nodes = Vec::new();
        for directory in entries(&self.0)? {
            if let Some((name, url)) = read::<(String, String)>(&directory.join("node"))? {
                nodes.push(self.node(&name, &url));
            }
        }
        Ok(nodes)
    }

    /// Makes submissions take turns in choosing a node and a name.
    pub fn lock(&self) -> Result<File> {
        self.lock_file("submissions.lock")
    }

    /// Makes fetches take turns, since two may concern the same files.
    pub fn lock_results(&self) -> Result<File> {
        self.lock_file("results.lock")
    }

    fn lock_file(&self, name: &str) -> Result<File> {
        create_directory(&self.0)?;
        let path = self.0.join(name);
        let file = File::create(&path).at(&path)?;
        match file.lock() {
            Err(error) if error.kind() != ErrorKind::Unsupported => Err(error).at(&path),
            _ => Ok(file),
        }
    }
}

/// Home's record of a snapshot. Nothing that decides where results go is taken from the node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Record {
    pub origin: String,
    pub project: RawPath,
    /// The project's build directories, whether or not they are volumes.
    pub builds: Vec<RawPath>,
    /// The paths of `--send`.
    pub sent: Vec<RawPath>,
    /// The Python distributions that the node may look up.
    pub downloads: BTreeSet<String>,
}

/// The node's last status, with the snapshots that it has listed only earlier.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Known {
    pub status: Status,
    /// Each with the host name of the machine that had it.
    pub absent: Vec<(SnapshotState, String)>,
}

/// Something that a project's jobs have missed, or done, on a node.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Use {
    File(PathBuf),
    Listing(PathBuf),
    /// A program has run until its misses ceased.
    Program(PathBuf),
}

#[derive(Debug, Clone)]
pub struct Node {
    pub name: String,
    pub url: String,
    directory: PathBuf,
}

impl Node {
    pub fn create(&self) -> Result<()> {
        let (path, identity) = (self.directory.join("node"), (self.name.clone(), self.url.clone()));
        if read(&path)?.as_ref() == Some(&identity) {
            return Ok(());
        }
        create_directory(&self.directory)?;
        write(&path, &identity, Options::PRIVATE.synced())
    }

    pub fn exists(&self) -> bool {
        self.directory.exists()
    }

    /// Deletes all of the node's records.
    pub fn remove(&self) -> Result<()> {
        remove(&self.directory, fs::remove_dir_all)
    }

    fn record_path(&self, snapshot: Id) -> PathBuf {
        self.directory.join(snapshot.to_string())
    }

    pub fn record(&self, snapshot: Id) -> Result<Option<Record>> {
        read(&self.record_path(snapshot))
    }

    pub fn add_record(&self, snapshot: Id, record: &Record) -> Result<()> {
        write(&self.record_path(snapshot), record, Options::PRIVATE.synced())?;
        File::open(&self.directory)
            .and_then(|it| it.sync_all())
            .at(&self.directory)
    }

    pub fn forget(&self, snapshot: Id) -> Result<()> {
        remove(&self.record_path(snapshot), fs::remove_file)
    }

    fn recorded(&self) -> Result<Vec<Id>> {
        Ok(entries(&self.directory)?
            .iter()
            .filter_map(|path| Id::of_file(path))
            .collect())
    }

    /// Returns what is known of the snapshots that home has records of. It is only a cache, so a damaged file counts as empty.
    pub fn known(&self) -> Known {
        let mut known: Known = read(&self.directory.join("status"))
            .unwrap_or_default()
            .unwrap_or_default();
        let is_recorded = |it: &SnapshotState| self.record_path(it.id).exists();
        known.status.snapshots.retain(is_recorded);
        known.absent.retain(|(it, _)| is_recorded(it));
        known
    }

    /// Returns whether the node may have news: a job is unfinished, or may have been submitted.
    pub fn is_active(&self) -> Result<bool> {
        let Known { status, absent } = self.known();
        let is_absent = |id: &Id| absent.iter().any(|(it, _)| it.id == *id);
        let is_open = |id: &Id| {
            status
                .snapshot(*id)
                .map_or(!is_absent(id), SnapshotState::is_running)
        };
        Ok(self.recorded()?.iter().any(is_open))
    }

    /// Saves the node's status, and forgets the snapshots that it has rightly removed.
    pub(crate) fn save(&self, status: &Status) -> Result<()> {
        let (old, mut absent) = (self.known(), Vec::new());
        let before = old
            .status
            .snapshots
            .iter()
            .map(|it| (it.clone(), old.status.machine.clone()));
        for (snapshot, machine) in before
            .chain(old.absent.clone())
            .filter(|(it, _)| status.snapshot(it.id).is_none())
        {
            match snapshot.has_layer {
                true => absent.push((snapshot, machine)),
                false => self.forget(snapshot.id)?,
            }
        }

        for id in self.recorded()? {
            let age = self
                .record_path(id)
                .metadata()
                .and_then(|it| it.modified())
                .ok()
                .and_then(|it| it.elapsed().ok());
            if age > Some(SUBMISSION_TIME_MAX)
                && status.snapshot(id).is_none()
                && absent.iter().all(|(it, _)| it.id != id)
            {
                self.forget(id)?;
            }
        }

        // A miss is no news to a later command, and there may be thousands a minute.
        let mut new = Known {
            status: status.clone(),
            absent,
        };
        for snapshot in &mut new.status.snapshots {
            snapshot
                .waits
                .retain(|it| status.now_ms.saturating_sub(it.since_ms) >= crate::contact::NOTABLE_WAIT_MS);
            (snapshot.misses, snapshot.revision) = (0, 0);
        }
        match (&new.status.snapshots, &new.absent, new.status.cpus)
            == (&old.status.snapshots, &old.absent, old.status.cpus)
        {
            true => Ok(()),
            false => write(&self.directory.join("status"), &new, Options::PRIVATE),
        }
    }

    fn project_file(&self, project: &Path, suffix: &str) -> PathBuf {
        self.directory
            .join(digest(project.as_os_str().as_bytes()))
            .with_extension(suffix)
    }

    pub(crate) fn hashes_path(&self, project: &Path) -> PathBuf {
        self.project_file(project, HASHES)
    }

    /// Each record is a letter and a path, between NUL bytes.
    pub fn add_use(&self, project: &Path, used: &Use) -> Result<()> {
        let (letter, path) = match used {
            Use::File(path) => (b'F', path),
            Use::Listing(path) => (b'L', path),
            Use::Program(key) => (b'P', key),
        };
        let (record, file) = (
            [&[0, letter], path.as_os_str().as_bytes(), &[0]].concat(),
            self.project_file(project, USES),
        );
        let opened = File::options().append(true).create(true).mode(0o600).open(&file);
        opened.and_then(|mut it| it.write_all(&record)).at(&file)
    }

    pub fn uses(&self, project: &Path) -> Result<Vec<Use>> {
        let bytes = read_bytes(&self.project_file(project, USES))?.unwrap_or_default();
        let uses = bytes.rsplit(|byte| *byte == 0).filter_map(|record| {
            let (letter, path) = record.split_first()?;
            let path = PathBuf::from(OsStr::from_bytes(path));
            match letter {
                b'F' => Some(Use::File(path)),
                b'L' => Some(Use::Listing(path)),
                b'P' => Some(Use::Program(path)),
                _ => None,
            }
        });
        Ok(uses.take(USES_MAX).collect())
    }

    /// Forgets what the jobs have used, so that no secret returns to a node that was cleared.
    pub fn forget_uses(&self) -> Result<()> {
        let is_cache = |path: &&PathBuf| path.extension().is_some_and(|it| it == USES || it == HASHES);
        entries(&self.directory)?
            .iter()
            .filter(is_cache)
            .try_for_each(|path| remove(path, fs::remove_file))
    }
}

fn create_directory(path: &Path) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .at(path)
}

fn is_missing(error: &std::io::Error) -> bool {
    matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory)
}

fn entries(directory: &Path) -> Result<Vec<PathBuf>> {
    match fs::read_dir(directory) {
        // No job can have been submitted with such a directory.
        Err(error) if is_missing(&error) || error.kind() == ErrorKind::PermissionDenied => Ok(Vec::new()),
        found => found
            .at(directory)?
            .map(|entry| entry.map(|it| it.path()).at(directory))
            .collect(),
    }
}

fn remove<'a>(path: &'a Path, how: impl FnOnce(&'a Path) -> std::io::Result<()>) -> Result<()> {
    how(path)
        .or_else(|error| if is_missing(&error) { Ok(()) } else { Err(error) })
        .at(path)
}

fn read_bytes(path: &Path) -> Result<Option<Vec<u8>>> {
    match fs::read(path) {
        Err(error) if is_missing(&error) => Ok(None),
        bytes => bytes.map(Some).at(path),
    }
}

pub(crate) fn read<T: DeserializeOwned>(path: &Path) -> Result<Option<T>> {
    read_bytes(path)?
        .map(|bytes| frames::decode_stored(&bytes).at(path))
        .transpose()
}

pub(crate) fn write(path: &Path, record: &impl Serialize, options: Options) -> Result<()> {
    frames::encode_stored(record)
        .and_then(|bytes| atomic_file::replace(path, &bytes, options))
        .at(path)
}

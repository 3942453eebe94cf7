//! The state of the files that a node has cached, kept until the node says which of them its jobs have read during an outage.
//!
//! A session that ends first never gets that report, while its jobs may continue and write to the node's disk. Every file that differs
//! from its snapshot at the next contact with the node therefore counts as a [stale read](crate::stale_reads). A snapshot is locked
//! while its session has contact, and does not count then.
//!
//! A snapshot is `outages/NODE-HOST-ID.files` in the store of saved bytes, and its lock is an exclusive `flock`. `NODE`
//! and `HOST` are the first 16 hexadecimal digits of the BLAKE3 hashes of the node's configured name and its host name.
//! Each record ends with a zero byte. The first is the time at which the node will have ended the jobs, in seconds
//! since the epoch. Each other one is `INODE:CTIME_SECONDS.NANOSECONDS` or `-` (already changed), a space, and a path.

use std::collections::BTreeSet;
use std::ffi::OsStr;
use std::fs::{File, Metadata, TryLockError};
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_linux::atomic_file::{self, Options};

use crate::{existing, make_directory, names, now_ms, remove, sync_directory};

const SUFFIX: &str = ".files";

/// The state of a file that is missing, or has already changed. It equals no other.
const UNKNOWN: &str = "-";

/// The names of a node. Either identifies it: the user may have two names for it, and a cluster may allocate another host.
#[derive(Debug, Clone, Copy)]
pub struct NodeNames<'a> {
    pub configured: &'a str,
    pub host: &'a str,
}

impl NodeNames<'_> {
    fn hashes(self) -> [String; 2] {
        [self.configured, self.host].map(|name| blake3::hash(name.as_bytes()).to_hex()[..16].to_owned())
    }
}

#[derive(Debug, PartialEq, Eq)]
pub struct Snapshot {
    /// When the node will have ended the jobs, in seconds since the epoch.
    end_seconds: i64,
    files: Vec<(String, PathBuf)>,
}

impl Snapshot {
    /// Records the present state of `files`. The node keeps its jobs for `grace`.
    pub fn take(files: Vec<PathBuf>, grace: Duration) -> Self {
        let end_seconds = (now_ms() / 1000).saturating_add(grace.as_secs());
        let mut snapshot = Self {
            end_seconds: end_seconds.try_into().unwrap_or(i64::MAX),
            files: Vec::from_iter(files.into_iter().map(|file| (String::new(), file))),
        };
        snapshot.refresh();
        snapshot
    }

    /// Adds files that the node has in an older state than their present one.
    pub fn add_changed(&mut self, files: Vec<PathBuf>) {
        self.files
            .extend(files.into_iter().map(|file| (UNKNOWN.to_owned(), file)));
    }

    fn refresh(&mut self) {
        for (state, file) in &mut self.files {
            *state = file
                .metadata()
                .map_or_else(|_| UNKNOWN.to_owned(), |status| state_of(&status));
        }
    }

    /// Leaves out the files that build tools notice anyway: those that are gone, or newer than anything that the jobs have written.
    fn changed(self) -> impl Iterator<Item = PathBuf> {
        self.files.into_iter().filter_map(move |(state, file)| {
            let status = file.metadata().ok()?;
            (state != state_of(&status) && status.mtime() <= self.end_seconds).then_some(file)
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut bytes = format!("{}\0", self.end_seconds).into_bytes();
        for (state, file) in &self.files {
            bytes.extend([state.as_bytes(), b" ", file.as_os_str().as_bytes(), b"\0"].concat());
        }
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut records = bytes.strip_suffix(b"\0")?.split(|byte| *byte == 0);
        let end_seconds = str::from_utf8(records.next()?).ok()?.parse().ok()?;

        let files = records.map(|record| {
            let mut fields = record.splitn(2, |byte| *byte == b' ');
            let state = str::from_utf8(fields.next()?).ok()?.to_owned();
            Some((state, OsStr::from_bytes(fields.next()?).into()))
        });
        let files = files.collect::<Option<_>>()?;
        Some(Self { end_seconds, files })
    }
}

/// The inode number shows that a directory above the file has been replaced.
fn state_of(status: &Metadata) -> String {
    format!("{}:{}.{:09}", status.ino(), status.ctime(), status.ctime_nsec())
}

/// The directory of snapshots.
#[derive(Debug, Clone)]
pub struct Snapshots(PathBuf);

impl Snapshots {
    /// `root` is the store of saved bytes.
    pub fn new(root: &Path) -> Self {
        Self(root.join("outages"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Returns the path for the snapshot of a session that begins now.
    pub fn new_path(&self, node: NodeNames<'_>, session: u64) -> PathBuf {
        let ([configured, host], agent) = (node.hashes(), std::process::id());
        self.0.join(format!(
            "{configured}-{host}-{}-{agent}-{session}{SUFFIX}",
            now_ms()
        ))
    }

    /// Stores a snapshot so that it outlasts a power failure.
    pub fn save(&self, path: &Path, snapshot: &Snapshot) -> io::Result<()> {
        make_directory(&self.0)?;
        atomic_file::replace(path, &snapshot.encode(), Options::PRIVATE)?;

        // A sync can take seconds. A rename after it would bring back a snapshot that has been reported and discarded meanwhile.
        // If a power failure damages the file before the sync, the user gets a general warning instead.
        if let Some(file) = existing(File::open(path))? {
            file.sync_all()?;
        }
        sync_directory(&self.0)
    }

    /// Stores a snapshot that counts only once the `lock` is closed. That is replaced only on success.
    pub fn save_locked(&self, path: &Path, snapshot: &Snapshot, lock: &mut Option<File>) -> io::Result<()> {
        make_directory(&self.0)?;
        let mut new_lock = None;
        atomic_file::replace_with(path, Options::PRIVATE, |file| {
            new_lock.insert(file.try_clone()?).lock()?;
            file.write_all(&snapshot.encode())
        })?;
        *lock = new_lock;
        Ok(())
    }

    pub fn discard(&self, path: &Path) -> io::Result<()> {
        remove(path)
    }

    /// Returns the snapshots of `node` that are older than its last message, which came `silent` ago.
    pub fn outdated(&self, node: NodeNames<'_>, silent: Duration) -> io::Result<Vec<PathBuf>> {
        let (hashes, mut paths) = (node.hashes(), Vec::new());
        for name in names(&self.0, SUFFIX)? {
            if !name.split('-').zip(&hashes).any(|(found, hash)| found == hash) {
                continue;
            }

            let path = self.0.join(name + SUFFIX);
            let saved = existing(path.metadata().and_then(|status| status.modified()))?;
            // A time in the future means that the clock has been set back.
            if saved.is_some_and(|time| !time.elapsed().is_ok_and(|age| age < silent)) {
                paths.push(path);
            }
        }
        Ok(paths)
    }

    /// Returns the files that differ from the snapshot at `path`, unless that is locked or gone.
    pub fn changed(&self, path: &Path) -> io::Result<Option<BTreeSet<PathBuf>>> {
        Ok(load(path)?.map(|snapshot| snapshot.changed().collect()))
    }

    /// Returns the files that differ from any snapshot.
    pub fn all_changed(&self) -> io::Result<BTreeSet<PathBuf>> {
        let mut files = BTreeSet::new();
        for name in names(&self.0, SUFFIX)? {
            files.extend(self.changed(&self.0.join(name + SUFFIX))?.unwrap_or_default());
        }
        Ok(files)
    }

    /// Forgets the changes so far. A snapshot stays for further ones while its jobs may still run.
    pub fn dismiss(&self) -> io::Result<()> {
        for name in names(&self.0, SUFFIX)? {
            let path = self.0.join(name + SUFFIX);
            match load(&path) {
                Ok(Some(mut snapshot)) if snapshot.end_seconds >= (now_ms() / 1000) as i64 => {
                    snapshot.refresh();
                    self.save(&path, &snapshot)?;
                }
                Ok(None) => {}
                Err(error) if error.kind() != ErrorKind::InvalidData => return Err(error),
                _ => remove(&path)?,
            }
        }
        Ok(())
    }
}

/// Returns `None` if the snapshot is locked or gone.
fn load(path: &Path) -> io::Result<Option<Snapshot>> {
    let Some(mut file) = existing(File::open(path))? else {
        return Ok(None);
    };
    match file.try_lock_shared() {
        Err(TryLockError::WouldBlock) => return Ok(None),
        result => result?,
    }
    // Its session may have replaced it since the open.
    let current = existing(path.metadata())?.map(|status| status.ino());
    if current != Some(file.metadata()?.ino()) {
        return Ok(None);
    }

    let mut bytes = Vec::new();
    file.read_to_end(&mut bytes)?;
    let damaged = || io::Error::new(ErrorKind::InvalidData, "a record is damaged");
    Snapshot::decode(&bytes).map(Some).ok_or_else(damaged)
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::time::SystemTime;

    use super::*;

    const NODE: NodeNames<'static> = NodeNames {
        configured: "big",
        host: "node7",
    };
    const HOUR: Duration = Duration::from_hours(1);

    #[test]
    fn snapshots_survive_encoding_and_damage_causes_no_panic() {
        for seed in 0..500 {
            let mut random = fastrand::Rng::with_seed(seed);
            let files = (0..random.usize(..5)).map(|_| {
                let path = Vec::from_iter((0..random.usize(..20)).map(|_| random.u8(1..)));
                (random.u64(..).to_string(), OsStr::from_bytes(&path).into())
            });
            let (files, end_seconds) = (files.collect(), random.i64(..));
            let snapshot = Snapshot { end_seconds, files };

            let mut bytes = snapshot.encode();
            assert_eq!(Snapshot::decode(&bytes).as_ref(), Some(&snapshot), "seed {seed}");
            let at = random.usize(..bytes.len());
            bytes[at] ^= random.u8(1..);
            assert_ne!(Snapshot::decode(&bytes), Some(snapshot), "seed {seed}");
        }
    }

    #[test]
    fn changes_count_from_the_unlock_until_the_end_or_a_dismissal() {
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let files = ["before", "edited", "late", "removed", "same"].map(|name| root.path().join(name));
        let [before, edited, late, removed, same] = &files;
        let replace = |file: &Path| {
            fs::write(root.path().join("draft"), "new").unwrap();
            fs::rename(root.path().join("draft"), file).unwrap();
        };
        files.iter().for_each(|file| replace(file));

        let (snapshots, mut snapshot) = (Snapshots::new(root.path()), Snapshot::take(files.to_vec(), HOUR));
        snapshot.add_changed(vec![before.clone()]);
        let mut lock = None;
        snapshots
            .save_locked(&snapshots.new_path(NODE, 1), &snapshot, &mut lock)
            .unwrap();
        replace(edited);
        let after_the_end = SystemTime::now() + 2 * HOUR;
        File::open(late).unwrap().set_modified(after_the_end).unwrap();
        fs::remove_file(removed).unwrap();
        snapshots.dismiss().unwrap();
        assert_eq!(snapshots.all_changed().unwrap(), [].into());
        lock.unwrap().unlock().unwrap();
        assert_eq!(
            snapshots.all_changed().unwrap(),
            [before, edited].map(Clone::clone).into()
        );

        snapshots.dismiss().unwrap();
        replace(same);
        assert_eq!(snapshots.all_changed().unwrap(), [same.clone()].into());
    }

    #[test]
    fn only_later_contact_with_the_same_node_outdates_a_snapshot() {
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        let snapshots = Snapshots::new(root.path());
        let path = snapshots.new_path(NODE, 1);
        snapshots.save(&path, &Snapshot::take(Vec::new(), HOUR)).unwrap();

        let count = |configured, host, silent| {
            let node = NodeNames { configured, host };
            snapshots.outdated(node, silent).unwrap().len()
        };
        assert_eq!(count("big", "node8", Duration::ZERO), 1);
        assert_eq!(count("alias", "node7", Duration::ZERO), 1);
        assert_eq!(count("node7", "big", Duration::ZERO), 0);
        assert_eq!(count("big", "node7", HOUR), 0);
    }
}

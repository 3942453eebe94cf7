//! Delays receipts until their writes are on home's disk.
//!
//! A job that can change a directory of the node may remove its source there once it has written a copy. So each round syncs
//! the written files, the directories in which the session has changed names, and once those above each file, which a
//! script may have made just before the job.
//!
//! No descriptor is held between rounds: on NFS, that would keep a removed file in its directory. The whole file system is
//! synced instead if a file cannot be found or opened again, if a round has very many, or under a scratch layer, whose
//! journal counts too.

use std::collections::{HashMap, HashSet};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_file_service::files::lock_memory::{leased, open_unleased};
use afield_file_service::files::{FileService, Tree};
use afield_home_sys::proc::shown_path;
use afield_home_sys::thread::spawn;
use afield_link::undelivered::Receipt;
use afield_rerun::fence;
use afield_rpc::Answer;
use afield_sync::Mutex;
use afield_sync::mpsc::{Receiver, Sender, SyncSender, channel, sync_channel};
use afield_view::View;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, StatxFlags, fsync, makedev, open, statx, syncfs};
use rustix::io::Errno;
use tracing::{debug, warn};

use crate::session::error::SessionError;
use crate::session::guests::ending::Flush;

/// Maximum number of requests that wait for the disk. Any further one stops the session's reader, and so its writers.
const WAITING_MAX: usize = 32;

/// The least time between two rounds, unless many requests are waiting.
const PERIOD: Duration = Duration::from_secs(2);

/// How long the end of a session waits for the last round.
const FLUSH_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of files that one round syncs singly. Each waits for the disk.
const FSYNCS_MAX: usize = 256;

/// How often a file is looked up before its file system is synced. The job may be renaming or removing it.
const ATTEMPTS_MAX: usize = 3;

/// Maximum number of entries in each table.
const FILES_MAX: usize = 1 << 16;

/// A device and an inode number.
type Identity = (u64, u64);

/// Where a file was last seen.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Location {
    pub path: PathBuf,
    identity: Identity,
    /// Whether it is a regular file or directory that has a name.
    pub is_stored: bool,
}

impl Location {
    pub fn of(file: impl AsFd) -> Option<Self> {
        let status = statx(
            &file,
            "",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::BASIC_STATS,
        )
        .ok()?;
        let kind = FileType::from_raw_mode(status.stx_mode.into());
        Some(Self {
            path: shown_path(file.as_fd()),
            identity: (
                makedev(status.stx_dev_major, status.stx_dev_minor),
                status.stx_ino,
            ),
            is_stored: status.stx_nlink > 0 && (kind.is_file() || kind.is_dir()),
        })
    }

    pub fn unknown() -> Self {
        Self {
            path: PathBuf::new(),
            identity: (0, 0),
            is_stored: true,
        }
    }

    /// Returns `None` if the path no longer leads to the file, or the file is unreadable.
    fn open(&self) -> Option<OwnedFd> {
        let (file, _) = find(&self.path).filter(|(_, found)| found == self)?;
        match leased(&file) {
            Some(description) => description.as_fd().try_clone_to_owned().ok(),
            None => open_unleased(file.as_fd(), OFlags::NONBLOCK | OFlags::CLOEXEC).ok(),
        }
    }
}

fn find(path: &Path) -> Option<(OwnedFd, Location)> {
    let file = open(
        path,
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
        Mode::empty(),
    )
    .ok()?;
    Location::of(&file).map(|location| (file, location))
}

/// The file that a receipt is for.
#[derive(Debug)]
pub(crate) enum Written {
    Inode(u64),
    Handle(Location),
}

/// A receipt that waits for the disk.
pub(super) struct Unsynced {
    pub receipt: Receipt,
    /// Absent for a stream.
    pub file: Option<Written>,
}

enum Request {
    Receipts(Answer<Vec<Receipt>>, Vec<Unsynced>),
    /// Starts a round at once, and is dropped after it.
    Flush(Sender<()>),
}

#[derive(Debug, Default)]
struct Changes {
    /// The changed inodes, which the node may forget before they are synced.
    locations: HashMap<u64, Location>,
    /// Those in which names have changed since the last round.
    directories: HashSet<u64>,
    has_overflowed: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Syncer {
    requests: SyncSender<Request>,
    changes: Arc<Mutex<Changes>>,
}

/// Dates receipts, and sends them.
pub(crate) fn answer(
    answer: Answer<Vec<Receipt>>,
    receipts: impl Iterator<Item = Receipt>,
) -> Result<(), SessionError> {
    let dated = |receipt| Receipt {
        time_ms: afield_undelivered::now_ms(),
        ..receipt
    };
    Ok(answer.send(&receipts.map(dated).collect())?)
}

impl Syncer {
    pub fn start(files: &Arc<FileService>, view: &View) -> io::Result<Self> {
        let ((requests, waiting), changes) = (sync_channel(WAITING_MAX), Arc::default());
        let mut worker = Worker {
            files: Arc::downgrade(files),
            changes: Arc::clone(&changes),
            fsyncs_max: if view.has_own_files() { 0 } else { FSYNCS_MAX },
            ..Worker::default()
        };
        spawn("receipts", move || worker.run(&waiting))?;
        Ok(Self { requests, changes })
    }

    pub fn queue(&self, answer: Answer<Vec<Receipt>>, receipts: Vec<Unsynced>) -> Result<(), SessionError> {
        self.requests
            .send(Request::Receipts(answer, receipts))
            .map_err(|_| SessionError::Stopped)
    }

    /// Call before a FUSE request is executed.
    pub fn note_request(&self, tree: &Tree, request: &[u8]) {
        let Some((header, opcode, first)) = fence::parse(request) else {
            return;
        };
        match opcode {
            Opcode::Forget => self.locate(tree, header.inode, true),
            Opcode::BatchForget => {
                // A count precedes pairs of an inode and its lookups.
                let (words, _) = request[size_of::<RequestHeader>()..].as_chunks();
                for inode in words.iter().skip(1).step_by(2) {
                    self.locate(tree, u64::from_le_bytes(*inode), true);
                }
            }
            _ if fence::is_change(opcode, first as i32) => self.locate(tree, header.inode, false),
            _ => {}
        }
    }

    /// Call after a FUSE request has succeeded.
    pub fn note_names(&self, tree: &Tree, request: &[u8]) {
        use Opcode::*;
        let directories = match fence::parse(request) {
            Some((header, Rename | Rename2, target)) => [header.inode, target],
            Some((
                header,
                Create | MakeNode | MakeDirectory | SymbolicLink | Link | Unlink | RemoveDirectory,
                _,
            )) => [header.inode; 2],
            _ => return,
        };
        self.locate(tree, directories[1], false);

        let changes = &mut *self.changes.lock();
        if changes.directories.len() < FILES_MAX {
            changes.directories.extend(directories);
        }
    }

    /// Records the location of an inode: if it `updates`, only of a known one, and otherwise only of a new one.
    fn locate(&self, tree: &Tree, inode: u64, updates: bool) {
        if self.changes.lock().locations.contains_key(&inode) != updates {
            return;
        }
        let location = tree.cached_path_descriptor(inode).and_then(Location::of);

        let changes = &mut *self.changes.lock();
        if changes.locations.len() >= FILES_MAX {
            (changes.locations, changes.has_overflowed) = (HashMap::new(), true);
        }
        let known = changes.locations.entry(inode).or_insert_with(Location::unknown);
        if let Some(location) = location {
            *known = location;
        }
    }
}

#[derive(Default)]
struct Worker {
    files: Weak<FileService>,
    changes: Arc<Mutex<Changes>>,
    fsyncs_max: usize,
    /// The files whose ancestors have been synced, with the path that they had then.
    anchored: HashSet<Location>,
    /// This round's results, for files and for whole devices.
    synced: HashMap<Identity, bool>,
    devices: HashMap<u64, bool>,
}

impl Worker {
    fn run(&mut self, waiting: &Receiver<Request>) {
        let mut due = Instant::now();
        let has_files = |request: &Request| matches!(request, Request::Receipts(_, all) if all.iter().any(|it| it.file.is_some()));
        while let Ok(first) = waiting.recv() {
            let (syncs, mut round) = (has_files(&first), vec![first]);
            while syncs
                && round.len() <= WAITING_MAX / 2
                && !matches!(round.last(), Some(Request::Flush(_)))
                && let Ok(next) = waiting.recv_timeout(due.saturating_duration_since(Instant::now()))
            {
                round.push(next);
            }

            (self.synced, self.devices) = Default::default();
            let has_names = !syncs || self.sync_directories();
            round
                .into_iter()
                .for_each(|request| self.serve(request, has_names));
            if syncs {
                due = Instant::now() + PERIOD;
            }
        }
    }

    fn serve(&mut self, request: Request, has_names: bool) {
        let (reply, receipts) = match request {
            Request::Receipts(reply, receipts) => (reply, receipts),
            Request::Flush(running) => return drop(running),
        };
        let receipts = receipts.into_iter().map(|Unsynced { mut receipt, file }| {
            receipt.has_loss |=
                file.is_some_and(|file| !(self.sync_written(&file, Self::sync_with_ancestors) && has_names));
            receipt
        });
        if let Err(error) = answer(reply, receipts) {
            debug!("sending receipts: {error}");
        }
    }

    /// Returns `None` for a forgotten inode that has had no change.
    fn locate(&self, inode: u64) -> Option<Location> {
        let file = self
            .files
            .upgrade()
            .and_then(|files| files.tree.path_descriptor(inode).ok());
        file.and_then(Location::of).or_else(|| {
            let changes = self.changes.lock();
            changes
                .locations
                .get(&inode)
                .cloned()
                .or(changes.has_overflowed.then(Location::unknown))
        })
    }

    /// This and the following functions return whether they have succeeded.
    fn sync_directories(&mut self) -> bool {
        let directories = std::mem::take(&mut self.changes.lock().directories);
        let has_failed = |inode: &u64| !self.sync_written(&Written::Inode(*inode), Self::sync);
        directories.into_iter().filter(has_failed).count() == 0
    }

    /// `sync` returns `None` if it cannot sync the file singly.
    fn sync_written(&mut self, file: &Written, sync: fn(&mut Self, &Location) -> Option<bool>) -> bool {
        let mut last = Location::unknown();
        for _ in 0..ATTEMPTS_MAX {
            let current = match file {
                Written::Inode(inode) => self.locate(*inode),
                Written::Handle(location) => Some(location.clone()),
            };
            last = match current.filter(|it| it.is_stored) {
                Some(current) if self.devices.contains_key(&current.identity.0) => {
                    return self.sync_device(&current);
                }
                Some(current) => current,
                None => return true,
            };
            if let Some(is_synced) = sync(self, &last) {
                return is_synced;
            }
        }
        self.sync_device(&last)
    }

    fn sync_with_ancestors(&mut self, file: &Location) -> Option<bool> {
        let mut is_synced = self.sync(file)?;
        if self.anchored.contains(file) {
            return Some(is_synced);
        }

        // The user has made no entry in a directory that is not writable. It may be unreadable too, as `/home` often is.
        let is_writable =
            |path: &&Path| rustix::fs::access(*path, rustix::fs::Access::WRITE_OK) != Err(Errno::ACCESS);
        for path in file.path.ancestors().skip(1).filter(is_writable) {
            let (_, above) = find(path)?;
            is_synced &= above.identity.0 != file.identity.0 || self.sync(&above)?;
        }

        if self.anchored.len() >= FSYNCS_MAX {
            self.anchored.clear();
        }
        self.anchored.extend(is_synced.then(|| file.clone()));
        Some(is_synced)
    }

    fn sync(&mut self, file: &Location) -> Option<bool> {
        if self.synced.contains_key(&file.identity) || self.synced.len() >= self.fsyncs_max || !file.is_stored
        {
            return self.synced.get(&file.identity).copied();
        }

        let is_synced = match fsync(file.open()?) {
            // Some file systems cannot sync a directory or a read-only descriptor.
            Err(Errno::INVAL | Errno::BADF | Errno::ROFS | Errno::NOTSUP) => return None,
            result => result
                .inspect_err(|errno| warn!("syncing {:?}: {errno}", file.path))
                .is_ok(),
        };
        self.synced.insert(file.identity, is_synced);
        Some(is_synced)
    }

    /// Syncs the file system of `file`, or all if that is out of reach.
    fn sync_device(&mut self, file: &Location) -> bool {
        *self.devices.entry(file.identity.0).or_insert_with(|| {
            debug!("syncing the file system of {:?}", file.path);
            let above = file
                .path
                .ancestors()
                .filter_map(find)
                .map(|(_, location)| location);
            match above
                .filter(|it| it.is_stored && it.identity.0 == file.identity.0)
                .find_map(|it| it.open())
            {
                Some(other) => syncfs(other)
                    .inspect_err(|errno| warn!("syncing {:?}: {errno}", file.path))
                    .is_ok(),
                None => {
                    rustix::fs::sync();
                    true
                }
            }
        })
    }
}

impl Flush for Syncer {
    /// Sends the queued receipts, unless the disk is slow.
    fn flush(&self) {
        let (running, done) = channel();
        if self.requests.try_send(Request::Flush(running)).is_ok() {
            let result = done.recv_timeout(FLUSH_TIME_MAX);
            debug!(?result, "waited for the last receipts");
        }
    }
}

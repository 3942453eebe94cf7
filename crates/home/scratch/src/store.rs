//! The copy-on-write store: a directory that holds the file changes of `--scratch` jobs.
//!
//! A file enters the store in this order, so that the store stays consistent if afield is killed at any
//! point:
//!
//! 1. The file is copied, and the copy is recorded in the store's log.
//! 2. The copy is linked into the store's directory tree.
//! 3. The original is hidden from jobs.

use std::ffi::{OsStr, OsString};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::Write;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use afield_sync::{RwLock, RwLockReadGuard, rank};
use rustix::fs::{FallocateFlags, Mode, OFlags, Statx};
use rustix::io::{self, Errno};

use crate::files::{self, Item, errno};
use crate::journal::{CopyJournal, Entry, FileCopy, Initial, Record, Snapshot, split};
use crate::keep::plan::Phase;
use crate::{At, Error};

const FORMAT_PREFIX: &str = "afield scratch ";
const VERSION: &str = "1";

/// Timeout for locking the copy-on-write store. Waiting helps because the store stays locked for a moment
/// after a `--scratch` job has exited.
const LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// The least size of the file `reserve`, whose space lets a full store be trimmed or kept.
const RESERVE_BYTES_MIN: u64 = 64 << 10;

/// The opened directory in which a copy-on-write layer (`--scratch`) stores its changes.
#[derive(Debug)]
pub struct ScratchStore {
    pub(crate) path: PathBuf,
    /// The copy-on-write store's `format` file, locked to exclude other writers. `None` if the store was
    /// opened only to list its changes.
    _lock: Option<File>,
    /// The copy-on-write store's `layer` subdirectory. It holds all file changes of `--scratch` jobs, so that
    /// a single rename can discard them.
    pub(crate) layer: Item,
    pub(crate) copies: Item,
    /// Home's root directory.
    pub(crate) home: Item,
    pub(crate) journal_file: File,
    journal: RwLock<CopyJournal, rank::ScratchJournal>,
    next_number: AtomicU64,
    /// The size of the reserve, or `u64::MAX` if none is maintained.
    reserved_bytes: AtomicU64,
}

/// Maps an absolute path at home to that of its copy-on-write version: `/a/b` becomes `tree/a/b`. The result
/// is relative to the store's `layer` subdirectory.
pub(crate) fn in_tree(path: &Path) -> PathBuf {
    Path::new("tree")
        .components()
        .chain(path.components().skip(1))
        .collect()
}

/// Returns true if the directory `path` is a copy-on-write store, and false if it is missing or empty. Fails
/// if it holds anything else.
fn exists(path: &Path) -> Result<bool, Error> {
    let Some(directory) = files::optional(Item::directory(path)).at(path)? else {
        return Ok(false);
    };

    let names = directory.names().at(path)?;
    let text = files::optional(fs::read(path.join("format")).map_err(errno)).at(path)?;
    let text = text.unwrap_or_default();
    match String::from_utf8_lossy(&text)
        .trim_end()
        .strip_prefix(FORMAT_PREFIX)
    {
        Some(VERSION) => Ok(true),
        Some(other) => Err(Error::Version(path.to_owned(), other.to_owned())),
        None if text.is_empty() && names.iter().all(|name| name == "format") => Ok(false),
        None => Err(Error::NotAStore(path.to_owned())),
    }
}

/// Locks the existing copy-on-write store at `path` exclusively until the returned file is closed. Waits at
/// most `LOCK_TIMEOUT`.
fn lock(path: &Path) -> Result<File, Error> {
    let file = File::options().write(true).open(path.join("format")).at(path)?;
    let deadline = Instant::now() + LOCK_TIMEOUT;
    loop {
        match file.try_lock() {
            Ok(()) => return Ok(file),
            Err(TryLockError::Error(error)) => return Err(error).at(path),
            Err(_) if Instant::now() > deadline => return Err(Error::Busy(path.to_owned())),
            Err(_) => std::thread::sleep(Duration::from_millis(10)),
        }
    }
}

/// Atomically discards all file changes in the copy-on-write store at `path`, then deletes their data. The
/// caller must hold the store's lock.
pub(crate) fn clear(path: &Path) -> Result<(), Error> {
    let store = Item::directory(path).at(path)?;
    store.remove_tree("trash".as_ref()).at(path)?;
    files::optional(rustix::fs::renameat(&store.fd, "layer", &store.fd, "trash")).at(path)?;
    store.remove_tree("trash".as_ref()).at(path)
}

fn create_directory(path: &Path) -> Result<(), Error> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .at(path)
}

fn open_or_create(path: &Path) -> Result<File, Error> {
    File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)
        .at(path)
}

impl ScratchStore {
    /// Creates an empty copy-on-write store for `--scratch` jobs in the directory `path`, unless one exists
    /// there.
    pub fn create(path: &Path) -> Result<(), Error> {
        if !exists(path)? {
            create_directory(path)?;
            let text = format!("{FORMAT_PREFIX}{VERSION}\n");
            open_or_create(&path.join("format"))?
                .write_all(text.as_bytes())
                .at(path)?;
        }
        Ok(())
    }

    /// Opens and locks the copy-on-write store at `path` for `--scratch` jobs, creating it if necessary.
    /// Copies that earlier jobs did not modify are deleted, so that they do not conceal later changes to
    /// home's originals.
    pub fn open_for_jobs(path: &Path) -> Result<Self, Error> {
        Self::create(path)?;
        let lock = lock(path)?;
        Phase::check_none(path)?;

        create_directory(&path.join("layer/copies"))?;
        open_or_create(&path.join("layer/journal"))?;
        let store = Self::load(path, Some(lock.try_clone().at(path)?))?;
        store.prune(&[])?;

        let store = Self::load(path, Some(lock))?;
        store.reserved_bytes.store(0, Ordering::Relaxed);
        store.reserve(store.journal().bytes);
        Ok(store)
    }

    /// Reserves space for a plan and a new journal, as far as the file system allows.
    fn reserve(&self, journal_bytes: u64) {
        let bytes = (3 * journal_bytes + RESERVE_BYTES_MIN / 2).next_multiple_of(RESERVE_BYTES_MIN);
        if self.reserved_bytes.fetch_max(bytes, Ordering::Relaxed) >= bytes {
            return;
        }

        let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let file = rustix::fs::openat(&self.layer.fd, "reserve", flags, Mode::RUSR | Mode::WUSR);
        if let Err(errno) =
            file.and_then(|file| rustix::fs::fallocate(file, FallocateFlags::KEEP_SIZE, 0, bytes))
        {
            tracing::debug!(path = ?self.path, "cannot reserve space in the scratch layer: {errno}");
        }
    }

    pub(crate) fn release_reserve(&self) -> Result<(), Error> {
        self.layer.remove("reserve".as_ref()).at(&self.path)
    }

    /// Opens the copy-on-write store at `path` to list its file changes. With `exclusive`, also locks it so
    /// that they can be applied or discarded. Returns `None` if no job has used the store since it was last
    /// emptied.
    pub fn open(path: &Path, exclusive: bool) -> Result<Option<Self>, Error> {
        if !exists(path)? {
            return Ok(None);
        }
        let lock = exclusive.then(|| lock(path)).transpose()?;
        let is_used = path.join("layer/journal").try_exists().at(path)?;
        is_used.then(|| Self::load(path, lock)).transpose()
    }

    /// Discards all file changes of `--scratch` jobs from the copy-on-write store at `path`. Works even if
    /// the store's log is damaged.
    pub fn discard_all(path: &Path) -> Result<(), Error> {
        if exists(path)? {
            let _lock = lock(path)?;
            Phase::check_none(path)?;
            clear(path)?;
        }
        Ok(())
    }

    fn load(path: &Path, lock: Option<File>) -> Result<Self, Error> {
        let layer = Item::directory(path)
            .and_then(|store| store.get("layer".as_ref()))
            .at(path)?;
        let copies = layer.get("copies".as_ref()).at(path)?;
        let name = path.join("layer/journal");
        let access = if lock.is_some() {
            OFlags::RDWR
        } else {
            OFlags::RDONLY
        };
        let file = layer
            .get("journal".as_ref())
            .and_then(|item| files::reopen(item.fd, access));
        let journal_file = File::from(file.at(&name)?);
        let text = fs::read(&name).at(&name)?;
        let mut journal = CopyJournal::parse(&text).map_err(|line| Error::Damaged(name, line))?;
        let next_number = journal
            .copies
            .keys()
            .max()
            .map_or(1, |last| last.saturating_add(1));

        for number in journal.copies.keys().copied().collect::<Vec<_>>() {
            if let Some(copy) = copies.child(number.to_string().as_ref()).at(path)? {
                journal.inodes.insert(copy.stat.stx_ino, number);
            } else {
                journal.copies.remove(&number);
            }
        }

        Ok(Self {
            path: path.to_owned(),
            _lock: lock,
            layer,
            copies,
            home: Item::directory("/".as_ref()).at("/".as_ref())?,
            journal_file,
            journal: RwLock::new(journal),
            next_number: AtomicU64::new(next_number),
            reserved_bytes: AtomicU64::new(u64::MAX),
        })
    }

    /// Read-locks and returns the log of files that `--scratch` jobs have copied or removed. Drop the guard
    /// before calling another method on `self`.
    pub fn journal(&self) -> RwLockReadGuard<'_, CopyJournal> {
        self.journal.read()
    }

    /// Appends a record to the copy-on-write store's log file, overwriting any incomplete line that a crash
    /// or a full disk has left.
    pub(crate) fn record(&self, record: Record) -> io::Result<()> {
        let line = record.to_line();
        let mut journal = self.journal.write();
        self.journal_file
            .write_all_at(line.as_bytes(), journal.bytes)
            .map_err(errno)?;
        journal.bytes += line.len() as u64;
        journal.insert(record);
        self.reserve(journal.bytes);
        Ok(())
    }

    /// Records that `--keep` itself has changed home's file from `then` to `now`, which is no conflict.
    pub(crate) fn accept(&self, then: &Snapshot, now: Snapshot) -> io::Result<()> {
        if then.id == now.id && then.is_intact(&now) {
            return Ok(());
        }

        let journal = self.journal();
        let entries = journal
            .entries()
            .filter(|entry| journal.is_unchanged(&entry.original, then));
        let copies = journal
            .copy_of(&then.id)
            .filter(|copy| journal.is_unchanged(&copy.original, then));
        let records: Vec<_> = entries
            .map(|entry| {
                Record::Entry(Entry {
                    original: now,
                    ..entry.clone()
                })
            })
            .chain(copies.map(|copy| {
                Record::Copy(FileCopy {
                    original: now,
                    ..copy.clone()
                })
            }))
            .collect();
        drop(journal);
        records.into_iter().try_for_each(|record| self.record(record))
    }

    /// Returns an `O_PATH` descriptor of the directory that stands for `/` in the copy-on-write store, or
    /// `None` if it has not been created yet.
    pub fn tree(&self) -> io::Result<Option<OwnedFd>> {
        Ok(self.layer.child("tree".as_ref())?.map(|tree| tree.fd))
    }

    /// Returns an `O_PATH` descriptor of the file in the copy-on-write store that the record `copy`
    /// describes.
    pub fn open_copy(&self, copy: &FileCopy) -> io::Result<OwnedFd> {
        Ok(self.copies.get(copy.number.to_string().as_ref())?.fd)
    }

    /// Records that jobs no longer see home's file at `path`, which has the attributes `original`.
    pub fn hide(&self, path: &Path, original: &Statx) -> io::Result<()> {
        // A change at home since the file was copied is a conflict too.
        let now = Snapshot::of(original);
        let original = self.journal().copy_of(&now.id).map_or(now, |copy| copy.original);
        self.record(Record::Entry(Entry {
            path: path.to_owned(),
            original,
            hidden: true,
            initial: None,
            moved_to: None,
            successor: None,
        }))
    }

    /// Copies a file's metadata, and its data if `with_data` is set, into the copy-on-write store's `copies`
    /// directory. Returns the copy's numeric file name and the copy.
    fn duplicate(&self, original: &Item, with_data: bool) -> io::Result<(u64, Item)> {
        let number = self.next_number.fetch_add(1, Ordering::Relaxed);
        let name = OsString::from(number.to_string());
        let copy = original.create_like(&self.copies, &name)?;
        let complete = || {
            if with_data {
                original.copy_data(&copy)?;
            }
            copy.set_metadata(&original.metadata()?)?;
            files::set_times(&copy.fd, &original.stat)?;
            Ok((number, Item::of(&copy.fd)?))
        };
        complete().inspect_err(|_: &Errno| {
            if let Err(error) = self.copies.remove(&name) {
                tracing::warn!("cannot remove the incomplete copy {name:?}: {error}");
            }
        })
    }

    /// Copies `original`, home's non-directory at `path`, into the copy-on-write store. Returns an `O_PATH`
    /// descriptor of the copy. Call [`link_copy`](Self::link_copy) to give the copy a name in the store's
    /// directory tree.
    pub fn copy_file(&self, path: &Path, original: BorrowedFd<'_>, with_data: bool) -> io::Result<OwnedFd> {
        let original = Item::of(original)?;
        let (number, copy) = self.duplicate(&original, with_data)?;
        self.record(Record::Copy(FileCopy {
            number,
            path: path.to_owned(),
            original: Snapshot::of(&original.stat),
            initial: Initial::of(&copy.metadata()?),
        }))?;
        let mut journal = self.journal.write();
        journal.inodes.insert(copy.stat.stx_ino, number);
        Ok(copy.fd)
    }

    /// Links `copy` into the directory `parent` of the copy-on-write store. Jobs then see `copy` at `path`
    /// instead of home's original file.
    pub fn link_copy(
        &self,
        path: &Path,
        original: &Statx,
        copy: BorrowedFd<'_>,
        parent: BorrowedFd<'_>,
    ) -> io::Result<()> {
        files::unnoticed(parent, || files::link(copy, parent, split(path).1))?;
        self.hide(path, original)
    }

    /// Copies home's directory at `path` into the store, without its entries, and returns an `O_PATH`
    /// descriptor. `parent` is the copy of the containing directory, or `None` for the root.
    pub fn copy_directory(
        &self,
        path: &Path,
        original: BorrowedFd<'_>,
        parent: Option<BorrowedFd<'_>>,
    ) -> io::Result<OwnedFd> {
        let original = Item::of(original)?;
        let (number, copy) = self.duplicate(&original, false)?;
        self.record(Record::Entry(Entry {
            path: path.to_owned(),
            original: Snapshot::of(&original.stat),
            hidden: false,
            initial: Some(Initial::of(&copy.metadata()?)),
            moved_to: None,
            successor: None,
        }))?;

        let (parent, name) = match parent {
            Some(parent) => (parent, split(path).1),
            None => (self.layer.fd.as_fd(), OsStr::new("tree")),
        };
        // Moving a directory requires write permission on it, for its `..` entry.
        let rename = || rustix::fs::renameat(&self.copies.fd, number.to_string(), parent, name);
        files::unnoticed(parent, || files::as_owner(&copy.fd, rename))?;
        Ok(copy.fd)
    }
}

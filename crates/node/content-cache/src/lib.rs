//! The node's disk cache of homes' file contents, which persists across sessions.
//!
//! The unit of storage is the [piece](afield_link::contents), a file named by its BLAKE3 hash:
//!
//! ```text
//! DIRECTORY/total                   total size of all pieces; locked while pieces are added or removed
//! DIRECTORY/HOME/total              the same for one home, if it has a limit of its own
//! DIRECTORY/HOME/afield-evicted     which of its pieces have been evicted
//! DIRECTORY/HOME/xx/yyyy…           a piece whose hash is xxyyyy…
//! ```
//!
//! Each home has its own directory, so knowing a hash gives no access to another home's data. A piece is used
//! only if its hash matches its name, since it may have been corrupted, truncated by a crash or tampered
//! with. Nothing is ever synced, because lost pieces are fetched again.
//!
//! Pieces are read in batches. The disk gets the requests for a whole batch at once, as it would for one large file.
//!
//! Several session processes share one store. When it is full, or the disk lacks its [reserve](space), the least recently
//! used pieces are evicted. `DIRECTORY` may hold other things, such as volumes, so only files with the names above are removed.

pub mod account;
pub mod direct;
mod evicted;
pub mod installed;
mod quota;
pub mod space;
pub mod tree;
pub mod writers;

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_link::contents::{CHUNK_BYTES, Hash, hash};
use afield_linux::atomic_file::{self, Options, TemporaryName};
use afield_linux::{Errno, own_files};
use rustix::fs::Advice;
use thiserror::Error;
use tracing::{debug, warn};

use account::Account;
use direct::DirectAccess;
use quota::{CacheQuota, Scope};
use space::{Amount, Reserve, Space};

/// Minimum interval between updates of a cached chunk's last-use time.
const TOUCH_INTERVAL: Duration = Duration::from_mins(1);

/// An error in opening or maintaining the disk cache.
#[derive(Debug, Error)]
pub enum StoreError {
    /// The cache directory cannot be created or accessed.
    #[error("{}: {}", path.display(), afield_link::wire::plain_error(Errno::from(source)))]
    Directory {
        /// The directory's path.
        path: PathBuf,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// Other users could read or modify the cache directory.
    #[error("{} belongs to another user, or others have access to it", .0.display())]
    Shared(PathBuf),
}

/// The configuration of a node's disk cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Policy {
    /// The cache directory.
    pub directory: PathBuf,
    /// Maximum cache size in bytes; 0 disables the cache.
    pub most_bytes: u64,
    /// Whether the cache may exceed that, up to its [share](space::Space::cache_share) of the disk when a session starts.
    pub may_grow: bool,
}

impl Policy {
    /// Evicts chunks of all homes until the disk's reserve is free. Returns whether it has evicted any.
    pub fn restore_reserve(&self) -> io::Result<bool> {
        if !is_private(&fs::symlink_metadata(&self.directory)?) || !quota::total_in(&self.directory).exists()
        {
            return Ok(false);
        }

        let quota = CacheQuota::open(&self.directory, Scope::AllHomes, self.most_bytes)?;
        let mut locked = quota.lock()?;
        let before = locked.bytes;
        locked.make_room(Amount::ZERO)?;
        Ok(locked.bytes < before)
    }
}

fn is_private(status: &fs::Metadata) -> bool {
    status.is_dir() && status.uid() == rustix::process::geteuid().as_raw() && status.mode() & 0o077 == 0
}

/// The node's on-disk cache of file contents from one home machine.
#[derive(Debug)]
pub struct Store {
    /// The directory that holds the cached chunks of this home's files.
    directory: PathBuf,
    quota: CacheQuota,
    /// The limit for this home alone.
    share: Option<CacheQuota>,
    /// The files that are not cached, because the node mounts them too.
    pub direct: DirectAccess,
    /// Set if the home may use copies of its files in the node's account.
    pub account: Option<Account>,
}

impl Store {
    /// Opens the disk cache for `home`, which is the fingerprint of its key in hexadecimal.
    ///
    /// # Errors
    /// Fails if the directory cannot be created or is not private to the current user.
    pub fn open(policy: &Policy, home: &str) -> Result<Self, StoreError> {
        let directory = policy.directory.join(home);
        for path in [&policy.directory, &directory] {
            let failed = |source| StoreError::Directory {
                path: path.clone(),
                source,
            };
            let mut builder = DirBuilder::new();
            builder.recursive(true).mode(0o700).create(path).map_err(failed)?;
            if !is_private(&fs::symlink_metadata(path).map_err(failed)?) {
                return Err(StoreError::Shared(path.clone()));
            }
        }

        let open_quota = || {
            let mut quota = CacheQuota::open(&policy.directory, Scope::AllHomes, policy.most_bytes)?;
            if policy.may_grow {
                quota.grow()?;
            }
            Ok(quota)
        };
        let store_quota = open_quota().map_err(|source| {
            let path = policy.directory.clone();
            StoreError::Directory { path, source }
        })?;
        Ok(Self {
            directory,
            quota: store_quota,
            share: None,
            direct: DirectAccess::default(),
            account: None,
        })
    }

    /// Lets the session read home's files from the node's own mounts below `directories`.
    #[must_use]
    pub fn with_direct_access(self, directories: Vec<PathBuf>) -> Self {
        let direct = DirectAccess::new(directories);
        Self { direct, ..self }
    }

    /// Lets the session use the files of `account`, which the home must be able to read anyway.
    #[must_use]
    pub fn with_account(self, account: Option<Account>) -> Self {
        Self { account, ..self }
    }

    /// Limits this home's part of the cache, and evicts what exceeds the limit.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn limit(&mut self, most_bytes: u64) -> Result<(), StoreError> {
        let limited = || {
            let share = CacheQuota::open(&self.directory, Scope::OneHome, most_bytes)?;
            let _all = self.quota.lock()?;
            // Sessions without a limit have not kept the total.
            share.lock()?.enforce()?;
            Ok(share)
        };
        self.share = Some(limited().map_err(|source| self.failed(source))?);
        Ok(())
    }

    /// Returns the most that this home's part can hold.
    pub fn bytes_max(&self) -> u64 {
        let share = self.share.as_ref().map_or(u64::MAX, |share| share.most_bytes);
        share.min(self.quota.most_bytes)
    }

    /// Returns whether this home's part has been used since it was last cleared.
    pub fn is_warm(&self) -> bool {
        quota::folders(&self.directory).is_ok_and(|folders| !folders.is_empty())
    }

    /// Measures this home's part of the cache.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn bytes(&self) -> Result<u64, StoreError> {
        quota::bytes_of(&self.directory).map_err(|source| self.failed(source))
    }

    /// Removes this home's chunks. Sessions that need them fetch them again.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn clear(&self) -> Result<(), StoreError> {
        let cleared = || {
            let mut all = self.quota.lock()?;
            quota::clear(&self.directory)?;
            all.recount()
        };
        cleared().map_err(|source| self.failed(source))
    }

    /// Removes this home's part with its directory, and the cache's total if no other home has one.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove(mut self) -> Result<(), StoreError> {
        // NFS keeps a removed file in its directory while it is open.
        self.share = None;
        let removed = || {
            let _all = self.quota.lock()?;
            quota::clear(&self.directory)?;
            remove(&quota::total_in(&self.directory));
            own_files::remove_if_empty(&self.directory)?;

            let cache = self.directory.parent().ok_or(io::ErrorKind::InvalidInput)?;
            if quota::homes(cache)?.iter().all(|home| *home == self.directory) {
                remove(&quota::total_in(cache));
            }
            Ok(())
        };
        removed().map_err(|source| self.failed(source))
    }

    fn failed(&self, source: io::Error) -> StoreError {
        let path = self.directory.clone();
        StoreError::Directory { path, source }
    }

    fn path(&self, hash: &Hash) -> PathBuf {
        let digits = hash.iter().flat_map(|byte| [byte >> 4, byte & 15]);
        let text: String = digits
            .filter_map(|digit| char::from_digit(digit.into(), 16))
            .collect();
        self.directory.join(&text[..2]).join(&text[2..])
    }

    /// Opens the chunk with this hash, if it is cached, and lets the kernel read it in the background.
    pub fn request(&self, wanted: &Hash) -> Option<Piece> {
        let (path, hash) = (self.path(wanted), *wanted);
        // The mtime records the last use, so each use would update the atime too.
        let flags = libc::O_NOFOLLOW | libc::O_NONBLOCK | libc::O_NOATIME;
        let file = match OpenOptions::new().read(true).custom_flags(flags).open(&path) {
            Ok(file) => file,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Err(error) => {
                debug!("{}: {error}", path.display());
                return None;
            }
        };

        if let Err(errno) = rustix::fs::fadvise(&file, 0, None, Advice::WillNeed) {
            debug!("{} is not read ahead: {errno}", path.display());
        }
        Some(Piece { file, path, hash })
    }

    /// Returns the chunk of file data with this hash, if it is cached and intact.
    pub fn read(&self, wanted: &Hash) -> Option<Vec<u8>> {
        self.request(wanted)?.read()
    }

    /// Returns whether the cache has a file for this chunk, which may be corrupt.
    pub fn has(&self, wanted: &Hash) -> bool {
        self.path(wanted).exists()
    }

    /// Gives a chunk another name, under which it outlasts its eviction. The chunk may be corrupt.
    pub fn link(&self, wanted: &Hash, name: &Path) -> io::Result<()> {
        fs::hard_link(self.path(wanted), name)
    }

    /// Returns whether `bytes` can be written without an eviction for the disk's reserve.
    pub fn has_room(&self, bytes: u64) -> io::Result<bool> {
        let space = Space::of(&File::open(&self.directory)?)?;
        Ok(space.shortage(Reserve::Cache, Amount::file(bytes)) == Amount::ZERO)
    }

    /// Creates a file without a name on the cache's disk. It does not count towards the cache's size.
    pub fn temporary_file(&self) -> io::Result<File> {
        tempfile::tempfile_in(&self.directory)
    }

    /// Counts how many of the `missing` chunks the cache has had before, or has refused, for lack of space.
    pub fn count_evicted<'a>(&self, missing: impl Iterator<Item = &'a Hash>) -> usize {
        evicted::count(&self.directory, missing.map(|hash| self.path(hash)))
    }

    /// Evicts chunks of all homes, so that the disk's reserve stays free when `more` is written.
    pub fn make_room(&self, more: Amount) -> io::Result<()> {
        self.quota.lock()?.make_room(more).map(drop)
    }

    /// Stores chunks of file data under their hashes, as far as the disk has free space. Returns how many it has added.
    ///
    /// # Errors
    /// Fails on an I/O error, such as a full disk. No partial chunk is left behind.
    pub fn add<'a>(&self, pieces: impl IntoIterator<Item = (Hash, &'a [u8])>) -> io::Result<usize> {
        // Verify existing pieces: corruption may be why they were fetched again.
        let missing: Vec<_> = pieces
            .into_iter()
            .filter(|(hash, _)| self.read(hash).is_none())
            .map(|(hash, piece)| (self.path(&hash), piece))
            .collect();
        if missing.is_empty() {
            return Ok(0);
        }
        let mut quota = self.quota.lock()?;
        let mut share = self.share.as_ref().map(CacheQuota::lock).transpose()?;
        for (count, (path, piece)) in missing.iter().enumerate() {
            if !quota.make_room(Amount::file(piece.len() as u64))? {
                evicted::record(missing[count..].iter().map(|(path, _)| path.as_path()).collect());
                return Ok(count);
            }
            if let Some(share) = &mut share {
                share.reserve(piece.len() as u64)?;
            }
            quota.reserve(piece.len() as u64)?;

            if let Err(error) = Self::write(path, piece) {
                // The free space has not shown this limit, and the user's files need room below it.
                if matches!(
                    error.kind(),
                    io::ErrorKind::QuotaExceeded | io::ErrorKind::StorageFull
                ) {
                    quota.evict(|total| Amount::file(total / 2))?;
                }
                return Err(error);
            }
        }
        Ok(missing.len())
    }

    fn write(path: &Path, piece: &[u8]) -> io::Result<()> {
        let Some(folder) = path.parent() else {
            return Err(io::ErrorKind::InvalidInput.into());
        };

        let options = Options::PRIVATE.through(TemporaryName::Prefixed(quota::UNFINISHED));
        let fill = |file: &mut File| {
            file.write_all(piece)?;
            file.set_permissions(Permissions::from_mode(0o600))
        };
        match atomic_file::replace_with(path, options, fill) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
                atomic_file::replace_with(path, options, fill)
            }
            written => written,
        }
    }
}

/// A cached chunk that has been [requested](Store::request) from the disk, and has not been verified.
#[derive(Debug)]
pub struct Piece {
    file: File,
    path: PathBuf,
    hash: Hash,
}

impl Piece {
    /// Returns the data if it is intact, and otherwise removes the chunk.
    pub fn read(self) -> Option<Vec<u8>> {
        match self.read_unverified() {
            Ok(piece) if hash(&piece) == self.hash => return Some(piece),
            Ok(_) => {
                warn!("removing corrupt {}", self.path.display());
                remove(&self.path);
            }
            Err(error) => debug!("{}: {error}", self.path.display()),
        }
        None
    }

    fn read_unverified(&self) -> io::Result<Vec<u8>> {
        let status = self.file.metadata()?;
        if !status.is_file() {
            return Err(io::Error::other("no file"));
        }

        let mut piece = vec![0; status.len().min(CHUNK_BYTES as u64 + 1) as usize];
        self.file.read_exact_at(&mut piece, 0)?;
        mark_used(&self.file, &status);
        Ok(piece)
    }
}

/// Records a cached chunk's last use in its file's mtime, which is otherwise unused because chunks are
/// immutable.
fn mark_used(file: &File, status: &fs::Metadata) {
    let now = SystemTime::now();
    let lately = status
        .modified()
        .is_ok_and(|used| now.duration_since(used).is_ok_and(|since| since < TOUCH_INTERVAL));
    if !lately {
        // Failure is harmless, for example on a disk that has become read-only.
        let _ = file.set_modified(now);
    }
}

/// Removes a useless file, which another session may have removed already.
fn remove(path: &Path) {
    if let Err(error) = fs::remove_file(path)
        && error.kind() != io::ErrorKind::NotFound
    {
        warn!("cannot remove {}: {error}", path.display());
    }
}

#[cfg(test)]
mod tests;

//! Enforces the size limit of the node's disk cache of file contents. All homes share one limit, and a home
//! can have another for its own part.
//!
//! To avoid directory scans, the total size is kept in a file, which is locked and updated for each new chunk
//! of data. A chunk is counted before it is written, since the writing process may exit at any moment. The
//! total is thus never too low. It can be too high, also after a user has removed files, so it is recomputed
//! before every eviction.

use std::fs::{self, File, OpenOptions};
use std::hash::{BuildHasher, RandomState};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_linux::atomic_file::TEMPORARY_SUFFIX;
use afield_linux::own_files::{self, HOME_DIGITS, has_hex_name};
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::fs::{FlockOperation, flock};
use tracing::debug;

use crate::evicted;
use crate::space::{Amount, Reserve, Space};

/// The name prefix of temporary files that are still being written.
pub const UNFINISHED: &str = ".unfinished-";

/// Each eviction from the disk cache frees at least `1 / EVICTION_DIVISOR` of the cache's maximum size, so
/// that evictions are infrequent.
const EVICTION_DIVISOR: u64 = 10;

/// The chunks used within this time are evicted last, in random order. Jobs read their files in the same order each
/// time, so if those do not quite fit, evicting the oldest would leave no hits.
const RECENT_TIME: Duration = Duration::from_hours(1);

/// How long an eviction waits for a file system that frees space in the background.
const RELEASE_TIME: Duration = Duration::from_millis(100);

/// Returns the path of the file that holds a quota's total. It has another name if the user has a file named `total`.
pub fn total_in(directory: &Path) -> PathBuf {
    let path = directory.join("total");
    let is_text = |bytes: Vec<u8>| bytes.iter().all(|byte| matches!(byte, 1..=127));
    let is_foreign = fs::symlink_metadata(&path).is_ok_and(|found| match found.len() {
        _ if !found.is_file() => true,
        0 => false,
        8 => fs::read(&path).is_ok_and(is_text),
        _ => true,
    });
    if is_foreign {
        directory.join("afield-total")
    } else {
        path
    }
}

/// What a quota's directory holds.
#[derive(Debug, Clone, Copy)]
pub enum Scope {
    AllHomes,
    /// Such a quota may be locked only while that of all homes is.
    OneHome,
}

/// The disk cache's size limit and usage counter.
#[derive(Debug)]
pub struct CacheQuota {
    directory: PathBuf,
    scope: Scope,
    total: File,
    /// Keeps this process's threads from updating the disk cache concurrently. The cache's file lock excludes
    /// only other processes, because the threads share one open file description.
    threads: Mutex<(), rank::CacheQuota>,
    pub most_bytes: u64,
}

impl CacheQuota {
    /// Opens the file in `directory` that records the disk cache's total size. `most_bytes` is the cache's
    /// size limit.
    pub fn open(directory: &Path, scope: Scope, most_bytes: u64) -> io::Result<Self> {
        let total = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .custom_flags(libc::O_NOFOLLOW)
            .open(total_in(directory))?;
        Ok(Self {
            directory: directory.to_owned(),
            scope,
            total,
            threads: Mutex::new(()),
            most_bytes,
        })
    }

    /// Raises the limit to the cache's [share](Space::cache_share) of its disk.
    pub fn grow(&mut self) -> io::Result<()> {
        // Waiting for the lock would delay a job's start by another session's eviction.
        let mut bytes = [0; 8];
        let count = self.total.read_at(&mut bytes, 0)?;
        let cached = if count == bytes.len() {
            u64::from_le_bytes(bytes)
        } else {
            0
        };

        self.most_bytes = self.most_bytes.max(Space::of(&self.total)?.cache_share(cached));
        Ok(())
    }

    /// Blocks until the caller has exclusive access for adding data to the disk cache.
    pub fn lock(&self) -> io::Result<QuotaGuard<'_>> {
        // A home's quota is locked under that of all homes.
        let turn = self.threads.lock_nested();
        rustix::io::retry_on_intr(|| flock(&self.total, FlockOperation::LockExclusive))?;
        let mut bytes = [0; 8];
        let mut locked = QuotaGuard {
            quota: self,
            bytes: 0,
            _turn: turn,
        };
        match self.total.read_exact_at(&mut bytes, 0) {
            Ok(()) => locked.bytes = u64::from_le_bytes(bytes),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => {
                locked.count()?;
            }
            Err(error) => return Err(error),
        }
        Ok(locked)
    }
}

/// A guard that grants exclusive access for adding data to the disk cache.
#[derive(Debug)]
pub struct QuotaGuard<'a> {
    quota: &'a CacheQuota,
    pub bytes: u64,
    _turn: MutexGuard<'a, ()>,
}

/// The metadata of one cached chunk on disk.
struct StoredPiece {
    used: SystemTime,
    bytes: u64,
    path: PathBuf,
}

impl QuotaGuard<'_> {
    /// Reserves cache space for a chunk that is about to be written, evicting others if necessary.
    ///
    /// # Errors
    /// `StorageFull` if the chunk cannot fit.
    pub fn reserve(&mut self, bytes: u64) -> io::Result<()> {
        self.evict_for(bytes)?;
        self.bytes += bytes;
        self.save()
    }

    /// Recomputes the total, and evicts chunks if it exceeds the limit.
    pub fn enforce(&mut self) -> io::Result<()> {
        self.count()?;
        self.evict_for(0)?;
        self.save()
    }

    /// Recomputes the total.
    pub fn recount(&mut self) -> io::Result<()> {
        self.count()?;
        self.save()
    }

    fn count(&mut self) -> io::Result<()> {
        self.bytes = self.all()?.iter().map(|piece| piece.bytes).sum();
        Ok(())
    }

    fn evict_for(&mut self, bytes: u64) -> io::Result<()> {
        let most = self.quota.most_bytes;
        if self.bytes.saturating_add(bytes) <= most {
            return Ok(());
        }

        let target = most.saturating_sub(bytes.max(most / EVICTION_DIVISOR));
        self.evict(|total| Amount {
            bytes: total.saturating_sub(target),
            inodes: 0,
        })?;
        match self.bytes.saturating_add(bytes) <= most {
            true => Ok(()),
            false => Err(io::ErrorKind::StorageFull.into()),
        }
    }

    /// Evicts chunks until the disk has space for `more` besides its reserve. Returns false if even an empty cache leaves none.
    pub fn make_room(&mut self, more: Amount) -> io::Result<bool> {
        let quota = self.quota;
        let measure = || Space::of(&quota.total).map(|space| space.shortage(Reserve::Cache, more));

        // Each round evicts at least one chunk. Others may be writing meanwhile.
        let mut shortage = measure()?;
        while shortage != Amount::ZERO && self.bytes > 0 {
            self.evict(|total| shortage.plus(Amount::file(total / EVICTION_DIVISOR)))?;

            let before = std::mem::replace(&mut shortage, measure()?);
            if shortage == before {
                // Without a pause, the whole cache would go.
                std::thread::sleep(RELEASE_TIME);
                shortage = measure()?;
            }
        }
        Ok(shortage == Amount::ZERO)
    }

    /// Recomputes the total, and evicts as much as `excess` returns for it.
    pub fn evict(&mut self, excess: impl FnOnce(u64) -> Amount) -> io::Result<()> {
        let mut all = self.all()?;
        self.bytes = all.iter().map(|piece| piece.bytes).sum();
        let mut excess = excess(self.bytes);

        let (recently, random) = (SystemTime::now() - RECENT_TIME, RandomState::new());
        all.sort_by_cached_key(|piece| (piece.used.min(recently), random.hash_one(&piece.path)));
        let (mut oldest, mut gone) = (all.iter(), Vec::new());
        while excess != Amount::ZERO
            && let Some(piece) = oldest.next()
        {
            match fs::remove_file(&piece.path) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
            self.bytes -= piece.bytes;
            excess = excess.minus(Amount::file(piece.bytes));
            gone.push(piece.path.as_path());
        }
        evicted::record(gone);
        self.save()
    }

    fn save(&self) -> io::Result<()> {
        self.quota.total.write_all_at(&self.bytes.to_le_bytes(), 0)
    }

    /// Lists all chunks in the disk cache, and deletes any temporary files. The caller holds the cache's
    /// lock, so nothing can still be writing to those files.
    fn all(&self) -> io::Result<Vec<StoredPiece>> {
        let directory = &self.quota.directory;
        let homes = match self.quota.scope {
            Scope::AllHomes => homes(directory)?,
            Scope::OneHome => vec![directory.clone()],
        };

        let mut all = Vec::new();
        for home in homes {
            all.extend(files_of(&home)?);
        }
        all.retain(|piece| {
            let name = piece.path.file_name().unwrap_or_default();
            let is_left_over = name.as_encoded_bytes().starts_with(UNFINISHED.as_bytes());
            if is_left_over {
                debug!("{} is left over", piece.path.display());
                crate::remove(&piece.path);
            }
            !is_left_over
        });
        Ok(all)
    }
}

impl Drop for QuotaGuard<'_> {
    fn drop(&mut self) {
        // Unlocking an open file cannot fail; if it did, closing the file would release the lock.
        let _ = flock(&self.quota.total, FlockOperation::Unlock);
    }
}

/// Returns the size of the chunks in a home's directory. Needs no lock.
pub fn bytes_of(home: &Path) -> io::Result<u64> {
    Ok(files_of(home)?.iter().map(|piece| piece.bytes).sum())
}

/// Removes the chunks in a home's directory, and the subdirectories that held nothing else.
pub fn clear(home: &Path) -> io::Result<()> {
    crate::remove(&evicted::path_in(home));
    for piece in files_of(home)? {
        match fs::remove_file(&piece.path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => {}
        }
    }
    folders(home)?
        .iter()
        .try_for_each(|folder| own_files::remove_if_empty(folder).map(drop))
}

fn files_of(home: &Path) -> io::Result<Vec<StoredPiece>> {
    let mut files = Vec::new();
    for folder in folders(home)? {
        for entry in entries(&folder)? {
            let entry = entry?;
            if !is_piece(&entry.path()) {
                continue;
            }
            // Another session may have removed the piece in the meantime.
            let status = match entry.metadata() {
                Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                status => status?,
            };
            files.push(StoredPiece {
                used: status.modified()?,
                bytes: status.len(),
                path: entry.path(),
            });
        }
    }
    Ok(files)
}

/// The cache's directory is configurable, and may hold other things.
fn is_piece(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().as_encoded_bytes();
    // Release 0.6.0 numbers its temporary files.
    let is_temporary = |rest: &[u8]| {
        rest.ends_with(TEMPORARY_SUFFIX.as_bytes())
            || rest.iter().all(|byte| matches!(byte, b'0'..=b'9' | b'-'))
    };
    has_hex_name(path, "", 62) || name.strip_prefix(UNFINISHED.as_bytes()).is_some_and(is_temporary)
}

/// Lists a directory, which is empty if its home has cleared the cache.
fn entries(directory: &Path) -> io::Result<impl Iterator<Item = io::Result<fs::DirEntry>> + use<>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        entries => Some(entries?),
    };
    Ok(entries.into_iter().flatten())
}

/// Returns the homes' directories in the cache.
pub fn homes(cache: &Path) -> io::Result<Vec<PathBuf>> {
    subdirectories(cache, HOME_DIGITS)
}

/// Returns the directories for chunks in a home's directory. Its volumes may be beside them.
pub fn folders(home: &Path) -> io::Result<Vec<PathBuf>> {
    subdirectories(home, 2)
}

fn subdirectories(directory: &Path, digits: usize) -> io::Result<Vec<PathBuf>> {
    let mut folders = Vec::new();
    for entry in entries(directory)? {
        let entry = entry?;
        if has_hex_name(&entry.path(), "", digits) && entry.file_type()?.is_dir() {
            folders.push(entry.path());
        }
    }
    Ok(folders)
}

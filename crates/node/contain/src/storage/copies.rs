//! The copies of the files that jobs have left, and their eviction, oldest first.
//!
//! Some file systems report freed space late. There, more copies than necessary can be evicted.
//!
//! Copies in memory take at most a quarter of `memory=`, are evicted before a job is killed for that limit, and end
//! with the session.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use afield_content_cache::space::{Amount, Reserve, Space};
use afield_content_cache::tree::{self, entries};
use afield_linux::own_files::has_hex_name;
use tracing::debug;

use super::{Storage, existing, is_older, lock, name_of, remove_if_empty};

pub(super) const KEPT: &str = "kept";
const SIZES: &str = "sizes";
pub(super) const CONFINED: &str = "confined-";
const NAME_DIGITS: usize = 8;
pub(super) const KEPT_TIME: Duration = Duration::from_hours(24);

/// The limits for one home. Its copies also take at most a quarter of the disk.
const COPIES_MAX: usize = 1000;
const BYTES_MAX: u64 = 16 << 30;

/// A home's newest copies up to this size may use the reserve. Evicting them would free too little.
pub(super) const NEGLIGIBLE: Amount = Amount {
    bytes: 1 << 20,
    inodes: 256,
};

struct Kept<'a> {
    storage: &'a Storage,
    path: PathBuf,
    time: SystemTime,
    size: Amount,
    /// The size of this copy and all newer ones.
    total: Amount,
}

impl Kept<'_> {
    fn remove(&self) -> io::Result<()> {
        existing(fs::remove_file(self.storage.size_record(&self.path)))?;

        // No job should find a part of a copy, but a full disk may refuse even a new name.
        let hidden = self.storage.new_job_path()?;
        tree::remove(fs::rename(&self.path, &hidden).map_or(&self.path, |()| &hidden)).map(drop)
    }
}

fn bytes_max(space: &Space) -> u64 {
    BYTES_MAX.min(space.size.bytes / 4)
}

impl Storage {
    pub(super) fn space(&self) -> io::Result<Space> {
        Space::of(&File::open(&self.0)?)
    }

    fn size_record(&self, copy: &Path) -> PathBuf {
        self.0.join(SIZES).join(name_of(copy))
    }

    fn recorded_size(&self, copy: &Path) -> Option<Amount> {
        let record = fs::read_link(self.size_record(copy)).ok()?;
        let (bytes, inodes) = record.to_str()?.split_once(' ')?;
        Some(Amount {
            bytes: bytes.parse().ok()?,
            inodes: inodes.parse().ok()?,
        })
    }

    /// Returns the directories for confined jobs' copies, and the other jobs' copies.
    fn top_level(&self) -> io::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
        let all = entries(&self.0.join(KEPT))?.into_iter();
        Ok(all.partition(|path| has_hex_name(path, CONFINED, 32)))
    }

    /// Lists the copies, newest first.
    fn copies(&self) -> io::Result<Vec<Kept<'_>>> {
        let (confined, mut paths) = self.top_level()?;
        for directory in confined {
            paths.extend(entries(&directory)?);
        }
        paths.retain(|path| has_hex_name(path, "", NAME_DIGITS));

        let mut copies = Vec::new();
        for path in paths {
            if let Some(status) = existing(fs::symlink_metadata(&path))? {
                copies.push(Kept {
                    storage: self,
                    time: status.modified()?,
                    size: self
                        .recorded_size(&path)
                        .map_or_else(|| tree::measure(&path), Ok)?,
                    total: Amount::ZERO,
                    path,
                });
            }
        }
        copies.sort_by_key(|copy| std::cmp::Reverse(copy.time));

        let mut total = Amount::ZERO;
        for copy in &mut copies {
            total = total.plus(copy.size);
            copy.total = total;
        }
        Ok(copies)
    }

    pub fn measure_copies(&self) -> io::Result<Amount> {
        Ok(self.copies()?.last().map_or(Amount::ZERO, |copy| copy.total))
    }

    /// Removes all copies.
    pub fn clear(&self) -> io::Result<()> {
        self.copies()?.iter().try_for_each(Kept::remove)
    }

    /// Removes all copies with their directories.
    pub(super) fn remove_copies(&self) -> io::Result<()> {
        self.clear()?;
        for record in entries(&self.0.join(SIZES))? {
            if has_hex_name(&record, "", NAME_DIGITS) && record.is_symlink() {
                existing(fs::remove_file(record))?;
            }
        }

        let mut directories = self.top_level()?.0;
        directories.extend([KEPT, SIZES].map(|name| self.0.join(name)));
        directories.iter().try_for_each(|path| remove_if_empty(path))
    }

    /// Removes the oldest copies, until they add up to `bytes`.
    pub fn free(&self, bytes: u64) -> io::Result<()> {
        evict(self.copies()?, Amount { bytes, inodes: 0 })
    }

    /// Removes the copies that have expired or exceed the limits.
    pub(super) fn trim(&self) -> io::Result<()> {
        let (most, mut result) = (bytes_max(&self.space()?), Ok(()));
        for (index, copy) in self.copies()?.iter().enumerate() {
            let has_expired = copy.time.elapsed().is_ok_and(|age| age > KEPT_TIME);
            if has_expired || index >= COPIES_MAX || copy.total.bytes > most {
                result = result.and(copy.remove());
            }
        }

        for directory in self.top_level()?.0 {
            if is_older(&directory, KEPT_TIME) {
                remove_if_empty(&directory)?;
            }
        }
        result
    }

    /// Makes room for a new copy of this `size`, of which the part `unwritten` is not yet on the disk. Before it evicts
    /// another copy, it calls `free_other_space`. It evicts nothing for a copy that would not fit anyway.
    pub(super) fn admit(
        &self,
        size: Amount,
        unwritten: Amount,
        free_other_space: impl FnOnce() -> io::Result<()>,
    ) -> io::Result<()> {
        let space = self.space()?;
        if size.bytes > bytes_max(&space) {
            return Err(io::Error::other(format!(
                "{} MiB exceed the {} MiB that the node has for copies",
                size.bytes.div_ceil(1 << 20),
                bytes_max(&space) >> 20
            )));
        }
        if !size.exceeds(NEGLIGIBLE) || space.shortage(Reserve::Copies, unwritten) == Amount::ZERO {
            return Ok(());
        }

        free_other_space()?;
        let _evicting = lock(&self.0)?;
        let shortage = self.space()?.shortage(Reserve::Copies, unwritten);
        if shortage.exceeds(self.measure_copies()?) {
            return Err(io::Error::new(
                ErrorKind::StorageFull,
                "the node is low on space (see `afield storage`)",
            ));
        }
        evict(self.copies()?, shortage)
    }

    /// Turns the directory `draft` into a copy.
    pub(super) fn publish(&self, draft: &Path, copy: &Path, size: Amount) -> io::Result<()> {
        fs::rename(draft, copy)?;

        let record = || symlink(format!("{} {}", size.bytes, size.inodes), self.size_record(copy));
        if let Err(error) = fs::create_dir_all(self.0.join(SIZES)).and_then(|()| record()) {
            debug!("each sweep will measure {}: {error}", copy.display());
        }
        Ok(())
    }
}

/// Evicts the copies of `homes`, which share a file system, until its reserve is free. Returns whether they had any to evict.
pub(super) fn restore_reserve(homes: &[Storage]) -> io::Result<bool> {
    let _evicting = homes
        .iter()
        .map(|home| lock(&home.0))
        .collect::<io::Result<Vec<_>>>()?;
    let Some(space) = homes.first().map(Storage::space).transpose()? else {
        return Ok(false);
    };

    let mut copies = Vec::new();
    for home in homes {
        copies.extend(
            home.copies()?
                .into_iter()
                .filter(|copy| copy.total.exceeds(NEGLIGIBLE)),
        );
    }
    let had_copies = !copies.is_empty();
    evict(copies, space.shortage(Reserve::Copies, Amount::ZERO)).map(|()| had_copies)
}

fn evict(mut copies: Vec<Kept<'_>>, mut shortage: Amount) -> io::Result<()> {
    copies.sort_by_key(|copy| copy.time);
    for copy in copies {
        if shortage == Amount::ZERO {
            break;
        }
        copy.remove()?;
        shortage = shortage.minus(copy.size);
    }
    Ok(())
}

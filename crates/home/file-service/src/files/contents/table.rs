//! Remembers the hashes of files' contents, for all sessions and for the next agent.
//!
//! Home caches the hashes for later connections, keyed by file metadata, chiefly the ctime. The metadata
//! reveals every change because:
//!
//! * Hashes are sent only while no process has the file open for writing, which rules out mmap stores.
//! * On the file systems where hashes are cached, the first store to a page through a new mapping updates the
//!   ctime.
//! * Hashes are cached only if the ctime did not change during hashing. It must also be old enough that any
//!   later change gets a different one.
//!
//! A crash can leave data on the disk without its ctime, or the reverse, and device numbers can change with a reboot.
//! Saved hashes are therefore valid only until the next boot. After that, files are hashed again as nodes read them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use afield_link::contents::{Hash, INLINE_BYTES_MAX, SEGMENT_BYTES, Segment, hash};
use afield_link::downloads::{Prefix, prefix};
use afield_linux::{Limit, proc};
use afield_sync::{Mutex, MutexGuard};
use rustix::fs::Statx;
use serde::{Deserialize, Serialize};
use zerocopy::IntoBytes;

use crate::files::cache_file;
use crate::files::inodes::{device_of, stat_descriptor};
use crate::files::shared::TIMESTAMP_RESOLUTION;

/// Maximum number of cached hashes (32 MiB).
const HASHES_MAX: Limit = Limit::new(1 << 20, 256);

/// Maximum number of segments with cached hashes, and of small files that are known to have been sent.
const ENTRIES_MAX: Limit = Limit::new(1 << 18, 4);

/// The start of the saved file. The hash of the rest follows, and then a [`Saved`].
const FORMAT: &[u8] = b"afield hashes 1\n";
const SAVED_BYTES_MAX: u64 = 64 << 20;

/// Maximum number of times that guests' opens may rehash one changing file per [`VERSIONS_PERIOD`]. Without a
/// limit, each `open` of a growing log would wait for the whole log to be hashed, even if the guest reads
/// only the end.
const VERSIONS_MAX: usize = 4;
const VERSIONS_PERIOD: Duration = Duration::from_secs(10);

/// Maximum number of recently hashed file versions that home remembers. Home counts them to enforce
/// [`VERSIONS_MAX`], the rate limit on rehashing a changing file.
const RECENT_MAX: usize = 256;

/// An upper bound on the granularity of fine timestamps. Two changes to a file that are at least this far
/// apart get different ctimes.
const CTIME_GRANULARITY: Duration = Duration::from_millis(50);

/// Metadata that identifies one version of a file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Stamp {
    device: u64,
    inode: u64,
    birth: (i64, u32),
    changed: (i64, u32),
    modified: (i64, u32),
    pub size: u64,
}

impl Stamp {
    pub fn of(stat: &Statx) -> Self {
        Self {
            device: device_of(stat),
            inode: stat.stx_ino,
            birth: (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec),
            changed: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec),
            modified: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            size: stat.stx_size,
        }
    }

    /// Returns true if this ctime is old enough that any further change to the file would produce a different
    /// one.
    pub fn is_settled(&self) -> bool {
        // Some file systems store whole seconds, such as ext4 with small inodes.
        self.is_older_than(match self.changed.1 {
            0 => TIMESTAMP_RESOLUTION,
            _ => CTIME_GRANULARITY,
        })
    }

    pub fn is_older_than(&self, age: Duration) -> bool {
        let (seconds, nanoseconds) = self.changed;
        let Ok(seconds) = u64::try_from(seconds) else {
            return false;
        };
        let changed = UNIX_EPOCH + Duration::new(seconds, nanoseconds);
        // A ctime in the future guarantees nothing.
        SystemTime::now()
            .duration_since(changed)
            .is_ok_and(|since| since > age)
    }

    pub fn is_current(&self, file: BorrowedFd<'_>) -> bool {
        stat_descriptor(file).is_ok_and(|stat| Self::of(&stat) == *self)
    }

    /// Returns the key under which the table records that `node` has received this version.
    pub fn on_node(&self, node: &str) -> Hash {
        let times =
            [self.birth, self.changed, self.modified].map(|(seconds, rest)| [seconds as u64, rest.into()]);
        let identity = [self.device, self.inode, self.size];
        hash(&[identity.as_bytes(), times.as_bytes(), node.as_bytes()].concat())
    }

    pub fn segments(&self) -> Range<u64> {
        0..self.size.div_ceil(SEGMENT_BYTES)
    }

    /// Returns whether the hashes are worth saving. Images of file systems have whole seconds, which are often the same in
    /// every build. A small file's saved hash would keep its data from going to a node that has never had it.
    fn outlasts_agent(&self) -> bool {
        self.size > INLINE_BYTES_MAX as u64 && self.changed.1 != 0
    }

    fn is_other_version_of(&self, other: &Self) -> bool {
        self != other && (self.device, self.inode, self.birth) == (other.device, other.inode, other.birth)
    }
}

pub type Hashes = Arc<[Hash]>;

/// A bounded cache of chunk hashes, by file version and segment.
#[derive(Debug, Default)]
pub struct Table {
    segments: HashMap<(Stamp, u64), Hashes>,
    /// Oldest first, for eviction.
    order: VecDeque<(Stamp, u64)>,
    hashes: usize,
    /// The recently hashed versions, oldest first. See [`VERSIONS_MAX`].
    recent: VecDeque<(Instant, Stamp)>,
    /// The small files that this agent has sent whole, and those that earlier agents have. Both also have the keys of
    /// [`Stamp::on_node`].
    sent: HashSet<Prefix>,
    sent_earlier: HashSet<Prefix>,
    has_unsaved: bool,
}

#[derive(Serialize, Deserialize)]
struct Saved<'a> {
    boot: &'a str,
    #[serde(borrow)]
    segments: Vec<((Stamp, u64), &'a [u8])>,
    sent: Vec<Prefix>,
}

pub fn table() -> MutexGuard<'static, Table> {
    static TABLE: LazyLock<Mutex<Table>> = LazyLock::new(Mutex::default);
    TABLE.lock()
}

/// Loads the hashes that an earlier agent has saved, if any.
///
/// # Errors
/// Fails if the file is unreadable or damaged.
pub fn load_hashes(path: &Path) -> io::Result<()> {
    match cache_file::read(path, SAVED_BYTES_MAX)? {
        Some(bytes) => table().decode(&bytes, &proc::boot_id()?),
        None => Ok(()),
    }
}

/// Saves the hashes for the next agent, if there are new ones.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn save_hashes(path: &Path) -> io::Result<()> {
    let table = table();
    match table.has_unsaved {
        true => cache_file::write(path, &table.encode(&proc::boot_id()?)?),
        false => Ok(()),
    }
}

impl Table {
    /// Returns whether the per-file rate limit allows hashing this file. If so,
    /// counts the attempt. Every change requires a new hash, so only files that change often reach the limit.
    pub fn admit(&mut self, stamp: &Stamp, now: Instant) -> bool {
        self.recent
            .retain(|(at, other)| now - *at < VERSIONS_PERIOD && other != stamp);
        let versions = self
            .recent
            .iter()
            .filter(|(_, other)| other.is_other_version_of(stamp));
        if versions.count() >= VERSIONS_MAX {
            return false;
        }
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((now, *stamp));
        true
    }

    /// Records that these contents are being sent, and returns whether this agent has sent them before.
    pub fn was_sent(&mut self, hash: &Hash) -> bool {
        if self.sent.len() >= ENTRIES_MAX.get() {
            self.sent.clear();
        }
        self.has_unsaved |= !self.was_sent_earlier(hash);
        !self.sent.insert(prefix(hash))
    }

    pub fn was_sent_earlier(&self, hash: &Hash) -> bool {
        self.sent_earlier.contains(&prefix(hash))
    }

    pub fn was_ever_sent(&self, hash: &Hash) -> bool {
        self.sent.contains(&prefix(hash)) || self.was_sent_earlier(hash)
    }

    pub fn segment(&self, stamp: &Stamp, index: u64) -> Option<Hashes> {
        self.segments.get(&(*stamp, index)).cloned()
    }

    /// Returns a file's hashes, if all are known.
    pub fn file(&self, stamp: &Stamp) -> Option<Hashes> {
        let segments: Option<Vec<_>> = stamp.segments().map(|index| self.segment(stamp, index)).collect();
        Some(segments?.concat().into())
    }

    pub fn add(&mut self, stamp: Stamp, index: u64, hashes: Hashes) {
        self.has_unsaved |= stamp.outlasts_agent();
        self.hashes += hashes.len();
        match self.segments.insert((stamp, index), hashes) {
            Some(old) => self.hashes -= old.len(),
            None => self.order.push_back((stamp, index)),
        }

        while (self.hashes > HASHES_MAX.get() || self.order.len() > ENTRIES_MAX.get())
            && let Some(oldest) = self.order.pop_front()
        {
            self.hashes -= self.segments.remove(&oldest).map_or(0, |hashes| hashes.len());
        }
    }

    fn encode(&self, boot: &str) -> io::Result<Vec<u8>> {
        let lasting = self.order.iter().filter(|(stamp, _)| stamp.outlasts_agent());
        let sent = self.sent.iter().chain(self.sent_earlier.difference(&self.sent));
        let saved = Saved {
            boot,
            segments: lasting
                .filter_map(|key| Some((*key, self.segments.get(key)?.as_flattened())))
                .collect(),
            sent: sent.take(ENTRIES_MAX.get()).copied().collect(),
        };

        let body = postcard::to_vec(&saved).map_err(io::Error::other)?;
        Ok([FORMAT, &hash(&body), &body].concat())
    }

    fn decode(&mut self, bytes: &[u8], boot: &str) -> io::Result<()> {
        let parts = bytes.strip_prefix(FORMAT).and_then(<[u8]>::split_first_chunk);
        let (_, body) = parts
            .filter(|(sum, body)| **sum == hash(body))
            .ok_or(io::ErrorKind::InvalidData)?;
        let saved: Saved<'_> = postcard::from_bytes(body).map_err(io::Error::other)?;

        for ((stamp, index), bytes) in saved.segments {
            let (hashes, _) = bytes.as_chunks();
            if saved.boot == boot && hashes.len() == Segment::chunks(stamp.size, index).count() {
                self.add(stamp, index, hashes.into());
            }
        }
        self.sent_earlier.extend(saved.sent);
        self.has_unsaved = false;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STAMP: Stamp = Stamp {
        device: 1,
        inode: 2,
        birth: (0, 0),
        changed: (3, 4),
        modified: (0, 0),
        size: SEGMENT_BYTES + 1,
    };

    #[test]
    fn saved_hashes_last_until_the_next_boot() {
        let (mut table, hashes) = (Table::default(), Hashes::from([hash(b"a")]));
        let in_image = Stamp {
            changed: (0, 0),
            ..STAMP
        };
        table.add(STAMP, 1, Arc::clone(&hashes));
        table.add(in_image, 1, Arc::clone(&hashes));
        let [small, medium] = [0, 1].map(|more| Stamp {
            size: INLINE_BYTES_MAX as u64 + more,
            ..STAMP
        });
        table.add(small, 0, Arc::clone(&hashes));
        table.add(medium, 0, Arc::clone(&hashes));
        table.was_sent(&hash(b"small"));
        let bytes = table.encode("first").unwrap();

        for (boot, expected) in [("first", Some(hashes)), ("second", None)] {
            let mut next = Table::default();
            next.decode(&bytes, boot).unwrap();
            assert_eq!(next.segment(&STAMP, 1), expected);
            assert_eq!((next.file(&small), next.file(&medium)), (None, expected));
            assert_eq!((next.segment(&in_image, 1), next.file(&STAMP)), (None, None));
            assert!(next.was_sent_earlier(&hash(b"small")));
        }

        for index in 0..bytes.len() {
            let mut damaged = bytes.clone();
            damaged[index] ^= 1;
            assert!(
                table.decode(&damaged, "first").is_err() && table.decode(&bytes[..index], "first").is_err()
            );
        }
    }

    #[test]
    fn a_file_that_keeps_changing_is_hashed_at_a_limited_rate() {
        let (mut table, now) = (Table::default(), Instant::now());
        for size in 0..VERSIONS_MAX as u64 {
            assert!(table.admit(&Stamp { size, ..STAMP }, now));
        }
        assert!(!table.admit(&STAMP, now));
        assert!(table.admit(&STAMP, now + VERSIONS_PERIOD));
    }

    #[test]
    fn cache_is_bounded() {
        let mut table = Table::default();
        let hashes: Hashes = vec![[0; 32]; 4096].into();
        for index in 0..1000 {
            table.add(STAMP, index, Arc::clone(&hashes));
            table.add(STAMP, index, Arc::clone(&hashes));
            assert!(table.hashes <= HASHES_MAX.get());
        }
        assert_eq!(table.segments.len(), HASHES_MAX.get() / 4096);
        assert!(table.segment(&STAMP, 999).is_some());
    }
}

//! Attaches a file's chunk hashes or entire contents to FUSE `OPEN` replies, for nodes with a content cache.
//!
//! Home does this only for files that it watches for changes, so that it can invalidate the node's copy.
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
//! Hashes that home cannot cache, as on tmpfs, are still sent. They are valid until home reports a change or
//! the connection ends.
//!
//! A file is hashed during the open if it is small or if the node is likely to have it: a program, a library,
//! or a file that was just built. Other files are hashed in the background for the next open, unless they
//! exceed 256 MiB.
//!
//! A node that mounts the file system too gets a large file's path and [`Version`] instead, and reads it there.

use std::collections::{HashMap, HashSet, VecDeque};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::mpsc::{Receiver, SyncSender, TrySendError, sync_channel};
use std::sync::{Arc, LazyLock, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use afield_abi::fuse::{OpenReply, open_reply_flag};
use afield_link::contents::{
    self, CHUNK_BYTES, ContentInfo, Contents, DATA_BYTES_MAX, FILE_BYTES_MAX, Hash, INLINE_BYTES_MAX,
    Version, hash,
};
use rustix::fs::{Mode, OFlags, Statx};
use tracing::{debug, warn};

use super::decode::Reply;
use super::inodes::{Inode, device_of, stat_descriptor};
use super::open::OpenFile;
use super::shared::TIMESTAMP_RESOLUTION;
use super::{CachePolicy, Options, READING, Tree, proc_path};
use crate::chain::Level;
use crate::coherence::KernelFile;
use crate::coherence::mounts::is_disguised;

/// File size up to which hashing is always cheap enough to do during a guest's `open`. Hashing that much
/// takes home a few milliseconds. The hashes let the node find the file's data in its cache.
const SYNC_HASH_BYTES_MAX: u64 = 4 << 20;

/// Maximum size of a file that home hashes as soon as it expects a guest to read the file. The hashes let the
/// node find the data in its cache. Hashing takes tens of milliseconds, but may save a transfer that takes
/// seconds.
const NEEDED_BYTES_MAX: u64 = 64 << 20;

/// Capacity of the background hashing queue.
const QUEUE_MAX: usize = 64;

/// Maximum number of cached hashes (32 MiB).
const HASHES_MAX: usize = 1 << 20;

/// Maximum number of files with cached hashes.
const FILES_MAX: usize = 1 << 18;

/// How recently a large file must have changed for home to hash it during a guest's `open`. Such a file is
/// probably in home's page cache, so hashing is cheap. If the node wrote the same data, the hashes let it use
/// its cached copy.
const NEW_FILE_AGE_MAX: Duration = Duration::from_secs(600);

/// Maximum size of a recently changed file that home hashes during a guest's `open`. The hashes let the node
/// find the data in its cache, but the guest must wait for them even if it reads only a small part.
const NEW_FILE_BYTES_MAX: u64 = 32 << 20;

/// The magic numbers of large files that programs use on every run. The formats are ELF, `ar`, Rust metadata,
/// GCC's and Clang's precompiled headers, and Java's runtime image.
const TOOLCHAIN_SIGNATURES: [&[u8; 4]; 6] = [
    b"\x7fELF",
    b"!<ar",
    b"rust",
    b"gpch",
    b"CPCH",
    b"\xda\xda\xfe\xca",
];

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

/// The path prefix of system files, which a node may have installed too. Home sends such a file's path along
/// with its hashes, so that the node can check its own copy.
const SYSTEM: &[u8] = b"/usr/";

/// The size above which a node reads a file from its own mount. Smaller ones are prefetched and cached, which spares the
/// metadata server.
const DIRECT_BYTES_MIN: u64 = 256 << 10;

/// Metadata that identifies one version of a file's contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Stamp {
    device: u64,
    inode: u64,
    birth: (i64, u32),
    changed: (i64, u32),
    modified: (i64, u32),
    size: u64,
}

impl Stamp {
    fn of(stat: &Statx) -> Self {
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
    fn is_settled(&self) -> bool {
        // Some file systems store whole seconds, such as ext4 with small inodes.
        self.is_older_than(match self.changed.1 {
            0 => TIMESTAMP_RESOLUTION,
            _ => CTIME_GRANULARITY,
        })
    }

    fn is_older_than(&self, age: Duration) -> bool {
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

    fn is_other_version_of(&self, other: &Self) -> bool {
        self != other && (self.device, self.inode, self.birth) == (other.device, other.inode, other.birth)
    }
}

type Hashes = Arc<[Hash]>;

/// A bounded cache of chunk hashes, by file version.
#[derive(Debug, Default)]
struct Table {
    files: HashMap<Stamp, Hashes>,
    /// The file versions with cached hashes, oldest first, for eviction.
    order: VecDeque<Stamp>,
    hashes: usize,
    /// Files queued for background hashing.
    waiting: HashSet<Stamp>,
    /// The files recently hashed while a guest's `open` waited, each with the time of hashing, oldest first.
    /// Used to limit how often a changing file is rehashed.
    recent: VecDeque<(Instant, Stamp)>,
    /// The hashes of the small files on shared file systems that have been sent whole.
    sent: HashSet<Hash>,
}

impl Table {
    /// Returns whether the per-file rate limit allows hashing this file during a guest's `open`. If so,
    /// counts the attempt. Every change requires a new hash, so only files that change often reach the limit.
    fn admit(&mut self, stamp: &Stamp, now: Instant) -> bool {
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

    /// Records that these contents are being sent, and returns whether they have been before.
    fn was_sent(&mut self, hash: Hash) -> bool {
        if self.sent.len() >= FILES_MAX {
            self.sent.clear();
        }
        !self.sent.insert(hash)
    }

    fn add(&mut self, stamp: Stamp, hashes: Hashes) {
        self.hashes += hashes.len();
        if let Some(old) = self.files.insert(stamp, hashes) {
            self.hashes -= old.len();
        } else {
            self.order.push_back(stamp);
        }
        while (self.hashes > HASHES_MAX || self.order.len() > FILES_MAX)
            && let Some(oldest) = self.order.pop_front()
        {
            self.hashes -= self.files.remove(&oldest).map_or(0, |hashes| hashes.len());
        }
    }
}

/// A file queued for background hashing.
#[derive(Debug)]
struct Job {
    stamp: Stamp,
    file: OwnedFd,
}

/// Home's cache of file content hashes, and its queue of files to hash. Both are shared by all connections to
/// nodes.
#[derive(Debug)]
struct Digests {
    table: Mutex<Table>,
    jobs: SyncSender<Job>,
}

static DIGESTS: LazyLock<Digests> = LazyLock::new(|| {
    let (jobs, waiting) = sync_channel(QUEUE_MAX);
    let thread = std::thread::Builder::new().name("hashes".to_owned());
    let hash = move || {
        // Give priority to foreground reads of the file.
        afield_linux::process::lower_priority();
        hash_worker(&waiting);
    };
    if let Err(error) = thread.spawn(hash) {
        warn!("large files are not hashed: {error}");
    }
    Digests {
        table: Mutex::default(),
        jobs,
    }
});

impl Digests {
    fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn get(&self, stamp: &Stamp) -> Option<Hashes> {
        self.table().files.get(stamp).cloned()
    }

    /// Queues a large file for background hashing, for use on its next open.
    fn enqueue(&self, stamp: Stamp, file: BorrowedFd<'_>) {
        if !self.table().waiting.insert(stamp) {
            return;
        }
        let sent = file
            .try_clone_to_owned()
            .map(|file| self.jobs.try_send(Job { stamp, file }));
        if !matches!(sent, Ok(Ok(()))) {
            if let Ok(Err(TrySendError::Disconnected(_))) = sent {
                debug!("the hashing thread for large files is not running");
            }
            self.table().waiting.remove(&stamp);
        }
    }
}

fn hash_worker(jobs: &Receiver<Job>) {
    for Job { stamp, file } in jobs {
        let hashes = settled_hashes(&stamp, file.as_fd());
        drop(file);
        let mut table = DIGESTS.table();
        table.waiting.remove(&stamp);
        if let Some(hashes) = hashes {
            table.add(stamp, hashes);
        }
    }
}

/// Hashes a file's contents. Returns `None` if the file changed so recently that a further change might leave
/// its ctime the same, which would make cached hashes unreliable.
fn settled_hashes(stamp: &Stamp, file: BorrowedFd<'_>) -> Option<Hashes> {
    stamp.is_settled().then(|| current_hashes(stamp, file))?
}

/// Hashes a file's contents in chunks. Returns `None` if the file's metadata differs from `stamp` before or
/// after hashing.
fn current_hashes(stamp: &Stamp, file: BorrowedFd<'_>) -> Option<Hashes> {
    let is_same = || stat_descriptor(file).is_ok_and(|stat| Stamp::of(&stat) == *stamp);
    if !is_same() {
        return None;
    }
    let quiet = reopen_noatime(file);
    let file = std::fs::File::from(quiet.map_or_else(|| file.try_clone_to_owned(), Ok).ok()?);
    let mut piece = vec![0; CHUNK_BYTES.min(stamp.size as usize)];
    let mut hashes = Vec::with_capacity(contents::chunk_count(stamp.size) as usize);
    let mut offset = 0;
    while offset < stamp.size {
        let bytes = (stamp.size - offset).min(CHUNK_BYTES as u64) as usize;
        file.read_exact_at(&mut piece[..bytes], offset).ok()?;
        hashes.push(hash(&piece[..bytes]));
        offset += bytes as u64;
    }
    is_same().then(|| hashes.into())
}

/// Reopens a file with `O_NOATIME`, or returns `None` if that is not permitted. Home reads the file for the
/// node's cache before the guest has read anything, so the atime should not change yet.
fn reopen_noatime(file: BorrowedFd<'_>) -> Option<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    rustix::fs::openat(rustix::fs::CWD, &*proc_path(file), flags, Mode::empty()).ok()
}

/// Returns whether the file's ctime reliably reveals writes through a new mapping. This depends on the file
/// system, and is trivially true for read-only types such as squashfs. It is false for tmpfs, which does not
/// update the ctime, and for overlayfs, whose underlying file system is unknown.
fn mmap_updates_ctime(file: BorrowedFd<'_>) -> bool {
    // ext, XFS, btrfs, F2FS, bcachefs, squashfs, EROFS, ISO
    const KINDS: [u32; 8] = [
        0xef53,
        0x5846_5342,
        0x9123_683e,
        0xf2f5_2010,
        0xca45_1a4e,
        0x7371_7368,
        0xe0f5_e1e2,
        0x9660,
    ];
    rustix::fs::fstatfs(file).is_ok_and(|figures| KINDS.contains(&(figures.f_type as u32)))
        && !is_disguised(file)
}

/// Returns whether a file starts with one of the [`TOOLCHAIN_SIGNATURES`], and is no core dump.
fn is_toolchain_file(file: BorrowedFd<'_>) -> bool {
    let quiet = reopen_noatime(file);
    let mut head = [0; 18];
    rustix::io::pread(quiet.as_ref().map_or(file, AsFd::as_fd), &mut head, 0).is_ok()
        && TOOLCHAIN_SIGNATURES
            .iter()
            .any(|signature| head.starts_with(*signature))
        && !(head.starts_with(b"\x7fELF") && head.ends_with(&libc::ET_CORE.to_ne_bytes()))
}

/// Reads an entire small file.
fn read_whole(file: BorrowedFd<'_>, size: usize) -> io::Result<Vec<u8>> {
    let quiet = reopen_noatime(file);
    let file = std::fs::File::from(quiet.map_or_else(|| file.try_clone_to_owned(), Ok)?);
    // Read one extra byte to detect growth.
    let mut data = vec![0; size + 1];
    let mut done = 0;
    while done < data.len() {
        match file.read_at(&mut data[done..], done as u64) {
            Ok(0) => break,
            Ok(count) => done += count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    data.truncate(done);
    Ok(data)
}

/// What home attaches to a FUSE `OPEN` reply: nothing, the file's hashes, or its contents. The hashes let the
/// node find the data in its cache.
enum OwnedContentInfo {
    Nothing,
    Hashes(Hashes),
    Whole(Vec<u8>),
}

/// Describes files' contents to a node's content cache.
#[derive(Debug)]
pub(super) struct ContentHashes {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    options: Options,
}

impl ContentHashes {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, options: Options) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            options,
        }
    }

    /// Returns whether the node may store the data that guests write in its on-disk content cache. It may not
    /// if the job uses encryption or private directories.
    pub(super) fn allows_storing_writes(&self) -> bool {
        let chain = &self.tree.inodes.chain;
        self.options.content_cache && !chain.has(Level::Translate) && !chain.has(Level::Redirect)
    }

    /// Returns whether `inode` is a file of `/sys` or `/proc` whose text goes with the reply to `OPEN`.
    pub(super) fn sends_text(&self, inode: &Inode) -> bool {
        self.options.content_cache && inode.kernel_file().is_some_and(KernelFile::is_text)
    }

    /// Hashes a large file that a guest is predicted to read, so that the node can look for the data in its
    /// content cache. Does nothing if the hashes are already known or not worth computing.
    pub(super) fn hash_needed(&self, inode: u64) {
        if !self.options.content_cache || !self.options.speculates {
            return;
        }

        let Ok(descriptor) = self.tree.descriptor(inode) else {
            return;
        };
        let Ok(stat) = stat_descriptor(&*descriptor) else {
            return;
        };
        let stamp = Stamp::of(&stat);
        let is_large = (SYNC_HASH_BYTES_MAX + 1..=NEEDED_BYTES_MAX).contains(&stamp.size);
        if !is_large || DIGESTS.get(&stamp).is_some() || !mmap_updates_ctime(descriptor.as_fd()) {
            return;
        }

        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let Ok(file) = rustix::fs::openat(rustix::fs::CWD, &*proc_path(&*descriptor), flags, Mode::empty())
        else {
            return;
        };
        if let Some(hashes) = settled_hashes(&stamp, file.as_fd()) {
            DIGESTS.table().add(stamp, hashes);
        }
    }

    /// Appends a file's hashes or contents to a FUSE `OPEN` reply. This requires that the node has a content
    /// cache and may cache the file. It is skipped while a guest watches for reads with `inotify`, since
    /// home's own read would raise an event.
    pub(super) fn append_contents(
        &self,
        inode: &Inode,
        file: &OpenFile,
        open: &OpenReply,
        node_has_hashes: bool,
        reply: &mut Reply<'_>,
    ) {
        if !self.options.content_cache
            || self.cache.guests_watch(READING)
            || file.writes()
            || inode.is_private()
            || file.handle.contents().is_some()
            || open.open_flags & open_reply_flag::KEEP_CACHE == 0
        {
            return;
        }

        let file = file.as_fd();
        if self.sends_text(inode) {
            return append_text(file, reply);
        }

        let Ok(stat) = stat_descriptor(file) else { return };
        let stamp = Stamp::of(&stat);
        if let Some((path, version)) = self.direct(&stamp, file) {
            let contents = Contents {
                size: version.size(),
                path: path.as_os_str().as_bytes(),
                info: ContentInfo::Direct(&version),
            };
            return contents::append(reply.buffer(), &contents);
        }
        let fits = stamp.size <= DATA_BYTES_MAX || stamp.size <= FILE_BYTES_MAX && is_toolchain_file(file);
        if stamp.size == 0 || !fits {
            return;
        }

        let owned_info = match node_has_hashes {
            true => OwnedContentInfo::Nothing,
            false if inode.is_shared() => abbreviated(content_info(&stamp, file)),
            false => content_info(&stamp, file),
        };
        // The /proc link gives the file's current path.
        let path = match &owned_info {
            OwnedContentInfo::Hashes(_) => {
                rustix::fs::readlinkat(rustix::fs::CWD, &*proc_path(file), Vec::new()).ok()
            }
            _ => None,
        };
        let path = path.as_ref().map_or(&[][..], |path| path.as_c_str().to_bytes());

        let sent = match &owned_info {
            OwnedContentInfo::Nothing => ContentInfo::Nothing,
            OwnedContentInfo::Hashes(hashes) => ContentInfo::Hashes(hashes),
            OwnedContentInfo::Whole(data) => ContentInfo::Inline(data),
        };
        let contents = Contents {
            size: stamp.size,
            path: if path.starts_with(SYSTEM) { path } else { &[] },
            info: sent,
        };
        contents::append(reply.buffer(), &contents);
    }

    /// Returns a file's path and version, if the node is to read it from its own mount.
    fn direct(&self, stamp: &Stamp, file: BorrowedFd<'_>) -> Option<(PathBuf, Version)> {
        // The node's client could have cached an earlier state with the same timestamps.
        if self.options.direct.is_empty()
            || stamp.size <= DIRECT_BYTES_MIN
            || !stamp.is_older_than(TIMESTAMP_RESOLUTION)
        {
            return None;
        }

        let path = rustix::fs::readlinkat(rustix::fs::CWD, &*proc_path(file), Vec::new()).ok()?;
        let path = PathBuf::from(std::ffi::OsStr::from_bytes(path.as_bytes()));
        if !self
            .options
            .direct
            .iter()
            .any(|directory| path.starts_with(directory))
        {
            return None;
        }

        let quiet = reopen_noatime(file).map_or_else(|| file.try_clone_to_owned(), Ok);
        let version = quiet.and_then(|file| Version::of(&file.into()));
        let version = version
            .inspect_err(|error| debug!(?path, "no direct access: {error}"))
            .ok()?;
        let is_unchanged = stat_descriptor(file).is_ok_and(|stat| Stamp::of(&stat) == *stamp);
        is_unchanged.then_some((path, version))
    }
}

/// Appends the text of a generated file, whose attributes do not tell its size. Without it, reads come home.
fn append_text(file: BorrowedFd<'_>, reply: &mut Reply<'_>) {
    if let Ok(text) = read_whole(file, INLINE_BYTES_MAX)
        && (1..=INLINE_BYTES_MAX).contains(&text.len())
    {
        let contents = Contents {
            size: text.len() as u64,
            path: &[],
            info: ContentInfo::Inline(&text),
        };
        contents::append(reply.buffer(), &contents);
    }
}

/// Replaces contents that have been sent before by their hash. Each job opens a shared file system's files again, and
/// their attributes are too weak to cache hashes by, so the same data would cross the link each time.
fn abbreviated(info: OwnedContentInfo) -> OwnedContentInfo {
    let OwnedContentInfo::Whole(data) = &info else {
        return info;
    };
    let hash = hash(data);
    match DIGESTS.table().was_sent(hash) {
        true => OwnedContentInfo::Hashes([hash].into()),
        false => info,
    }
}

fn content_info(stamp: &Stamp, file: BorrowedFd<'_>) -> OwnedContentInfo {
    if let Some(hashes) = DIGESTS.get(stamp) {
        return OwnedContentInfo::Hashes(hashes);
    }

    let is_cacheable = stamp.is_settled() && mmap_updates_ctime(file);
    if stamp.size <= INLINE_BYTES_MAX as u64 {
        // The file has not been requested recently, so no node is likely to have it.
        let Ok(data) = read_whole(file, stamp.size as usize) else {
            return OwnedContentInfo::Nothing;
        };
        let is_same = || stat_descriptor(file).is_ok_and(|stat| Stamp::of(&stat) == *stamp);
        if data.len() as u64 != stamp.size {
            return OwnedContentInfo::Nothing;
        }
        if is_cacheable && is_same() {
            DIGESTS.table().add(*stamp, [hash(&data)].into());
        }
        return OwnedContentInfo::Whole(data);
    }

    let is_worthwhile = stamp.size <= SYNC_HASH_BYTES_MAX
        || stamp.size <= NEW_FILE_BYTES_MAX && !stamp.is_older_than(NEW_FILE_AGE_MAX)
        || is_toolchain_file(file);
    if !is_worthwhile || !DIGESTS.table().admit(stamp, Instant::now()) {
        if is_cacheable {
            DIGESTS.enqueue(*stamp, file);
        }
        return OwnedContentInfo::Nothing;
    }

    let Some(hashes) = current_hashes(stamp, file) else {
        return OwnedContentInfo::Nothing;
    };
    if is_cacheable {
        DIGESTS.table().add(*stamp, Arc::clone(&hashes));
    }
    OwnedContentInfo::Hashes(hashes)
}

#[cfg(test)]
mod tests {
    use super::*;

    use std::fs::File;

    /// A temporary file that is deleted on drop.
    struct Temporary(tempfile::TempPath);

    impl Temporary {
        fn new(contents: &[u8]) -> Self {
            let path = tempfile::NamedTempFile::new().unwrap().into_temp_path();
            std::fs::write(&path, contents).unwrap();
            Self(path)
        }

        /// Opens the test file and waits until any further change would alter its ctime. Returns its version
        /// and the file, or `None` on file systems where hashes are not cached.
        fn settled(&self) -> Option<(Stamp, File)> {
            let file = File::open(&self.0).unwrap();
            let stamp = Stamp::of(&stat_descriptor(&file).unwrap());
            while !stamp.is_settled() {
                std::thread::sleep(Duration::from_millis(10));
            }
            mmap_updates_ctime(file.as_fd()).then_some((stamp, file))
        }
    }

    fn say(stamp: &Stamp, file: &File) -> OwnedContentInfo {
        content_info(stamp, file.as_fd())
    }

    #[test]
    fn a_small_file_is_sent_whole_and_later_by_its_hash() {
        let place = Temporary::new(b"contents");
        let file = File::open(&place.0).unwrap();
        let stamp = Stamp::of(&stat_descriptor(&file).unwrap());
        assert!(matches!(say(&stamp, &file), OwnedContentInfo::Whole(data) if data == b"contents"));
        let Some((stamp, file)) = place.settled() else {
            afield_runner::skip("contents on this file system are not cached by hash");
        };
        // The hash was not cached above, because the new file could have been rewritten within the same clock
        // tick.
        let info = say(&stamp, &file);
        assert!(!matches!(info, OwnedContentInfo::Nothing));
        for _ in 0..2 {
            let OwnedContentInfo::Hashes(hashes) = say(&stamp, &file) else {
                panic!("hashes were expected");
            };
            assert_eq!(*hashes, [hash(b"contents")]);
        }
    }

    #[test]
    fn the_same_contents_are_sent_whole_only_once() {
        let send = |data: &[u8]| abbreviated(OwnedContentInfo::Whole(data.to_vec()));
        assert!(matches!(send(b"shared 1"), OwnedContentInfo::Whole(_)));
        assert!(matches!(send(b"shared 2"), OwnedContentInfo::Whole(_)));
        assert!(
            matches!(send(b"shared 1"), OwnedContentInfo::Hashes(hashes) if *hashes == [hash(b"shared 1")])
        );
    }

    #[test]
    fn change_with_restored_mtime_is_detected() {
        let place = Temporary::new(&[1; 100_000]);
        let Some((stamp, file)) = place.settled() else {
            afield_runner::skip("contents on this file system are not cached by hash");
        };
        assert!(matches!(say(&stamp, &file), OwnedContentInfo::Hashes(hashes) if hashes.len() == 2));
        let times = file.metadata().unwrap().modified().unwrap();
        std::fs::write(&place.0, [2; 100_000]).unwrap();
        File::options()
            .write(true)
            .open(&place.0)
            .unwrap()
            .set_modified(times)
            .unwrap();
        let Some((changed, file)) = place.settled() else {
            afield_runner::skip("contents on this file system are not cached by hash");
        };
        assert_ne!(changed, stamp);
        let piece = hash(&[2; CHUNK_BYTES]);
        assert!(matches!(say(&changed, &file), OwnedContentInfo::Hashes(hashes) if hashes[0] == piece));
        // A file that no longer matches a stamp is not hashed under that stamp.
        assert!(settled_hashes(&stamp, file.as_fd()).is_none());
    }

    #[test]
    fn a_file_that_keeps_changing_is_hashed_in_the_background() {
        let place = Temporary::new(&[3; 100_000]);
        let Some((stamp, file)) = place.settled() else {
            afield_runner::skip("contents on this file system are not cached by hash");
        };
        let until = Instant::now() + Duration::from_secs(60);
        for size in 0..VERSIONS_MAX as u64 {
            assert!(DIGESTS.table().admit(&Stamp { size, ..stamp }, until));
        }
        assert!(matches!(say(&stamp, &file), OwnedContentInfo::Nothing));
        while DIGESTS.get(&stamp).is_none() {
            assert!(Instant::now() < until, "it is not hashed");
            std::thread::sleep(Duration::from_millis(10));
        }
        assert!(matches!(say(&stamp, &file), OwnedContentInfo::Hashes(hashes) if hashes.len() == 2));
    }

    #[test]
    fn cache_is_bounded() {
        let mut table = Table::default();
        let stamp = |inode| Stamp {
            device: 1,
            inode,
            birth: (0, 0),
            changed: (0, 0),
            modified: (0, 0),
            size: 1,
        };
        let hashes: Hashes = vec![[0; 32]; 4096].into();
        for inode in 0..1000 {
            table.add(stamp(inode), Arc::clone(&hashes));
            table.add(stamp(inode), Arc::clone(&hashes));
            assert!(table.hashes <= HASHES_MAX);
        }
        assert_eq!(table.files.len(), HASHES_MAX / 4096);
        assert!(table.files.contains_key(&stamp(999)));
    }
}

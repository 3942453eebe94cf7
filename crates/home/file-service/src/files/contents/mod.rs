//! Attaches a file's chunk hashes or entire contents to FUSE `OPEN` replies, for nodes with a content cache.
//!
//! Home does this only for files that it watches for changes, so that it can invalidate the node's copy.
//!
//! Hashes that home cannot cache, as on tmpfs, are still sent. They are valid until home reports a change or
//! the connection ends.
//!
//! A file is hashed during the open if it is small or if the node is likely to have it: a program, a library,
//! or a file that was just built. Of other files, the node asks for the hashes of each [`Segment`] that it reads.
//!
//! A node that mounts the file system too gets a large file's path and [`Version`] instead, and reads it there.

mod table;

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::{OpenReply, open_reply_flag};
use afield_link::contents::{
    self, CHUNK_BYTES, ContentInfo, Contents, DATA_BYTES_MAX, FILE_BYTES_MAX, Hash, INLINE_BYTES_MAX,
    SEGMENT_BYTES, Segment, Version, hash,
};
use afield_linux::file_systems::{FileSystemType, Property};
use rustix::fs::{OFlags, Statx};
use tracing::debug;

use self::table::Hashes;
pub(super) use self::table::{Stamp, table};
pub use self::table::{load_hashes, save_hashes};
use super::decode::Reply;
use super::disclosure::Disclosure;
use super::inodes::{Inode, stat_descriptor};
use super::lock_memory::open_unleased;
use super::open::OpenFile;
use super::shared::TIMESTAMP_RESOLUTION;
use super::{CachePolicy, Options, Tree, proc_path};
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

/// How recently a large file must have changed for home to hash it during a guest's `open`. Such a file is
/// probably in home's page cache, so hashing is cheap. If the node wrote the same data, the hashes let it use
/// its cached copy.
const NEW_FILE_AGE_MAX: Duration = Duration::from_mins(10);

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

/// The path prefix of system files, which a node may have installed too. Home sends such a file's path along
/// with its hashes, so that the node can check its own copy.
const SYSTEM: &str = "/usr";

/// The size above which a node reads a file from its own mount. Smaller ones are prefetched and cached, which spares the
/// metadata server.
const DIRECT_BYTES_MIN: u64 = 256 << 10;

/// Returns the hashes of a file's chunks, if they are cached for the version that `stat` describes.
pub(super) fn cached_hashes(stat: &Statx) -> Option<Vec<Hash>> {
    table().file(&Stamp::of(stat)).map(|hashes| hashes.to_vec())
}

/// Returns the hashes of a whole file, or `None` if it changes meanwhile.
fn file_hashes(stamp: &Stamp, file: BorrowedFd<'_>) -> Option<Hashes> {
    let segments: Option<Vec<_>> = stamp
        .segments()
        .map(|index| segment_hashes(stamp, file, index))
        .collect();
    Some(segments?.concat().into())
}

/// Returns the hashes of one segment, or `None` if the file changes meanwhile.
fn segment_hashes(stamp: &Stamp, file: BorrowedFd<'_>, index: u64) -> Option<Hashes> {
    if let Some(hashes) = table().segment(stamp, index) {
        return Some(hashes);
    }

    // The time of this test must precede the reads.
    let is_cacheable = stamp.is_settled() && mmap_updates_ctime(file);
    let quiet = reopen_noatime(file).map_or_else(|| file.try_clone_to_owned(), Ok);
    let hashes = quiet.and_then(|file| read_hashes(&file.into(), stamp.size, index));
    let hashes = hashes
        .inspect_err(|error| debug!("a file is not hashed: {error}"))
        .ok()?;
    if !stamp.is_current(file) {
        return None;
    }

    if is_cacheable {
        table().add(*stamp, index, Arc::clone(&hashes));
    }
    Some(hashes)
}

pub(super) fn read_hashes(file: &std::fs::File, size: u64, segment: u64) -> io::Result<Hashes> {
    let mut buffer = vec![0; CHUNK_BYTES.min(size as usize)];
    let hash_chunk = |index| -> io::Result<Hash> {
        let offset = index * CHUNK_BYTES as u64;
        let chunk = &mut buffer[..CHUNK_BYTES.min((size - offset) as usize)];
        file.read_exact_at(chunk, offset)?;
        Ok(hash(chunk))
    };
    Segment::chunks(size, segment).map(hash_chunk).collect()
}

/// Returns an open file's current path.
fn path_of(file: BorrowedFd<'_>) -> Option<PathBuf> {
    let path = rustix::fs::readlinkat(rustix::fs::CWD, &*proc_path(file), Vec::new()).ok()?;
    Some(std::ffi::OsStr::from_bytes(path.as_bytes()).into())
}

/// Reopens a file with `O_NOATIME`, or returns `None` if that is not permitted. Home reads the file for the
/// node's cache before the guest has read anything, so the atime should not change yet.
pub(super) fn reopen_noatime(file: BorrowedFd<'_>) -> Option<OwnedFd> {
    let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
    open_unleased(file, flags).ok()
}

/// Returns whether the file's ctime reliably reveals writes through a new mapping.
fn mmap_updates_ctime(file: BorrowedFd<'_>) -> bool {
    FileSystemType::of(file).is_ok_and(|kind| kind.has(Property::MappedCtime)) && !is_disguised(file)
}

/// Returns whether a file starts with one of the [`TOOLCHAIN_SIGNATURES`], and is no core dump.
pub(super) fn is_toolchain_file(file: BorrowedFd<'_>) -> bool {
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

/// The attachment to a FUSE `OPEN` reply: nothing, the file's hashes, or its contents. The hashes let the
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
    pub(super) disclosure: Disclosure,
    pub(super) options: Options,
}

impl ContentHashes {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, options: Options) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            disclosure: Disclosure::new(tree, &options),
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
        if !is_large
            || !stamp.is_settled()
            || table().file(&stamp).is_some()
            || !mmap_updates_ctime(descriptor.as_fd())
        {
            return;
        }

        let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let Ok(file) = open_unleased(descriptor.as_fd(), flags) else {
            return;
        };

        // A store to a page that is already dirty changes no time, so the hashes of a file with a writer would stay wrong.
        if let Ok(inode) = self.tree.inodes.get(inode)
            && self
                .cache
                .cacheability_of_open(&inode, file.as_fd(), OFlags::RDONLY)
                .is_cacheable()
        {
            file_hashes(&stamp, file.as_fd());
        }
    }

    /// Returns whether the node may keep a file's data in its content cache. It may not while a guest watches it for reads
    /// with `inotify`, since home's own read would raise an event.
    fn describes(&self, file: &OpenFile) -> bool {
        self.options.content_cache
            && !self.cache.guest_watches.sees_reading(file.inode.0.id)
            && !file.writes()
            && !file.inode.0.is_private()
            && file.handle.contents().is_none()
    }

    /// Appends the hashes of the segment at `offset`, if the node may cache the file.
    pub(super) fn append_segment(&self, file: &OpenFile, offset: u64, reply: &mut Reply<'_>) {
        let (inode, descriptor) = (&file.inode.0, file.as_fd());
        // This renews the watch, which an unmount may have ended.
        let is_watched = || {
            self.cache
                .cacheability_of_open(inode, descriptor, OFlags::RDONLY)
                .is_cacheable()
        };
        if !self.describes(file) || inode.kernel_file().is_some() || !is_watched() {
            return;
        }

        let Ok(stat) = stat_descriptor(descriptor) else {
            return;
        };
        let stamp = Stamp::of(&stat);
        if !table().admit(&stamp, Instant::now()) {
            return;
        }
        if let Some(hashes) = &segment_hashes(&stamp, descriptor, offset / SEGMENT_BYTES) {
            let size = stamp.size;
            Segment { size, hashes }.append(reply.buffer());
        }
    }

    /// Appends a file's hashes or contents to a FUSE `OPEN` reply, if the node may cache the file. If `hashed` is set, appends at
    /// most the hashes, and only those of that version.
    pub(super) fn append_contents(
        &self,
        inode: &Arc<Inode>,
        file: &OpenFile,
        open: &OpenReply,
        node_has_hashes: bool,
        hashed: Option<Stamp>,
        reply: &mut Reply<'_>,
    ) {
        if !self.describes(file) || open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            return;
        }

        let file = file.as_fd();
        if self.sends_text(inode) {
            return append_text(file, reply);
        }

        let Ok(stat) = stat_descriptor(file) else { return };
        let stamp = Stamp::of(&stat);
        if hashed.is_some_and(|allowed| allowed != stamp) {
            return;
        }
        let is_private = self.disclosure.stays_off_disk(inode, &stat);
        let granted = self.granted_path(file);
        if let Some(path) = &granted
            && let Some(version) = direct_version(&stamp, file, path)
        {
            let contents = Contents {
                size: version.size(),
                path: path.as_os_str().as_bytes(),
                info: ContentInfo::Direct(&version),
                is_private,
            };
            return contents::append(reply.buffer(), &contents);
        }
        if stamp.size == 0 {
            return;
        }

        let copy = granted.filter(|_| !inode.is_shared() || stamp.size > DIRECT_BYTES_MIN);
        let owned_info = match node_has_hashes {
            true => OwnedContentInfo::Nothing,
            false if hashed.is_some() => abbreviated(content_info(&stamp, file), |_| true),
            // The node has stored no earlier copy, so a hash would cost another wait.
            false if is_private && stamp.size <= INLINE_BYTES_MAX as u64 => {
                read_small(&stamp, file).map_or(OwnedContentInfo::Nothing, OwnedContentInfo::Whole)
            }
            false => abbreviated(content_info(&stamp, file), |hash| {
                // Each job opens a shared file system's files again, and their attributes are too weak to cache hashes by.
                let mut table = table();
                table.was_sent(hash) && inode.is_shared()
                    || self.options.is_cache_warm && table.was_sent_earlier(hash)
                    || copy.is_some()
            }),
        };
        let path = match node_has_hashes || matches!(owned_info, OwnedContentInfo::Whole(_)) {
            true => None,
            false => copy.or_else(|| self.sought_path(file, stamp.size)),
        };

        let sent = match &owned_info {
            OwnedContentInfo::Nothing => ContentInfo::Nothing,
            OwnedContentInfo::Hashes(hashes) => ContentInfo::Hashes(hashes),
            OwnedContentInfo::Whole(data) => {
                self.options.note_upload(inode.id, data.len());
                ContentInfo::Inline(data)
            }
        };
        let contents = Contents {
            size: stamp.size,
            path: path.as_ref().map_or(&[], |path| path.as_os_str().as_bytes()),
            info: sent,
            is_private,
        };
        contents::append(reply.buffer(), &contents);
    }

    /// Completes the `description` of a prefetched file, which has only its size, with its hashes. Unlike the contents of a small
    /// file, those cost nothing if the node has them. The data is read from `quiet`, another descriptor of `file`.
    pub(super) fn with_hashes(
        &self,
        description: &[u8],
        file: &OpenFile,
        quiet: BorrowedFd<'_>,
    ) -> Option<Vec<u8>> {
        let (told, file) = (contents::decode(description).ok()?, file.as_fd());
        if told.info != ContentInfo::Nothing {
            return Some(description.into());
        }

        let stamp = Stamp::of(&stat_descriptor(file).ok()?);
        let hashes = file_hashes(&stamp, quiet).filter(|_| stamp.size == told.size)?;
        if let [hash] = &*hashes
            && stamp.size <= INLINE_BYTES_MAX as u64
        {
            // The node is about to have it, so a later agent need not send the contents.
            table().was_sent(hash);
        }
        let path = self
            .granted_path(file)
            .or_else(|| self.sought_path(file, stamp.size));
        let complete = Contents {
            path: path.as_ref().map_or(&[], |path| path.as_os_str().as_bytes()),
            info: ContentInfo::Hashes(&hashes),
            ..told
        };
        let mut encoded = Vec::new();
        contents::append(&mut encoded, &complete);
        Some(encoded)
    }

    /// Returns a file's path, if the node is to compare its own file of that name with the hashes.
    fn sought_path(&self, file: BorrowedFd<'_>, size: u64) -> Option<PathBuf> {
        let is_sought = self.options.sends_paths && size > INLINE_BYTES_MAX as u64;
        path_of(file).filter(|path| is_sought || path.starts_with(SYSTEM))
    }

    /// Returns a file's path, if the node may read its own file of that name.
    fn granted_path(&self, file: BorrowedFd<'_>) -> Option<PathBuf> {
        let directories = Some(&self.options.direct).filter(|all| !all.is_empty())?;
        path_of(file).filter(|path| directories.iter().any(|directory| path.starts_with(directory)))
    }
}

/// Returns a file's version, if the node is to look for the same file in its own mount.
fn direct_version(stamp: &Stamp, file: BorrowedFd<'_>, path: &Path) -> Option<Version> {
    // The node's client could have cached an earlier state with the same timestamps.
    if stamp.size <= DIRECT_BYTES_MIN || !stamp.is_older_than(TIMESTAMP_RESOLUTION) {
        return None;
    }

    let quiet = reopen_noatime(file).map_or_else(|| file.try_clone_to_owned(), Ok);
    let version = quiet.and_then(|file| Version::of(&file.into()));
    let version = version
        .inspect_err(|error| debug!(?path, "no direct access: {error}"))
        .ok()?;
    stamp.is_current(file).then_some(version)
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
            is_private: false,
        };
        contents::append(reply.buffer(), &contents);
    }
}

/// Replaces a small file's contents by their hash, if the node probably has them.
fn abbreviated(info: OwnedContentInfo, is_on_node: impl FnOnce(&Hash) -> bool) -> OwnedContentInfo {
    let OwnedContentInfo::Whole(data) = &info else {
        return info;
    };
    let hash = hash(data);
    match is_on_node(&hash) {
        true => OwnedContentInfo::Hashes([hash].into()),
        false => info,
    }
}

/// Returns a small file's contents, unless its size has changed.
fn read_small(stamp: &Stamp, file: BorrowedFd<'_>) -> Option<Vec<u8>> {
    let data = read_whole(file, stamp.size as usize).ok()?;
    (data.len() as u64 == stamp.size).then_some(data)
}

fn content_info(stamp: &Stamp, file: BorrowedFd<'_>) -> OwnedContentInfo {
    if stamp.size > FILE_BYTES_MAX || stamp.size > DATA_BYTES_MAX && !is_toolchain_file(file) {
        return OwnedContentInfo::Nothing;
    }
    if let Some(hashes) = table().file(stamp) {
        return OwnedContentInfo::Hashes(hashes);
    }

    if stamp.size <= INLINE_BYTES_MAX as u64 {
        let is_cacheable = stamp.is_settled() && mmap_updates_ctime(file);
        // The file has not been requested recently, so no node is likely to have it.
        let Some(data) = read_small(stamp, file) else {
            return OwnedContentInfo::Nothing;
        };
        if is_cacheable && stamp.is_current(file) {
            table().add(*stamp, 0, [hash(&data)].into());
        }
        return OwnedContentInfo::Whole(data);
    }

    let is_worthwhile = stamp.size <= SYNC_HASH_BYTES_MAX
        || stamp.size <= NEW_FILE_BYTES_MAX && !stamp.is_older_than(NEW_FILE_AGE_MAX)
        || is_toolchain_file(file);
    if !is_worthwhile || !table().admit(stamp, Instant::now()) {
        return OwnedContentInfo::Nothing;
    }
    file_hashes(stamp, file).map_or(OwnedContentInfo::Nothing, OwnedContentInfo::Hashes)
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
        let send = |data: &[u8]| {
            abbreviated(OwnedContentInfo::Whole(data.to_vec()), |hash| {
                table().was_sent(hash)
            })
        };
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
        assert!(segment_hashes(&stamp, file.as_fd(), 1).is_none());
    }
}

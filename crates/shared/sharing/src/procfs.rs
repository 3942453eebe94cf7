//! Finds a process's shared mappings and their descriptors through `/proc`, without causing FUSE requests for
//! the mapped files.

use std::ffi::OsStr;
use std::fs;
use std::ops::Range;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use afield_abi::semaphore;
use afield_link::sharing::ObjectId;
use afield_linux::Pid;
use afield_linux::proc::{Census, FdInfo, Holders, MapsEntry, Reference, empty_if_gone};
use rustix::fs::{AtFlags, CWD, SealFlags, StatxFlags};

const DELETED: &[u8] = b" (deleted)";

/// A file or memory that a process maps with `MAP_SHARED`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Object {
    pub id: ObjectId,
    /// The path by which the mapped file was opened, which may no longer exist.
    pub path: Vec<u8>,
    /// Whether the object is a memfd or shared anonymous memory, rather than a file in a mounted file system.
    pub is_memory: bool,
}

impl Object {
    fn new(id: ObjectId, shown: &[u8]) -> Self {
        let path = shown.strip_suffix(DELETED);
        let is_memory = match path {
            Some(path) => path.starts_with(b"/memfd:") || path == b"/dev/zero" || path == b"/anon_hugepage",
            None => shown.starts_with(b"[anon_shmem:"),
        };
        Self {
            id,
            path: path.unwrap_or(shown).to_vec(),
            is_memory,
        }
    }

    /// Returns whether this is a POSIX shared memory object or semaphore, that is, a file in `/dev/shm`.
    pub fn is_posix(&self) -> bool {
        self.path.starts_with(b"/dev/shm/")
    }

    pub(crate) fn is_semaphore(&self) -> bool {
        self.path.starts_with(semaphore::PATH_PREFIX)
    }

    /// Returns whether this is a memfd, shared anonymous memory or a file in `/dev/shm`. All processes that
    /// map such an object or have it open must migrate together.
    pub(crate) fn is_ipc(&self) -> bool {
        self.is_memory || self.is_posix()
    }

    /// Returns the parent directory of the mapped file's path.
    pub fn directory(&self) -> Option<&Path> {
        Path::new(OsStr::from_bytes(&self.path)).parent()
    }
}

/// A `MAP_SHARED` mapping, or a private one of a memfd, whose unmodified pages follow the file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct View {
    pub(crate) object: Object,
    /// The range of file offsets that the mapping covers.
    pub(crate) range: Range<u64>,
    /// Whether the mapping is writable, or `mprotect` could make it so.
    is_writable: bool,
    pub(crate) is_shared: bool,
}

impl View {
    /// Returns whether this mapping forces all users of the mapped object to migrate together. False for a
    /// file that was opened read-only, such as a font cache or one of joblib's arrays.
    pub(crate) fn binds(&self) -> bool {
        self.is_writable || self.object.is_memory
    }

    /// Returns `None` for a mapping of thread `tid` that shares nothing.
    fn of(tid: Pid, entry: &MapsEntry<'_>) -> Option<Self> {
        let is_memfd = entry.name.ends_with(DELETED)
            && entry
                .name
                .strip_prefix(b"/memfd:")
                .is_some_and(|name| !name.starts_with(afield_image::COPY_PREFIX.as_bytes()));
        if !entry.is_shared && !is_memfd || semaphore::placeholder_handle(entry.name).is_some() {
            return None;
        }

        // Missing a sharer would split its memory, so an ambiguous name is better than none.
        let path = entry.path(tid).unwrap_or_else(|_| entry.name.to_vec());
        let object = Object::new((entry.device, entry.inode), &path);
        // The link's mode shows how the file was opened. `smaps` has this too, but walks all page tables.
        let may_write = || {
            fs::symlink_metadata(format!("/proc/{}", entry.link(tid)))
                .is_ok_and(|link| link.mode() & libc::S_IWUSR != 0)
        };

        // Devices, System V segments and kernel objects are judged when the process is captured.
        let is_special = [&b"/dev/"[..], b"/SYSV", b"/[aio]"].map(|start| object.path.starts_with(start));
        let is_file = object.path.starts_with(b"/") && !is_special.contains(&true);
        (is_file || object.is_ipc() || object.path.starts_with(b"/dev/hugepages/")).then_some(Self {
            object,
            range: entry.offset..entry.offset.checked_add(entry.range.end - entry.range.start)?,
            is_shared: entry.is_shared,
            // An inaccessible mapping is waiting for `mprotect`.
            is_writable: entry.is_writable() || entry.protection == 0 || may_write(),
        })
    }
}

/// The shared mappings of a process; none if it has ended or is hidden from the caller.
pub(crate) fn views(tid: Pid) -> std::io::Result<Vec<View>> {
    Census::mappings(tid, |entry| View::of(tid, &entry))
}

/// A descriptor of a file or memfd that some process maps with `MAP_SHARED`.
#[derive(Debug, Clone)]
pub struct OpenFile {
    /// The id of any thread in the process that has this descriptor open.
    pub tid: Pid,
    pub number: u32,
    pub object: Object,
    /// The descriptor's `O_*` flags, from `fdinfo`.
    pub(crate) flags: u32,
    pub(crate) offset: i64,
    /// Whether the local kernel holds a file lock that was taken through this descriptor.
    pub(crate) is_locked: bool,
    /// Whether this open file matches `object` by device number as well as by inode number. A mismatch does
    /// not prove that the files differ: on btrfs and overlayfs, `/proc/PID/maps` and `stat` report different
    /// devices for the same file.
    pub(crate) is_on_device: bool,
}

impl OpenFile {
    /// Returns the descriptor's path in `/proc/TID/fd`.
    pub fn link(&self) -> String {
        format!("/proc/{}/fd/{}", self.tid, self.number)
    }

    fn parse(tid: Pid, number: u32, info: &FdInfo, candidates: &[&Object]) -> Option<Self> {
        let link = format!("/proc/{tid}/fd/{number}");
        // `fdinfo` lacks the number before Linux 5.14.
        let by_link = || rustix::fs::statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::INO).ok();
        let inode: u64 = info.number("ino").or_else(|| Some(by_link()?.stx_ino))?;
        let mut candidates = candidates.iter().filter(|object| object.id.1 == inode).peekable();
        let first = *candidates.peek()?;

        // With an empty mask FUSE gives the device number to any caller, without a request.
        let status = rustix::fs::statx(CWD, &link, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).ok()?;
        let exact = candidates.find(|object| object.id.0 == (status.stx_dev_major, status.stx_dev_minor));
        let object = *exact.unwrap_or(first);

        let seals = || rustix::fs::fcntl_get_seals(fs::File::open(&link).ok()?).ok();
        // Copies of constant contents are as good as the original.
        if object.is_memory
            && (exact.is_none() || seals().is_some_and(|seals| seals.contains(SealFlags::WRITE)))
        {
            return None;
        }

        Some(Self {
            tid,
            number,
            object: object.clone(),
            flags: info.flags(),
            offset: info.number("pos")?,
            is_locked: info.text("lock").is_some(),
            is_on_device: exact.is_some(),
        })
    }
}

/// Describes the file behind a link in `/proc`. Device and inode numbers are left zero.
fn shown(open: &Reference) -> Object {
    Object::new(ObjectId::default(), &open.link)
}

/// Returns the descriptors of a process that refer to any of `objects`.
pub(crate) fn open_files(leader: Pid, objects: &[&Object]) -> std::io::Result<Vec<OpenFile>> {
    let census = Census::of([(leader, leader)]);
    if let Some(doubt) = census.doubt(|_| false) {
        return Err(std::io::Error::other(doubt));
    }

    let mut files = Vec::new();
    for open in &census.references {
        let (tid, number, shown) = (open.tid, open.number, shown(open));
        let fits =
            |object: &&Object| object.is_memory == shown.is_memory && object.directory() == shown.directory();
        let candidates: Vec<_> = objects.iter().copied().filter(fits).collect();

        if !candidates.is_empty() {
            let info = empty_if_gone(FdInfo::of(tid, number))?;
            files.extend(OpenFile::parse(tid, number, &info, &candidates));
        }
    }
    Ok(files)
}

/// Returns whether a process might share memory, without looking at any other process. True if it has a
/// writable shared mapping, or uses a memfd, shared anonymous memory or a file in `/dev/shm`.
pub fn may_share(tid: Pid) -> bool {
    views(tid).map_or(true, |views| views.iter().any(View::binds))
        || Census::of([(tid, tid)]).find(|open| shown(open).is_ipc(), |_| false) != Holders::None
}

/// The resident memory of one mapping.
pub(crate) struct Residency {
    pub object: ObjectId,
    /// Zero for a private mapping.
    pub shared_kib: u64,
    /// An upper bound of the process's proportional share.
    pub proportional_kib: u64,
}

/// Returns the resident memory of each mapping of thread `tid`.
pub(crate) fn resident(tid: Pid) -> std::io::Result<Vec<Residency>> {
    let text = afield_linux::proc::bytes(&format!("{tid}/smaps"))?;
    let (mut all, mut is_shared) = (Vec::new(), false);

    for line in text.split(|&byte| byte == b'\n') {
        let size = |name| {
            str::from_utf8(line)
                .ok()?
                .strip_prefix(name)?
                .strip_suffix("kB")?
                .trim()
                .parse::<u64>()
                .ok()
        };
        if let Some(entry) = MapsEntry::parse(line) {
            all.push(Residency {
                object: (entry.device, entry.inode),
                shared_kib: 0,
                proportional_kib: 0,
            });
            is_shared = entry.is_shared;
        } else if let Some(last) = all.last_mut() {
            last.shared_kib += size("Rss:").filter(|_| is_shared).unwrap_or(0);
            // The kernel rounds down.
            last.proportional_kib += size("Pss:").map_or(0, |size| size + 1 + (size >> 12));
        }
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn mappings_are_classified() {
        for (access, path, expected) in [
            ("rw-s", "/dev/zero (deleted)", Some((true, true))),
            ("r--s", "/memfd:a b (deleted)", Some((true, true))),
            ("rw-s", "[anon_shmem:pool]", Some((true, true))),
            ("rw-s", "/dev/shm/sem.x (deleted)", Some((false, true))),
            ("r--s", "/dev/shm/array", Some((false, false))),
            ("rw-s", "/memfd:afield-semaphore:7 (deleted)", None),
            ("rw-s", "/memfd:file", Some((false, true))),
            ("---s", "/tmp/f", Some((false, true))),
            ("r--s", "/usr/lib/gconv.cache", Some((false, false))),
            ("rw-p", "/memfd:x (deleted)", Some((true, true))),
            ("rw-p", "/memfd:afield-copy:/x (deleted)", None),
            ("rw-s", "anon_inode:[io_uring]", None),
            ("rw-s", "/dev/dri/card0", None),
            ("rw-s", "/SYSV00000000 (deleted)", None),
        ] {
            let line = format!("7000-9000 {access} 00001000 00:1a 27     {path}");
            let view = View::of(Pid::NONE, &MapsEntry::parse(line.as_bytes()).unwrap());
            let kind = view.as_ref().map(|view| (view.object.is_memory, view.binds()));
            assert_eq!(kind, expected, "{line}");
            assert!(view.is_none_or(|view| (view.object.id, view.range) == (((0, 26), 27), 0x1000..0x3000)));
        }
    }
}

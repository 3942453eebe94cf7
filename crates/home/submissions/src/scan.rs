//! Reads the directories of a snapshot, and notes which files go with it.
//!
//! Every directory on the way to such a file is listed, so that neither its lookup nor that of a name beside it is a miss.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::ffi::{CStr, OsStr, OsString};
use std::io;
use std::os::fd::AsFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Component, Path, PathBuf};
use std::sync::LazyLock;

use afield_snapshot::tree::nanoseconds;
use afield_snapshot::{Entry, KERNEL_DIRECTORIES, Kind, Listing, Stamp};
use rustix::fs::{AtFlags, CWD, Dir, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp};

/// Maximum number of entries that are listed without a job's asking. A larger directory gets a partial listing.
const ENTRIES_MAX: usize = 1 << 14;

/// Linux's limit on symbolic links in one path.
const LINKS_MAX: usize = 40;

/// Describes a file without following a symbolic link. Returns `None` for a socket, FIFO or device.
pub fn describe(
    directory: impl AsFd,
    name: impl rustix::path::Arg + Copy,
    more: AtFlags,
) -> io::Result<Option<Entry>> {
    let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::NO_AUTOMOUNT | more;
    let status = rustix::fs::statx(
        &directory,
        name,
        flags,
        StatxFlags::BASIC_STATS | StatxFlags::BTIME,
    )?;
    let kind = match FileType::from_raw_mode(status.stx_mode.into()) {
        FileType::RegularFile => Kind::File(None),
        FileType::Directory => Kind::UNLISTED,
        FileType::Symlink => Kind::Link(OsString::from_vec(
            rustix::fs::readlinkat(directory, name, Vec::new())?.into_bytes(),
        )),
        _ => return Ok(None),
    };

    let time = |time: StatxTimestamp| nanoseconds(time.tv_sec, time.tv_nsec.into());
    Ok(Some(Entry {
        kind,
        stamp: Stamp {
            inode: status.stx_ino,
            size: status.stx_size,
            modified_ns: time(status.stx_mtime),
            changed_ns: time(status.stx_ctime),
        },
        born_ns: (status.stx_mask & StatxFlags::BTIME.bits() != 0).then(|| time(status.stx_btime)),
        mode: shown_mode(&status),
        is_volatile: false,
    }))
}

pub fn describe_path(path: &Path) -> io::Result<Option<Entry>> {
    describe(CWD, path, AtFlags::empty())
}

/// Gives the owner the user's real permissions.
fn shown_mode(status: &Statx) -> u32 {
    static USER: LazyLock<(u32, Vec<u32>)> = LazyLock::new(|| {
        let groups = rustix::process::getgroups()
            .unwrap_or_default()
            .into_iter()
            .chain([rustix::process::getegid()]);
        (
            rustix::process::geteuid().as_raw(),
            groups.map(|group| group.as_raw()).collect(),
        )
    });
    let (mode, (uid, groups)) = (u32::from(status.stx_mode) & 0o777, &*USER);
    match groups.contains(&status.stx_gid) {
        _ if [0, status.stx_uid].contains(uid) => mode,
        true => mode & 0o077 | (mode & 0o070) << 3,
        false => mode & 0o077 | (mode & 0o007) << 6,
    }
}

/// Lists a directory, unless it has more entries than `count_max`.
pub fn list(path: &Path, count_max: usize) -> io::Result<Option<Listing>> {
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let open = |more| rustix::fs::open(path, flags | more, Mode::empty());
    let mut directory = Dir::new(open(OFlags::NOATIME).or_else(|_| open(OFlags::empty()))?)?;
    let is_child = |name: &CStr| name != c"." && name != c"..";
    let children = directory
        .by_ref()
        .filter(|it| it.as_ref().map_or(true, |it| is_child(it.file_name())));
    let children = children
        .take(count_max.saturating_add(1))
        .collect::<Result<Vec<_>, _>>()?;
    if children.len() > count_max {
        return Ok(None);
    }

    let mut entries = Vec::with_capacity(children.len());
    for child in children {
        // A mount point's server may be out of reach.
        let more = if child.file_type() == FileType::Directory {
            AtFlags::STATX_DONT_SYNC
        } else {
            AtFlags::empty()
        };
        match describe(directory.fd()?, child.file_name(), more) {
            Ok(entry) => {
                entries.extend(entry.map(|it| (OsStr::from_bytes(child.file_name().to_bytes()).into(), it)))
            }
            Err(error) if crate::hashes::is_passing(&error) => return Err(error),
            // It is gone, or as useless to a job as to a program here.
            Err(_) => {}
        }
    }
    entries.sort_unstable_by(|(one, _): &(afield_snapshot::Name, _), (other, _)| one.cmp(other));
    Ok(Some(Listing {
        entries,
        is_partial: false,
    }))
}

/// When a file goes to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Need {
    /// Only if a job opens it.
    Unknown,
    /// While the job is starting.
    Soon,
    /// Before that, since the user may edit it next.
    First,
}

#[derive(Debug)]
pub struct Item {
    pub entry: Entry,
    /// For a directory or a link, anything but `Unknown` says that a needed path leads through it.
    pub need: Need,
}

#[derive(Debug, Default)]
pub struct Directory {
    pub items: BTreeMap<OsString, Item>,
    pub is_partial: bool,
    /// Whether the entries that are not needed are [volatile](Entry::is_volatile), and not only the hidden ones.
    pub is_busy: bool,
}

#[derive(Debug, Default)]
pub struct Scan {
    /// By their paths, which have no symbolic links.
    pub directories: HashMap<OsString, Directory>,
    /// The needed files that have yet to be hashed.
    pub unhashed: Vec<PathBuf>,
    /// The number of entries in all.
    pub count: usize,
}

impl Scan {
    /// The `covered` directories are the node's in a job.
    pub fn new(covered: &[PathBuf]) -> Self {
        let mut scan = Self::default();
        for path in KERNEL_DIRECTORIES.map(PathBuf::from).iter().chain(covered) {
            scan.directories.insert(path.into(), Directory::default());
        }
        scan
    }

    /// Lists a directory whose parent is listed.
    pub fn directory(&mut self, path: &Path) -> &mut Directory {
        if !self.directories.contains_key(path.as_os_str()) {
            let listing = list(path, ENTRIES_MAX).unwrap_or_default();
            self.count += listing.as_ref().map_or(0, |it| it.entries.len());
            let (is_partial, need) = (listing.is_none(), Need::Unknown);
            let items = listing.into_iter().flat_map(|it| it.entries);
            let directory = Directory {
                items: items
                    .map(|(name, entry)| (name.0, Item { entry, need }))
                    .collect(),
                is_partial,
                is_busy: false,
            };
            self.directories.insert(path.into(), directory);
        }
        self.directories.entry(path.into()).or_default()
    }

    /// Lists a directory whose files are needed, however many it has.
    pub fn complete(&mut self, path: &Path) {
        let directory = self.directory(path);
        if directory.is_partial
            && let Ok(Some(listing)) = list(path, usize::MAX)
        {
            let need = Need::Unknown;
            for (name, entry) in listing.entries {
                directory.items.entry(name.0).or_insert(Item { entry, need });
            }
            directory.is_partial = false;
        }
    }

    /// Returns a copy of a directory's entries, each with its path.
    pub fn children(&mut self, path: &Path) -> Vec<(PathBuf, Entry)> {
        let items = self.directory(path).items.iter();
        items
            .map(|(name, item)| (path.join(name), item.entry.clone()))
            .collect()
    }

    /// Returns the item at a path whose parent is listed.
    pub fn item(&mut self, path: &Path) -> Option<&mut Item> {
        let (directory, name) = (self.directory(path.parent()?), path.file_name()?);
        if directory.is_partial && !directory.items.contains_key(name) {
            let (entry, need) = (describe_path(path).ok()??, Need::Unknown);
            directory.items.insert(name.into(), Item { entry, need });
        }
        directory.items.get_mut(name)
    }

    /// Removes an entry from the snapshot.
    pub fn omit(&mut self, path: &Path) {
        if let Some((parent, name)) = path.parent().zip(path.file_name()) {
            self.directory(parent).items.remove(name);
        }
    }

    /// Follows an absolute path, as far as it exists. Returns the file's real path and its entry.
    pub fn resolve(&mut self, path: &Path) -> Option<(PathBuf, Entry)> {
        let parts = |path: &Path| Vec::from_iter(path.components().map(|part| PathBuf::from(&part)));
        let (mut real, mut rest, mut links) = (PathBuf::from("/"), VecDeque::from(parts(path)), 0..LINKS_MAX);
        while let Some(part) = rest.pop_front() {
            match part.components().next() {
                Some(Component::RootDir) => real = part,
                Some(Component::ParentDir) => _ = real.pop(),
                Some(Component::Normal(name)) => {
                    real.push(name);
                    let item = self.item(&real)?;
                    match item.entry.kind.clone() {
                        Kind::File(_) if rest.is_empty() => continue,
                        Kind::File(_) => return None,
                        Kind::Directory { .. } => item.need = Need::Soon,
                        Kind::Link(target) => {
                            item.need = Need::Soon;
                            links.next()?;
                            real.pop();
                            parts(target.as_ref())
                                .into_iter()
                                .rev()
                                .for_each(|part| rest.push_front(part));
                        }
                    }
                }
                _ => {}
            }
        }
        let entry = self.item(&real)?.entry.clone();
        Some((real, entry))
    }

    /// Adds the listing of the directory that `path` leads to, and returns its real path.
    pub fn add_listing(&mut self, path: &Path) -> Option<PathBuf> {
        let (real, _) = self.resolve(path).filter(|(_, entry)| entry.is_directory())?;
        self.directory(&real);
        Some(real)
    }

    /// Adds the regular file that `path` leads to, and returns its real path.
    pub fn add_file(&mut self, path: &Path, need: Need) -> Option<PathBuf> {
        let (real, _) = self
            .resolve(path)
            .filter(|(_, entry)| matches!(entry.kind, Kind::File(_)))?;
        self.mark(&real, need);
        Some(real)
    }

    /// Says that the entry at a real path is needed.
    pub fn mark(&mut self, path: &Path, need: Need) {
        let Some(item) = self.item(path) else { return };
        let is_new = item.need == Need::Unknown && item.entry.kind == Kind::File(None);
        item.need = item.need.max(need);
        self.unhashed.extend(is_new.then(|| path.to_owned()));
    }

    /// Lists the tree at a real path, breadth first, until it has seen `count_max` entries. Returns the files, and whether those are all.
    pub fn survey(&mut self, top: &Path, count_max: usize) -> (Vec<(PathBuf, Entry)>, bool) {
        let (mut files, mut pending, mut count, mut is_whole) =
            (Vec::new(), VecDeque::from([top.to_owned()]), 0, true);
        while let Some(path) = pending.pop_front_if(|_| count < count_max) {
            is_whole &= !self.directory(&path).is_partial;
            for (path, entry) in self.children(&path) {
                count += 1;
                match entry.kind {
                    Kind::Directory { .. } => pending.push_back(path),
                    _ => files.push((path, entry)),
                }
            }
        }
        (files, is_whole && pending.is_empty())
    }
}

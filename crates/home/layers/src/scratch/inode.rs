//! Lookups, attributes and directory listings for `--scratch`. As in overlayfs, jobs see the copy-on-write
//! store's (upper) files laid over home's (lower) files.

use std::collections::HashMap;
use std::ffi::CStr;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use afield_file_service::chain::{Entry, File, Listed, Next, Object, Result, host_file};
use afield_scratch::files::{file_type, optional};
use afield_scratch::journal::{FileId, Permissions, Snapshot, time};
use afield_sync::{Mutex, rank};
use rustix::fs::{FileType, Statx};
use rustix::io::Errno;

use super::Scratch;
use super::copy_up::Redirection;
use crate::tree::{Key, Located, Location, component};

/// The bit flipped in the inode numbers of files created by `--scratch` jobs.
///
/// Such files appear to be on their parent directory's file system. If they are stored on another one,
/// flipping this bit avoids inode number collisions. The higher bits are reserved for the file server.
const STORE_INODE_BIT: u64 = 1 << 47;

/// A file as jobs see it through the copy-on-write layer: a file at home, a file in the layer's store, or a
/// file at home together with its copy.
#[derive(Debug)]
pub(super) struct Inode {
    /// The mount, device and inode number under which jobs see this file.
    pub key: Key,
    pub file_type: FileType,
    /// True if changes to this file go into the copy-on-write store. False for a directory that is merely an
    /// ancestor of a copy-on-write tree.
    pub is_covered: bool,
    /// The file found when this inode was first looked up: either home's file or one in the copy-on-write
    /// store.
    first: File,
    /// True if this copy-on-write inode has an original file at home, like a lower file in overlayfs. The
    /// field `first` then holds the original. Renaming or removing a directory clears this flag, which hides
    /// the original's entries.
    pub has_lower: AtomicBool,
    /// This file's version in the copy-on-write store. Unset while only home's original exists.
    pub upper: OnceLock<File>,
    /// The handles that have home's original file open for reading. When the file is copied on write, they
    /// must switch to the copy. The mutex is held during the copying.
    pub readers: Mutex<Vec<Weak<Redirection>>, rank::ScratchReaders>,
    location: Location<Self>,
}

impl Inode {
    fn new(key: Key, stat: &Statx, first: File, has_lower: bool, is_covered: bool) -> Self {
        Self {
            key,
            file_type: file_type(stat),
            is_covered,
            first,
            has_lower: AtomicBool::new(has_lower),
            upper: OnceLock::new(),
            readers: Mutex::default(),
            location: Location::new(),
        }
    }

    /// Returns home's original file. Returns `None` if the inode was found only in the copy-on-write store,
    /// or is a directory that has been renamed or removed.
    pub fn merged(&self) -> Option<&File> {
        self.has_lower.load(Ordering::Acquire).then_some(&self.first)
    }

    /// Returns this file's version in the copy-on-write store if there is one, and home's original otherwise.
    pub fn current(&self) -> &File {
        self.upper.get().unwrap_or(&self.first)
    }

    pub fn path(&self) -> PathBuf {
        self.path_below(Path::new("/"))
    }

    pub fn is_directory(&self) -> bool {
        self.file_type == FileType::Directory
    }
}

impl AsFd for Inode {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.current().as_fd()
    }
}

impl Object for Inode {
    fn origin(&self) -> Option<BorrowedFd<'_>> {
        self.upper.get().map(|_| self.first.as_fd())
    }
}

impl Located for Inode {
    fn location(&self) -> &Location<Self> {
        &self.location
    }
}

/// The result of looking up a name in both the copy-on-write store and home's file system.
pub(super) struct Found {
    pub inode: Arc<Inode>,
    /// The attributes of home's original file or directory at this path. `None` if there is none, or if the
    /// copy-on-write store hides or replaces it.
    pub at_home: Option<Statx>,
}

impl Scratch {
    /// Looks up a name in the copy-on-write store, then in home's original directory. The caller must hold
    /// the `names` lock.
    pub(super) fn find(&self, next: Next<'_>, parent: &Arc<Inode>, name: &CStr) -> Result<Found> {
        let search = |directory: Option<&File>| {
            let file = directory.map_or(Ok(None), |directory| {
                optional(next.lookup(&Entry::new(directory, name)))
            })?;
            file.map(|file| Ok::<_, Errno>((next.stat(&file)?, file)))
                .transpose()
        };
        let is_directory = |stat: &Statx| file_type(stat) == FileType::Directory;
        let upper = search(parent.upper.get())?;
        let mut lower = None;
        if parent.merged().is_some() && upper.as_ref().is_none_or(|(stat, _)| is_directory(stat)) {
            let path = parent.path().join(component(name));
            let is_hidden = path == self.options.store || self.store.journal().is_hidden(&path);
            let found = match parent.upper.get() {
                _ if is_hidden => None,
                // The search permission that counts is the copy's.
                Some(_) => next.as_service(|| search(parent.merged()))?,
                None => search(parent.merged())?,
            };
            lower = found
                .filter(|(stat, _)| upper.is_none() || is_directory(stat))
                .zip(Some(path));
        }
        let at_home = lower.as_ref().map(|((stat, _), _)| *stat);
        let inode = match (lower, upper) {
            (None, None) => return Err(Errno::NOENT),
            (None, Some((stat, upper))) => self.wrap_upper(parent, upper, &stat),
            (Some(((stat, lower), path)), upper) => {
                let inode = self.wrap_lower(&path, lower, &stat, upper.map(|(_, file)| file));
                // The file may have been copied through another hard link.
                let copy = self.store.journal().copy_of(&inode.key.1).cloned();
                if let Some(copy) = copy.filter(|_| inode.upper.get().is_none()) {
                    let _copying = inode.readers.lock();
                    let copy = next.as_service(|| self.store.open_copy(&copy))?;
                    inode.upper.get_or_init(|| host_file(copy));
                }
                inode
            }
        };
        self.inodes.locate(&inode, parent, name)?;
        Ok(Found { inode, at_home })
    }

    /// Wraps home's original file `lower` in the inode that `--scratch` jobs see at `path`. If `lower` is a
    /// directory and has been copied on write, pass the copy as `upper`. Jobs then see the entries of both.
    pub(super) fn wrap_lower(
        &self,
        path: &Path,
        lower: File,
        stat: &Statx,
        upper: Option<File>,
    ) -> Arc<Inode> {
        let key = (stat.stx_mnt_id, FileId::of(stat));
        let inode = self
            .inodes
            .share(key, Inode::new(key, stat, lower, true, self.covers(path)));
        if let Some(upper) = upper {
            inode.upper.get_or_init(|| upper);
        }
        inode
    }

    fn wrap_upper(&self, parent: &Inode, upper: File, stat: &Statx) -> Arc<Inode> {
        let key = self.upper_key(parent, FileId::of(stat));
        let inode = self
            .inodes
            .share(key, Inode::new(key, stat, upper.clone(), false, true));
        inode.upper.get_or_init(|| upper);
        inode
    }

    /// Registers and returns an inode for `upper`, a file that a guest has just created in the copy-on-write
    /// store as `name` in `parent`.
    pub(super) fn wrap_new(
        &self,
        next: Next<'_>,
        parent: &Arc<Inode>,
        name: &CStr,
        upper: File,
    ) -> Result<File> {
        let stat = next.stat(&upper)?;
        let inode = self.wrap_upper(parent, upper, &stat);
        self.inodes.locate(&inode, parent, name)?;
        Ok(inode)
    }

    /// Returns the mount and inode identity that jobs see for a file in the copy-on-write store. A copy has
    /// its original's identity. A new file appears to be on the file system of `parent`.
    fn upper_key(&self, parent: &Inode, stored: FileId) -> Key {
        let (mount, FileId { device, .. }) = parent.key;
        if let Some(key) = self.inherited.lock().get(&stored.inode) {
            return *key;
        }
        if let Some(copy) = self.store.journal().copy_with_inode(stored.inode) {
            return (mount, copy.original.id);
        }
        let inode = stored.inode
            ^ if stored.device == device {
                0
            } else {
                STORE_INODE_BIT
            };
        (
            mount,
            FileId {
                device,
                inode,
                ..stored
            },
        )
    }

    /// Returns a file's attributes as `stat` reports them inside a job.
    pub(super) fn attributes(&self, next: Next<'_>, inode: &Inode) -> Result<Statx> {
        let (mount, id) = inode.key;
        let Some(upper) = inode.upper.get() else {
            let mut stat = next.stat(&inode.first)?;
            stat.stx_nlink = stat
                .stx_nlink
                .saturating_sub(self.store.journal().hidden_links(&id));
            return Ok(stat);
        };
        let mut stat = next.stat(upper)?;
        let mut permissions = Permissions {
            mode: stat.stx_mode,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
        };
        let lower = inode
            .merged()
            .filter(|_| inode.is_directory())
            .map(|lower| next.stat(lower))
            .transpose()?;
        let journal = self.store.journal();
        if let Some(lower) = lower {
            if let Some(entry) = journal.entry(&inode.path()) {
                if let Some(initial) = &entry.initial {
                    permissions = initial.translate(&Snapshot::of(&lower), permissions);
                }
                if time(lower.stx_mtime) > entry.original.mtime.max(time(stat.stx_mtime)) {
                    (stat.stx_mtime, stat.stx_ctime) = (lower.stx_mtime, lower.stx_ctime);
                }
            }
            // By convention, a link count of 1 means that the number of subdirectories is unknown.
            (stat.stx_nlink, stat.stx_size, stat.stx_blocks) = (1, lower.stx_size, lower.stx_blocks);
        } else if let Some(copy) = journal.copy_with_inode(stat.stx_ino) {
            permissions = copy.initial.translate(&copy.original, permissions);
            // One of the copy's links is its entry in the store's index.
            stat.stx_nlink = stat.stx_nlink.saturating_sub(1)
                + copy.original.links.saturating_sub(journal.hidden_links(&id));
        }
        (stat.stx_mode, stat.stx_uid, stat.stx_gid) = (permissions.mode, permissions.uid, permissions.gid);
        (stat.stx_mnt_id, stat.stx_ino) = (mount, id.inode);
        (stat.stx_dev_major, stat.stx_dev_minor) = id.device;
        (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec) = id.birth;
        Ok(stat)
    }

    /// Lists a directory's entries in the copy-on-write store, together with home's entries that are not
    /// hidden. Checks no permissions. The caller must hold the `names` lock.
    pub(super) fn listing(&self, next: Next<'_>, directory: &Inode) -> Result<Vec<Listed>> {
        let mut entries = HashMap::new();
        if let Some(lower) = directory.merged() {
            let path = directory.path();
            for entry in next.as_service(|| next.entries(lower))? {
                let path = path.join(component(&entry.name));
                let is_hidden = self.store.journal().is_hidden(&path) && self.serves(directory, &entry.name);
                if !is_hidden && path != self.options.store {
                    entries.insert(entry.name.clone(), entry);
                }
            }
        }
        if let Some(upper) = directory.upper.get() {
            let stored = FileId::of(&next.stat(upper)?);
            for mut entry in next.as_service(|| next.entries(upper))? {
                let is_directory = |entry: &Listed| entry.kind == FileType::Directory;
                let is_merged = is_directory(&entry) && entries.get(&entry.name).is_some_and(is_directory);
                if !is_merged && self.serves(directory, &entry.name) {
                    let (_, id) = match directory.location().get() {
                        Some((parent, _)) if *entry.name == *c".." => parent.key,
                        _ => self.upper_key(
                            directory,
                            FileId {
                                inode: entry.inode,
                                ..stored
                            },
                        ),
                    };
                    entry.inode = id.inode;
                    entries.insert(entry.name.clone(), entry);
                }
            }
        }
        Ok(entries.into_values().collect())
    }
}

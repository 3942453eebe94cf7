//! The file server's access to file-system layers, such as encryption and copy-on-write. Home runs one file
//! server per node, and this module also coordinates the servers that share the same layers.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, PoisonError, RwLock, Weak};

use afield_abi::fuse::ROOT_INODE;
use afield_link::invalidation::Change;
use rustix::fs::{Mode, OFlags};
use rustix::io::Errno;

use super::inodes::{Identity, Inode, InodeTable, stat_descriptor};
use super::{FileService, Result};
use crate::chain::{File, Intent, Level, Next};
use crate::coherence::InodeAccess;

/// The inode tables of the file servers that share a job's file-system layers, such as its private `/tmp`.
/// Home runs one file server for each of the job's nodes.
#[derive(Debug, Default)]
pub(crate) struct Peers(RwLock<Vec<Weak<InodeTable>>>);

impl Peers {
    pub(super) fn add(&self, table: &Arc<InodeTable>) {
        let mut tables = self.0.write().unwrap_or_else(PoisonError::into_inner);
        tables.retain(|table| table.strong_count() > 0);
        tables.push(Arc::downgrade(table));
    }

    fn all(&self) -> Vec<Arc<InodeTable>> {
        let tables = self.0.read().unwrap_or_else(PoisonError::into_inner);
        tables.iter().filter_map(Weak::upgrade).collect()
    }
}

/// Lets home's file server ask about the guests that run on the node that it serves.
pub trait Occupancy: Send + Sync {
    /// Returns true if any guest is running on the node being served.
    fn has_guests(&self) -> bool;
}

impl FileService {
    /// Lets this file server query which guests run on the node that it serves. The queries go to `session`,
    /// home's connection to that node.
    pub fn set_owner(&self, session: Weak<dyn Occupancy>) {
        let _ = self.inodes.owner.set(session);
    }

    /// Returns true if this node shares no file-system layers, such as a job's private `/tmp`, with guests on
    /// other nodes.
    pub(super) fn is_alone(&self) -> bool {
        let peers = self.inodes.chain.peers.all();
        let others = peers.iter().filter(|table| !Arc::ptr_eq(table, &self.inodes));
        !others
            .filter_map(|table| table.owner.get()?.upgrade())
            .any(|session| session.has_guests())
    }

    /// Finds a file that a guest has mapped, and returns an `O_PATH` descriptor at home. `inode` is the inode
    /// number as the guest sees it, and `path` is the file's current or last path. Only files that the node
    /// has looked up can be found.
    pub fn find_mapped(&self, path: &Path, inode: u64) -> Option<OwnedFd> {
        path.ancestors()
            .find_map(|path| {
                let stat = self
                    .layers()
                    .stat(&self.resolve(0, path.as_os_str().as_bytes(), false).ok()?)
                    .ok()?;
                Some(rustix::fs::makedev(stat.stx_dev_major, stat.stx_dev_minor))
            })
            .and_then(|device| self.find_in_use(device, inode))
    }

    /// Returns the entry point for file operations on behalf of guest `pid`. They pass through all
    /// file-system layers, such as access rules and encryption.
    pub fn layers_for(&self, pid: u32) -> Next<'_> {
        self.inodes.chain.enter(pid, &self.credentials)
    }

    /// Returns the top of the stack of file-system layers, for the file server's own operations. These
    /// operations are not attributed to any guest.
    pub(super) fn layers(&self) -> Next<'_> {
        self.layers_for(0)
    }

    /// Resolves an absolute path as guest `pid` sees it. `follow` applies to a symbolic link at its end.
    pub fn resolve(&self, pid: u32, path: &[u8], follow: bool) -> Result<File> {
        self.layers_for(pid)
            .resolve(&self.descriptor(ROOT_INODE)?.file, path, follow)
    }

    /// Returns an `O_PATH` descriptor of an inode, for the deputy of guest `pid`. `intent` says whether the
    /// deputy will inspect, read or change the file. Fails if a file-system layer, such as the job's access
    /// rules, forbids that.
    pub fn expose(&self, pid: u32, node: u64, intent: Intent) -> std::result::Result<OwnedFd, i32> {
        let expose = || {
            self.inodes.get(node)?.check_complete()?;
            self.layers_for(pid).expose(&self.descriptor(node)?.file, intent)
        };
        let descriptor = expose().map_err(Errno::raw_os_error)?;
        if intent == Intent::Change {
            // A layer may have copied the file, and the deputy's writes to the copy must be noticed.
            self.cacheability_by_id(node);
            self.notify_peers(node, None);
        }
        Ok(descriptor)
    }

    /// Returns true if options such as `--hide` would conceal the entry `name` of `directory` from guests.
    /// The entry need not exist. If such options are in use and `directory` is an unknown inode ID, every
    /// name counts as hidden.
    ///
    /// fanotify must be watching the directory, because the rules for hiding its entries are stored with the
    /// watch.
    pub(super) fn is_hidden(&self, directory: u64, name: &[u8]) -> bool {
        self.inodes
            .name_map(directory)
            .is_some_and(|map| map(name).is_none())
    }

    /// Returns true if options such as `--hide` conceal any entry of `directory` from guests. The directory
    /// must be watched by fanotify.
    pub(super) fn hides_entries(&self, directory: u64) -> bool {
        let stored = || Next::HOST.entries(&self.descriptor(directory)?.file);
        self.inodes.chain.has(Level::Visibility)
            && stored().is_ok_and(|entries| {
                entries
                    .iter()
                    .any(|entry| self.is_hidden(directory, entry.name.to_bytes()))
            })
    }

    /// Finds the guest-visible file whose data is stored in the on-disk file `backing`. For example,
    /// `backing` may hold an encrypted file's ciphertext. Only files that nodes are currently using are
    /// searched.
    pub(super) fn stored_in(&self, backing: impl AsFd) -> Option<File> {
        let chain = &self.inodes.chain;
        if !chain.redirects() {
            return None;
        }
        let wanted = Identity::of(&stat_descriptor(backing).ok()?);
        chain.peers.all().iter().find_map(|table| {
            let same = table.find(&wanted).and_then(|node| node.resident());
            let found = same.or_else(|| {
                let mut files = table.residents(wanted.kind).into_iter();
                files.find(|file| stat_descriptor(file).is_ok_and(|stat| Identity::of(&stat) == wanted))
            });
            found.map(|found| found.file.clone())
        })
    }

    /// Returns the path and inode number under which guests see the file `backing`. `backing` is what home
    /// really stores, such as a ciphertext or a copy-on-write copy. Returns `None` if no file-system layer
    /// maps a file to it.
    pub fn shown_as(&self, backing: impl AsFd) -> Option<ShownFile> {
        let (layers, file) = (self.layers(), self.stored_in(backing)?);
        let (path, stat) = (layers.path(&file).ok()?, layers.stat(&file).ok()?);
        let named = self
            .resolve(0, path.as_os_str().as_bytes(), false)
            .and_then(|file| layers.stat(&file));
        Some(ShownFile {
            is_linked: named.is_ok_and(|named| Identity::of(&named) == Identity::of(&stat)),
            inode: self.attributes(&stat).inode,
            path,
        })
    }

    /// Returns the target of a `/proc/PID/cwd` link as guests should see it. With features such as
    /// copy-on-write, home stores the directory under another path. Returns `None` for other links, or if no
    /// such translation applies.
    pub(super) fn shown_working_directory(&self, link: &Inode) -> Option<PathBuf> {
        if !self.inodes.chain.redirects() || link.name()?.as_c_str() != c"cwd" {
            return None;
        }
        let process = self.descriptor(link.parent()?).ok()?;
        if rustix::fs::fstatfs(&process).ok()?.f_type != rustix::fs::PROC_SUPER_MAGIC {
            return None;
        }
        let directory =
            rustix::fs::openat(&process, c"cwd", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()).ok()?;
        let mut shown = self.shown_as(directory)?;
        if !shown.is_linked {
            shown.path.as_mut_os_string().push(" (deleted)");
        }
        Some(shown.path)
    }

    /// Invalidates an inode in the caches of other machines that use the same file-system layers, such as a
    /// copy-on-write overlay. `node` is the inode's ID. If `name` is given, the inode is a directory, and
    /// only that entry is invalidated.
    ///
    /// Home cannot rely on fanotify for this. A write goes to the overlay's copy of a file, while fanotify
    /// may still be watching the original.
    pub(super) fn notify_peers(&self, node: u64, name: Option<&CStr>) {
        let chain = &self.inodes.chain;
        if !chain.redirects() {
            return;
        }
        let (Some(session), Ok(node)) = (&self.session, self.inodes.get(node)) else {
            return;
        };
        for table in chain.peers.all() {
            if !Arc::ptr_eq(&table, &self.inodes)
                && let Some(theirs) = table.find(&node.identity)
            {
                let change = match name {
                    Some(name) => Change::Name {
                        directory: theirs.id,
                        name: name.to_bytes(),
                    },
                    None => Change::Contents { inode: theirs.id },
                };
                session.notify_other(&*table, change);
            }
        }
    }
}

/// A file's path and inode number as guests see them. With encryption or copy-on-write, home stores the file
/// under another name.
#[derive(Debug)]
pub struct ShownFile {
    /// The file's current or last path.
    pub path: PathBuf,
    /// Whether `path` still leads to the file.
    pub is_linked: bool,
    /// The inode number that `stat` reports on the node.
    pub inode: u64,
}

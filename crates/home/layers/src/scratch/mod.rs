//! The copy-on-write layer of `--scratch`.
//!
//! As in overlayfs, a *lower* file is home's and an *upper* file is in the [`ScratchStore`]. A lower file is *copied
//! up* before its first change, and home's kernel then executes the request on the copy, with the guest's
//! credentials. Unlike in overlayfs, a copy takes over the original's inode number, other hard links and
//! open descriptors.
//!
//! | module | purpose |
//! |---|---|
//! | `inode` | lookups, attributes and listings of the merged tree |
//! | `copy_up` | copying files and trees, and redirecting their readers |
//! | `rights` | permission checks that the kernel cannot make on a copy |
//! | `names` | removing and renaming |
//!
//! Of this layer's locks, `stat` takes only that of the store's journal.

mod copy_up;
mod inode;
mod names;
mod rights;

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::CStr;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use afield_file_service::chain::{
    Attribute, Chain, Entry, EntryIntent, File, Handle, Intent, Layer, Level, Listed, Next, Result, host_file,
};
use afield_scratch::ScratchStore;
use afield_scratch::files::optional;
use afield_sync::{Mutex, RwLock, RwLockReadGuard, RwLockWriteGuard, rank};
use afield_view::View;
use rustix::fs::{Access, AtFlags, FileType, Mode, OFlags, RenameFlags, Statx, UTIME_NOW};
use rustix::io::Errno;

use crate::tree::{Key, Located, Table, component};
use inode::Inode;

/// Directory trees that the copy-on-write layer leaves alone, because their files are kernel interfaces and
/// cannot be copied.
const KERNEL_TREES: [&str; 3] = ["/dev", "/proc", "/sys"];

/// The only directory under `/dev` that copy-on-write covers, since it holds ordinary files.
const SHARED_MEMORY: &str = "/dev/shm";

pub(crate) fn register(chain: &mut Chain, view: &View) -> io::Result<()> {
    if let Some(options) = &view.scratch {
        let store = ScratchStore::open_for_jobs(&options.store).map_err(io::Error::other)?;
        let layer = Arc::new_cyclic(|this| Scratch {
            this: Weak::clone(this),
            options: options.clone(),
            user: rustix::process::geteuid().as_raw(),
            store,
            names: RwLock::default(),
            inodes: Table::new(),
            inherited: Mutex::default(),
        });
        chain.register(Level::Store, layer);
    }
    Ok(())
}

#[derive(Debug)]
struct Scratch {
    this: Weak<Self>,
    options: afield_view::Scratch,
    /// The file service's user ID.
    user: u32,
    store: ScratchStore,
    /// Write-locked while both the copy-on-write store's directory tree and its log are being updated, so
    /// that no path lookup sees only one of the two updates.
    names: RwLock<(), rank::ScratchNames>,
    inodes: Table<Inode>,
    /// Maps the inode number of a file in the copy-on-write store to the mount and inode of its original at
    /// home. Jobs must keep seeing the original's identity after a file is copied.
    ///
    /// Only renamed directories and bind-mounted files need an entry. For other files, a path lookup finds
    /// the original.
    inherited: Mutex<HashMap<u64, Key>>,
}

impl Scratch {
    fn read_names(&self) -> RwLockReadGuard<'_, ()> {
        self.names.read()
    }

    fn write_names(&self) -> RwLockWriteGuard<'_, ()> {
        self.names.write()
    }

    /// Returns true if changes to `path` go into the copy-on-write store instead of modifying home's files.
    fn covers(&self, path: &Path) -> bool {
        self.options.roots.iter().any(|root| path.starts_with(root))
            && (path.starts_with(SHARED_MEMORY) || !KERNEL_TREES.iter().any(|tree| path.starts_with(tree)))
    }

    /// Returns whether the copy-on-write layer handles the entry `name` in `directory`. The layer handles its
    /// configured directory trees and their ancestors.
    fn serves(&self, directory: &Inode, name: &CStr) -> bool {
        if directory.merged().is_none() || directory.is_covered && directory.location().get().is_some() {
            return true;
        }
        let path = directory.path().join(component(name));
        let trees = self
            .options
            .roots
            .iter()
            .map(PathBuf::as_path)
            .chain([Path::new(SHARED_MEMORY)]);
        self.covers(&path)
            || trees
                .filter(|tree| self.covers(tree))
                .any(|tree| tree.starts_with(&path))
    }

    /// Returns the copy-on-write layer's inode for the parent directory of `entry`. Returns `None` if the
    /// layer does not handle the entry. The layer handles only its configured directory trees and their
    /// ancestors.
    fn parent(&self, entry: &Entry<'_>) -> Option<Arc<Inode>> {
        Inode::of(&entry.directory).filter(|directory| self.serves(directory, &entry.name))
    }
}

/// Translates a directory entry as `--scratch` jobs see it into the corresponding entry in home's real file
/// system. Used for paths to which copy-on-write does not apply.
fn at_home<'a>(entry: &'a Entry<'_>) -> Entry<'a> {
    let lower = entry.directory.downcast::<Inode>().and_then(Inode::merged);
    Entry::new(lower.unwrap_or(&entry.directory), &entry.name)
}

/// Returns the copy-on-write inode of `file`, or `None` if changes to the file go directly to home's file
/// system.
fn covered(file: &File) -> Option<Arc<Inode>> {
    Inode::of(file).filter(|inode| inode.is_covered)
}

impl Layer for Scratch {
    fn lower<'a>(&self, next: Next<'_>, file: &'a File, intent: Intent) -> Result<Cow<'a, File>> {
        let Some(inode) = Inode::of(file) else {
            return Ok(Cow::Borrowed(file));
        };
        Ok(Cow::Owned(match inode.merged() {
            Some(lower) if !inode.is_covered => lower.clone(),
            _ if intent == Intent::Change => {
                self.check_change(next, &inode)?;
                self.copy_up(next, &inode, true)?
            }
            _ => inode.current().clone(),
        }))
    }

    /// Returns the directory and name under which to create the new file `entry`.
    ///
    /// If copy-on-write applies, this method copies the parent directory into the copy-on-write store and
    /// returns that copy. Otherwise it returns home's real directory.
    ///
    /// The `EntryIntent` argument is ignored, because this method is called only to create files.
    fn lower_entry<'a>(&self, next: Next<'_>, entry: &'a Entry<'_>, _: EntryIntent) -> Result<Entry<'a>> {
        let Some(parent) = self.parent(entry) else {
            return Ok(at_home(entry));
        };
        if parent.merged().is_some() && optional(self.lookup(next, entry))?.is_some() {
            return Err(Errno::EXIST);
        }
        self.check_change(next, &parent)?;
        Ok(Entry {
            directory: Cow::Owned(self.copy_up(next, &parent, true)?),
            name: Cow::Borrowed(&entry.name),
            spare: None,
        })
    }

    fn root(&self, next: Next<'_>, exported: OwnedFd) -> Result<File> {
        let _names = self.read_names();
        let lower = next.root(exported)?;
        let stat = next.stat(&lower)?;
        Ok(self.wrap_lower(Path::new("/"), lower, &stat, self.store.tree()?.map(host_file)))
    }

    fn path(&self, next: Next<'_>, file: &File) -> Result<PathBuf> {
        Inode::of(file).map_or_else(|| next.path(file), |inode| Ok(inode.path()))
    }

    fn lookup(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<File> {
        let Some(parent) = self.parent(entry) else {
            return next.lookup(&at_home(entry));
        };
        let _names = self.read_names();
        Ok(self.find(next, &parent, &entry.name)?.inode)
    }

    fn stat(&self, next: Next<'_>, file: &File) -> Result<Statx> {
        Inode::of(file).map_or_else(|| next.stat(file), |inode| self.attributes(next, &inode))
    }

    fn stat_entry(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        self.stat(next, &self.lookup(next, entry)?)
    }

    fn access(&self, next: Next<'_>, file: &File, access: Access) -> Result<()> {
        if let Some(inode) = Inode::of(file)
            && let Some(lower) = inode.merged()
            && self.is_foreign(next, &inode)?
        {
            return next.access(lower, access);
        }
        next.access(&*self.lower(next, file, Intent::Inspect)?, access)
    }

    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        let Some(inode) = Inode::of(file) else {
            return next.open(file, flags);
        };
        if Intent::of_open(flags) != Intent::Change {
            return self.open_reader(next, &inode, flags);
        }
        self.check_write(next, &inode)?;
        // The data may be left out of the copy only if nothing else can make the open fail.
        let truncates = flags.contains(OFlags::TRUNC | OFlags::WRONLY)
            && !flags.intersects(OFlags::DIRECT | OFlags::NOATIME);
        next.open(&self.copy_up(next, &inode, !truncates)?, flags)
    }

    /// Opens a directory, using home's original even if it has been copied on write. That way, `flock` locks
    /// the same inode before and after the copy is made.
    fn open_directory(&self, next: Next<'_>, directory: &File, flags: OFlags) -> Result<OwnedFd> {
        let open = next.open_directory(&*self.lower(next, directory, Intent::Read)?, flags)?;
        let inode = directory
            .downcast::<Inode>()
            .filter(|inode| inode.upper.get().is_some());
        match inode.and_then(Inode::merged) {
            Some(lower) => next.as_service(|| next.open_directory(lower, flags)),
            None => Ok(open),
        }
    }

    fn list(&self, next: Next<'_>, directory: &File) -> Result<Option<Vec<Listed>>> {
        let Some(inode) = Inode::of(directory) else {
            return next.list(directory);
        };
        let _names = self.read_names();
        if inode.upper.get().is_none() && self.store.journal().entry(&inode.path()).is_none() {
            return next.list(inode.current());
        }
        self.listing(next, &inode).map(Some)
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (file, handle) = next.create(&self.lower_entry(next, entry, EntryIntent::Add)?, flags, mode)?;
        match self.parent(entry) {
            Some(parent) => Ok((self.wrap_new(next, &parent, &entry.name, file)?, handle)),
            None => Ok((file, handle)),
        }
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let (file, handle) =
            next.create_unnamed(&*self.lower(next, directory, Intent::Change)?, flags, mode)?;
        match covered(directory) {
            Some(parent) => Ok((self.wrap_new(next, &parent, c"#unnamed", file)?, handle)),
            None => Ok((file, handle)),
        }
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        let mount = |inode: Arc<Inode>| inode.key.0;
        if Inode::of(file).map(mount) != self.parent(entry).map(mount) {
            return Err(Errno::XDEV);
        }
        let entry = self.lower_entry(next, entry, EntryIntent::Add)?;
        next.link(&*self.lower(next, file, Intent::Change)?, &entry)
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        match self.parent(entry) {
            Some(parent) => self.remove_entry(next, &parent, &entry.name, flags),
            None => next.remove(&at_home(entry), flags),
        }
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        match (self.parent(from), self.parent(to)) {
            (None, None) => next.rename(&at_home(from), &at_home(to), flags),
            (Some(old), Some(new)) => self.rename_entry(next, (&old, &from.name), (&new, &to.name), flags),
            _ => Err(Errno::XDEV),
        }
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        if let Some(inode) = covered(file) {
            match attribute {
                Attribute::Size(_) => self.check_write(next, &inode)?,
                Attribute::Times(times) if times.last_modification.tv_nsec == UTIME_NOW => {}
                _ => self.check_owner(next, &inode)?,
            }
        }
        next.set_attribute(&*self.lower(next, file, Intent::Change)?, attribute)
    }

    /// Returns a descriptor on which inotify will report guests' changes to `file`. Under copy-on-write,
    /// guests change only a copy, so a writable file or directory is copied first.
    fn watchable(&self, next: Next<'_>, file: &File) -> Result<OwnedFd> {
        if let Some(inode) = covered(file)
            && matches!(inode.file_type, FileType::RegularFile | FileType::Directory)
            && self.check_write(next, &inode).is_ok()
        {
            self.copy_up(next, &inode, true)?;
        }
        next.watchable(&*self.lower(next, file, Intent::Inspect)?)
    }

    fn expose(&self, next: Next<'_>, file: &File, intent: Intent) -> Result<OwnedFd> {
        // Writing to a FIFO, socket or device changes no file, and a copy would not reach the other end.
        let is_channel = covered(file).is_some_and(|inode| {
            !matches!(
                inode.file_type,
                FileType::RegularFile | FileType::Directory | FileType::Symlink
            )
        });
        next.expose(
            &*self.lower(next, file, if is_channel { Intent::Read } else { intent })?,
            intent,
        )
    }
}

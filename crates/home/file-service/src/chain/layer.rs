//! The file-system interface that every layer implements.

use std::borrow::Cow;
use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::os::fd::OwnedFd;
use std::path::PathBuf;

use rustix::fs::{Access, AtFlags, Mode, OFlags, RenameFlags, Statx, XattrFlags};

use super::host::Host;
use super::{Attribute, Entry, EntryIntent, File, Handle, Intent, Listed, NameMap, NewFile, Next, Result};

/// Generates two methods for each file operation: one in the trait `Layer`, with the given default body, and
/// one on `Next`, which calls the next lower file-system layer.
macro_rules! operations {
    ($(
        $(#[$doc:meta])*
        fn $name:ident(&$this:ident, $next:ident $(, $argument:ident: $type:ty)*) $(-> $output:ty)? $default:block
    )*) => {
        /// A stackable file system between guests and home's files, such as encryption or copy-on-write. Each
        /// method either executes a file operation itself or passes it, possibly changed, to the lower layers
        /// in `next`.
        ///
        /// By default, a method translates its arguments with [`lower`](Self::lower) or
        /// [`lower_entry`](Self::lower_entry) and passes them on. An access check in those two methods
        /// therefore covers every operation that the layer does not override.
        pub trait Layer: Debug + Send + Sync {
            /// Translates `file` into the file on which the next lower file-system layer should operate, such
            /// as its encrypted form. An error fails the request.
            fn lower<'a>(&self, _next: Next<'_>, file: &'a File, _intent: Intent) -> Result<Cow<'a, File>> {
                Ok(Cow::Borrowed(file))
            }

            /// Translates `entry` into the directory and name on which the next lower file-system layer
            /// should operate, such as an encrypted name. An error fails the guest's file operation.
            fn lower_entry<'a>(
                &self,
                next: Next<'_>,
                entry: &'a Entry<'_>,
                intent: EntryIntent,
            ) -> Result<Entry<'a>> {
                let intent = match intent {
                    EntryIntent::Find => Intent::Inspect,
                    _ => Intent::Change,
                };
                Ok(Entry {
                    directory: self.lower(next, &entry.directory, intent)?,
                    name: Cow::Borrowed(&entry.name),
                    spare: entry.spare,
                })
            }

            $(
                $(#[$doc])*
                fn $name(&$this, $next: Next<'_> $(, $argument: $type)*) $(-> $output)? $default
            )*
        }

        impl Next<'_> {
            $(
                $(#[$doc])*
                pub fn $name(self $(, $argument: $type)*) $(-> $output)? {
                    match self.layers.split_first() {
                        Some(((_, layer), layers)) => layer.$name(Self { layers, ..self } $(, $argument)*),
                        None => Host.$name(self $(, $argument)*),
                    }
                }
            )*
        }
    };
}

operations! {
    /// Returns the directory that guests see as `/`. `exported` is the real root directory that home serves
    /// to nodes.
    fn root(&self, next, exported: OwnedFd) -> Result<File> {
        next.root(exported)
    }

    /// Returns a file's absolute path as guests see it, or its last path if it has been unlinked.
    fn path(&self, next, file: &File) -> Result<PathBuf> {
        next.path(&*self.lower(next, file, Intent::Inspect)?)
    }

    /// Finds the file that a directory entry names, without following a symbolic link.
    fn lookup(&self, next, entry: &Entry<'_>) -> Result<File> {
        next.lookup(&self.lower_entry(next, entry, EntryIntent::Find)?)
    }

    /// Returns a file's attributes. The mount ID, device, inode number, birth time and type identify the
    /// file, and must not change while it exists.
    fn stat(&self, next, file: &File) -> Result<Statx> {
        next.stat(&*self.lower(next, file, Intent::Inspect)?)
    }

    /// Returns a directory entry's attributes, like `lookup` followed by `stat`. If a file-system layer
    /// changes what those two methods return, it must override this one too.
    fn stat_entry(&self, next, entry: &Entry<'_>) -> Result<Statx> {
        next.stat_entry(&self.lower_entry(next, entry, EntryIntent::Find)?)
    }

    /// Checks the caller's permissions, like `faccessat` with `AT_EACCESS`.
    fn access(&self, next, file: &File, access: Access) -> Result<()> {
        next.access(&*self.lower(next, file, Intent::Inspect)?, access)
    }

    /// Returns whether guests may create ordinary files of any name anywhere under `directory`. The answer
    /// covers this file-system layer and all lower ones.
    fn is_tree_writable(&self, next, directory: &File) -> Result<bool> {
        next.is_tree_writable(&*self.lower(next, directory, Intent::Inspect)?)
    }

    /// Returns the target of a symbolic link.
    fn read_link(&self, next, file: &File) -> Result<CString> {
        next.read_link(&*self.lower(next, file, Intent::Read)?)
    }

    /// Opens an existing regular file.
    fn open(&self, next, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        next.open(&*self.lower(next, file, Intent::of_open(flags))?, flags)
    }

    /// Opens a directory for reading, locking and syncing.
    fn open_directory(&self, next, directory: &File, flags: OFlags) -> Result<OwnedFd> {
        next.open_directory(&*self.lower(next, directory, Intent::Read)?, flags)
    }

    /// Returns a directory's entries as guests see them, in any order and including `.` and `..`. Returns
    /// `None` if the caller can read the same entries more cheaply with `getdents`. [`Next::entries`] returns
    /// the entries in either case.
    fn list(&self, next, directory: &File) -> Result<Option<Vec<Listed>>> {
        next.list(&*self.lower(next, directory, Intent::Read)?)
    }

    /// Returns a function that translates the on-disk file names in `directory`, such as encrypted names,
    /// into those that guests see. Home needs the function because fanotify reports on-disk names. Returns
    /// `None` if no translation is needed.
    ///
    /// An implementation must apply its own translation after that of `next`.
    fn name_map(&self, next, directory: &File) -> Result<Option<NameMap>> {
        next.name_map(&*self.lower(next, directory, Intent::Inspect)?)
    }

    /// Creates and opens a regular file. Fails with `EEXIST` if the name exists, regardless of `flags`.
    fn create(&self, next, entry: &Entry<'_>, flags: OFlags, mode: Mode) -> Result<(File, Box<dyn Handle>)> {
        next.create(&self.lower_entry(next, entry, EntryIntent::Add)?, flags, mode)
    }

    /// Creates and opens a regular file without a name, like `O_TMPFILE`.
    fn create_unnamed(&self, next, directory: &File, flags: OFlags, mode: Mode) -> Result<(File, Box<dyn Handle>)> {
        next.create_unnamed(&*self.lower(next, directory, Intent::Change)?, flags, mode)
    }

    /// Creates a directory, symbolic link or special file.
    fn make(&self, next, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        next.make(&self.lower_entry(next, entry, EntryIntent::Add)?, new)
    }

    /// Creates a hard link to `file`.
    fn link(&self, next, file: &File, entry: &Entry<'_>) -> Result<()> {
        let entry = self.lower_entry(next, entry, EntryIntent::Add)?;
        next.link(&*self.lower(next, file, Intent::Change)?, &entry)
    }

    /// Removes a directory entry, like `unlinkat`.
    fn remove(&self, next, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        next.remove(&self.lower_entry(next, entry, EntryIntent::Remove)?, flags)
    }

    /// Renames or exchanges directory entries, like `renameat2`.
    fn rename(&self, next, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let from = self.lower_entry(next, from, EntryIntent::Remove)?;
        next.rename(&from, &self.lower_entry(next, to, EntryIntent::Replace)?, flags)
    }

    /// Changes a file's size, owner, mode or times.
    fn set_attribute(&self, next, file: &File, attribute: Attribute<'_>) -> Result<()> {
        next.set_attribute(&*self.lower(next, file, Intent::Change)?, attribute)
    }

    /// Reads an extended attribute and returns its size. An empty buffer only queries the size.
    fn get_xattr(&self, next, file: &File, name: &CStr, value: &mut [u8]) -> Result<usize> {
        next.get_xattr(&*self.lower(next, file, Intent::Inspect)?, name, value)
    }

    /// Reads the names of the extended attributes and returns their size. An empty buffer only queries the
    /// size.
    fn list_xattrs(&self, next, file: &File, names: &mut [u8]) -> Result<usize> {
        next.list_xattrs(&*self.lower(next, file, Intent::Inspect)?, names)
    }

    /// Creates or replaces an extended attribute, like `lsetxattr`.
    fn set_xattr(&self, next, file: &File, name: &CStr, value: &[u8], flags: XattrFlags) -> Result<()> {
        next.set_xattr(&*self.lower(next, file, Intent::Change)?, name, value, flags)
    }

    /// Removes an extended attribute, like `lremovexattr`.
    fn remove_xattr(&self, next, file: &File, name: &CStr) -> Result<()> {
        next.remove_xattr(&*self.lower(next, file, Intent::Change)?, name)
    }

    /// Returns an `O_PATH` descriptor of the real file at home. It is needed for direct access, such as
    /// opening a FIFO or setting inode flags.
    ///
    /// `intent` says whether the caller will inspect, read or change the file. That access will bypass all
    /// file-system layers, so a layer must fail this call if bypassing it would be unsafe.
    fn expose(&self, next, file: &File, intent: Intent) -> Result<OwnedFd> {
        next.expose(&*self.lower(next, file, intent)?, intent)
    }

    /// Returns an `O_PATH` descriptor on which inotify will report the changes that guests make to a file.
    fn watchable(&self, next, file: &File) -> Result<OwnedFd> {
        next.watchable(&*self.lower(next, file, Intent::Inspect)?)
    }

    /// Notifies the file-system layers that a guest has called `execve`. `arguments` is the new command line,
    /// separated by NUL bytes.
    fn executed(&self, next, arguments: &[u8]) {
        next.executed(arguments);
    }

    /// Notifies the file-system layers that a guest has exited. Called before any process at home can observe
    /// the exit.
    fn exited(&self, next) {
        next.exited();
    }
}

impl Intent {
    /// Classifies an `open` by its flags: `Change` if it writes or truncates, otherwise `Read`.
    pub fn of_open(flags: OFlags) -> Self {
        match flags.intersects(OFlags::RWMODE | OFlags::TRUNC) {
            true => Self::Change,
            false => Self::Read,
        }
    }
}

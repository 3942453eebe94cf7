//! Implements `--encrypt`, which stores a directory tree in gocryptfs's format.
//!
//! Names, file data, link targets and `user.*` extended attributes are encrypted. Other metadata is not, so
//! home's kernel enforces permissions as usual. The file-system layers below this one, such as copy-on-write,
//! see only ciphertext.
//!
//! | module | purpose |
//! |---|---|
//! | `directory` | the files that hold directory IVs and long names |
//! | `handle` | open files |
//! | `locks` | exclusion among jobs and agents |
//!
//! A directory stays encrypted under every path that a rename or a bind mount gives it. If a job reaches the
//! ciphertext in another way, changing a directory that has a `gocryptfs.diriv` fails with `ENOKEY`.
//!
//! Encrypted directories must not be nested, or contain the `--audit` log or the `--scratch-dir`. Each behaves like a
//! mount point, and using another directory that takes its place fails with `ENOKEY`. A write that finds the disk full
//! is undone. Processes at home cannot be given a descriptor of an encrypted file.

mod directory;
mod handle;
mod locks;

use std::borrow::Cow;
use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::{Arc, Once, OnceLock};

use afield_file_service::chain::{
    Attribute, Chain, Contents, Entry, EntryIntent, File, Handle, Intent, Layer, Level, Listed, NameMap,
    NewFile, Next, Object, Result, TRANSLATED_MOUNT, host_file,
};
use afield_gocryptfs::Cipher;
use afield_gocryptfs::contents::plain_size;
use afield_gocryptfs::names::{DirectoryIv, IV_FILE, plain_target_size};
use afield_scratch::files::{file_type, optional};
use afield_scratch::journal::FileId;
use afield_sync::Mutex;
use afield_view::{Encrypted, View};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, Statx, XattrFlags};
use rustix::io::Errno;

use crate::tree::{Located, Location, Table, component};
use handle::{OpenFile, stored_flags};
use locks::Locks;

/// Linux's size limit for one xattr value, and for a file's list of xattr names.
const XATTR_BYTES_MAX: usize = 64 << 10;

pub(crate) fn register(chain: &mut Chain, view: &View) -> io::Result<()> {
    if !view.encrypt.is_empty() {
        chain.register(Level::Translate, Arc::new(ForeignCiphertext));
    }

    for options in &view.encrypt {
        let layer = Encrypt::new(options).map_err(|error| {
            io::Error::other(format!("--encrypt {}: {error}", options.directory.display()))
        })?;
        chain.register(Level::Translate, Arc::new(layer));
    }
    Ok(())
}

/// Refuses changes to an encrypted directory that was not reached from the top of an unlocked tree, but for
/// example through a mount of a subdirectory. New files there would be plaintext.
#[derive(Debug)]
struct ForeignCiphertext;

impl Layer for ForeignCiphertext {
    fn lower<'a>(&self, next: Next<'_>, file: &'a File, intent: Intent) -> Result<Cow<'a, File>> {
        if intent != Intent::Change || file.downcast::<Inode>().is_some() {
            return Ok(Cow::Borrowed(file));
        }

        match next.stat_entry(&Entry::new(file, IV_FILE)) {
            Ok(_) => Err(Errno::NOKEY),
            // No file can be created in a directory that may not be searched.
            Err(Errno::NOENT | Errno::NOTDIR | Errno::ACCESS) => Ok(Cow::Borrowed(file)),
            Err(errno) => Err(errno),
        }
    }
}

#[derive(Debug)]
struct Encrypt {
    /// The path of the tree's top directory when the job started.
    directory: PathBuf,
    /// Recognizes the top directory under any path.
    top: FileId,
    /// Tells a copy of the top directory from that of a tree with another key.
    top_iv: DirectoryIv,
    cipher: Arc<Cipher>,
    inodes: Table<Inode>,
    locks: Arc<Locks>,
}

/// A file in an encrypted tree.
#[derive(Debug)]
struct Inode {
    /// The underlying file, which holds the ciphertext.
    stored: File,
    file_type: FileType,
    cipher: Arc<Cipher>,
    locks: Arc<Locks>,
    number: u64,
    /// Limits the warnings about a directory's undecryptable names to one listing.
    warning: Once,
    iv: OnceLock<DirectoryIv>,
    /// Caches the plaintext of this encrypted directory's long file names, keyed by the hashed name on disk.
    /// Home uses the cache to translate the names in change notifications without reading from disk.
    long_names: Arc<Mutex<HashMap<Vec<u8>, CString>>>,
    location: Location<Self>,
}

impl AsFd for Inode {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.stored.as_fd()
    }
}

impl Object for Inode {
    fn origin(&self) -> Option<BorrowedFd<'_>> {
        self.stored.origin()
    }
}

impl Located for Inode {
    fn location(&self) -> &Location<Self> {
        &self.location
    }
}

impl Encrypt {
    fn new(options: &Encrypted) -> io::Result<Self> {
        let open = std::fs::File::open(&options.directory)?;
        let top = host_file(open.try_clone()?.into());

        Ok(Self {
            directory: options.directory.clone(),
            top: FileId::of(&Next::HOST.stat(&top)?),
            top_iv: directory::read_iv(Next::HOST, &top)?,
            cipher: Arc::new(Cipher::new(&options.key)),
            inodes: Table::new(),
            locks: Arc::new(Locks::new(open)),
        })
    }

    /// Returns whether `file`, which was found as `entry`, is the top of the tree. Fails if something else
    /// has taken the tree's path, because the job expects its files there to be encrypted.
    fn is_top(&self, next: Next<'_>, entry: &Entry<'_>, file: &File) -> Result<bool> {
        if FileId::of(&next.stat(file)?) == self.top {
            return Ok(true);
        }

        let has_path = self.directory.file_name() == Some(component(&entry.name))
            && next.entry_path(entry)? == self.directory;
        if has_path && directory::read_iv(next, file) != Ok(self.top_iv) {
            return Err(Errno::NOKEY);
        }
        Ok(has_path)
    }

    /// Returns the encryption state of `file`, or `None` if the file is outside this encrypted directory
    /// tree.
    fn inode(&self, file: &File) -> Option<Arc<Inode>> {
        Inode::of(file).filter(|inode| Arc::ptr_eq(&inode.cipher, &self.cipher))
    }

    /// Finds or creates the encryption layer's inode for the ciphertext file `stored`. `entry` gives the
    /// file's parent directory and plaintext name.
    fn wrap(&self, next: Next<'_>, entry: &Entry<'_>, stored: File) -> Result<Arc<Inode>> {
        let stat = next.stat(&stored)?;
        let new = Inode {
            stored,
            file_type: file_type(&stat),
            cipher: Arc::clone(&self.cipher),
            locks: Arc::clone(&self.locks),
            number: stat.stx_ino,
            warning: Once::new(),
            iv: OnceLock::new(),
            long_names: Arc::default(),
            location: Location::new(),
        };
        let inode = self.inodes.share((stat.stx_mnt_id, FileId::of(&stat)), new);
        if let Some(parent) = self.inode(&entry.directory) {
            self.inodes.locate(&inode, &parent, &entry.name)?;
        }
        Ok(inode)
    }

    fn wrap_open(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        (file, stored): (File, Box<dyn Handle>),
    ) -> Result<(File, Box<dyn Handle>)> {
        let inode = self.wrap(next, entry, file)?;
        Ok((inode.clone(), Box::new(OpenFile { inode, stored })))
    }

    /// Fails with `EBUSY` if `entry` is the encrypted tree's root or one of its ancestors. Like a mount
    /// point, these directories must not be removed or renamed. Otherwise, files later written at the tree's
    /// path would be unencrypted.
    fn check_movable(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<()> {
        let is_above = self.directory.iter().any(|name| name == component(&entry.name))
            && self.directory.starts_with(next.entry_path(entry)?);
        if is_above { Err(Errno::BUSY) } else { Ok(()) }
    }

    /// Returns the encrypted name under which the extended attribute `name` of `file` is stored. Returns
    /// `None` unless it is a `user.` attribute of an encrypted file.
    fn xattr_name(&self, file: &File, name: &CStr) -> Result<Option<CString>> {
        let is_encrypted = name.to_bytes().starts_with(b"user.") && self.inode(file).is_some();
        is_encrypted
            .then(|| self.cipher.encrypt_xattr_name(name))
            .transpose()
    }
}

/// Returns `value` in `buffer` as `getxattr` does: an empty buffer only queries the size.
fn return_xattr(value: &[u8], buffer: &mut [u8]) -> Result<usize> {
    if !buffer.is_empty() {
        buffer
            .get_mut(..value.len())
            .ok_or(Errno::RANGE)?
            .copy_from_slice(value);
    }
    Ok(value.len())
}

impl Layer for Encrypt {
    fn lower<'a>(&self, _: Next<'_>, file: &'a File, _: Intent) -> Result<Cow<'a, File>> {
        Ok(self
            .inode(file)
            .map_or(Cow::Borrowed(file), |inode| Cow::Owned(inode.stored.clone())))
    }

    fn lower_entry<'a>(&self, next: Next<'_>, entry: &'a Entry<'_>, _: EntryIntent) -> Result<Entry<'a>> {
        Ok(match self.inode(&entry.directory) {
            Some(parent) => Entry {
                name: Cow::Owned(parent.stored_name(next, &entry.name)?.entry),
                directory: Cow::Owned(parent.stored.clone()),
                spare: None,
            },
            None => Entry::new(&entry.directory, &entry.name),
        })
    }

    fn path(&self, next: Next<'_>, file: &File) -> Result<PathBuf> {
        let Some(inode) = self.inode(file) else {
            return next.path(file);
        };
        let top = inode.ancestors().last();
        Ok(inode.path_below(&next.path(&top.as_ref().unwrap_or(&inode).stored)?))
    }

    fn lookup(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<File> {
        let file = next.lookup(&self.lower_entry(next, entry, EntryIntent::Find)?)?;
        let is_encrypted = self.inode(&entry.directory).is_some() || self.is_top(next, entry, &file)?;
        Ok(if is_encrypted {
            self.wrap(next, entry, file)?
        } else {
            file
        })
    }

    fn stat(&self, next: Next<'_>, file: &File) -> Result<Statx> {
        let Some(inode) = self.inode(file) else {
            return next.stat(file);
        };
        let mut stat = next.stat(&inode.stored)?;
        if inode.location.get().is_some() {
            stat.stx_mnt_id |= TRANSLATED_MOUNT;
        }
        stat.stx_size = match inode.file_type {
            FileType::RegularFile => plain_size(stat.stx_size),
            FileType::Symlink => plain_target_size(stat.stx_size),
            _ => stat.stx_size,
        };
        Ok(stat)
    }

    fn stat_entry(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        match self.inode(&entry.directory) {
            None if self.directory.file_name() != Some(component(&entry.name)) => next.stat_entry(entry),
            _ => self.stat(next, &self.lookup(next, entry)?),
        }
    }

    fn read_link(&self, next: Next<'_>, file: &File) -> Result<CString> {
        match self.inode(file) {
            Some(inode) => self
                .cipher
                .decrypt_target(next.read_link(&inode.stored)?.as_bytes()),
            None => next.read_link(file),
        }
    }

    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        match self.inode(file) {
            Some(inode) => Ok(Box::new(OpenFile::open(next, inode, flags)?)),
            None => next.open(file, flags),
        }
    }

    fn list(&self, next: Next<'_>, directory: &File) -> Result<Option<Vec<Listed>>> {
        self.inode(directory)
            .map_or_else(|| next.list(directory), |inode| inode.list(next).map(Some))
    }

    fn name_map(&self, next: Next<'_>, directory: &File) -> Result<Option<NameMap>> {
        match self
            .inode(directory)
            .filter(|inode| inode.file_type == FileType::Directory)
        {
            Some(inode) => inode.name_map(next).map(Some),
            None => next.name_map(&*self.lower(next, directory, Intent::Inspect)?),
        }
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let Some(parent) = self.inode(&entry.directory) else {
            return next.create(entry, flags, mode);
        };
        let _names = parent.lock_names(next)?;
        let created = parent.change(next, &entry.name, |stored| {
            next.create(stored, stored_flags(flags), mode)
        })?;
        self.wrap_open(next, entry, created)
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        let Some(parent) = self.inode(directory) else {
            return next.create_unnamed(directory, flags, mode);
        };
        let created = next.create_unnamed(&parent.stored, stored_flags(flags), mode)?;
        self.wrap_open(next, &Entry::new(directory, c"#unnamed"), created)
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        let Some(parent) = self.inode(&entry.directory) else {
            return next.make(entry, new);
        };
        let _names = parent.lock_names(next)?;
        parent.change(next, &entry.name, |stored| match new {
            NewFile::Directory(mode) => directory::create(next, stored, mode),
            NewFile::Symlink(target) => {
                next.make(stored, NewFile::Symlink(&self.cipher.encrypt_target(target)?))
            }
            _ => next.make(stored, new),
        })
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        match (self.inode(file), self.inode(&entry.directory)) {
            (None, None) => next.link(file, entry),
            (Some(inode), Some(parent)) => {
                let _names = parent.lock_names(next)?;
                parent.change(next, &entry.name, |stored| next.link(&inode.stored, stored))
            }
            _ => Err(Errno::XDEV),
        }
    }

    fn remove(&self, next: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        let Some(parent) = self.inode(&entry.directory) else {
            self.check_movable(next, entry)?;
            return next.remove(entry, flags);
        };
        let _names = parent.lock_names(next)?;
        parent.change(next, &entry.name, |stored| {
            directory::replace(next, stored, || next.remove(stored, flags))
        })
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        let (old, new) = match (self.inode(&from.directory), self.inode(&to.directory)) {
            (Some(old), Some(new)) => (old, new),
            (None, None) => {
                self.check_movable(next, from)?;
                self.check_movable(next, to)?;
                return next.rename(from, to, flags);
            }
            _ => return Err(Errno::XDEV),
        };
        new.iv(next)?;
        let _names = old.lock_names(next)?;
        old.change(next, &from.name, |from| {
            new.change(next, &to.name, |to| match flags.is_empty() {
                true => directory::replace(next, to, || next.rename(from, to, flags)),
                false => next.rename(from, to, flags),
            })
        })?;
        // A lookup records a file's new path.
        [from, to]
            .into_iter()
            .try_for_each(|entry| optional(self.lookup(next, entry)).map(drop))
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        match (self.inode(file), attribute) {
            (Some(inode), Attribute::Size(size)) if inode.file_type == FileType::RegularFile => {
                OpenFile::open(next, inode, OFlags::WRONLY)?.set_size(size)
            }
            _ => next.set_attribute(&*self.lower(next, file, Intent::Change)?, attribute),
        }
    }

    fn get_xattr(&self, next: Next<'_>, file: &File, name: &CStr, value: &mut [u8]) -> Result<usize> {
        let stored = self.lower(next, file, Intent::Inspect)?;
        let Some(name) = self.xattr_name(file, name)? else {
            return next.get_xattr(&stored, name, value);
        };
        let mut encrypted = vec![0; XATTR_BYTES_MAX];
        let length = next.get_xattr(&stored, &name, &mut encrypted)?;
        encrypted.truncate(length);
        return_xattr(&self.cipher.decrypt_value(encrypted)?, value)
    }

    fn list_xattrs(&self, next: Next<'_>, file: &File, names: &mut [u8]) -> Result<usize> {
        let Some(inode) = self.inode(file) else {
            return next.list_xattrs(file, names);
        };
        let (mut stored, mut plain) = (vec![0; XATTR_BYTES_MAX], Vec::new());
        let length = next.list_xattrs(&inode.stored, &mut stored)?;
        for name in stored[..length].split_inclusive(|&byte| byte == 0) {
            if !name.starts_with(b"user.") {
                plain.extend_from_slice(name);
            } else if let Some(name) = self.cipher.decrypt_xattr_name(&name[..name.len() - 1]) {
                plain.extend_from_slice(name.as_bytes_with_nul());
            }
        }
        return_xattr(&plain, names)
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        let stored = self.lower(next, file, Intent::Change)?;
        match self.xattr_name(file, name)? {
            Some(name) => next.set_xattr(&stored, &name, &self.cipher.encrypt_value(value)?, flags),
            None => next.set_xattr(&stored, name, value, flags),
        }
    }

    fn remove_xattr(&self, next: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        let encrypted = self.xattr_name(file, name)?;
        next.remove_xattr(
            &*self.lower(next, file, Intent::Change)?,
            encrypted.as_deref().unwrap_or(name),
        )
    }

    fn expose(&self, next: Next<'_>, file: &File, intent: Intent) -> Result<OwnedFd> {
        match (self.inode(file).map(|inode| inode.file_type), intent) {
            (Some(FileType::RegularFile), Intent::Read | Intent::Change)
            | (Some(FileType::Directory), Intent::Change) => Err(Errno::OPNOTSUPP),
            _ => next.expose(&*self.lower(next, file, intent)?, intent),
        }
    }
}

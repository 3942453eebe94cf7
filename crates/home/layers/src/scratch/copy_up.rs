//! Copy-up for `--scratch`: copies a file into the copy-on-write store before a job changes it, so that
//! home's original stays intact.

use std::ffi::CString;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};

use afield_file_service::chain::{File, Handle, Next, Result, host_file};
use afield_gocryptfs::names::IV_FILE;
use afield_scratch::files::{self, optional};
use rustix::fs::{Access, FileType, OFlags};
use rustix::io::Errno;

use super::Scratch;
use super::inode::{Found, Inode};
use crate::tree::Located;

/// The descriptor to which an open file's reads are redirected after copy-on-write. It is unset while reads
/// go to home's original, and refers to the copy once one is made.
pub(super) type Redirection = OnceLock<OwnedFd>;

/// A file that is open read-only under copy-on-write. Reads go to home's original until the file is copied
/// for modification, and to the copy afterwards.
#[derive(Debug)]
struct Reader {
    lower: Box<dyn Handle>,
    upper: Arc<Redirection>,
    /// True if file locks go to the copy-on-write copy rather than to home's original. The choice is fixed on
    /// first use, so that an unlock reaches the file that was locked.
    locks_copy: OnceLock<bool>,
    inode: Arc<Inode>,
    layer: Weak<Scratch>,
}

impl AsFd for Reader {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.upper.get().map_or_else(|| self.lower.as_fd(), AsFd::as_fd)
    }
}

impl Handle for Reader {
    /// Returns the descriptor on which to lock this file.
    ///
    /// A file with write permission is first copied into the copy-on-write store. Otherwise a reader would
    /// lock the original and a later writer the copy, and their locks would not conflict.
    fn lockable(&self) -> Result<BorrowedFd<'_>> {
        let locks_copy = self.locks_copy.get_or_init(|| {
            if let Some(layer) = self.layer.upgrade()
                && Next::HOST.access(self.inode.current(), Access::WRITE_OK).is_ok()
                && let Err(errno) = layer.copy_up(Next::HOST, &self.inode, true)
            {
                tracing::warn!(
                    "a file is locked at home, because it cannot be copied to the scratch layer: {errno}"
                );
            }
            self.upper.get().is_some()
        });
        match locks_copy {
            true => Ok(self.as_fd()),
            false => self.lower.lockable(),
        }
    }
}

impl Scratch {
    pub(super) fn open_reader(
        &self,
        next: Next<'_>,
        inode: &Arc<Inode>,
        flags: OFlags,
    ) -> Result<Box<dyn Handle>> {
        let mut readers = inode.readers.lock();
        let lower = next.open(inode.current(), flags)?;
        if inode.upper.get().is_some() {
            return Ok(lower);
        }
        let upper = Arc::default();
        readers.retain(|reader| reader.strong_count() > 0);
        readers.push(Arc::downgrade(&upper));
        Ok(Box::new(Reader {
            lower,
            upper,
            locks_copy: OnceLock::new(),
            inode: Arc::clone(inode),
            layer: Weak::clone(&self.this),
        }))
    }

    /// Returns the copy-on-write store's version of a file, first copying home's original if necessary. A new
    /// copy is empty unless `with_data` is set. Checks no permissions.
    pub(super) fn copy_up(&self, next: Next<'_>, inode: &Arc<Inode>, with_data: bool) -> Result<File> {
        if inode.merged().is_none() || inode.is_directory() && inode.upper.get().is_some() {
            return Ok(inode.current().clone());
        }
        next.as_service(|| {
            if inode.is_directory() {
                let _names = self.write_names();
                return self.copy_directory(next, inode);
            }
            // Lookups continue while the data is copied.
            let upper = self.copy_file(inode, with_data)?;
            let _names = self.write_names();
            if let Some(found) = self.find_again(next, inode)? {
                self.take_over(next, found)?;
            }
            Ok(upper)
        })
    }

    /// Looks up the name under which `inode` was last found. Returns `None` if that name is gone or now
    /// refers to another file.
    fn find_again(&self, next: Next<'_>, inode: &Arc<Inode>) -> Result<Option<Found>> {
        let (parent, name) = inode.location().get().ok_or(Errno::NOENT)?;
        Ok(optional(self.find(next, &parent, &name))?.filter(|found| Arc::ptr_eq(&found.inode, inode)))
    }

    /// Copies a non-directory into the copy-on-write store. Handles that are open on the original read from
    /// the copy afterwards. The copy is not yet linked at the original's path.
    fn copy_file(&self, inode: &Inode, with_data: bool) -> Result<File> {
        let readers = inode.readers.lock();
        if let Some(upper) = inode.upper.get() {
            return Ok(upper.clone());
        }
        let copy = self.store.copy_file(&inode.path(), inode.as_fd(), with_data)?;
        for reader in readers.iter().filter_map(Weak::upgrade) {
            let open = files::as_owner(&copy, || files::reopen(&copy, OFlags::RDONLY))?;
            reader.get_or_init(|| open);
        }
        if inode
            .location()
            .get()
            .is_some_and(|(parent, _)| parent.key.0 != inode.key.0)
        {
            self.inherited
                .lock()
                .insert(files::stat(&copy)?.stx_ino, inode.key);
        }
        Ok(inode.upper.get_or_init(|| host_file(copy)).clone())
    }

    /// Copies a directory and its ancestors into the copy-on-write store, without their entries. The caller
    /// must hold the `names` lock.
    pub(super) fn copy_directory(&self, next: Next<'_>, directory: &Arc<Inode>) -> Result<File> {
        let missing: Vec<_> = directory
            .ancestors()
            .take_while(|inode| inode.upper.get().is_none())
            .collect();
        for inode in missing.iter().rev() {
            let parent = inode.location().get().map(|(parent, _)| parent);
            next.as_service(|| {
                if parent.is_some() {
                    self.find_again(next, inode)?.ok_or(Errno::STALE)?;
                }
                if inode.upper.get().is_none() {
                    let copy = self.store.copy_directory(
                        &inode.path(),
                        inode.as_fd(),
                        parent.as_ref().map(AsFd::as_fd),
                    )?;
                    inode.upper.get_or_init(|| host_file(copy));
                    self.copy_iv(next, inode)?;
                }
                Ok(())
            })?;
        }
        Ok(directory.current().clone())
    }

    /// Copies the IV of an encrypted directory, so that the names in the store can still be decrypted if the
    /// directory is removed at home.
    fn copy_iv(&self, next: Next<'_>, directory: &Arc<Inode>) -> Result<()> {
        match self.find(next, directory, IV_FILE) {
            Ok(iv) if iv.inode.is_covered && iv.inode.file_type == FileType::RegularFile => {
                self.take_over(next, iv)
            }
            Ok(_) | Err(Errno::NOENT | Errno::ACCESS) => Ok(()),
            Err(errno) => Err(errno),
        }
    }

    /// Copies the file or directory tree `top` into the copy-on-write store, and hides home's originals from
    /// jobs. The caller must hold the `names` lock and run with the file server's own credentials.
    pub(super) fn take_over(&self, next: Next<'_>, top: Found) -> Result<()> {
        let mut directories = Vec::new();
        let mut found = Some(top);
        loop {
            if let Some(Found {
                inode,
                at_home: Some(original),
            }) = found.take()
            {
                if inode.is_directory() {
                    self.copy_directory(next, &inode)?;
                    directories.push((self.names_in(next, &inode)?, inode, original));
                } else {
                    let (parent, _) = inode.location().get().ok_or(Errno::NOENT)?;
                    let (copy, parent) = (self.copy_file(&inode, true)?, self.copy_directory(next, &parent)?);
                    // An IV has just been copied with its directory.
                    if !self.store.journal().is_hidden(&inode.path()) {
                        self.store
                            .link_copy(&inode.path(), &original, copy.as_fd(), parent.as_fd())?;
                    }
                }
            }
            let Some((names, directory, original)) = directories.last_mut() else {
                return Ok(());
            };
            if let Some(name) = names.pop() {
                found = optional(self.find(next, directory, &name))?;
                if found
                    .as_ref()
                    .is_some_and(|found| found.inode.key.0 != directory.key.0)
                {
                    return Err(Errno::BUSY);
                }
            } else {
                self.inherited
                    .lock()
                    .insert(next.stat(directory.current())?.stx_ino, directory.key);
                self.store.hide(&directory.path(), original)?;
                directory.has_lower.store(false, Ordering::Release);
                directories.pop();
            }
        }
    }

    /// Returns the names that jobs see in a directory, without `.` and `..`.
    pub(super) fn names_in(&self, next: Next<'_>, directory: &Inode) -> Result<Vec<CString>> {
        let names = self.listing(next, directory)?.into_iter().map(|entry| entry.name);
        Ok(names
            .filter(|name| !matches!(name.to_bytes(), b"." | b".."))
            .collect())
    }
}

//! Maintains the extra files of an encrypted directory: its IV, and a sidecar for each long name.

use std::ffi::{CStr, CString};
use std::os::fd::AsFd;
use std::sync::Arc;

use afield_file_service::chain::{Attribute, Entry, File, Listed, NameMap, NewFile, Next, Result};
use afield_gocryptfs::contents::Storage;
use afield_gocryptfs::names::{DirectoryIv, IV_FILE, StoredName, is_metadata, new_iv, sidecar_of};
use afield_linux::Limit;
use rustix::fs::{AtFlags, Mode, OFlags};
use rustix::io::Errno;

use super::Inode;
use super::handle::Ciphertext;
use super::locks::Held;

/// Buffer size for reading a gocryptfs metadata file. Such a file holds a directory's IV or a long encrypted
/// name.
const SMALL_FILE_BYTES: usize = 512;

/// Maximum number of long file names remembered per encrypted directory. Such names are hashed on disk, so
/// change notifications can report only the remembered ones in plaintext. Any other then invalidates the whole directory.
const LONG_NAMES_MAX: Limit = Limit::new(1 << 16, 1);

fn is_dot(name: &CStr) -> bool {
    matches!(name.to_bytes(), b"." | b"..")
}

/// Runs `work` with the file server's own credentials. On `EACCES`, temporarily adds `u+rwx` to the mode of
/// `file` and retries.
pub(super) fn as_owner<T>(next: Next<'_>, file: &File, work: impl Fn() -> Result<T>) -> Result<T> {
    next.as_service(|| match work() {
        Err(Errno::ACCESS) => {
            let mode = Mode::from_raw_mode(next.stat(file)?.stx_mode.into());
            next.set_attribute(file, Attribute::Mode(mode | Mode::RWXU))
                .map_err(|_| Errno::ACCESS)?;
            let result = work();
            next.set_attribute(file, Attribute::Mode(mode))?;
            result
        }
        result => result,
    })
}

fn read_small(next: Next<'_>, entry: &Entry<'_>) -> Result<Vec<u8>> {
    let open = next.as_service(|| next.open(&next.lookup(entry)?, OFlags::RDONLY | OFlags::NONBLOCK))?;
    let mut bytes = vec![0; SMALL_FILE_BYTES];
    let length = Ciphertext(open.as_fd()).read(&mut bytes, 0)?;
    bytes.truncate(length);
    Ok(bytes)
}

fn write_small(next: Next<'_>, entry: &Entry<'_>, bytes: &[u8]) -> Result<()> {
    let mode = Mode::from_raw_mode(0o444);
    let (file, open) = next.create(entry, OFlags::WRONLY, mode)?;
    // Undoes the umask. A file system without modes may refuse.
    if let Err(error) = next.set_attribute(&file, Attribute::Mode(mode)) {
        tracing::debug!("cannot set the mode of {:?}: {error}", entry.name);
    }
    Ciphertext(open.as_fd()).write(bytes, 0).inspect_err(|_| {
        if let Err(error) = next.remove(entry, AtFlags::empty()) {
            tracing::warn!("cannot remove the incomplete file {:?}: {error}", entry.name);
        }
    })
}

/// Creates an encrypted directory with a new IV.
pub(super) fn create(next: Next<'_>, stored: &Entry<'_>, mode: Mode) -> Result<()> {
    let iv = new_iv()?;
    next.make(stored, NewFile::Directory(mode))?;
    let directory = next.lookup(stored)?;
    as_owner(next, &directory, || {
        write_small(next, &Entry::new(&directory, IV_FILE), &iv)
    })
    .inspect_err(|_| {
        if let Err(error) = next.remove(stored, AtFlags::REMOVEDIR) {
            tracing::warn!(
                "cannot remove the incomplete directory {:?}: {error}",
                stored.name
            );
        }
    })
}

/// Runs `operation`, which removes or replaces the encrypted directory entry `stored`. A directory that looks
/// empty to guests still contains `gocryptfs.diriv`. If only that file is in the way, removes it and retries.
pub(super) fn replace(next: Next<'_>, stored: &Entry<'_>, operation: impl Fn() -> Result<()>) -> Result<()> {
    match operation() {
        Err(Errno::NOTEMPTY | Errno::EXIST) => {}
        result => return result,
    }
    let directory = next.lookup(stored)?;
    let iv_file = Entry::new(&directory, IV_FILE);
    let iv = as_owner(next, &directory, || {
        if !next
            .entries(&directory)?
            .iter()
            .all(|entry| is_dot(&entry.name) || *entry.name == *IV_FILE)
        {
            return Err(Errno::NOTEMPTY);
        }
        let iv = read_small(next, &iv_file)?;
        next.remove(&iv_file, AtFlags::empty()).map(|()| iv)
    })?;
    operation()
        .or_else(|errno| as_owner(next, &directory, || write_small(next, &iv_file, &iv)).and(Err(errno)))
}

pub(super) fn read_iv(next: Next<'_>, directory: &File) -> Result<DirectoryIv> {
    match read_small(next, &Entry::new(directory, IV_FILE)) {
        Err(Errno::NOENT) if next.stat(directory)?.stx_nlink > 0 => Err(Errno::IO),
        bytes => bytes?.try_into().map_err(|_| Errno::IO),
    }
}

impl Inode {
    /// Returns this directory's IV. The first successful call must be made without the lock on names.
    pub(super) fn iv(&self, next: Next<'_>) -> Result<&DirectoryIv> {
        if let Some(iv) = self.iv.get() {
            return Ok(iv);
        }

        let iv = match read_iv(next, &self.stored) {
            // Another job may be creating or removing the directory.
            Err(Errno::IO) => self.locks.names().and_then(|_held| read_iv(next, &self.stored))?,
            iv => iv?,
        };
        Ok(self.iv.get_or_init(|| iv))
    }

    /// Takes the lock for a change to this directory's entries, which may need several system calls.
    pub(super) fn lock_names(&self, next: Next<'_>) -> Result<Held<'_>> {
        self.iv(next)?;
        self.locks.names()
    }

    /// Encrypts the name of an entry of this directory.
    pub(super) fn stored_name(&self, next: Next<'_>, name: &CStr) -> Result<StoredName> {
        let stored = self.cipher.encrypt_name(name, self.iv(next)?)?;
        let mut long_names = self.long_names.lock();
        if stored.sidecar.is_some() && long_names.len() < LONG_NAMES_MAX.get() {
            long_names.insert(stored.entry.as_bytes().to_vec(), name.to_owned());
        }
        Ok(stored)
    }

    /// Encrypts `name` and calls `operation` to create or remove the resulting directory entry.
    ///
    /// A long name needs a sidecar file for its ciphertext. The sidecar is created first and removed last, so
    /// that the entry never exists without it.
    pub(super) fn change<T>(
        &self,
        next: Next<'_>,
        name: &CStr,
        operation: impl FnOnce(&Entry<'_>) -> Result<T>,
    ) -> Result<T> {
        let stored = self.stored_name(next, name)?;
        let entry = Entry::new(&self.stored, &stored.entry);
        let Some((sidecar, text)) = &stored.sidecar else {
            return operation(&entry);
        };
        let sidecar = Entry::new(&self.stored, sidecar);
        let remove_unused = || {
            let is_unused = matches!(next.stat_entry(&entry), Err(Errno::NOENT));
            if is_unused && let Err(error) = next.as_service(|| next.remove(&sidecar, AtFlags::empty())) {
                tracing::debug!("cannot remove {:?}: {error}", sidecar.name);
            }
            is_unused
        };
        if remove_unused() {
            write_small(next, &sidecar, text.as_bytes())?;
        }
        let result = operation(&entry);
        remove_unused();
        result
    }

    /// Lists this directory with decrypted names. Like gocryptfs, it logs and omits what is not an encrypted name.
    pub(super) fn list(&self, next: Next<'_>) -> Result<Vec<Listed>> {
        let (mut entries, mut omitted) = (Vec::new(), Vec::new());
        for entry in next.entries(&self.stored)? {
            let name = match sidecar_of(&entry.name) {
                _ if is_dot(&entry.name) => Some(entry.name.clone()),
                None => self.cipher.decrypt_name(entry.name.as_bytes(), self.iv(next)?),
                Some(sidecar) => match read_small(next, &Entry::new(&self.stored, &sidecar)) {
                    Err(Errno::NOENT) => None,
                    text => self.cipher.decrypt_name(&text?, self.iv(next)?),
                },
            };
            match name {
                Some(name) => entries.push(Listed { name, ..entry }),
                None if is_metadata(&entry.name) => {}
                None => omitted.push(entry.name),
            }
        }

        if !omitted.is_empty() {
            let path = next.path(&self.stored)?;
            self.warning.call_once(|| {
                tracing::warn!("cannot decrypt these names in {path:?}, so jobs do not see them: {omitted:?}")
            });
        }
        Ok(entries)
    }

    /// Returns a function that decrypts the file names in change notifications for this encrypted directory.
    pub(super) fn name_map(&self, next: Next<'_>) -> Result<NameMap> {
        let (iv, cipher, long_names) = (
            *self.iv(next)?,
            Arc::clone(&self.cipher),
            Arc::clone(&self.long_names),
        );
        Ok(Arc::new(move |stored| {
            let plain = cipher
                .decrypt_name(stored, &iv)
                .or_else(|| long_names.lock().get(stored).cloned());
            if plain.is_none() && long_names.lock().len() >= LONG_NAMES_MAX.get() {
                return Some(Vec::new());
            }
            // No node has cached an unknown long name, but any name invalidates the listing.
            Some(plain.map_or_else(|| stored.to_vec(), CString::into_bytes))
        }))
    }
}

//! Tracks the guest-visible paths of encrypted and copy-on-write files. The kernel cannot report them,
//! because these files are stored under other paths.

use std::any::Any;
use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use afield_file_service::chain::{File, Object, Result};
use afield_scratch::journal::FileId;
use afield_sync::{Mutex, rank};
use rustix::io::Errno;

/// Identifies a file by its mount ID and its inode.
pub(crate) type Key = (u64, FileId);

/// Converts a file name from `CStr` to `OsStr`.
pub(crate) fn component(name: &CStr) -> &OsStr {
    OsStr::from_bytes(name.to_bytes())
}

/// The parent directory and name under which a file was last reached. Following the parents upward gives the
/// path that guests see. Empty for the root of an encrypted or copy-on-write tree.
#[derive(Debug)]
pub(crate) struct Location<T: Located>(Mutex<Option<(Arc<T>, CString)>>);

impl<T: Located> Location<T> {
    pub fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub fn get(&self) -> Option<(Arc<T>, CString)> {
        self.0.lock().clone()
    }
}

impl<T: Located> Drop for Location<T> {
    /// Drops the chain of parent directories iteratively. A recursive drop could overflow the stack in a deep
    /// tree.
    fn drop(&mut self) {
        let mut next = self.0.lock().take();
        while let Some(parent) = next.and_then(|(parent, _)| Arc::into_inner(parent)) {
            next = parent.location().0.lock().take();
        }
    }
}

/// A file that remembers its parent directory and name. Encrypted and copy-on-write files need this to report
/// the path that guests see, because they are stored under a different one.
pub(crate) trait Located: Object + Sized {
    fn location(&self) -> &Location<Self>;

    /// Downcasts `file` to this type. Returns `None` if it has another type.
    fn of(file: &File) -> Option<Arc<Self>> {
        (Arc::clone(file) as Arc<dyn Any + Send + Sync>).downcast().ok()
    }

    /// Iterates over this file and the directories above it, from the bottom up.
    fn ancestors(self: &Arc<Self>) -> impl Iterator<Item = Arc<Self>> {
        std::iter::successors(Some(Arc::clone(self)), |file| {
            file.location()
                .0
                .lock()
                .as_ref()
                .map(|(parent, _)| Arc::clone(parent))
        })
    }

    /// Returns this file's guest-visible path. `top` is the root of the encrypted or copy-on-write directory
    /// tree that contains the file.
    fn path_below(&self, top: &Path) -> PathBuf {
        let steps: Vec<_> =
            std::iter::successors(self.location().get(), |(parent, _)| parent.location().get()).collect();
        let mut path = top.to_owned();
        path.extend(steps.iter().rev().map(|(_, name)| component(name)));
        path
    }
}

/// The encrypted or copy-on-write files that are in use, by mount and inode, so that all lookups of one inode
/// return the same object.
#[derive(Debug)]
pub(crate) struct Table<T>(Mutex<HashMap<Key, Weak<T>>, rank::LayerInodes>);

impl<T: Located> Table<T> {
    pub fn new() -> Self {
        Self(Mutex::default())
    }

    /// Returns the existing file object for the mount and inode in `key`. If none is in use, registers and
    /// returns `new`.
    pub fn share(&self, key: Key, new: T) -> Arc<T> {
        let mut files = self.0.lock();
        if let Some(known) = files.get(&key).and_then(Weak::upgrade) {
            return known;
        }
        if files.len() == files.capacity() {
            files.retain(|_, file| file.strong_count() > 0);
            let live = files.len();
            files.reserve(live);
        }
        let new = Arc::new(new);
        files.insert(key, Arc::downgrade(&new));
        new
    }

    /// Sets the recorded parent directory and name of `file`.
    ///
    /// Fails with `ESTALE` if `file` would become its own ancestor. That can happen when renames at home have
    /// made the recorded parents stale.
    pub fn locate(&self, file: &Arc<T>, parent: &Arc<T>, name: &CStr) -> Result<()> {
        let _serialized = self.0.lock();
        if parent.ancestors().any(|ancestor| Arc::ptr_eq(&ancestor, file)) {
            return Err(Errno::STALE);
        }
        let _previous = file
            .location()
            .0
            .lock()
            .replace((Arc::clone(parent), name.to_owned()));
        Ok(())
    }
}

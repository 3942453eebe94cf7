//! Keeps a restricted node from the changes to repositories that rules for paths cannot describe.
//!
//! * It cannot complete a bare Git repository, whose configuration Git would use in that directory.
//! * It cannot put a symbolic link among a repository's data, through which the user's tool would write to a
//!   hook. Nothing can be moved there from outside, since that could be or contain such a link.

use std::ffi::CStr;
use std::sync::Arc;

use afield_abi::repositories::is_marker;
use afield_file_service::chain::{Chain, Entry, File, Handle, Layer, Level, NewFile, Next, Result};
use afield_view::Guard;
use rustix::fs::{Mode, OFlags, RenameFlags};
use rustix::io::Errno;

pub(crate) fn register(chain: &mut Chain, guard: &Arc<Guard>) {
    if guard.view().repositories().next().is_some() {
        chain.register(Level::Permission, Arc::new(Repositories(Arc::clone(guard))));
    }
}

#[derive(Debug)]
struct Repositories(Arc<Guard>);

impl Repositories {
    /// Runs `operation`, which creates `entry`, unless that would make its directory a repository.
    fn add<T>(&self, next: Next<'_>, entry: &Entry<'_>, operation: impl FnOnce() -> Result<T>) -> Result<T> {
        if !is_marker(entry.name.to_bytes()) {
            return operation();
        }

        let find = |name: &CStr| Ok(next.stat_entry(&Entry::new(&entry.directory, name)).map(drop)?);
        let _lock = self.0.admit_name(&next.entry_path(entry)?, find)?;
        operation()
    }

    /// Fails as between mounts, so that programs copy instead, if only one of the files is repository data.
    fn check_same_side(&self, next: Next<'_>, one: &File, other: &File) -> Result<()> {
        match self.is_metadata(next, one)? == self.is_metadata(next, other)? {
            true => Ok(()),
            false => Err(Errno::XDEV),
        }
    }

    fn is_metadata(&self, next: Next<'_>, file: &File) -> Result<bool> {
        Ok(self.0.is_metadata(&next.path(file)?))
    }
}

impl Layer for Repositories {
    fn is_tree_writable(&self, next: Next<'_>, directory: &File) -> Result<bool> {
        Ok(!self.is_metadata(next, directory)? && next.is_tree_writable(directory)?)
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        self.add(next, entry, || next.create(entry, flags, mode))
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        if matches!(new, NewFile::Symlink(_)) && self.is_metadata(next, &entry.directory)? {
            // As on a file system without symbolic links. Mercurial then locks with regular files.
            return Err(Errno::PERM);
        }
        self.add(next, entry, || next.make(entry, new))
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        self.check_same_side(next, file, &entry.directory)?;
        self.add(next, entry, || next.link(file, entry))
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        self.check_same_side(next, &from.directory, &to.directory)?;
        self.add(next, to, || next.rename(from, to, flags))
    }
}

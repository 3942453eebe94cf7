//! Removes and renames directory entries in the copy-on-write layer.

use std::ffi::{CStr, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_file_service::chain::{Attribute, Entry, Next, Result};
use afield_scratch::files::optional;
use rustix::fs::{AtFlags, RenameFlags, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT};
use rustix::io::Errno;

use super::Scratch;
use super::inode::{Found, Inode};
use crate::tree::Located;

/// Sets a directory's mtime to the current time, as the removal of an entry does.
const MODIFIED_NOW: Timestamps = Timestamps {
    last_access: Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_OMIT,
    },
    last_modification: Timespec {
        tv_sec: 0,
        tv_nsec: UTIME_NOW,
    },
};

impl Scratch {
    pub(super) fn remove_entry(
        &self,
        next: Next<'_>,
        parent: &Arc<Inode>,
        name: &CStr,
        flags: AtFlags,
    ) -> Result<()> {
        let _names = self.write_names();
        let victim = self.find(next, parent, name)?;
        self.check_removal(next, parent, &victim.inode)?;
        self.before_removal(next, &victim, flags.contains(AtFlags::REMOVEDIR))?;
        let upper = self.copy_directory(next, parent)?;
        // An IV is copied with its directory.
        let is_stored = victim.at_home.is_none() || self.store.journal().is_hidden(&victim.inode.path());
        if is_stored || victim.inode.is_directory() {
            next.remove(&Entry::new(&upper, name), flags)?;
        } else {
            next.as_service(|| next.set_attribute(&upper, Attribute::Times(&MODIFIED_NOW)))?;
        }
        self.after_removal(next, &victim)
    }

    pub(super) fn rename_entry(
        &self,
        next: Next<'_>,
        (old_parent, old_name): (&Arc<Inode>, &CStr),
        (new_parent, new_name): (&Arc<Inode>, &CStr),
        flags: RenameFlags,
    ) -> Result<()> {
        let file_system = |inode: &Inode| (inode.key.0, inode.key.1.device);
        if file_system(old_parent) != file_system(new_parent) {
            return Err(Errno::XDEV);
        }
        let _names = self.write_names();
        let source = self.find(next, old_parent, old_name)?;
        let mut target = optional(self.find(next, new_parent, new_name))?;
        let moved = Arc::clone(&source.inode);
        match &target {
            _ if new_parent.ancestors().any(|above| Arc::ptr_eq(&above, &moved)) => return Err(Errno::INVAL),
            Some(_) if flags.contains(RenameFlags::NOREPLACE) => return Err(Errno::EXIST),
            Some(target) if Arc::ptr_eq(&target.inode, &moved) => return Ok(()),
            _ => self.check_removal(next, old_parent, &moved)?,
        }
        match &target {
            Some(target) => self.check_removal(next, new_parent, &target.inode)?,
            None => self.check_change(next, new_parent)?,
        }
        let exchanged = target.take_if(|_| flags.contains(RenameFlags::EXCHANGE));
        if let Some(target) = &target {
            self.before_removal(next, target, moved.is_directory())?;
        }
        let moved_back = exchanged.as_ref().map(|found| Arc::clone(&found.inode));
        // Copying a tree looks up its files, so restore the names of those that have a hard link in it.
        let locate_target = |inode| self.inodes.locate(inode, new_parent, new_name);
        next.as_service(|| {
            self.take_over(next, source)?;
            moved_back.iter().try_for_each(locate_target)?;
            exchanged.map_or(Ok(()), |found| self.take_over(next, found))
        })?;
        let (from, to) = (
            self.copy_directory(next, old_parent)?,
            self.copy_directory(next, new_parent)?,
        );
        next.rename(&Entry::new(&from, old_name), &Entry::new(&to, new_name), flags)?;
        locate_target(&moved)?;
        if let Some(inode) = &moved_back {
            self.inodes.locate(inode, old_parent, old_name)?;
        }
        target.map_or(Ok(()), |target| self.after_removal(next, &target))?;

        let path = |parent: &Arc<Inode>, name: &CStr| parent.path().join(OsStr::from_bytes(name.to_bytes()));
        self.store.note_rename(
            &path(old_parent, old_name),
            &path(new_parent, new_name),
            moved_back.is_some(),
        )
    }

    /// Prepares to remove or replace `victim` under copy-on-write. Checks for `EISDIR`, `ENOTDIR` and
    /// `ENOTEMPTY`. The kernel cannot make these checks, because home's original file is only hidden, never
    /// deleted.
    ///
    /// If `victim` is a directory, this function copies it into the copy-on-write store. The caller then
    /// deletes that copy, so that a process with the directory open can no longer create files in it.
    fn before_removal(&self, next: Next<'_>, victim: &Found, expects_directory: bool) -> Result<()> {
        match (victim.inode.is_directory(), expects_directory) {
            _ if victim.at_home.is_none() => Ok(()),
            (false, false) => Ok(()),
            (true, false) => Err(Errno::ISDIR),
            (false, true) => Err(Errno::NOTDIR),
            (true, true) if !self.names_in(next, &victim.inode)?.is_empty() => Err(Errno::NOTEMPTY),
            (true, true) => self.copy_directory(next, &victim.inode).map(drop),
        }
    }

    /// Records in the copy-on-write store that a job has removed or replaced a path, so that jobs no longer
    /// see home's original there.
    fn after_removal(&self, next: Next<'_>, Found { inode, at_home }: &Found) -> Result<()> {
        if let Some(original) = at_home {
            self.store.hide(&inode.path(), original)?;
        } else {
            self.store.note_removal(&inode.key.1, &inode.path())?;
        }
        if inode.is_directory() {
            inode.has_lower.store(false, Ordering::Release);
            // The store's file system will reuse the inode number.
            self.inherited.lock().remove(&next.stat(inode.current())?.stx_ino);
        }
        Ok(())
    }
}

//! The file-system layer that refuses changes outside a job's writable paths. It enforces `--read-only`,
//! protects hidden files, and limits a restricted node to the paths that it may write.
//!
//! Rules apply to paths, so a job must not evade them by giving a file a new path. A hard link needs write
//! access to both the old and the new path. A directory that contains a protected path cannot be renamed or
//! replaced.
//!
//! Creating a device file fails for the same reason, and so does a path of over 4,095 bytes.

use std::borrow::Cow;
use std::ffi::CStr;
use std::path::PathBuf;
use std::sync::Arc;

use afield_file_service::chain::{
    Attribute, Chain, Entry, EntryIntent, File, Handle, Intent, Layer, Level, NewFile, Next, Result,
    SEPARATE_MOUNT,
};
use afield_view::{Access, Guard};
use rustix::fs::{self, FileType, Mode, OFlags, RenameFlags, Statx, XattrFlags};
use rustix::io::Errno;

use crate::check;

pub(crate) fn register(chain: &mut Chain, guard: &Arc<Guard>) {
    if guard.view().limits_paths() {
        chain.register(
            Level::Permission,
            Arc::new(ReadOnly {
                guard: Arc::clone(guard),
            }),
        );
    }
}

#[derive(Debug)]
struct ReadOnly {
    guard: Arc<Guard>,
}

fn is_directory(stat: &Statx) -> bool {
    FileType::from_raw_mode(stat.stx_mode.into()) == FileType::Directory
}

impl ReadOnly {
    /// Gives a hard-linked file a different mount ID in `stat` if the job may not write to `path`.
    ///
    /// Home's file server then treats the file's read-only paths and its writable paths as two inodes. With a
    /// single inode, the first path looked up would decide whether all of them are writable.
    fn separate(&self, mut stat: Statx, path: impl FnOnce() -> Result<PathBuf>) -> Result<Statx> {
        if stat.stx_nlink > 1 && !is_directory(&stat) && self.guard.access(&path()?) < Access::Write {
            stat.stx_mnt_id |= SEPARATE_MOUNT;
        }
        Ok(stat)
    }

    /// Fails with `EPERM` if an untrusted job tries to make a file privileged, for example set-user-ID. A job
    /// is untrusted once it has run on a node that is configured with limited access to home.
    fn refuse_privilege(&self, is_privileged: bool) -> Result<()> {
        match is_privileged && !self.guard.view().restrictions.is_empty() {
            true => Err(Errno::PERM),
            false => Ok(()),
        }
    }

    /// Fails unless the job may rename or replace the directory entry `entry`. That would affect every path
    /// below the entry, so none of those paths may be read-only or hidden.
    fn check_tree(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<()> {
        self.guard
            .check_rename(&next.entry_path(entry)?)
            .map_err(Errno::from)
    }
}

const SET_ID: Mode = Mode::SUID.union(Mode::SGID);

impl Layer for ReadOnly {
    fn lower<'a>(&self, next: Next<'_>, file: &'a File, intent: Intent) -> Result<Cow<'a, File>> {
        if intent == Intent::Change {
            check(&self.guard, next, &next.path(file)?, Access::Write)?;
        }
        Ok(Cow::Borrowed(file))
    }

    fn lower_entry<'a>(
        &self,
        next: Next<'_>,
        entry: &'a Entry<'_>,
        intent: EntryIntent,
    ) -> Result<Entry<'a>> {
        if intent != EntryIntent::Find {
            let path = next.entry_path(entry)?;
            // Linux reports an existing name first, and `mkdir -p` relies on that.
            if intent == EntryIntent::Add
                && matches!(self.guard.access(&path), Access::Traverse | Access::Read)
                && next.stat_entry(entry).is_ok()
            {
                return Err(Errno::EXIST);
            }
            check(&self.guard, next, &path, Access::Write)?;
        }
        Ok(entry.clone())
    }

    fn stat(&self, next: Next<'_>, file: &File) -> Result<Statx> {
        self.separate(next.stat(file)?, || next.path(file))
    }

    fn stat_entry(&self, next: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        self.separate(next.stat_entry(entry)?, || next.entry_path(entry))
    }

    fn access(&self, next: Next<'_>, file: &File, access: fs::Access) -> Result<()> {
        next.access(file, access)?;
        match access.contains(fs::Access::WRITE_OK) && self.guard.access(&next.path(file)?) < Access::Write {
            true => Err(Errno::ROFS),
            false => Ok(()),
        }
    }

    fn is_tree_writable(&self, next: Next<'_>, directory: &File) -> Result<bool> {
        Ok(self.guard.check_rename(&next.path(directory)?).is_ok() && next.is_tree_writable(directory)?)
    }

    fn create(
        &self,
        next: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        self.refuse_privilege(mode.intersects(SET_ID))?;
        self.guard
            .report_temporary(mode.bits(), || next.entry_path(entry).ok());
        next.create(&self.lower_entry(next, entry, EntryIntent::Add)?, flags, mode)
    }

    fn create_unnamed(
        &self,
        next: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        self.refuse_privilege(mode.intersects(SET_ID))?;
        next.create_unnamed(&*self.lower(next, directory, Intent::Change)?, flags, mode)
    }

    fn make(&self, next: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        let entry = self.lower_entry(next, entry, EntryIntent::Add)?;
        match new {
            // A device file would give access to a whole disk under a writable name.
            NewFile::Special(FileType::BlockDevice | FileType::CharacterDevice, ..) => {
                return Err(Errno::PERM);
            }
            NewFile::Special(_, mode, _) => self.refuse_privilege(mode.intersects(SET_ID))?,
            NewFile::Symlink(_) => self.check_tree(next, &entry)?,
            NewFile::Directory(_) => {}
        }
        next.make(&entry, new)
    }

    fn link(&self, next: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        let entry = self.lower_entry(next, entry, EntryIntent::Add)?;
        self.check_tree(next, &entry)?;
        match self.guard.access(&next.path(file)?) {
            Access::Write => next.link(file, &entry),
            // As between mounts, so that programs copy the file instead.
            _ => Err(Errno::XDEV),
        }
    }

    fn rename(&self, next: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        self.check_tree(next, from)?;
        self.check_tree(next, to)?;
        next.rename(from, to, flags)
    }

    fn set_attribute(&self, next: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        if let Attribute::Mode(mode) = attribute {
            self.refuse_privilege(mode.intersects(SET_ID) && !is_directory(&next.stat(file)?))?;
        }
        next.set_attribute(&*self.lower(next, file, Intent::Change)?, attribute)
    }

    fn set_xattr(
        &self,
        next: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        self.refuse_privilege(name == c"security.capability")?;
        next.set_xattr(&*self.lower(next, file, Intent::Change)?, name, value, flags)
    }
}

//! A file-system layer that hides the files that a job may not see. The rules come from `--hide`, `--allow`
//! and the configuration of untrusted nodes.
//!
//! Every request is checked against its file's current path, so a node gains nothing from a guessed or old
//! inode ID. Symbolic links cannot bypass the check, because the node's kernel looks up each component of
//! their targets. Write access is checked by a separate layer, which is always present below this one.

use std::borrow::Cow;
use std::ffi::{CStr, CString, OsStr};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::chain::{
    Chain, Entry, EntryIntent, File, Intent, Layer, Level, Listed, NameMap, Next, Result,
};
use afield_linux::Pid;
use afield_view::{Access, Guard};
use rustix::fs::{OFlags, Statx};
use rustix::io::Errno;

use crate::check;

pub(crate) fn register(chain: &mut Chain, guard: &Arc<Guard>) {
    if guard.view().limits_paths() {
        chain.register(
            Level::Visibility,
            Arc::new(Hide {
                guard: Arc::clone(guard),
            }),
        );
    }
}

#[derive(Debug)]
struct Hide {
    guard: Arc<Guard>,
}

impl Hide {
    fn require(&self, next: Next<'_>, file: &File, wanted: Access) -> Result<()> {
        let path = next.path(file)?;
        // Namespaces and stand-ins for cgroup files are outside the tree. Only the service can supply them.
        if path.is_relative() || path.as_os_str().as_bytes().starts_with(b"/memfd:") {
            return Ok(());
        }
        check(&self.guard, next, &path, wanted)
    }

    fn is_readable(&self, next: Next<'_>, file: &File) -> Result<bool> {
        Ok(self.guard.access(&next.path(file)?) >= Access::Read)
    }
}

fn is_visible(guard: &Guard, directory: &Path, name: &[u8]) -> bool {
    matches!(name, b"." | b"..") || guard.access(&directory.join(OsStr::from_bytes(name))) > Access::Hidden
}

impl Layer for Hide {
    fn lower<'a>(&self, next: Next<'_>, file: &'a File, intent: Intent) -> Result<Cow<'a, File>> {
        match intent {
            Intent::Inspect => self.require(next, file, Access::Traverse)?,
            Intent::Read => self.require(next, file, Access::Read)?,
            Intent::Change => {}
        }
        Ok(Cow::Borrowed(file))
    }

    fn lower_entry<'a>(
        &self,
        next: Next<'_>,
        entry: &'a Entry<'_>,
        intent: EntryIntent,
    ) -> Result<Entry<'a>> {
        if intent == EntryIntent::Find {
            let path = next.entry_path(entry)?;
            if self.guard.access(&path) == Access::Hidden {
                // Programs look for many files that do not exist; those are not worth a report.
                if next.pid() != Pid::NONE && next.stat_entry(entry).is_ok() {
                    let _ = self.guard.check(&path, Access::Traverse);
                }
                return Err(Errno::NOENT);
            }
        }
        Ok(entry.clone())
    }

    fn path(&self, next: Next<'_>, file: &File) -> Result<PathBuf> {
        next.path(file)
    }

    // Like `fstat`, this keeps working for a file that was visible when it was looked up.
    fn stat(&self, next: Next<'_>, file: &File) -> Result<Statx> {
        next.stat(file)
    }

    fn read_link(&self, next: Next<'_>, file: &File) -> Result<CString> {
        self.require(next, file, Access::Traverse)?;
        next.read_link(file)
    }

    fn open_directory(&self, next: Next<'_>, directory: &File, flags: OFlags) -> Result<OwnedFd> {
        self.require(next, directory, Access::Traverse)?;
        next.open_directory(directory, flags)
    }

    fn list(&self, next: Next<'_>, directory: &File) -> Result<Option<Vec<Listed>>> {
        let (mut entries, path) = (next.entries(directory)?, next.path(directory)?);
        entries.retain(|entry| is_visible(&self.guard, &path, entry.name.to_bytes()));
        Ok(Some(entries))
    }

    fn name_map(&self, next: Next<'_>, directory: &File) -> Result<Option<NameMap>> {
        let (guard, path, lower) = (
            Arc::clone(&self.guard),
            next.path(directory)?,
            next.name_map(directory)?,
        );
        Ok(Some(Arc::new(move |stored| {
            let name = lower
                .as_ref()
                .map_or_else(|| Some(stored.to_vec()), |map| map(stored))?;
            is_visible(&guard, &path, &name).then_some(name)
        })))
    }

    fn get_xattr(&self, next: Next<'_>, file: &File, name: &CStr, value: &mut [u8]) -> Result<usize> {
        match self.is_readable(next, file)? {
            true => next.get_xattr(file, name, value),
            false => Err(Errno::NODATA),
        }
    }

    fn list_xattrs(&self, next: Next<'_>, file: &File, names: &mut [u8]) -> Result<usize> {
        match self.is_readable(next, file)? {
            true => next.list_xattrs(file, names),
            false => Ok(0),
        }
    }
}

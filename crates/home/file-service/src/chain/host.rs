//! Executes file operations as system calls on home's file system, after layers such as encryption or
//! copy-on-write have processed them.
//!
//! Each call acts on a descriptor and at most one path component, and never follows a symbolic link. Where a
//! call has no variant for `O_PATH` descriptors, it uses the link in `/proc/thread-self/fd`, which resolves
//! to the inode itself.

use std::ffi::{CStr, CString, OsString};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;

use rustix::fs::{self, Access, AtFlags, CWD, Mode, OFlags, RenameFlags, Statx, XattrFlags};

use super::{Attribute, Entry, File, Handle, Intent, Layer, Listed, NameMap, NewFile, Next, Object, Result};
use crate::files::inodes::{InodeIdentity, open_path, stat_descriptor, stat_name};
use crate::files::lock_memory::id_of;
use crate::files::{proc_path, sys};

/// The flags that home always adds when it opens or creates a file for a guest.
const OPEN_ALWAYS: OFlags = OFlags::CLOEXEC.union(OFlags::NOCTTY);

/// The suffix that the kernel appends to the path of an unlinked file.
const DELETED: &[u8] = b" (deleted)";

impl Object for OwnedFd {}

/// Wraps an `O_PATH` descriptor as a file of home's file system.
pub fn host_file(descriptor: OwnedFd) -> File {
    Arc::new(descriptor)
}

#[derive(Debug)]
pub(super) struct Host;

fn reopen(file: impl AsFd, flags: OFlags) -> Result<OwnedFd> {
    fs::openat(CWD, &*proc_path(file), flags | OPEN_ALWAYS, Mode::empty())
}

fn create_at(directory: &File, name: &CStr, flags: OFlags, mode: Mode) -> Result<(File, Box<dyn Handle>)> {
    let open = fs::openat(directory, name, flags | OPEN_ALWAYS, mode)?;
    Ok((host_file(reopen(&open, OFlags::PATH)?), Box::new(open)))
}

/// Gives the unnamed file `spare` the name `entry`, as if it had just been created there.
fn create_from(
    spare: &File,
    entry: &Entry<'_>,
    flags: OFlags,
    mode: Mode,
) -> Result<(File, Box<dyn Handle>)> {
    let now = fs::Timespec {
        tv_sec: 0,
        tv_nsec: fs::UTIME_NOW,
    };
    let times = fs::Timestamps {
        last_access: now,
        last_modification: now,
    };
    fs::chmodat(CWD, &*proc_path(spare), mode, AtFlags::empty())?;
    fs::utimensat(CWD, &*proc_path(spare), &times, AtFlags::empty())?;
    Next::HOST.link(spare, entry)?;

    // The spare's own descriptor would have no name in `/proc` and in inotify events.
    let named = open_path(&*entry.directory, &entry.name)?;
    if InodeIdentity::of(&stat_descriptor(&named)?) != InodeIdentity::of(&stat_descriptor(spare)?) {
        return Err(rustix::io::Errno::STALE);
    }
    let open = reopen(&named, flags - OFlags::TRUNC)?;
    Ok((host_file(named), Box::new(open)))
}

impl Layer for Host {
    fn root(&self, _: Next<'_>, exported: OwnedFd) -> Result<File> {
        Ok(host_file(exported))
    }

    fn path(&self, _: Next<'_>, file: &File) -> Result<PathBuf> {
        let link = fs::readlinkat(CWD, &*proc_path(file), Vec::new())?;
        // The suffix can also be part of a real name.
        let is_unlinked = link.as_bytes().ends_with(DELETED)
            && stat_name(CWD, &link).map(|stat| InodeIdentity::of(&stat))
                != Ok(InodeIdentity::of(&stat_descriptor(file)?));
        let mut path = link.into_bytes();
        if is_unlinked {
            path.truncate(path.len() - DELETED.len());
        }
        Ok(OsString::from_vec(path).into())
    }

    fn lookup(&self, _: Next<'_>, entry: &Entry<'_>) -> Result<File> {
        open_path(&*entry.directory, &entry.name).map(host_file)
    }

    fn stat(&self, _: Next<'_>, file: &File) -> Result<Statx> {
        stat_descriptor(file)
    }

    fn stat_entry(&self, _: Next<'_>, entry: &Entry<'_>) -> Result<Statx> {
        stat_name(&*entry.directory, &entry.name)
    }

    fn access(&self, _: Next<'_>, file: &File, access: Access) -> Result<()> {
        fs::accessat(CWD, &*proc_path(file), access, AtFlags::EACCESS)
    }

    fn is_tree_writable(&self, _: Next<'_>, _: &File) -> Result<bool> {
        Ok(true)
    }

    fn read_link(&self, _: Next<'_>, file: &File) -> Result<CString> {
        fs::readlinkat(file, c"", Vec::new())
    }

    fn open(&self, next: Next<'_>, file: &File, flags: OFlags) -> Result<Box<dyn Handle>> {
        let Some(description) = next.description.filter(|it| id_of(file) == Ok(it.id)) else {
            return Ok(Box::new(reopen(file, flags)?));
        };

        let mut access = Access::empty();
        access.set(Access::READ_OK, !flags.contains(OFlags::WRONLY));
        access.set(Access::WRITE_OK, Intent::of_open(flags) == Intent::Change);
        self.access(next, file, access)?;
        if flags.contains(OFlags::TRUNC) {
            fs::ftruncate(description, 0)?;
        }
        Ok(Box::new(rustix::io::fcntl_dupfd_cloexec(description, 0)?))
    }

    fn open_directory(&self, _: Next<'_>, directory: &File, flags: OFlags) -> Result<OwnedFd> {
        reopen(directory, flags | OFlags::DIRECTORY)
    }

    fn list(&self, _: Next<'_>, _: &File) -> Result<Option<Vec<Listed>>> {
        Ok(None)
    }

    fn name_map(&self, _: Next<'_>, _: &File) -> Result<Option<NameMap>> {
        Ok(None)
    }

    fn create(
        &self,
        _: Next<'_>,
        entry: &Entry<'_>,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        if let Some(spare) = entry.spare {
            return create_from(spare, entry, flags, mode);
        }
        // `O_EXCL` follows no link. A program that takes this file over would see `O_NOFOLLOW` among its flags.
        let flags = flags | OFlags::CREATE | OFlags::EXCL;
        create_at(&entry.directory, &entry.name, flags, mode)
    }

    fn create_unnamed(
        &self,
        _: Next<'_>,
        directory: &File,
        flags: OFlags,
        mode: Mode,
    ) -> Result<(File, Box<dyn Handle>)> {
        create_at(directory, c".", flags | OFlags::TMPFILE, mode)
    }

    fn make(&self, _: Next<'_>, entry: &Entry<'_>, new: NewFile<'_>) -> Result<()> {
        let (directory, name) = (&*entry.directory, &*entry.name);
        match new {
            NewFile::Directory(mode) => fs::mkdirat(directory, name, mode),
            NewFile::Symlink(target) => fs::symlinkat(target, directory, name),
            NewFile::Special(kind, mode, device) => fs::mknodat(directory, name, kind, mode, device),
        }
    }

    fn link(&self, _: Next<'_>, file: &File, entry: &Entry<'_>) -> Result<()> {
        fs::linkat(
            CWD,
            &*proc_path(file),
            &*entry.directory,
            &*entry.name,
            AtFlags::SYMLINK_FOLLOW,
        )
    }

    fn remove(&self, _: Next<'_>, entry: &Entry<'_>, flags: AtFlags) -> Result<()> {
        fs::unlinkat(&*entry.directory, &*entry.name, flags)
    }

    fn rename(&self, _: Next<'_>, from: &Entry<'_>, to: &Entry<'_>, flags: RenameFlags) -> Result<()> {
        fs::renameat_with(&*from.directory, &*from.name, &*to.directory, &*to.name, flags)
    }

    fn set_attribute(&self, _: Next<'_>, file: &File, attribute: Attribute<'_>) -> Result<()> {
        match attribute {
            Attribute::Size(size) => sys::truncate(&proc_path(file), size),
            Attribute::Owner(user, group) => fs::chownat(file, c"", user, group, AtFlags::EMPTY_PATH),
            Attribute::Mode(mode) => fs::chmodat(CWD, &*proc_path(file), mode, AtFlags::empty()),
            Attribute::Times(times) => fs::utimensat(file, c"", times, AtFlags::EMPTY_PATH),
        }
    }

    fn get_xattr(&self, _: Next<'_>, file: &File, name: &CStr, value: &mut [u8]) -> Result<usize> {
        match value.is_empty() {
            true => fs::getxattr_query(&*proc_path(file), name),
            false => fs::getxattr(&*proc_path(file), name, value),
        }
    }

    fn list_xattrs(&self, _: Next<'_>, file: &File, names: &mut [u8]) -> Result<usize> {
        match names.is_empty() {
            true => fs::listxattr_query(&*proc_path(file)),
            false => fs::listxattr(&*proc_path(file), names),
        }
    }

    fn set_xattr(
        &self,
        _: Next<'_>,
        file: &File,
        name: &CStr,
        value: &[u8],
        flags: XattrFlags,
    ) -> Result<()> {
        fs::setxattr(&*proc_path(file), name, value, flags)
    }

    fn remove_xattr(&self, _: Next<'_>, file: &File, name: &CStr) -> Result<()> {
        fs::removexattr(&*proc_path(file), name)
    }

    fn expose(&self, _: Next<'_>, file: &File, _: Intent) -> Result<OwnedFd> {
        rustix::io::fcntl_dupfd_cloexec(file, 0)
    }

    fn watchable(&self, next: Next<'_>, file: &File) -> Result<OwnedFd> {
        self.expose(next, file, Intent::Inspect)
    }

    fn executed(&self, _: Next<'_>, _: &[u8]) {}

    fn exited(&self, _: Next<'_>) {}
}

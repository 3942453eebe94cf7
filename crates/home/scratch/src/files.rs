//! Inspects, copies and removes files of any type through `O_PATH` descriptors, without following symbolic
//! links.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, Read};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path};

use rustix::fs::{
    self, Access, AtFlags, FileType, Gid, Mode, OFlags, SeekFrom, Statx, StatxFlags, StatxTimestamp,
    Timespec, Timestamps, Uid, XattrFlags,
};
use rustix::io::{Errno, Result};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Returns the attributes of a descriptor's file, including its birth time and mount ID.
pub fn stat(file: impl AsFd) -> Result<Statx> {
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME | StatxFlags::MNT_ID;
    fs::statx(file, c"", AtFlags::EMPTY_PATH, wanted)
}

/// Extracts the file type from `statx` output.
pub fn file_type(stat: &Statx) -> FileType {
    FileType::from_raw_mode(stat.stx_mode.into())
}

/// Turns `ENOENT` into `None`.
pub fn optional<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Errno::NOENT) => Ok(None),
        result => result.map(Some),
    }
}

pub(crate) fn errno(error: io::Error) -> Errno {
    Errno::from_io_error(&error).unwrap_or(Errno::IO)
}

pub(crate) fn proc_path(file: impl AsFd) -> String {
    format!("/proc/thread-self/fd/{}", file.as_fd().as_raw_fd())
}

/// Opens a descriptor's file again with other flags.
pub fn reopen(file: impl AsFd, flags: OFlags) -> Result<OwnedFd> {
    fs::open(proc_path(&file), flags | OFlags::CLOEXEC, Mode::empty())
}

/// Opens a descriptor's file for reading, without updating its atime where that is permitted.
pub(crate) fn reader(file: impl AsFd) -> Result<File> {
    let open = reopen(&file, OFlags::NOATIME).or_else(|_| reopen(&file, OFlags::RDONLY));
    open.map(File::from)
}

/// Runs `work`. If it fails with `EACCES` and the caller owns `file`, runs it again while the owner has all
/// permissions on `file`. Without privilege, this is the only way to handle read-only directories.
pub fn as_owner<T>(file: impl AsFd, mut work: impl FnMut() -> Result<T>) -> Result<T> {
    match work() {
        Err(Errno::ACCESS) => {}
        result => return result,
    }
    let (path, mode) = (
        proc_path(&file),
        Mode::from_raw_mode(stat(&file)?.stx_mode.into()),
    );
    fs::chmod(&path, mode | Mode::RWXU).map_err(|_| Errno::ACCESS)?;
    let result = work();
    fs::chmod(&path, mode)?;
    result
}

/// Runs `work`, which adds or removes entries of `directory`, then restores the directory's timestamps. If
/// the caller owns the directory, it is made writable temporarily when necessary.
pub(crate) fn unnoticed<T>(directory: impl AsFd, work: impl FnMut() -> Result<T>) -> Result<T> {
    let before = stat(&directory)?;
    let result = as_owner(&directory, work)?;
    set_times(&directory, &before)?;
    Ok(result)
}

/// Gives `file` the atime and mtime in `like`.
pub(crate) fn set_times(file: impl AsFd, like: &Statx) -> Result<()> {
    let time = |time: StatxTimestamp| Timespec {
        tv_sec: time.tv_sec,
        tv_nsec: time.tv_nsec.into(),
    };
    let times = Timestamps {
        last_access: time(like.stx_atime),
        last_modification: time(like.stx_mtime),
    };
    fs::utimensat(file, c"", &times, AtFlags::EMPTY_PATH)
}

/// Creates a hard link to a descriptor's file.
pub(crate) fn link(file: impl AsFd, directory: impl AsFd, name: &OsStr) -> Result<()> {
    fs::linkat(
        fs::CWD,
        proc_path(&file),
        directory,
        name,
        AtFlags::SYMLINK_FOLLOW,
    )
}

/// A file's mode, owner and extended attributes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Metadata {
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    #[serde(serialize_with = "write_pairs", deserialize_with = "read_pairs")]
    pub xattrs: Xattrs,
}

type Xattrs = BTreeMap<Vec<u8>, Vec<u8>>;

/// The keys of a JSON object must be text.
fn write_pairs<S: Serializer>(xattrs: &Xattrs, serializer: S) -> std::result::Result<S::Ok, S::Error> {
    serializer.collect_seq(xattrs)
}

fn read_pairs<'de, D: Deserializer<'de>>(deserializer: D) -> std::result::Result<Xattrs, D::Error> {
    Vec::deserialize(deserializer).map(Xattrs::from_iter)
}

/// An `O_PATH` descriptor, and the attributes that its file had when it was opened.
#[derive(Debug)]
pub(crate) struct Item {
    pub fd: OwnedFd,
    pub stat: Statx,
}

impl Item {
    pub fn of(file: impl AsFd) -> Result<Self> {
        Self::new(rustix::io::fcntl_dupfd_cloexec(file, 0)?)
    }

    /// Opens a directory by a trusted path, which may contain symbolic links.
    pub fn directory(path: &Path) -> Result<Self> {
        Self::new(fs::open(
            path,
            OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC,
            Mode::empty(),
        )?)
    }

    fn new(fd: OwnedFd) -> Result<Self> {
        Ok(Self { stat: stat(&fd)?, fd })
    }

    pub fn file_type(&self) -> FileType {
        file_type(&self.stat)
    }

    pub fn is_directory(&self) -> bool {
        self.file_type() == FileType::Directory
    }

    /// Returns whether the caller has the rights of the file's owner.
    pub fn is_owned(&self) -> bool {
        [0, self.stat.stx_uid].contains(&rustix::process::geteuid().as_raw())
    }

    /// Makes a regular file or directory durable.
    pub fn sync(&self) -> Result<()> {
        match fs::fsync(as_owner(&self.fd, || reader(&self.fd))?) {
            // Some file systems cannot sync a directory.
            Err(Errno::INVAL) => Ok(()),
            result => result,
        }
    }

    /// Returns whether the caller may write to the file, or could allow that with `chmod`.
    pub fn is_changeable(&self) -> bool {
        match fs::accessat(fs::CWD, proc_path(&self.fd), Access::WRITE_OK, AtFlags::EACCESS) {
            Err(Errno::ACCESS) => self.stat.stx_uid == rustix::process::geteuid().as_raw(),
            result => result.is_ok(),
        }
    }

    /// Opens a directory entry. Returns `None` if there is none, or if this is not a directory.
    pub fn child(&self, name: &OsStr) -> Result<Option<Self>> {
        if !self.is_directory() {
            return Ok(None);
        }
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        optional(as_owner(&self.fd, || fs::openat(&self.fd, name, flags, Mode::empty())).and_then(Self::new))
    }

    /// Resolves `path` with this directory as the root.
    pub fn find(&self, path: &Path) -> Result<Option<Self>> {
        let mut current = Self::of(&self.fd)?;
        for component in path
            .components()
            .filter(|component| *component != Component::RootDir)
        {
            let Component::Normal(name) = component else {
                return Err(Errno::INVAL);
            };
            let Some(child) = current.child(name)? else {
                return Ok(None);
            };
            current = child;
        }
        Ok(Some(current))
    }

    /// Opens the file at `path`, treating this directory as the root. Fails with `ENOENT` if there is no such
    /// file.
    pub fn get(&self, path: &Path) -> Result<Self> {
        self.find(path)?.ok_or(Errno::NOENT)
    }

    /// Lists this directory's entries, without `.` and `..`. Returns an empty list if this file is not a
    /// directory.
    pub fn names(&self) -> Result<Vec<OsString>> {
        let mut names = Vec::new();
        if self.is_directory() {
            for entry in fs::Dir::new(as_owner(&self.fd, || reader(&self.fd))?)? {
                names.push(OsStr::from_bytes(entry?.file_name().to_bytes()).to_owned());
            }
        }
        names.retain(|name| name != "." && name != "..");
        Ok(names)
    }

    /// Returns the target of a symbolic link.
    pub fn target(&self) -> Result<Vec<u8>> {
        Ok(fs::readlinkat(&self.fd, c"", Vec::new())?.into_bytes())
    }

    /// Reads the mode, the owner and the readable extended attributes. The SELinux label is omitted, because
    /// it depends on where a file is created.
    pub fn metadata(&self) -> Result<Metadata> {
        // Any other error would silently drop an attribute, such as an ACL.
        let if_readable = |result: Result<usize>| match result {
            Err(Errno::OPNOTSUPP | Errno::NODATA | Errno::ACCESS | Errno::PERM) => Ok(None),
            result => result.map(Some),
        };
        let path = proc_path(&self.fd);
        let has_names = if_readable(fs::listxattr_query(&path))? > Some(0);

        let mut metadata = Metadata {
            mode: self.stat.stx_mode,
            uid: self.stat.stx_uid,
            gid: self.stat.stx_gid,
            xattrs: Default::default(),
        };
        if has_names {
            let (mut names, mut value) = (vec![0_u8; 64 << 10], vec![0_u8; 64 << 10]);
            let length = fs::listxattr(&path, &mut names[..])?;
            for name in names[..length].split(|&byte| byte == 0) {
                if !matches!(name, b"" | b"security.selinux")
                    && let Some(length) = if_readable(fs::getxattr(&path, name, &mut value[..]))?
                {
                    metadata.xattrs.insert(name.to_vec(), value[..length].to_vec());
                }
            }
        }
        Ok(metadata)
    }

    /// Sets the file's mode, owner and extended attributes. The owner or an attribute is skipped if the
    /// caller lacks the privilege or the file system lacks support.
    pub fn set_metadata(&self, wanted: &Metadata) -> Result<()> {
        let attempt = |result: Result<()>| match result {
            Err(Errno::PERM | Errno::INVAL | Errno::OPNOTSUPP) => Ok(false),
            result => result.map(|()| true),
        };
        let chown = |uid, gid| attempt(fs::chownat(&self.fd, c"", uid, gid, AtFlags::EMPTY_PATH));
        let has_group = self.stat.stx_gid == wanted.gid || chown(None, Some(Gid::from_raw(wanted.gid)))?;
        let has_user = self.stat.stx_uid == wanted.uid || chown(Some(Uid::from_raw(wanted.uid)), None)?;
        let (path, present) = (proc_path(&self.fd), self.metadata()?.xattrs);
        for name in present.keys().filter(|name| !wanted.xattrs.contains_key(*name)) {
            attempt(as_owner(&self.fd, || fs::removexattr(&path, &name[..])))?;
        }

        for (name, value) in &wanted.xattrs {
            if present.get(name) != Some(value) {
                attempt(as_owner(&self.fd, || {
                    fs::setxattr(&path, &name[..], value, XattrFlags::empty())
                }))?;
            }
        }

        // A program must not become set-ID to another owner than its original's.
        let mode = match has_user && has_group || self.is_directory() {
            true => wanted.mode,
            false => wanted.mode & !0o6000,
        };
        if stat(&self.fd)?.stx_mode != mode {
            fs::chmod(&path, Mode::from_raw_mode(mode.into()))?;
        }
        Ok(())
    }

    /// Creates `name` in `directory` with the same file type as `self`, accessible only to its owner. A
    /// regular file or directory starts out empty.
    pub fn create_like(&self, directory: &Self, name: &OsStr) -> Result<Self> {
        let (private, parent) = (Mode::RUSR | Mode::WUSR, &directory.fd);
        let device = fs::makedev(self.stat.stx_rdev_major, self.stat.stx_rdev_minor);
        as_owner(parent, || match self.file_type() {
            FileType::Directory => fs::mkdirat(parent, name, Mode::RWXU),
            FileType::Symlink => fs::symlinkat(self.target()?, parent, name),
            other => fs::mknodat(parent, name, other, private, device),
        })?;
        directory.child(name)?.ok_or(Errno::NOENT)
    }

    /// Replaces the data of the regular file `target` with this file's, preserving holes. Does nothing for
    /// other file types.
    pub fn copy_data(&self, target: &Self) -> Result<()> {
        if self.file_type() != FileType::RegularFile {
            return Ok(());
        }

        let to = as_owner(&target.fd, || reopen(&target.fd, OFlags::WRONLY))?;
        self.copy_into(&to.into())
    }

    /// Replaces the contents of `to` by those of this regular file.
    pub fn copy_into(&self, mut to: &File) -> Result<()> {
        let from = reader(&self.fd)?;
        // ext4 starts writeback on closing a truncated file, so avoid truncating a new one.
        if fs::fstat(to)?.st_size > 0 {
            fs::ftruncate(to, 0)?;
        }

        let mut end = 0;
        while end < self.stat.stx_size {
            let start = match fs::seek(&from, SeekFrom::Data(end)) {
                Err(Errno::NXIO) => return fs::ftruncate(to, self.stat.stx_size),
                start => start?,
            };
            end = fs::seek(&from, SeekFrom::Hole(start))?.max(start + 1);
            fs::seek(&from, SeekFrom::Start(start))?;
            fs::seek(to, SeekFrom::Start(start))?;
            io::copy(&mut (&from).take(end - start), &mut to).map_err(errno)?;
        }
        Ok(())
    }

    /// Returns true if this file in the copy-on-write store has the same type and contents as `other`.
    /// Symlinks are compared by target, and devices by number. Returns false if either file's data is
    /// unreadable.
    pub fn has_same_data(&self, other: &Self) -> bool {
        let summary = |stat: &Statx| {
            (
                file_type(stat),
                stat.stx_size,
                stat.stx_rdev_major,
                stat.stx_rdev_minor,
            )
        };
        summary(&self.stat) == summary(&other.stat)
            && match self.file_type() {
                FileType::RegularFile => self.starts_with(other),
                FileType::Symlink => self.target() == other.target(),
                _ => true,
            }
    }

    /// Returns true if both regular files are readable, and this one begins with all the data of `other`.
    pub fn starts_with(&self, other: &Self) -> bool {
        const CHUNK_BYTES: usize = 256 << 10;
        let compare = || -> io::Result<bool> {
            let files = [as_owner(&self.fd, || reader(&self.fd))?, reader(&other.fd)?];
            let mut chunks = [Vec::new(), Vec::new()];
            loop {
                for (file, chunk) in files.iter().zip(&mut chunks) {
                    chunk.clear();
                    file.take(CHUNK_BYTES as u64).read_to_end(chunk)?;
                }
                if chunks[0] != chunks[1] || chunks[1].len() < CHUNK_BYTES {
                    return Ok(chunks[0].starts_with(&chunks[1]));
                }
            }
        };
        compare().unwrap_or(false)
    }

    /// Removes a file or empty directory from this directory, if it exists.
    pub fn remove(&self, name: &OsStr) -> Result<()> {
        let remove = || match fs::unlinkat(&self.fd, name, AtFlags::empty()) {
            Err(Errno::ISDIR) => fs::unlinkat(&self.fd, name, AtFlags::REMOVEDIR),
            result => result,
        };
        optional(as_owner(&self.fd, remove)).map(drop)
    }

    /// Removes an entry of this directory and everything below it, if it exists.
    pub fn remove_tree(&self, name: &OsStr) -> Result<()> {
        let mut ancestors: Vec<(Self, Vec<OsString>)> = vec![(Self::of(&self.fd)?, vec![name.to_owned()])];
        while let Some((directory, names)) = ancestors.last_mut() {
            let Some(name) = names.last() else {
                ancestors.pop();
                continue;
            };
            match directory.remove(name) {
                Err(Errno::NOTEMPTY) => {
                    let child = directory.child(name)?.ok_or(Errno::NOENT)?;
                    let names = Some(child.names()?).filter(|names| !names.is_empty());
                    ancestors.push((child, names.ok_or(Errno::NOTEMPTY)?));
                }
                result => {
                    result?;
                    names.pop();
                }
            }
        }
        Ok(())
    }
}

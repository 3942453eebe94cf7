//! The types that home's file-system layers, such as encryption and copy-on-write, pass to each other: files,
//! open files, directory entries and attribute changes.

use std::any::Any;
use std::borrow::Cow;
use std::ffi::{CStr, CString};
use std::fmt::Debug;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;

use rustix::fs::{Dev, FallocateFlags, FileType, Gid, Mode, Timestamps, Uid};

use super::Result;

/// A reference to a file of any type, comparable to an `O_PATH` descriptor. It stays valid after a rename or
/// unlink.
///
/// Home's file server may drop a reference and look the file up again, so one file can have several
/// independent references. A file-system layer must share any per-file state among them.
pub type File = Arc<dyn Object>;

/// A file as represented by one file-system layer, such as encryption or copy-on-write. `as_fd` returns an
/// `O_PATH` descriptor of its current backing file at home, which is watched for changes.
pub trait Object: AsFd + Any + Debug + Send + Sync {
    /// Returns the original file or directory, if this one is a copy-on-write copy. Guests see the entries of
    /// both an original directory and its copy, so home watches both for changes.
    fn origin(&self) -> Option<BorrowedFd<'_>> {
        None
    }

    /// Returns true if the file is in a job's private `/tmp`. Only that job's guests use it, so its data may
    /// stay on the node instead of being written to home.
    fn is_private(&self) -> bool {
        false
    }
}

impl dyn Object {
    /// Downcasts the file to `T`. A file-system layer uses this to recognize its own wrapper type.
    pub fn downcast<T: Object>(&self) -> Option<&T> {
        (self as &dyn Any).downcast_ref()
    }
}

/// An open regular file. `as_fd` returns the open file at home that currently stores its data.
pub trait Handle: AsFd + Debug + Send + Sync {
    /// Returns the interface for reading and writing a file whose data is transformed, for example by
    /// encryption. Returns `None` if guests see the bytes as they are on disk.
    ///
    /// Home never hashes transformed data or offers it to a node's disk cache.
    fn contents(&self) -> Option<&dyn Contents> {
        None
    }

    /// Returns the open file on which locks are taken.
    fn lockable(&self) -> Result<BorrowedFd<'_>> {
        Ok(self.as_fd())
    }

    /// Announces a change through `as_fd`. The caller holds the result until the change is made.
    #[must_use]
    fn changing(&self, _extent: Extent) -> Box<dyn Send + '_> {
        Box::new(())
    }
}

/// The part of a file that a change affects.
#[derive(Debug, Clone, Copy)]
pub enum Extent {
    /// An offset and a length.
    At(u64, u64),
    /// This many new bytes at the end.
    End(u64),
    /// The size, and everything from this offset on.
    From(u64),
    /// No data.
    Attributes,
}

impl Extent {
    /// Returns what `fallocate` affects.
    pub fn of_allocation(mode: FallocateFlags, offset: u64, length: u64) -> Self {
        if mode.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
            Self::At(offset, length)
        } else if FallocateFlags::KEEP_SIZE.contains(mode) {
            Self::End(offset.saturating_add(length))
        } else {
            Self::From(offset)
        }
    }
}

impl Handle for OwnedFd {}

/// I/O on an open file whose data is transformed for guests, for example by decryption.
///
/// The methods may be called concurrently. The caller has already checked the file's access mode.
pub trait Contents {
    /// Reads at `offset`. Returns the number of bytes, which is 0 at the end of the file.
    fn read(&self, buffer: &mut [u8], offset: u64) -> Result<usize>;

    /// Writes at `offset`, or appends if it is `None`. Returns the number of bytes written.
    fn write(&self, data: &[u8], offset: Option<u64>) -> Result<usize>;

    /// Overwrites `ranges`, as far as they lie within the file. `span` is their [span](afield_link::write_ranges::span).
    fn patch(&self, span: (u64, u64), ranges: &[(u64, &[u8])]) -> Result<()>;

    /// Returns the file size that guests see.
    fn size(&self) -> Result<u64>;

    /// Truncates or extends the file, like `ftruncate`.
    fn set_size(&self, size: u64) -> Result<()>;

    /// Allocates or deallocates a range, like `fallocate`.
    fn allocate(&self, mode: FallocateFlags, offset: u64, length: u64) -> Result<()>;
}

/// A directory and a file name in it; no file of that name need exist. The name is a single path component
/// other than `.` and `..`.
#[derive(Debug, Clone)]
pub struct Entry<'a> {
    /// The directory that contains the entry.
    pub directory: Cow<'a, File>,
    /// The file's name within `directory`.
    pub name: Cow<'a, CStr>,
    /// An empty, unnamed file that [`create`](super::Layer::create) is to use instead of making one.
    pub spare: Option<&'a File>,
}

impl<'a> Entry<'a> {
    /// Pairs `directory` with the file name `name`, without copying either or performing a lookup.
    pub fn new(directory: &'a File, name: &'a CStr) -> Self {
        Self {
            directory: Cow::Borrowed(directory),
            name: Cow::Borrowed(name),
            spare: None,
        }
    }
}

/// One item of a directory listing.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed {
    /// The entry's name, which may be `.` or `..`.
    pub name: CString,
    /// The inode number, as in `d_ino`.
    pub inode: u64,
    /// The file type, as in `d_type`.
    pub kind: FileType,
}

/// Translates a name stored in a directory at home into the name that guests see, or `None` if they see none.
/// An empty result stands for any name. It is called for change notifications with a global lock held, and must not block.
pub type NameMap = Arc<dyn Fn(&[u8]) -> Option<Vec<u8>> + Send + Sync>;

/// The kind of access that a guest's file operation needs to a file: inspecting, reading or changing it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Intent {
    /// Read the file's metadata, or look up a name in a directory.
    Inspect,
    /// Read the file's data, directory listing or link target.
    Read,
    /// Change the file's data or metadata, or a directory's entries.
    Change,
}

/// What a guest's file operation is about to do with a directory entry: look it up, create, remove or replace
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EntryIntent {
    /// The guest's operation only looks up the directory entry.
    Find,
    /// The guest's operation creates the directory entry, and fails if the entry exists.
    Add,
    /// The guest's operation removes the directory entry, by unlinking or renaming it.
    Remove,
    /// The guest's operation renames another file over this directory entry.
    Replace,
}

/// A file to create without opening it. The calling thread has the guest's umask.
#[derive(Debug, Clone, Copy)]
pub enum NewFile<'a> {
    /// A directory with this mode.
    Directory(Mode),
    /// A symbolic link with this target.
    Symlink(&'a CStr),
    /// A FIFO, socket, device or empty regular file, with the type, mode and device number to pass to
    /// `mknod`.
    Special(FileType, Mode, Dev),
}

/// A change to a file's metadata.
#[derive(Debug, Clone, Copy)]
pub enum Attribute<'a> {
    /// Sets the file's size, like `truncate`. An `ftruncate` acts on the open file's [`Handle`] instead.
    Size(u64),
    /// `chown`; `None` leaves an ID unchanged.
    Owner(Option<Uid>, Option<Gid>),
    /// Sets the file's permission bits, like `chmod`.
    Mode(Mode),
    /// Sets the file's access and modification times, like `utimensat`.
    Times(&'a Timestamps),
}

//! The chain of layers between home's FUSE file server and the real file system. A layer adds a feature such
//! as encryption or copy-on-write.
//!
//! The server decodes each FUSE request into [`Layer`] calls. The calls pass through the layers in [`Level`]
//! order and end as system calls. Each connection to a node has its own chain, which may be empty.
//!
//! The server itself manages inode IDs, handles, caching, prefetching, locks and write-behind. A layer that
//! only checks or observes calls passes files on unchanged. A layer that redirects or translates calls
//! returns its own [`Object`] and [`Handle`] types.

mod host;
mod layer;
mod objects;
mod resolve;

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use rustix::fs::{Dir, OFlags};
use rustix::io::Errno;

use crate::files::credentials::Credentials;
use crate::files::lock_memory::Description;
use crate::files::tree::Peers;
pub use host::host_file;
pub use layer::Layer;
pub use objects::{
    Attribute, Contents, Entry, EntryIntent, Extent, File, Handle, Intent, Listed, NameMap, NewFile, Object,
};

/// The result of a file operation. An error is returned to the guest.
pub type Result<T> = std::result::Result<T, Errno>;

/// A bit in `stx_mnt_id` that makes home treat a hard link as a separate inode. The link then appears to be
/// on a bind mount. This lets one name of a file be read-only for guests while another is writable.
pub const SEPARATE_MOUNT: u64 = 1 << 63;

/// Like [`SEPARATE_MOUNT`], for a decrypted file. Another hard link may show its ciphertext.
pub const TRANSLATED_MOUNT: u64 = 1 << 62;

/// The kind of a file-system layer, which fixes its place in the stack of layers. A guest's file request
/// passes through the kinds in this order.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Level {
    /// File-system layers that record file operations as guests make them, such as the audit log. Such a
    /// layer disables prefetching, so that the first use of each file reaches home.
    Observe,
    /// File-system layers that decide which of home's files guests can see.
    Visibility,
    /// File-system layers that decide which of home's files guests may change.
    Permission,
    /// File-system layers that show guests one directory in place of another, such as a private `/tmp`.
    Redirect,
    /// File-system layers that transform file names and contents, such as encryption.
    Translate,
    /// File-system layers that decide where guests' changes to files are stored, such as copy-on-write.
    Store,
    /// File-system layers that record file operations just before they reach home's file system, such as the
    /// log used to undo a job's changes.
    Journal,
}

/// The stack of file-system layers, such as access rules, encryption and copy-on-write, through which guests'
/// requests reach home's files. Clones share the layers.
#[derive(Debug, Clone, Default)]
pub struct Chain {
    layers: Vec<(Level, Arc<dyn Layer>)>,
    pub(crate) peers: Arc<Peers>,
}

impl Chain {
    /// Inserts a file-system layer into the stack at `level`. Requests reach it after the layers that were
    /// added earlier at the same level.
    pub fn register(&mut self, level: Level, layer: Arc<dyn Layer>) {
        let index = self.layers.partition_point(|(other, _)| *other <= level);
        self.layers.insert(index, (level, layer));
    }

    /// Returns a weak reference to this stack of file-system layers, like `Arc::downgrade`.
    pub fn downgrade(&self) -> WeakChain {
        WeakChain {
            layers: self
                .layers
                .iter()
                .map(|(level, layer)| (*level, Arc::downgrade(layer)))
                .collect(),
            peers: Arc::downgrade(&self.peers),
        }
    }

    /// Returns the top of the stack of file-system layers, for home's own file operations. These operations
    /// are not attributed to any guest.
    pub fn top(&self) -> Next<'_> {
        Next {
            layers: &self.layers,
            ..Next::HOST
        }
    }

    pub(crate) fn enter<'a>(&'a self, pid: Pid, credentials: &'a Credentials) -> Next<'a> {
        Next {
            layers: &self.layers,
            pid,
            credentials: Some(credentials),
            description: None,
        }
    }

    pub(crate) fn has(&self, level: Level) -> bool {
        self.layers.iter().any(|(other, _)| *other == level)
    }

    /// Returns true if guests may see different file names or contents than home stores. This happens with
    /// encryption, copy-on-write or a private `/tmp`.
    pub(crate) fn redirects(&self) -> bool {
        self.has(Level::Redirect) || self.has(Level::Translate) || self.has(Level::Store)
    }

    /// Returns true if guests see home's files unchanged: every file-system layer in this stack only logs
    /// file operations.
    pub(crate) fn is_transparent(&self) -> bool {
        self.layers
            .iter()
            .all(|(level, _)| matches!(level, Level::Observe | Level::Journal))
    }
}

/// A non-owning reference to a [`Chain`].
#[derive(Debug)]
pub struct WeakChain {
    layers: Vec<(Level, Weak<dyn Layer>)>,
    peers: Weak<Peers>,
}

impl WeakChain {
    /// Returns a strong reference to the stack of file-system layers, or `None` if all strong references have
    /// been dropped.
    pub fn upgrade(&self) -> Option<Chain> {
        let layers = self
            .layers
            .iter()
            .map(|(level, layer)| Some((*level, layer.upgrade()?)));
        Some(Chain {
            layers: layers.collect::<Option<_>>()?,
            peers: self.peers.upgrade()?,
        })
    }
}

/// The file-system layers that a file operation has yet to pass through on its way to home's file system.
/// Also identifies the guest that requested the operation.
#[derive(Debug, Clone, Copy)]
pub struct Next<'a> {
    layers: &'a [(Level, Arc<dyn Layer>)],
    pid: Pid,
    credentials: Option<&'a Credentials>,
    description: Option<&'a Description>,
}

impl<'a> Next<'a> {
    /// Makes an open of the file of `description` duplicate it, which does not break its lease.
    pub(crate) fn sharing(self, description: Option<&'a Description>) -> Self {
        Self {
            description: description.or(self.description),
            ..self
        }
    }
}

impl Next<'_> {
    /// Accesses home's file system directly, bypassing layers such as access rules and encryption.
    pub const HOST: Next<'static> = Next {
        layers: &[],
        pid: Pid::NONE,
        credentials: None,
        description: None,
    };

    /// Returns the pid of the guest that requested this file operation, as reported by the node. Returns 0 if
    /// home started the operation itself, for example to prefetch a file.
    pub fn pid(self) -> Pid {
        self.pid
    }

    /// Runs `work` with the file service's credentials instead of the guest's. They differ only if the
    /// service runs as root.
    pub fn as_service<T>(self, work: impl FnOnce() -> Result<T>) -> Result<T> {
        match self.credentials {
            Some(credentials) => credentials.as_service(work),
            None => work(),
        }
    }

    /// Returns the absolute path of a directory entry.
    pub fn entry_path(self, entry: &Entry<'_>) -> Result<PathBuf> {
        let mut path = self.path(&entry.directory)?;
        path.push(OsStr::from_bytes(entry.name.to_bytes()));
        Ok(path)
    }

    /// Returns all entries of a directory, including `.` and `..`. Preserves its atime where permitted.
    pub fn entries(self, directory: &File) -> Result<Vec<Listed>> {
        if let Some(entries) = self.list(directory)? {
            return Ok(entries);
        }
        let open = match self.open_directory(directory, OFlags::NOATIME) {
            Err(Errno::PERM) => self.open_directory(directory, OFlags::empty())?,
            open => open?,
        };
        let listed = |entry: rustix::fs::DirEntry| Listed {
            name: entry.file_name().to_owned(),
            inode: entry.ino(),
            kind: entry.file_type(),
        };
        Dir::new(open)?.map(|entry| entry.map(listed)).collect()
    }
}

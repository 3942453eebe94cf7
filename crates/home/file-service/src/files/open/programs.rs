//! Tells whether an executable has been overwritten since a node opened it for `execve`.
//!
//! Home's kernel does not know that the file is running, so it allows a write. Neither events nor times tell that from a `touch`,
//! which is legal. Home therefore keeps a digest of each program that the user may be able to write.
//!
//! A new modification time counts as a write for a program that you may not write, or a large one that has
//! just started.

use std::sync::{Arc, OnceLock};

use afield_link::contents::{CHUNK_BYTES, Hash, hash};
use afield_sync::Mutex;
use rustix::fs::{OFlags, Statx};
use tracing::debug;

use super::{Handle, Inode, OpenFiles, Result, Tree};
use crate::files::contents::cached_hashes;
use crate::files::inodes::stat_descriptor;

/// A larger program is read in the background.
const INLINE_BYTES_MAX: u64 = 1 << 20;

/// The version of a file that was last opened for `execve`.
#[derive(Debug, Default)]
pub struct ExecutedVersion(Mutex<Option<Version>>);

impl ExecutedVersion {
    /// Records that the node is sent this size. A truncation destroys a process's initialized data, even if the same bytes are
    /// written again.
    pub fn note_size(&self, size: u64) {
        if let Some(version) = &mut *self.0.lock() {
            version.was_resized |= version.stamp.size != size;
        }
    }

    fn version(&self) -> Option<Version> {
        self.0.lock().clone()
    }
}

#[derive(Debug, Clone)]
struct Version {
    stamp: Stamp,
    digest: Arc<OnceLock<Vec<Hash>>>,
    was_resized: bool,
    /// The handles up to this one belong to earlier versions.
    handle_outdated: u64,
    handle_latest: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Stamp {
    size: u64,
    mtime: (i64, u32),
    ctime: (i64, u32),
}

impl Stamp {
    fn of(stat: &Statx) -> Self {
        Self {
            size: stat.stx_size,
            mtime: (stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec),
            ctime: (stat.stx_ctime.tv_sec, stat.stx_ctime.tv_nsec),
        }
    }
}

impl OpenFiles {
    /// Records that `inode` has been opened for `execve` as `handle`.
    pub(super) fn note_execution(&self, inode: &Arc<Inode>, handle: u64) -> Result<()> {
        let earlier = inode.program.version();
        let is_current = earlier
            .as_ref()
            .map_or(Ok(false), |version| self.is_current(inode, version))?;
        if !is_current {
            let file = self.open_file(handle, inode.id)?;
            let outdated = earlier.map_or(0, |version| version.handle_latest);
            self.begin_version(inode, Some(&*file.handle), [outdated, handle])?;
        } else if let Some(version) = &mut *inode.program.0.lock() {
            version.handle_latest = version.handle_latest.max(handle);
        }
        Ok(())
    }

    /// Accepts the node's own writes. Its kernel allows none to a running program, and its cached handles stay in use.
    pub(in crate::files) fn note_own_write(&self, inode: &Arc<Inode>) {
        if let Some(earlier) = inode.program.version()
            && let Err(errno) = self.begin_version(inode, None, [0, earlier.handle_latest])
        {
            debug!(inode.id, "cannot examine a rewritten program: {errno}");
        }
    }

    /// Returns whether a process that has executed `handle` can get other contents than it started with.
    pub fn is_overwritten(&self, inode: u64, handle: u64) -> bool {
        let check = || -> Result<bool> {
            let inode = self.tree.inodes.get(inode)?;
            // The node has the data of a private file, and its own writer makes `execve` fail.
            let is_nodes = inode.is_private() || self.of_inode(inode.id).iter().any(|file| file.writes);
            match inode
                .program
                .version()
                .filter(|version| handle <= version.handle_latest)
            {
                _ if is_nodes => Ok(false),
                Some(version) => Ok(handle <= version.handle_outdated || !self.is_current(&inode, &version)?),
                // A process that moves to the node opens its program like any file.
                None => {
                    self.open_file(handle, inode.id)?;
                    self.note_execution(&inode, handle).map(|()| false)
                }
            }
        };
        // The node cannot read such a file either.
        check().inspect_err(|errno| debug!(inode, "cannot examine a running program: {errno}")) == Ok(true)
    }

    fn is_current(&self, inode: &Arc<Inode>, version: &Version) -> Result<bool> {
        let stamp = Stamp::of(&self.tree.stat(inode)?);
        if version.was_resized || stamp.size != version.stamp.size {
            return Ok(false);
        }
        if stamp == version.stamp {
            return Ok(true);
        }

        let compare = |earlier: &Vec<Hash>| Some(digest(&self.tree, inode, None, stamp)? == *earlier);
        let is_same = (version.digest.get().and_then(compare)).unwrap_or(stamp.mtime == version.stamp.mtime);
        if is_same
            && let Some(current) = &mut *inode.program.0.lock()
            && Arc::ptr_eq(&current.digest, &version.digest)
        {
            current.stamp = stamp;
        }
        Ok(is_same)
    }

    fn begin_version(
        &self,
        inode: &Arc<Inode>,
        file: Option<&dyn Handle>,
        [handle_outdated, handle_latest]: [u64; 2],
    ) -> Result<()> {
        let stat = self.tree.stat(inode)?;
        let (stamp, result) = (Stamp::of(&stat), Arc::new(OnceLock::new()));
        *inode.program.0.lock() = Some(Version {
            stamp,
            digest: Arc::clone(&result),
            was_resized: false,
            handle_outdated,
            handle_latest,
        });
        let is_writable = stat.stx_uid == rustix::process::geteuid().as_raw() || stat.stx_mode & 0o022 != 0;
        if !is_writable || inode.is_private() {
            return Ok(());
        }

        if let Some(digest) = file.and_then(|file| cached_digest(file, stamp)) {
            result.get_or_init(|| digest);
            return Ok(());
        }

        let (tree, program) = (Arc::clone(&self.tree), Arc::clone(inode));
        let record = move |file: Option<&dyn Handle>| {
            if let Some(digest) = digest(&tree, &program, file, stamp)
                && tree
                    .stat(&program)
                    .is_ok_and(|now| Stamp::of(&now).mtime == stamp.mtime)
            {
                result.get_or_init(|| digest);
            }
        };
        if stamp.size <= INLINE_BYTES_MAX {
            record(file);
        } else if let Err(error) = std::thread::Builder::new()
            .name("program digest".to_owned())
            .spawn(move || record(None))
        {
            debug!(inode.id, "a program gets no digest: {error}");
        }
        Ok(())
    }
}

/// Returns the digest without reading the program, if it has been hashed for a node's content cache.
fn cached_digest(file: &dyn Handle, stamp: Stamp) -> Option<Vec<Hash>> {
    let stat = stat_descriptor(file.as_fd()).ok()?;
    (file.contents().is_none() && Stamp::of(&stat) == stamp).then(|| cached_hashes(&stat))?
}

/// Hashes a program, which is opened unless `file` is given. Without a digest, its modification time decides.
fn digest(tree: &Tree, inode: &Arc<Inode>, file: Option<&dyn Handle>, stamp: Stamp) -> Option<Vec<Hash>> {
    let read = |file: &dyn Handle| -> Result<Vec<Hash>> {
        let mut block = vec![0; CHUNK_BYTES];
        let hash_at = |offset| {
            let count = match file.contents() {
                Some(contents) => contents.read(&mut block, offset),
                None => rustix::io::pread(file, &mut block[..], offset),
            }?;
            Ok(hash(&block[..count]))
        };
        (0..stamp.size).step_by(CHUNK_BYTES).map(hash_at).collect()
    };
    let open = || {
        tree.layers().open(
            &tree.descriptor_of(inode)?.file,
            OFlags::RDONLY | OFlags::NONBLOCK,
        )
    };

    let result = file.map_or_else(|| read(&*tree.credentials.as_service(open)?), read);
    result
        .inspect_err(|errno| debug!(inode.id, "cannot read a program: {errno}"))
        .ok()
}

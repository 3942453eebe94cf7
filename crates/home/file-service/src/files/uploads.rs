//! Tells the session which files' data it uploads, and hashes the files that the node may download instead.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;

use afield_link::contents::Hash;
use afield_sync::mpsc::SyncSender;
use rustix::fs::{Mode, OFlags, ResolveFlags};

use super::contents::{Stamp, read_hashes, reopen_noatime, table};
use super::inodes::stat_descriptor;
use super::lock_memory::open_unleased;
use super::{FileService, Options, READING};
use crate::chain::Level;

/// Data that home has sent to the node.
#[derive(Debug, Clone, Copy)]
pub struct Upload {
    pub inode: u64,
    pub bytes: u64,
}

/// The receiver must keep up. A full queue only delays a download.
pub type Uploads = SyncSender<Upload>;

impl Options {
    pub(super) fn note_upload(&self, inode: u64, bytes: usize) {
        let bytes = bytes as u64;
        if let Some(uploads) = &self.uploads {
            uploads.try_send(Upload { inode, bytes }).unwrap_or_default();
        }
    }
}

impl FileService {
    /// Returns whether home may read files that no guest has asked for, and finds them under the guests' paths.
    pub fn may_hash_unopened(&self) -> bool {
        let chain = &self.tree.inodes.chain;
        let levels = [Level::Observe, Level::Redirect, Level::Translate, Level::Store];
        !levels.into_iter().any(|level| chain.has(level)) && !self.cache.guest_watches.has(READING)
    }
}

/// Passes the hashes of the regular file at `path` to `take`, a segment at a time, until that returns false.
///
/// The path must not contain symbolic links, so that access rules can be checked by its text. The file is not watched, so the hashes
/// may be outdated, and are not cached.
pub fn hash_unopened(path: &Path, mut take: impl FnMut(&[Hash]) -> bool) -> io::Result<()> {
    let (flags, resolve) = (OFlags::PATH | OFlags::CLOEXEC, ResolveFlags::NO_SYMLINKS);
    let located = rustix::fs::openat2(rustix::fs::CWD, path, flags, Mode::empty(), resolve)?;
    let stat = stat_descriptor(&located)?;
    if u32::from(stat.stx_mode) & libc::S_IFMT != libc::S_IFREG {
        return Ok(());
    }

    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = reopen_noatime(located.as_fd()).map_or_else(|| open_unleased(located.as_fd(), flags), Ok)?;
    let (file, stamp) = (File::from(file), Stamp::of(&stat));
    for index in stamp.segments() {
        let cached = table().segment(&stamp, index);
        if !take(&cached.map_or_else(|| read_hashes(&file, stamp.size, index), Ok)?) {
            break;
        }
    }
    Ok(())
}

//! Lets a process that moves keep the files that it has open for writing.
//!
//! If the file were opened again, watchers would see `IN_CLOSE_WRITE` before it is complete. The original would also count as
//! another writer, so that the node could not cache the file. Its mode may not even permit another open.

use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::fuse::OpenReply;
use afield_linux::Pid;
use rustix::fs::OFlags;

use super::{Inode, InodeIdentity, OPEN_FLAGS, OpenFile, OpenFiles, Result, stat_descriptor};

#[derive(Debug)]
pub(super) struct OfferedFile {
    pid: Pid,
    identity: InodeIdentity,
    flags: OFlags,
    file: OwnedFd,
}

/// Withdraws a process's unclaimed file when dropped.
#[derive(Debug)]
pub struct Offer {
    open_files: Arc<OpenFiles>,
    pid: Pid,
    identity: InodeIdentity,
    is_committed: bool,
}

impl Offer {
    /// Records that the process has arrived.
    pub fn commit(mut self) {
        self.is_committed = true;
    }
}

impl Drop for Offer {
    fn drop(&mut self) {
        let files = &self.open_files;
        files
            .offers
            .lock()
            .retain(|offered| offered.pid != self.pid || offered.identity != self.identity);

        // The process continues elsewhere, so the file has another writer after all.
        if !self.is_committed
            && let Some(inode) = files.tree.inodes.find(&self.identity)
        {
            files.suspect_writers(&inode);
        }
    }
}

fn compared(flags: OFlags) -> OFlags {
    flags & (OPEN_FLAGS - OFlags::LARGEFILE - OFlags::NONBLOCK)
}

impl OpenFiles {
    fn suspect_writers(&self, inode: &Inode) {
        if let Some((session, mark)) = self.cache.coherence().zip(inode.mark()) {
            session.suspect_writers(&mark);
        }
    }

    /// Duplicates the open file through which a stopped guest, with these `flags`, writes to `inode`. The node does not name
    /// it, so it must be the only one.
    pub fn departing_writer(&self, inode: u64, flags: u32) -> std::io::Result<Option<OwnedFd>> {
        Ok(self
            .sole_writer(inode, flags)?
            .map(|file| rustix::io::fcntl_dupfd_cloexec(file, 0))
            .transpose()?)
    }

    /// Like [`Self::departing_writer`], for a deputy that takes over the open file of guests that may stay.
    pub fn transfer_writer(&self, inode: u64, flags: u32) -> Result<Option<OwnedFd>> {
        // Two open files of guests must not come to share one offset.
        let Some(file) = self
            .sole_writer(inode, flags)?
            .filter(|file| !file.transferred.swap(true, Ordering::AcqRel))
        else {
            return Ok(None);
        };

        file.inode.0.check_complete()?;
        rustix::fs::fcntl_setfl(&file, OFlags::from_bits_retain(flags))?;
        rustix::fs::seek(&file, rustix::fs::SeekFrom::Start(0))?;
        rustix::io::fcntl_dupfd_cloexec(file, 0).map(Some)
    }

    fn sole_writer(&self, inode: u64, flags: u32) -> Result<Option<Arc<OpenFile>>> {
        let flags = OFlags::from_bits_retain(flags);
        if !flags.intersects(OFlags::ACCMODE) {
            return Ok(None);
        }

        let mut writers = self.of_inode(inode);
        writers.retain(|file| file.writes);
        let Ok([file]) = <[_; 1]>::try_from(writers) else {
            return Ok(None);
        };
        if file.handle.contents().is_some()
            || file.description().is_some()
            || file.locks.load(Ordering::Acquire)
            || compared(rustix::fs::fcntl_getfl(&file)?) != compared(flags)
        {
            return Ok(None);
        }

        self.lock_leases.escape(inode);
        self.suspect_writers(&file.inode.0);
        Ok(Some(file))
    }

    /// Offers `file`, which only the stopped process `pid` has open, for the node's next equivalent `OPEN` on its behalf.
    pub fn offer(self: &Arc<Self>, pid: Pid, file: OwnedFd) -> std::io::Result<Offer> {
        let (identity, flags) = (
            InodeIdentity::of(&stat_descriptor(&file)?),
            rustix::fs::fcntl_getfl(&file)?,
        );
        self.offers.lock().push(OfferedFile {
            pid,
            identity,
            flags,
            file,
        });
        Ok(Offer {
            open_files: Arc::clone(self),
            pid,
            identity,
            is_committed: false,
        })
    }

    /// `caller` is unknown if a helper opens the files, as after a pre-copy.
    pub(super) fn claim(&self, caller: Pid, inode: &Arc<Inode>, flags: u32) -> Option<Result<OpenReply>> {
        // A withdrawal must follow the test for other writers, so the lock is held throughout.
        let mut offers = self.offers.lock();
        let index = offers.iter().position(|offered| {
            [offered.pid, Pid::NONE].contains(&caller)
                && offered.identity == inode.identity
                && compared(offered.flags) == compared(OFlags::from_bits_retain(flags))
        })?;

        let (OfferedFile { file, flags, .. }, pin) = (offers.swap_remove(index), inode.pin());
        Some(self.tree.descriptor_of(inode).and_then(|reached| {
            self.tree.inodes.restore(inode, &reached);
            // Appends are never cached.
            if !flags.contains(OFlags::WRONLY | OFlags::APPEND) {
                self.cache.adopt_writer(inode, file.as_fd());
            }
            self.opened(pin, Box::new(file), flags & OPEN_FLAGS, false, None)
        }))
    }
}

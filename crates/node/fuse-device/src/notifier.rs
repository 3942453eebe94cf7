//! Sends invalidations (`FUSE_NOTIFY_*`) to the node's kernel.
//!
//! `FUSE_NOTIFY_INC_EPOCH` is not used, because the kernel would drop the directory entries of the sandbox's
//! mount points.

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};

use afield_abi::fuse::{
    EXPIRE_ONLY, Notification, NotifyInvalidateEntry, NotifyInvalidateInode, ReplyHeader,
};
use afield_linux::process;
use tracing::debug;
use zerocopy::IntoBytes;

use crate::kernel_cache::Invalidation;

/// The descriptors used by the thread that sends FUSE cache invalidations to the kernel.
#[derive(Debug)]
pub struct NotifierDescriptors {
    /// One `/dev/fuse` descriptor for each of the sandbox's FUSE connections.
    pub devices: Vec<OwnedFd>,
    /// Closing this descriptor signals that no more invalidations will be sent to the kernel.
    pub liveness: OwnedFd,
    /// The socket to the revalidation helper ([`Revalidator`](crate::revalidator::Revalidator)). That process
    /// looks up files to make the kernel refresh their attributes.
    pub revalidator: OwnedFd,
}

impl NotifierDescriptors {
    /// Returns the numbers of the descriptors needed to send FUSE cache invalidations. They are in the order
    /// that [`NotifierDescriptors::keep_only`] expects.
    pub fn numbers(&self) -> Vec<RawFd> {
        let devices = self.devices.iter().map(AsRawFd::as_raw_fd);
        let others = [self.liveness.as_raw_fd(), self.revalidator.as_raw_fd()];
        others.into_iter().chain(devices).collect()
    }

    /// Gives the calling thread a private descriptor table for sending cache invalidations. The table holds
    /// only standard error and copies of the descriptors in `numbers`. Returns the copies.
    pub fn keep_only(numbers: &[RawFd]) -> io::Result<Self> {
        let mut kept = process::keep_only(numbers)?.into_iter();
        let mut next = || kept.next().ok_or(io::ErrorKind::InvalidInput);
        let (telling, revalidator_pid) = (next()?, next()?);
        Ok(Self {
            devices: kept.collect(),
            liveness: telling,
            revalidator: revalidator_pid,
        })
    }
}

/// An arbitrary file name, used to wait for the FUSE lookups in progress in a directory. Invalidating any
/// name in a directory blocks until those lookups have finished.
const ANY_NAME: &[u8] = b"\x7f";

/// Sends notifications to the node's kernel through one of the sandbox's FUSE devices.
#[derive(Debug, Clone, Copy)]
pub struct KernelNotifier<'a>(pub BorrowedFd<'a>);

impl KernelNotifier<'_> {
    /// Sends the kernel a FUSE notification, such as a cache invalidation. Returns false if the inode or name
    /// concerned is not cached, or if the write fails.
    fn notify(&self, what: Notification, parts: &[&[u8]]) -> bool {
        let length = parts.iter().map(|part| part.len()).sum::<usize>() + size_of::<ReplyHeader>();
        let mut message = Vec::with_capacity(length);
        let header = ReplyHeader {
            length: length as u32,
            error: what as i32,
            unique: 0,
        };
        message.extend_from_slice(header.as_bytes());
        parts.iter().for_each(|part| message.extend_from_slice(part));
        match rustix::io::retry_on_intr(|| rustix::io::write(self.0, &message)) {
            Ok(_) => true,
            Err(rustix::io::Errno::NOENT | rustix::io::Errno::NOTDIR) => false,
            Err(error) => {
                debug!("notifying the kernel of {what:?}: {error}");
                false
            }
        }
    }

    fn invalidate_inode(&self, inode: u64, offset: i64) -> bool {
        let record = NotifyInvalidateInode {
            inode,
            offset,
            length: 0,
        };
        self.notify(Notification::InvalidateInode, &[record.as_bytes()])
    }

    fn invalidate_entry(&self, parent: u64, name: &[u8], flags: u32) {
        let record = NotifyInvalidateEntry {
            parent,
            name_length: name.len() as u32,
            flags,
        };
        self.notify(Notification::InvalidateEntry, &[record.as_bytes(), name, &[0]]);
    }

    /// Waits for all lookups and listings in progress in a directory.
    fn wait_for_lookups(&self, directory: u64) {
        self.invalidate_entry(directory, ANY_NAME, EXPIRE_ONLY);
    }

    /// Tries to apply a cache invalidation to the node's kernel without blocking. Only an inode's attributes
    /// can be invalidated this way. Returns false if the caller must still pass `notice` to the blocking
    /// `invalidate`.
    pub fn try_invalidate(&self, notice: &Invalidation) -> bool {
        match notice {
            // An uncached inode may be in the middle of a lookup; finding out requires the parent directory's
            // lock.
            Invalidation::Attributes {
                inode,
                parents: places,
            } => self.invalidate_inode(*inode, -1) || places.is_empty(),
            _ => false,
        }
    }

    /// Sends a cache invalidation to the node's kernel. The call may block until pending FUSE requests
    /// finish, so their replies must still be delivered meanwhile.
    pub fn invalidate(&self, notice: &Invalidation) {
        let (inode, places, offset) = match notice {
            Invalidation::Name { directory, name } => return self.invalidate_entry(*directory, name, 0),
            Invalidation::Expire { directory, name } | Invalidation::Anchor { directory, name } => {
                return self.invalidate_entry(*directory, name, EXPIRE_ONLY);
            }
            // Handled by the revalidation helper.
            Invalidation::Revalidate { .. } => return,
            Invalidation::Attributes {
                inode,
                parents: places,
            } => (*inode, places, -1),
            Invalidation::Contents {
                inode,
                parents: places,
            } => (*inode, places, 0),
            Invalidation::Listing {
                inode,
                parents: places,
            } => {
                self.wait_for_lookups(*inode);
                (*inode, places, 0)
            }
        };

        if self.invalidate_inode(inode, offset) {
            return;
        }
        for place in places {
            self.wait_for_lookups(*place);
        }
        self.invalidate_inode(inode, offset);
    }
}

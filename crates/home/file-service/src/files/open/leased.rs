//! Opens and leases the files whose [locks a node grants](crate::files::lock_leases).

use std::sync::Arc;

use afield_abi::fuse::{LOCK_ASYNC, LockRequest, OpenReply, OpenRequest, RequestHeader};
use afield_link::deferred::is_deferred;
use afield_link::lock_leases::{LOCK_LEASE, OPEN_LEASE};
use afield_linux::Pid;
use rustix::fs::OFlags;
use rustix::io::Errno;

use super::{Inode, OpenFiles, Result};
use crate::files::decode::RequestCursor;
use crate::files::lock_memory::leased;

impl OpenFiles {
    /// Leases the file behind `handle` for guest `pid`, or renews that lease.
    pub(in crate::files) fn lease(
        &self,
        pid: Pid,
        (handle, inode): (u64, u64),
        is_renewal: bool,
    ) -> Result<()> {
        let file = self.open_file(handle, inode)?;
        if !self.speculates || !self.lock_leases.is_named(pid, &file) {
            return Err(Errno::PERM);
        }

        let take = || self.lock_leases.take(&file, is_renewal);
        match take() {
            Err(Errno::AGAIN) if self.handles.suspend_readers(inode) => take(),
            result => result,
        }
    }

    /// Keeps a lock that is executed in order from waiting for the node's own lease, whose return is queued behind it. That would happen
    /// if its handle has to be reopened. A node that locks through such a handle does not use the lease.
    pub(in crate::files) fn prepare_lock(&self, mut request: RequestCursor<'_>) -> Result<()> {
        let (record, inode): (LockRequest, _) = (request.record()?, request.header.inode);
        let is_in_order = record.flags & (LOCK_ASYNC | LOCK_LEASE) != 0;
        if is_in_order && matches!(self.handles.find(record.handle, inode), Ok(Err(_))) {
            self.lock_leases.end(inode);
        }
        Ok(())
    }

    /// Returns whether any session has a lease on `inode`, which an open would break.
    pub(super) fn is_leased(&self, inode: &Arc<Inode>) -> bool {
        self.tree
            .descriptor_of(inode)
            .is_ok_and(|file| leased(&*file).is_some())
    }

    /// Executes an `OPEN` that the node has already acknowledged. It blocks only for another node's lease, since later requests are
    /// queued behind it.
    pub(super) fn open_in_order(
        &self,
        header: &RequestHeader,
        inode: &Arc<Inode>,
        record: OpenRequest,
    ) -> Result<OpenReply> {
        let (layers, at_once) = (
            self.tree.layers_for(header.pid),
            record.flags | libc::O_NONBLOCK as u32,
        );
        let reuses = is_deferred(header) && record.open_flags & OPEN_LEASE != 0;
        let flags = OFlags::from_bits_retain(record.flags);
        let description = reuses.then(|| self.lock_leases.reuse(inode.id, flags)).flatten();

        match self.open_inode(layers.sharing(description.as_deref()), inode, at_once) {
            Err(Errno::AGAIN) if header.pid != Pid::NONE => {
                // A node returns its lease before such an open, or does not use the one that is on its way.
                self.lock_leases.end(inode.id);
                let flags = if self.is_leased(inode) {
                    record.flags
                } else {
                    at_once
                };
                self.open_inode(layers, inode, flags)
            }
            result => result,
        }
    }
}

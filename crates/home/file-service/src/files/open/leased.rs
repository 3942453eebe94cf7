//! Opens and leases the files whose [locks a node grants](crate::files::lock_leases).

use std::sync::Arc;

use afield_abi::fuse::{LOCK_ASYNC, LockRequest};
use afield_link::lock_leases::LOCK_LEASE;
use afield_linux::Pid;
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
}

//! Queues requests for home: those of the kernel, and the client's own that release what home holds for the node.

use afield_abi::fuse::{BatchForgetRequest, ForgetOne, Opcode, ReleaseRequest, RequestHeader, release_flag};
use afield_fuse_device::write_coalescing::WRITE_HEAD_BYTES;
use afield_linux::Pid;
use zerocopy::IntoBytes;

use super::stages::{Exchange, Step};
use super::{Client, is_reading};
use crate::caches::opens::HandleToClose;
use crate::caches::prefetch::HomeResource;
use crate::caches::touched::Modifications;
use crate::inodes::Cause;
use crate::request::{Request, encode};
use crate::table::{Entry, Forwarded};

/// Copies a request for home, which knows the caller by `pid`.
pub fn for_home(request: &Request<'_>, pid: Pid) -> Vec<u8> {
    encode(
        RequestHeader {
            pid,
            ..request.header
        },
        &[request.body()],
    )
}

impl Exchange<'_, '_> {
    /// Like [`for_home`], but uses the [copy](super::RequestContext::copy) of a write.
    pub fn for_home(&mut self) -> Vec<u8> {
        let Some(mut copy) = self
            .context
            .copy
            .take()
            .filter(|copy| copy.len() >= WRITE_HEAD_BYTES)
        else {
            return for_home(&self.request, self.pid());
        };

        // The stages may have changed anything but the data.
        let header = RequestHeader {
            pid: self.pid(),
            ..self.request.header
        };
        copy[..WRITE_HEAD_BYTES].copy_from_slice(&self.request.bytes[..WRITE_HEAD_BYTES]);
        copy[..size_of::<RequestHeader>()].copy_from_slice(header.as_bytes());
        copy
    }
}

impl Client {
    /// Sends a [tracked](Self::track) request home, and awaits the reply.
    pub(super) fn forward(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        debug_assert!(
            exchange.forwarded.is_some(),
            "a request is tracked before it is sent"
        );
        let mut forwarded = exchange.forwarded.take()?;
        forwarded.note = exchange.context.note.take();
        self.send(exchange.unique(), forwarded, exchange.for_home());
        Some(Step::Taken)
    }

    pub(super) fn send(&mut self, unique: u64, forwarded: Box<Forwarded>, request: Vec<u8>) {
        if is_reading(forwarded.opcode) {
            self.caches.read(forwarded.inode);
        }
        if forwarded.touched.modifies_anything() {
            self.dates.set_written(None);
            self.announce(false);
        }

        self.table.insert(unique, Entry::Forwarded(forwarded));
        self.outbox.push_back(request);
    }

    /// Sends a request of the client's own, and returns its ID.
    pub(super) fn send_own(&mut self, header: RequestHeader, opcode: Opcode, record: &[u8]) -> u64 {
        let header = RequestHeader {
            opcode: opcode as u32,
            unique: self.table.new_id(),
            ..header
        };
        self.outbox.push_back(encode(header, &[record]));
        header.unique
    }

    /// Allocates an ID for a request that the kernel has not made.
    pub fn new_request_id(&mut self) -> u64 {
        self.table.new_id()
    }

    /// Drops the cached state of what a guest modifies.
    pub(super) fn touch(&mut self, touched: &Modifications) {
        let resources = self.caches.touch(touched);
        self.release(resources);
    }

    /// Drops what `cause` makes stale of `inode`.
    pub(super) fn invalidate(&mut self, inode: u64, cause: Cause<'_>) {
        let resources = self.caches.invalidate(inode, cause);
        self.release(resources);
    }

    /// Makes the next `open` of `inode` go to home.
    pub(super) fn drop_handles(&mut self, inode: u64) {
        let handles = self.caches.opens.invalidate(inode);
        self.close(handles);
    }

    pub(super) fn close(&mut self, handles: impl IntoIterator<Item = HandleToClose>) {
        for handle in handles {
            self.send_release(handle, 0);
        }
    }

    /// Asks home to close idle files until their next use.
    pub(super) fn suspend(&mut self, handles: Vec<HandleToClose>) {
        for handle in handles {
            let unique = self.send_release(handle, release_flag::SUSPEND);
            self.table.insert(unique, Entry::Suspend(handle.0));
        }
    }

    fn send_release(&mut self, (handle, key): HandleToClose, release_flags: u32) -> u64 {
        let header = RequestHeader {
            inode: key.inode,
            ..RequestHeader::default()
        };
        let record = ReleaseRequest {
            handle,
            flags: key.flags,
            release_flags,
            ..ReleaseRequest::default()
        };
        let opcode = match key.directory {
            true => Opcode::ReleaseDirectory,
            false => Opcode::Release,
        };
        self.send_own(header, opcode, record.as_bytes())
    }

    /// Releases the inode references and open files of cache entries that went unused.
    pub(super) fn release(&mut self, resources: Vec<HomeResource>) {
        let mut forgets = Vec::new();
        for resource in resources {
            match resource {
                HomeResource::Nothing | HomeResource::Taken(_) => {}
                HomeResource::Inode(inode) => forgets.push(ForgetOne { inode, lookups: 1 }),
                HomeResource::Open(handle, key) => self.close([(handle, key)]),
            }
        }
        self.send_forgets(&forgets);
    }

    /// Decreases home's lookup counts.
    pub fn send_forgets(&mut self, forgets: &[ForgetOne]) {
        if forgets.is_empty() {
            return;
        }

        let batch = BatchForgetRequest {
            count: forgets.len() as u32,
            padding: 0,
        };
        let header = RequestHeader {
            opcode: Opcode::BatchForget as u32,
            ..RequestHeader::default()
        };
        self.outbox
            .push_back(encode(header, &[batch.as_bytes(), forgets.as_bytes()]));
    }

    /// Handles the kernel's `FORGET` for one inode. Returns the number of lookups to [pass on](Self::send_forgets),
    /// which excludes those that the node has answered itself.
    pub fn handle_forget(&mut self, inode: u64, lookups: u64) -> u64 {
        let forgotten = self.caches.kernel_cache.forget(inode, lookups);
        if forgotten.is_gone {
            // The file may get another ID, under which an open would not find its lease.
            self.return_lease(inode);
            self.invalidate(inode, Cause::Forgotten);
        }

        if !self.is_referenced(inode) {
            self.contents
                .iter_mut()
                .for_each(|contents| contents.forget(inode));
            self.locks.forget(inode);
        }
        forgotten.home_lookups
    }
}

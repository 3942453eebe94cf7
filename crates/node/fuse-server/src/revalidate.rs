//! Refreshes a file's attributes in the node's kernel. A helper in the sandbox looks the file up
//! ([`afield_fuse_device::revalidator`]), and this module answers the lookup.

use std::sync::atomic::{AtomicU32, Ordering};

use afield_abi::fuse::{Attributes, Opcode};
use afield_file_client::request::Request;
use afield_fuse_device::revalidator::{REVALIDATE_PREFIX, Revalidator};
use afield_linux::{Errno, Pid};
use afield_proxies::Outcome;
use afield_sync::Mutex;
use tracing::debug;

use crate::FuseServer;

/// The state of the helper process that looks files up so that the kernel refreshes their attributes.
#[derive(Debug, Default)]
pub struct Revalidation {
    /// Sandbox pid of the helper process that makes the kernel refresh file attributes; zero before its first
    /// use.
    process: AtomicU32,
    /// The inode whose attributes are being refreshed in the node's kernel, with the new attributes.
    current: Mutex<Option<(u64, Attributes)>>,
}

impl Revalidation {
    /// Returns whether `request` is a FUSE lookup from the revalidation helper. That process looks files up
    /// only to make the kernel refresh their attributes.
    pub fn wants(&self, request: &Request<'_>) -> bool {
        request.opcode == Opcode::Lookup
            && request.header.pid == Pid::new(self.process.load(Ordering::SeqCst))
            && request.body().starts_with(REVALIDATE_PREFIX.as_bytes())
    }
}

impl FuseServer {
    /// Gives the node's kernel the current `attributes` of `inode`. A helper process looks the file up,
    /// and the FUSE reply carries the attributes. Blocks until the lookup has completed.
    pub(super) fn revalidate(&self, revalidator: &mut Revalidator, inode: u64, attributes: Attributes) {
        if !self.tree.cached().kernel_cache().is_known(inode) {
            return;
        }
        let connections = self.tree.cached().connections_of(&[inode]);
        *self.revalidation.current.lock() = Some((inode, attributes));
        let looked = revalidator.process().and_then(|process| {
            self.revalidation.process.store(process.get(), Ordering::SeqCst);
            revalidator.revalidate(inode, connections)
        });
        if let Err(error) = looked {
            // The sandbox is shutting down.
            debug!("revalidating a file: {error}");
            self.tree.client().set_can_revalidate(false);
        }
        *self.revalidation.current.lock() = None;
    }

    /// Answers a FUSE lookup that afield's helper process made to refresh a file's attributes in the node's
    /// kernel.
    ///
    /// The reply has a cache timeout of zero. The kernel still adopts the new file size, but asks again for
    /// the other attributes.
    ///
    /// # Errors
    ///
    /// `ENOENT` if the inode is not being refreshed, or if the kernel has forgotten it.
    pub fn answer_revalidation(&self, request: &Request<'_>) -> Result<Outcome, Errno> {
        let inode = std::str::from_utf8(request.name()?)
            .ok()
            .and_then(|name| name.strip_prefix(REVALIDATE_PREFIX)?.parse().ok());
        let at = self
            .revalidation
            .current
            .lock()
            .filter(|(at, _)| Some(*at) == inode);
        let (inode, attributes) = at.ok_or(Errno::ENOENT)?;
        let reply = self.tree.client().revalidate(&request.header, inode, attributes);
        reply.map(Outcome::Reply).ok_or(Errno::ENOENT)
    }
}

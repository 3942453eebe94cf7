//! Answers the calls with which cp, install and sed copy a file's extended attributes and ACL, if it has none.

use afield_abi::fuse::{
    GetExtendedReply, GetExtendedRequest, Opcode, RequestHeader, SetAttributesRequest, set_flag,
};
use afield_link::prefetch::ANY_XATTR;
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::stages::{Exchange, Handler, Step};
use super::{Caller, Client, RequestContext};
use crate::caches::prefetch::PrefetchKey;
use crate::inodes::InodeEvent;
use crate::inodes::answers::InodeQuery;
use crate::inodes::holding::{ACCESS_ACL, DEFAULT_ACL};
use crate::request::{Request, encode};

/// Returns the permissions for which an ACL stands, if it has only the entries for the owner, the group and others.
fn mode_of(acl: &[u8]) -> Option<u32> {
    const VERSION: [u8; 4] = 2_u32.to_le_bytes();
    match acl.strip_prefix(&VERSION)?.as_chunks::<8>() {
        (
            &[
                [0x01, 0, owner @ ..8, 0, ..],
                [0x04, 0, group @ ..8, 0, ..],
                [0x20, 0, other @ ..8, 0, ..],
            ],
            [],
        ) => Some(u32::from(owner) << 6 | u32::from(group << 3 | other)),
        _ => None,
    }
}

impl Client {
    /// Returns the errno for reading the extended attribute `name` of `inode`, if that is known to be absent.
    pub fn absent_xattr_errno(&mut self, inode: u64, name: &[u8]) -> Option<Errno> {
        let query = InodeQuery::Extended(name.into());
        if self.caches.holding(inode).is_some_and(|it| it.lacks_xattr(name)) {
            return Some(Errno::ENODATA);
        }
        if let Some(errno) = self.inode(inode).answer(&query) {
            return Some(errno);
        }

        let errno = self
            .caches
            .prefetched
            .take(&PrefetchKey::Query(inode, query.clone()))?
            .err()?;
        self.count_prefetched();
        self.apply(inode, InodeEvent::Answered(query, errno));
        Some(errno)
    }

    pub(super) fn list_no_xattrs(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let GetExtendedRequest { size, .. } = exchange.request.record().ok()?;
        if self.gate.is_behind() || !self.has_service_credentials(&exchange.request.header) {
            return None;
        }

        match self.absent_xattr_errno(exchange.inode(), ANY_XATTR.to_bytes())? {
            Errno::ENODATA if size == 0 => exchange.answer(GetExtendedReply::default().as_bytes()),
            Errno::ENODATA => exchange.answer(&[]),
            errno => exchange.fail(errno),
        }
    }

    /// Returns whether removing the default ACL of a new directory succeeds without an effect. Some file systems set the ctime and
    /// report a change even then, so another change must be on its way that does the same.
    pub fn is_idle_acl_removal(&self, inode: u64) -> bool {
        let held = self.caches.recent(inode, self.now);
        held.is_some_and(|it| it.lacks_xattr(DEFAULT_ACL) && it.mount().is_some())
            && self.uses(Shortcut::DeferredAttributes)
            && self.table.has_deferred(inode)
    }

    /// Sets the ACL of a new directory, or of a new file that a guest has open, if that amounts to a `chmod`. The kernel's
    /// attributes of `inode` are then stale. Returns `None` if home must execute the call.
    pub fn set_acl(&mut self, caller: Caller, inode: u64, acl: &[u8]) -> Option<()> {
        let (held, mode) = (self.caches.recent(inode, self.now)?, mode_of(acl)?);
        // Unlike `chmod`, the call would keep the set-ID bits.
        let is_plain = held.attributes.mode & 0o7000 == 0;
        let (shortcut, stage): (_, Handler) = match held.kind() {
            libc::S_IFDIR => (Shortcut::DeferredAttributes, Self::defer),
            _ => (Shortcut::AttributesBehind, Self::set_behind),
        };
        if !is_plain || !held.lacks_xattr(ACCESS_ACL) || !self.uses(shortcut) {
            return None;
        }

        let header = RequestHeader {
            opcode: Opcode::SetAttributes as u32,
            unique: self.table.new_id(),
            inode,
            ..self.own_header()
        };
        let set = SetAttributesRequest {
            valid: set_flag::MODE,
            mode,
            ..SetAttributesRequest::default()
        };
        stage(
            self,
            &mut Exchange {
                request: Request::parse(&mut encode(header, &[set.as_bytes()]))?,
                context: &mut RequestContext {
                    caller: Some(caller),
                    ..RequestContext::default()
                },
                ioctl: None,
                forwarded: None,
            },
        )?;
        self.count(shortcut);
        Some(())
    }
}

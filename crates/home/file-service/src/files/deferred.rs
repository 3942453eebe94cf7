//! Handles deferred FUSE requests: those that a node has reported to the guest as successful without waiting
//! for home ([`afield_link::deferred`]).
//!
//! They pass through the same handlers and file-system layers as other requests, so a node gains no rights by
//! deferring. This module decides in which directories failures are unlikely enough to allow deferring, gives
//! new files the IDs that the node has chosen, and finds the requests that have failed.

use std::ffi::CStr;
use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;

use afield_abi::fuse::{
    EntryReply, LinkRequest, Opcode, OpenReply, ReplyHeader, RequestHeader, open_reply_flag,
};
use afield_link::deferred::{assigned_id, is_deferred, is_delegated};
use afield_link::post_op::{DEFERRABLE, EXECUTES, HAS_ACLS, MOUNT, NO_XATTRS, OPENS, OPENS_UNIT, with_field};
use rustix::fs::{OFlags, StatVfsMountFlags, Statx};
use rustix::io::Errno;
use zerocopy::FromBytes;

use super::cache_policy::may_change;
use super::collisions::Collisions;
use super::decode::RequestCursor;
use super::descriptor_budget::OpenAllowance;
use super::inodes::InodeIdentity;
use super::link_sources::LinkSources;
use super::{CachePolicy, Result, Tree, write_behind};

/// Minimum number of free inodes that a file system needs for asynchronous file creation. In that mode, a
/// node reports success to the guest before home has created the file. A node has at most 4,096 such
/// creations outstanding.
const FREE_INODES_MIN: u64 = 1 << 15;

/// Minimum [`OpenAllowance`] with which a node defers requests although the agent is near its limit on descriptors. A node
/// may open this many without an allowance.
const OPENS_MIN: usize = 32;

/// Allows a node to defer requests, and checks their results.
#[derive(Debug)]
pub struct Deferral {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    pub(super) is_enabled: bool,
    pub(super) collisions: Collisions,
    pub(super) sources: LinkSources,
    opens: OpenAllowance,
}

impl Deferral {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, is_enabled: bool) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            is_enabled,
            collisions: Collisions::new(tree, cache),
            sources: LinkSources::new(tree, cache),
            opens: OpenAllowance::default(),
        }
    }

    /// Returns whether the node can defer any requests.
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    /// Returns whether a directory's file system has enough free space for asynchronous writes and creations.
    /// Nodes report success for those before home executes them, so the free blocks and inodes must far
    /// exceed what they could consume. Always false if prefetching is disabled.
    fn has_ample_space(&self, directory: u64) -> bool {
        self.is_enabled
            && self
                .tree
                .descriptor(directory)
                .and_then(|directory| rustix::fs::fstatfs(&*directory))
                .is_ok_and(|space| {
                    write_behind::has_ample_blocks(&space)
                        && (space.f_files == 0 || space.f_ffree >= FREE_INODES_MIN)
                })
    }

    /// Returns the flags with which the node may create files asynchronously in a directory, or 0. The node then reports
    /// success to the guest before home has created the file. This requires that every guest can create any
    /// name there, with a predictable owner and mode.
    pub(super) fn flags_of(&self, inode: u64) -> Result<u32> {
        if !self.has_ample_space(inode) {
            return Ok(0);
        }
        let opens = self.opens.files();
        if opens < OPENS_MIN && self.tree.inodes.budget.was_near_limit() {
            return Ok(0);
        }

        let (layers, descriptor) = (self.tree.layers(), self.tree.descriptor(inode)?);
        let directory = &descriptor.file;
        let stat = layers.stat(directory)?;
        let default_acl = layers.get_xattr(directory, c"system.posix_acl_default", &mut []);
        let owner = self.tree.credentials.own();
        let is_own = (stat.stx_uid, stat.stx_gid) == owner;
        let is_allowed = (is_own && stat.stx_mode & 0o7700 == 0o700 || stat.stx_mode & 0o7777 == 0o1777)
            && matches!(default_acl, Err(Errno::NODATA | Errno::OPNOTSUPP))
            && self.cache.coherence().is_some_and(|session| !session.has_mixed_credentials())
            // Only home can decide whether the data of a private temporary file stays on the node.
            && !directory.is_private()
            && layers.is_tree_writable(directory)?;
        if !is_allowed {
            return Ok(0);
        }
        let opened = layers.open_directory(directory, OFlags::empty())?;
        if write_behind::has_hidden_limit(opened.as_fd(), Some(owner)) {
            return Ok(0);
        }

        // A label may forbid executing a file.
        let has_no_xattrs = layers.list_xattrs(directory, &mut []) == Ok(0);
        let executes = has_no_xattrs
            && !rustix::fs::fstatvfs(opened.as_fd())?
                .f_flag
                .contains(StatVfsMountFlags::NOEXEC);
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        Ok(DEFERRABLE
            | with_field(MOUNT, self.sources.mount_of(opened.as_fd(), &stat).unwrap_or(0))
            | with_field(OPENS, u8::try_from(opens / OPENS_UNIT).unwrap_or(u8::MAX))
            | flag(default_acl == Err(Errno::NODATA), HAS_ACLS)
            | flag(has_no_xattrs, NO_XATTRS)
            | flag(executes, EXECUTES))
    }

    /// Examines home's `reply` to a FUSE request. If the request has collided, or was deferred and has failed, this invalidates the
    /// node's cache of the affected inodes, and returns a description for the user. Its job must then end.
    ///
    /// Such a request is executed [in arrival order](super::FileService::is_in_order). Call before sending the
    /// reply or reading the node's next frame.
    pub fn failure(&self, request: &[u8], reply: &[u8]) -> Option<String> {
        let request = RequestCursor::new(request).ok()?;
        let opcode = Opcode::from_wire(request.header.opcode)
            .filter(|it| may_change(*it) || is_deferred(&request.header))?;

        let collision = self.collisions.finish(&request);
        let error = is_deferred(&request.header).then(|| self.check_reply(opcode, request, reply));
        collision.or(error.flatten())
    }

    fn check_reply(&self, opcode: Opcode, mut request: RequestCursor<'_>, reply: &[u8]) -> Option<String> {
        let (header, name) = (request.header, request.clone().entry_name());
        let (status, body) = ReplyHeader::read_from_prefix(reply).ok()?;
        let errno = afield_linux::Errno::from_raw(-status.error);

        let (action, other) = match opcode {
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink => {
                let errno = self.check_creation(opcode, request, errno, body)?;
                return Some(self.fail("create", header.inode, name, errno));
            }
            _ if status.error == 0 => {
                self.check_success(opcode, request, body);
                return None;
            }
            Opcode::Link => (
                "create",
                request.record().ok().map(|link: LinkRequest| link.old_inode),
            ),
            Opcode::Unlink | Opcode::RemoveDirectory => ("remove", None),
            // Both records begin with the new directory.
            Opcode::Rename | Opcode::Rename2 => ("rename", request.record::<u64>().ok()),
            Opcode::SetLock => return Some(self.describe_lost_lock(header.inode, errno)),
            Opcode::Open => ("open", None),
            _ => ("change", None),
        };
        other.inspect(|inode| self.cache.invalidate(*inode));
        Some(self.fail(action, header.inode, name, errno))
    }

    /// Describes the failure of a lock that the node has granted. `ETIMEDOUT` stands for the end of its lease.
    pub fn describe_lost_lock(&self, inode: u64, errno: afield_linux::Errno) -> String {
        let cause = match errno {
            afield_linux::Errno::ETIMEDOUT => {
                "another process has opened it while the node did not answer".to_owned()
            }
            _ => io::Error::from(errno).to_string(),
        };
        format!("cannot lock {:?}: {cause}", self.tree.shown_path(inode, None))
    }

    /// Corrects what the node has assumed about a request that has succeeded.
    fn check_success(&self, opcode: Opcode, mut request: RequestCursor<'_>, body: &[u8]) {
        match (opcode, EntryReply::read_from_prefix(body)) {
            (Opcode::Link, Ok((entry, _))) => {
                // The node counts this lookup as one of its own.
                self.cache.forget_inode(entry.inode, 1);
                // The name leads to another file if home has copied a removed source.
                let source = request.record().ok().map(|link: LinkRequest| link.old_inode);
                let replaced = source.filter(|source| *source != entry.inode);
                replaced.inspect(|source| self.cache.invalidate(*source));
                if entry.entry_valid == 0 || replaced.is_some() {
                    self.cache.invalidate(request.header.inode);
                }
            }
            (Opcode::Open, _)
                if !keeps_cache(body) && !self.appends(request.clone(), request.header.inode) =>
            {
                self.cache.invalidate(request.header.inode)
            }
            _ => {}
        }
    }

    /// Returns the error of a creation, unless it has made the inode that the node assumes.
    fn check_creation(
        &self,
        opcode: Opcode,
        request: RequestCursor<'_>,
        errno: afield_linux::Errno,
        body: &[u8],
    ) -> Option<afield_linux::Errno> {
        let (parent, inode) = (request.header.inode, assigned_id(&request.header));

        // From here on, the reply's own lookup count keeps the inode.
        self.cache.forget_inode(inode, 1);
        match EntryReply::read_from_prefix(body) {
            Ok((entry, rest)) if entry.inode == inode => {
                if entry.entry_valid == 0 {
                    self.cache.invalidate(parent);
                }
                let is_cacheable =
                    entry.attributes_valid != 0 && (opcode != Opcode::Create || keeps_cache(rest));
                if entry.entry_valid == 0
                    || !(is_cacheable || opcode == Opcode::Create && self.appends(request, inode))
                {
                    self.cache.invalidate(inode);
                }
                None
            }
            // Another process has taken the new entry away at once. Only a file that the guest has opened is still needed.
            Ok((entry, _)) => {
                self.cache.forget_inode(entry.inode, 1);
                self.cache.invalidate(inode);
                (opcode == Opcode::Create).then_some(afield_linux::Errno::ESTALE)
            }
            Err(_) => {
                self.cache.invalidate(inode);
                Some(errno)
            }
        }
    }

    /// Returns whether an `OPEN` or `CREATE` of `inode` is for appending, for which home allows no caching, and the node needs no
    /// invalidation. A holder keeps track of the size, so it must learn of other writers.
    fn appends(&self, mut request: RequestCursor<'_>, inode: u64) -> bool {
        let mark = self.tree.inodes.get(inode).ok().and_then(|inode| inode.mark());
        let is_current = !is_delegated(&request.header) || mark.is_some_and(|mark| mark.is_alive());
        // Both records begin with the flags.
        is_current
            && request
                .record::<u32>()
                .is_ok_and(|flags| flags & libc::O_APPEND as u32 != 0)
    }

    /// Handles the failure at home of a file operation that the node has already reported to the guest as
    /// successful. Invalidates the node's cache of the inode, and returns a description for the user.
    fn fail(&self, action: &str, inode: u64, name: Option<&CStr>, errno: afield_linux::Errno) -> String {
        self.cache.invalidate(inode);
        // Another process may have removed or renamed it.
        let path = match self.tree.descriptor(inode) {
            Ok(_) => self.tree.shown_path(inode, name),
            Err(_) => self.tree.last_path(inode, name),
        };
        format!("cannot {action} {path:?}: {}", io::Error::from(errno))
    }
}

/// Returns whether home's reply to an `OPEN` or `CREATE` allows the caching that the node has begun.
fn keeps_cache(open: &[u8]) -> bool {
    OpenReply::read_from_prefix(open)
        .is_ok_and(|(open, _)| open.open_flags & open_reply_flag::KEEP_CACHE != 0)
}

/// Registers a newly created file under the FUSE inode ID that the node chose, if any. The node chooses
/// the ID when it reports a creation as successful without waiting for home.
pub(super) fn assign_inode(tree: &Tree, header: &RequestHeader, stat: impl FnOnce() -> Result<Statx>) {
    if is_deferred(header)
        && let Ok(stat) = stat()
    {
        tree.inodes.assign(assigned_id(header), InodeIdentity::of(&stat));
    }
}

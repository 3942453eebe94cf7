//! Gives a node the files and locks that its jobs may [hold](afield_link::deferred), and finds those that stand in the way
//! of another node's request.

use std::collections::HashSet;
use std::ffi::CStr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};

use afield_abi::fuse::{LinkRequest, Opcode, Rename2Request, RenameRequest};
use afield_link::deferred::NAMES_MAX;
use afield_linux::{Pid, lock};
use rustix::io::Errno;

use super::decode::Request;
use super::inodes::Identity;
use super::open::OpenFile;
use super::{CachePolicy, Result, Tree, write_behind};
use crate::coherence::{Grant, Mark};

/// Maximum total size of the names in a directory that the user has named.
const NAMES_BYTES_MAX: usize = 512 << 10;

/// Maximum number of directories that are remembered as having more.
const TOO_LARGE_MAX: usize = 1024;

/// One node's delegations.
#[derive(Debug)]
pub struct Delegations {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    too_large: Mutex<HashSet<u64>>,
}

impl Delegations {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            too_large: Mutex::default(),
        }
    }

    fn mark(&self, inode: u64) -> Option<Arc<Mark>> {
        self.tree.inodes.get(inode).ok()?.mark()
    }

    /// Records that the node holds `inode`.
    pub(super) fn hold(&self, inode: u64) {
        if let (Some(session), Some(mark)) = (self.cache.coherence(), self.mark(inode)) {
            session.holder.hold(&mark);
        }
    }

    /// Gives the node a directory in a tree that the user has named for the job of guest `pid`. Returns its names, each followed by a NUL.
    pub(super) fn hold_owned(
        &self,
        pid: Pid,
        inode: u64,
        may_defer: impl FnOnce() -> bool,
    ) -> Option<Vec<u8>> {
        let (layers, directory) = (self.tree.layers(), self.tree.descriptor(inode).ok()?);
        let is_named = self
            .tree
            .inodes
            .owner
            .get()?
            .upgrade()?
            .owns(pid, &|| layers.path(&directory.file).ok());
        let is_users = || {
            layers
                .stat(&directory.file)
                .is_ok_and(|stat| stat.stx_uid == self.tree.credentials.own().0)
        };
        if !is_named || lock(&self.too_large).contains(&inode) || !is_users() || !may_defer() {
            return None;
        }

        // Another node's change either sees this grant, or has begun before the test.
        let session = self.cache.coherence()?;
        if self
            .mark(inode)?
            .file_grant()
            .is_some_and(|grant| !grant.is_of(&session.holder))
        {
            return None;
        }
        self.hold(inode);
        if session.are_others_changing() {
            return None;
        }

        let entries = layers.entries(&directory.file).ok()?;
        let names = entries.iter().map(|entry| entry.name.to_bytes_with_nul());
        let names: Vec<u8> = names
            .filter(|name| !matches!(*name, b".\0" | b"..\0"))
            .flatten()
            .copied()
            .collect();
        if entries.len() > NAMES_MAX || names.len() > NAMES_BYTES_MAX {
            let mut too_large = lock(&self.too_large);
            if too_large.len() >= TOO_LARGE_MAX {
                too_large.clear();
            }
            too_large.insert(inode);
            return None;
        }
        Some(names)
    }

    /// Lets the node grant the locks of an open file.
    pub(super) fn lease(&self, file: Arc<OpenFile>) -> Result<()> {
        let (inode, session) = (
            Arc::clone(&file.inode.0),
            self.cache.coherence().ok_or(Errno::AGAIN)?,
        );
        let mark = inode.mark().filter(|mark| mark.is_alive()).ok_or(Errno::AGAIN)?;
        // Another node that knows the file might open it without waiting, which could not wait for a recall.
        let is_private = session.has_one_watcher(&mark) && !file.transferred.load(Ordering::Relaxed);
        if !is_private || self.tree.inodes.chain.redirects() || !write_behind::allows_write_behind(&file) {
            return Err(Errno::AGAIN);
        }
        session.holder.lease(&mark, inode.id, file)
    }

    /// Returns the delegations that nodes must return before home executes a request that a guest waits for.
    pub(super) fn conflicts(&self, opcode: Opcode, request: &Request<'_>) -> Vec<Grant> {
        let Some(session) = self.cache.coherence().filter(|_| super::may_change(opcode)) else {
            return Vec::new();
        };

        let inode = request.header.inode;
        // An open with `O_NONBLOCK` would fail rather than wait for the lease.
        let locks = (opcode == Opcode::Open)
            .then(|| self.mark(inode)?.lock_grant())
            .flatten();
        let changed = match session.has_others() {
            true => self.changed_by(opcode, request.clone()).unwrap_or_default(),
            false => Vec::new(),
        };
        let files = changed
            .into_iter()
            .filter_map(|inode| self.mark(inode)?.file_grant());
        files
            .filter(|grant| !grant.is_of(&session.holder))
            .chain(locks)
            .collect()
    }

    /// Returns the inodes whose names or permissions a request may change.
    fn changed_by(&self, opcode: Opcode, mut request: Request<'_>) -> Result<Vec<u64>> {
        let inode = request.header.inode;
        let entry = |directory: u64, name: &CStr| {
            let stat = self
                .tree
                .layers()
                .stat_entry(&self.tree.descriptor(directory).ok()?.entry(name));
            Some(self.tree.inodes.find(&Identity::of(&stat.ok()?))?.id)
        };

        let mut inodes = vec![inode];
        match opcode {
            Opcode::Unlink | Opcode::RemoveDirectory => inodes.extend(entry(inode, request.name()?)),
            Opcode::Rename | Opcode::Rename2 => {
                let to = match opcode {
                    Opcode::Rename => request.record::<RenameRequest>()?.new_directory,
                    _ => request.record::<Rename2Request>()?.new_directory,
                };
                inodes.extend(
                    [
                        entry(inode, request.name()?),
                        Some(to),
                        entry(to, request.name()?),
                    ]
                    .into_iter()
                    .flatten(),
                );
            }
            Opcode::Link => inodes.push(request.record::<LinkRequest>()?.old_inode),
            Opcode::SetAttributes | Opcode::SetExtended | Opcode::RemoveExtended => {}
            _ if opcode.changes_names() => {}
            _ => inodes.clear(),
        }
        Ok(inodes)
    }
}

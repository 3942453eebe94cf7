//! Gives a node the files that its jobs may [hold](afield_link::deferred), and finds those that stand in the way
//! of another node's request.

use std::cell::Cell;
use std::collections::HashMap;
use std::ffi::CStr;
use std::sync::{Arc, Weak};

use afield_abi::fuse::{LinkRequest, Opcode, Rename2Request, RenameRequest};
use afield_link::areas::Area;
use afield_link::deferred::NAMES_MAX;
use afield_linux::{Limit, Pid};
use afield_sync::Mutex;

use super::decode::RequestCursor;
use super::inodes::InodeIdentity;
use super::{CachePolicy, Result, Tree, changes};
use crate::coherence::{DelegationGrant, Mark};

/// Maximum total size of the names in a directory that the user has named.
const NAMES_BYTES_MAX: Limit = Limit::new(4 << 20, 128);

/// The size up to which the first change brings them. Sending more would slow a job that makes only one, so it first waits
/// once for each quarter of this size.
const AT_ONCE_BYTES_MAX: Limit = Limit::new(512 << 10, 64);

/// Maximum number of directories that are remembered as having more.
const LARGE_MAX: Limit = Limit::new(1024, 1);

/// One node's delegations.
#[derive(Debug)]
pub struct Delegations {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    /// For each large directory, how many further requests for it are refused.
    large: Mutex<HashMap<u64, usize>>,
}

impl Delegations {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            large: Mutex::default(),
        }
    }

    fn mark(&self, inode: u64) -> Option<Arc<Mark>> {
        self.tree.inodes.get(inode).ok()?.mark()
    }

    /// Returns whether the node has been given `inode` for guest `pid`, and has not returned it. A job's files stay with its node
    /// when it ends, but are of no use to the next.
    pub(super) fn is_held_for(&self, pid: Pid, inode: u64) -> bool {
        let inode = self
            .tree
            .inodes
            .get(inode)
            .ok()
            .filter(|inode| *inode.held_for.lock() == pid);
        let grant = inode
            .and_then(|inode| inode.mark()?.file_grant())
            .zip(self.cache.coherence());
        grant.is_some_and(|(grant, session)| grant.is_of(&session.holder) && grant.is_held())
    }

    fn hold(&self, pid: Pid, inode: u64) -> Option<()> {
        let inode = self.tree.inodes.get(inode).ok()?;
        let is_given = self.cache.coherence()?.holder.hold(&*inode.mark()?);
        is_given.then(|| *inode.held_for.lock() = pid)
    }

    /// Gives the node `inode`, which it has created in `directory`, if it holds that.
    pub(super) fn hold_new(&self, pid: Pid, directory: u64, inode: u64) -> Option<()> {
        let holder = &self.cache.coherence()?.holder;
        let is_holder = self.mark(directory)?.file_grant()?.is_of(holder);
        is_holder.then(|| self.hold(pid, inode))?
    }

    /// Gives the node a directory in a tree that the user has named for the job of guest `pid`. Returns its area, and its names, each followed by a NUL.
    pub(super) fn hold_owned(
        &self,
        pid: Pid,
        inode: u64,
        may_defer: impl FnOnce() -> bool,
    ) -> Option<(Area, Vec<u8>)> {
        let (layers, directory) = (self.tree.layers(), self.tree.descriptor(inode).ok()?);
        let area = owned_area(&self.tree, pid, inode)?;
        let is_users = || {
            layers
                .stat(&directory.file)
                .is_ok_and(|stat| stat.stx_uid == self.tree.credentials.own().0)
        };
        if self.is_postponed(inode) || !is_users() || !may_defer() {
            return None;
        }

        // Another node's change either sees this grant, or has begun before the second test. The first one keeps a change
        // that is waiting for a recall from needing another.
        let session = self.cache.coherence()?;
        if session.are_others_changing() || self.hold(pid, inode).is_none() || session.are_others_changing() {
            return None;
        }

        let entries = layers
            .entries(&directory.file)
            .inspect_err(|errno| tracing::debug!(inode, "not delegated: {errno}"))
            .ok()?;
        let names = entries.iter().map(|entry| entry.name.to_bytes_with_nul());
        let names: Vec<u8> = names
            .filter(|name| !matches!(*name, b".\0" | b"..\0"))
            .flatten()
            .copied()
            .collect();

        let mut large = self.large.lock();
        let has_waited = large.remove(&inode).is_some();
        let refusals = match names.len() {
            bytes if entries.len() > NAMES_MAX || bytes > NAMES_BYTES_MAX.get() => usize::MAX,
            bytes if bytes > AT_ONCE_BYTES_MAX.get() && !has_waited => 4 * bytes / AT_ONCE_BYTES_MAX.get(),
            _ => return Some((area, names)),
        };
        if large.len() >= LARGE_MAX.get() {
            large.clear();
        }
        large.insert(inode, refusals);
        None
    }

    /// Counts a request for a directory, and returns whether that is refused for its size.
    fn is_postponed(&self, inode: u64) -> bool {
        let mut large = self.large.lock();
        let refusals = large.get_mut(&inode).filter(|refusals| **refusals > 0);
        refusals.map(|refusals| *refusals -= 1).is_some()
    }

    /// Returns the inodes that a request may change and that other nodes hold.
    pub(super) fn conflicts(
        &self,
        opcode: Opcode,
        request: &RequestCursor<'_>,
    ) -> Vec<(Arc<Mark>, DelegationGrant)> {
        let session = self.cache.coherence();
        let Some(session) =
            session.filter(|session| changes::changes(opcode, request) && session.has_others())
        else {
            return Vec::new();
        };

        let changed = changed_by(&self.tree, opcode, request.clone()).unwrap_or_default();
        // A node holds a file along with its directory.
        let file = self
            .tree
            .inodes
            .get(request.header.inode)
            .ok()
            .filter(|it| !it.is_directory() && !changed.is_empty());
        let adopted = file.and_then(|file| file.mark().zip(self.mark(file.parent()?)?.file_grant()));

        let marks = changed.into_iter().filter_map(|inode| self.mark(inode));
        let held = marks
            .filter_map(|mark| mark.file_grant().map(|grant| (mark, grant)))
            .chain(adopted);
        held.filter(|(_, grant)| !grant.is_of(&session.holder)).collect()
    }

    /// Recalls what other nodes hold of the inodes that a request may change, if it `may_wait`. Returns what they still hold.
    pub(super) fn recall_for(
        &self,
        opcode: Opcode,
        request: &RequestCursor<'_>,
        may_wait: bool,
    ) -> Vec<Arc<Mark>> {
        // The holder continues until the recall reaches it, so a name may lead to another file after the wait.
        loop {
            let held = self.conflicts(opcode, request);
            if held.is_empty() || !may_wait || !held.iter().all(|(_, grant)| grant.await_return()) {
                return held.into_iter().map(|(mark, _)| mark).collect();
            }
        }
    }
}

/// Returns whether `directory` is in a tree that the user has named for the job of guest `pid`, and outside a repository's metadata.
pub(super) fn is_owned(tree: &Tree, pid: Pid, directory: u64) -> bool {
    owned_area(tree, pid, directory) == Some(Area::Files)
}

/// Returns the area of `directory`, if the job of guest `pid` may hold that.
pub(super) fn owned_area(tree: &Tree, pid: Pid, directory: u64) -> Option<Area> {
    let area = Cell::new(None);
    let path = || {
        let path = tree
            .descriptor(directory)
            .and_then(|it| tree.layers().path(&it.file));
        path.ok().inspect(|path| area.set(Area::of(path)))
    };

    let owner = tree.inodes.owner.get().and_then(Weak::upgrade)?;
    owner.owns(pid, &path).then(|| area.get())?
}

/// Returns the ID of the file `name` in `directory`, or `None` if the node does not know that file.
pub(super) fn inode_named(tree: &Tree, directory: u64, name: &CStr) -> Result<Option<u64>> {
    let stat = tree
        .layers()
        .stat_entry(&tree.descriptor(directory)?.entry(name))?;
    Ok(tree.inodes.find(&InodeIdentity::of(&stat)).map(|inode| inode.id))
}

/// Returns the inodes whose names or permissions a request may change, or that it opens.
pub(super) fn changed_by(tree: &Tree, opcode: Opcode, mut request: RequestCursor<'_>) -> Result<Vec<u64>> {
    let inode = request.header.inode;
    let entry = |directory: u64, name: &CStr| inode_named(tree, directory, name).ok().flatten();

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
        Opcode::Open | Opcode::SetAttributes | Opcode::SetExtended | Opcode::RemoveExtended => {}
        _ if opcode.changes_names() => {}
        _ => inodes.clear(),
    }
    Ok(inodes)
}

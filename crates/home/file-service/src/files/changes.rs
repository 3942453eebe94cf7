//! Counts a node's own changes to files, for which it gets no invalidations.
//!
//! No prefetching begins during such a change, and replies that overlap with one are invalidated. But a job that holds a tree
//! changes it all the time while it reads other files. Its changes, and all writes, are *confined*: they count only for the inodes that they modify.

use std::collections::{HashSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering, fence};

use afield_abi::fuse::{LinkRequest, Opcode, OpenRequest, SetAttributesRequest, set_flag};
use afield_link::deferred::{HOLDS, is_deferred};
use afield_linux::Limit;
use afield_sync::Mutex;
use rustix::io::Errno;

use super::Tree;
use super::decode::RequestCursor;
use super::delegation::inode_named;

/// Maximum number of inodes of completed, confined changes that are remembered.
const LOG_MAX: Limit = Limit::new(4096, 4);

/// Counts the file-modifying requests from one node, to detect those that race with a prefetch.
#[derive(Debug, Default)]
pub(super) struct Changes {
    begun: AtomicU64,
    ended: AtomicU64,
    confined: Mutex<Confined>,
}

/// The inodes of confined changes.
#[derive(Debug, Default)]
struct Confined {
    running: Vec<u64>,
    /// Those of the latest completed changes, oldest first.
    log: VecDeque<u64>,
    /// The number of entries that the log has ever had.
    logged: u64,
}

/// The point from which a prefetch races with changes.
#[derive(Debug, Clone, Copy)]
pub(super) struct Position {
    /// The number of other changes, or `None` if one was in progress.
    settled: Option<u64>,
    logged: u64,
}

/// Guard that counts a file-modifying request as in progress, so that a concurrent prefetch can detect the
/// race.
#[derive(Debug)]
pub struct ChangeInProgress<'a> {
    changes: &'a Changes,
    /// Set for a confined change.
    inodes: Option<Vec<u64>>,
}

impl Drop for ChangeInProgress<'_> {
    fn drop(&mut self) {
        if let Some(inodes) = &self.inodes {
            return self.changes.confined.lock().complete(inodes);
        }

        let ended = self.changes.ended.fetch_add(1, Ordering::SeqCst);
        debug_assert!(
            ended < self.changes.begun.load(Ordering::SeqCst),
            "a change ends once, after it has begun"
        );
    }
}

impl Confined {
    fn complete(&mut self, inodes: &[u64]) {
        for inode in inodes {
            if let Some(index) = self.running.iter().position(|other| other == inode) {
                self.running.swap_remove(index);
            }
            self.log.push_back(*inode);
            self.logged += 1;
        }
        self.log.drain(..self.log.len().saturating_sub(LOG_MAX.get()));
    }
}

impl Changes {
    /// Returns a guard to hold while executing `request`, if it may modify files.
    pub(super) fn begin(
        &self,
        tree: &Tree,
        opcode: Opcode,
        request: &RequestCursor<'_>,
    ) -> Option<ChangeInProgress<'_>> {
        changes(opcode, request).then(|| {
            let inodes = confinement(tree, opcode, request.clone());
            match &inodes {
                Some(inodes) => self.confined.lock().running.extend(inodes),
                None => _ = self.begun.fetch_add(1, Ordering::SeqCst),
            }
            fence(Ordering::Release);
            ChangeInProgress {
                changes: self,
                inodes,
            }
        })
    }

    pub(super) fn position(&self) -> Position {
        Position {
            settled: self.settled(),
            logged: self.confined.lock().logged,
        }
    }

    /// Returns those of `inodes` that the node may have changed since `position`.
    pub(super) fn since(&self, position: Position, inodes: &HashSet<u64>) -> HashSet<u64> {
        let is_settled = position.settled.is_some() && self.settled() == position.settled;
        let confined = self.confined.lock();
        match confined
            .log
            .len()
            .checked_sub((confined.logged - position.logged) as usize)
        {
            Some(start) if is_settled => {
                let changed = confined.log.range(start..).chain(&confined.running);
                changed.filter(|inode| inodes.contains(inode)).copied().collect()
            }
            _ => inodes.clone(),
        }
    }

    /// Returns how many of the node's file-modifying requests have completed, or `None` while one is in
    /// progress. Confined ones do not count.
    pub(super) fn settled(&self) -> Option<u64> {
        // As in a seqlock: a caller that has seen part of a change must also see that it has begun.
        fence(Ordering::Acquire);
        let ended = self.ended.load(Ordering::SeqCst);
        (self.begun.load(Ordering::SeqCst) == ended).then_some(ended)
    }
}

/// Returns all inodes that a change modifies, if it is confined.
fn confinement(tree: &Tree, opcode: Opcode, mut request: RequestCursor<'_>) -> Option<Vec<u64>> {
    let header = request.header;
    let mut inodes = vec![header.inode];
    let mut add_entry = |directory, name| match inode_named(tree, directory, name) {
        Err(Errno::NOENT) => Some(()),
        // A prefetch may be about to find a file that the node does not know yet.
        found => found.ok()?.map(|inode| inodes.push(inode)),
    };

    match opcode {
        Opcode::Write if tree.inodes.chain.is_transparent() => {}
        Opcode::SetAttributes if tree.inodes.chain.is_transparent() && is_behind(request.clone()) => {}
        _ if header.padding & HOLDS == 0 => return None,
        Opcode::MakeDirectory | Opcode::SymbolicLink | Opcode::Open | Opcode::SetAttributes => {}
        Opcode::Link => inodes.push(request.record::<LinkRequest>().ok()?.old_inode),
        Opcode::Create | Opcode::Unlink | Opcode::RemoveDirectory => {
            add_entry(header.inode, request.entry_name()?)?
        }
        // Any other rename may take a whole subtree out of the held one.
        Opcode::Rename if is_deferred(&header) => {
            let to = request.record::<u64>().ok()?;
            add_entry(header.inode, request.name().ok()?)?;
            add_entry(to, request.name().ok()?)?;
            inodes.push(to);
        }
        _ => return None,
    }
    Some(inodes)
}

/// Returns whether a `SETATTR` is sent like a write to its open file.
fn is_behind(mut request: RequestCursor<'_>) -> bool {
    request
        .record()
        .is_ok_and(|set: SetAttributesRequest| set.valid & set_flag::BEHIND != 0)
}

/// Returns true if a FUSE request may modify files. Prefetching must detect such requests, because a node
/// gets no cache invalidations for its own changes.
pub(super) fn changes(opcode: Opcode, request: &RequestCursor<'_>) -> bool {
    match opcode {
        Opcode::Open => {
            let mut request = request.clone();
            let flags = request
                .record::<OpenRequest>()
                .map_or(u32::MAX, |open| open.flags);
            flags & (libc::O_ACCMODE | libc::O_TRUNC) as u32 != libc::O_RDONLY as u32
        }
        Opcode::Release => false,
        _ => super::may_change(opcode),
    }
}

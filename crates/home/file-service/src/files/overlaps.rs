//! Detects that another process has changed a tree while a job's deferred changes to it were on their way.
//!
//! The success of a deferred request proves nothing: the other process may have made a lock file, updated the data and
//! removed the lock, all while the job "took" that lock on its node and read its cache. So a request overlaps with any
//! [unseen](crate::coherence::ForeignChange) change to a name in the job's trees. A write counts only for the files that the
//! request concerns, because the job's own output may be redirected into the tree.

use std::sync::Arc;

use afield_abi::fuse::Opcode;
use afield_link::deferred::{HOLDS, is_deferred, links_source};
use afield_linux::Pid;
use afield_sync::Mutex;

use super::decode::RequestCursor;
use super::delegation::{changed_by, is_owned};
use super::{CachePolicy, Tree};
use crate::coherence::ForeignChange;

#[derive(Debug)]
pub(super) struct Overlaps {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    /// The last caller, and the sequence number up to which all changes are outside its trees.
    checked: Mutex<(Pid, u64)>,
}

impl Overlaps {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            checked: Mutex::new((Pid::NONE, 0)),
        }
    }

    /// Returns a change that overlaps with a request, if the node has deferred that under a delegation.
    pub(super) fn find(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<ForeignChange> {
        let header = request.header;
        let session = self
            .cache
            .coherence()
            .filter(|_| is_deferred(&header) && header.padding & HOLDS != 0)?;
        let unseen = session.unseen();
        let latest = unseen.iter().map(|(_, number)| *number).max()?;

        // The promise does not cover a link source, and a link does not depend on its data.
        let targets = match links_source(&header) {
            true => vec![header.inode],
            false => changed_by(&self.tree, opcode, request.clone()).unwrap_or_default(),
        };
        let (pid, checked) = *self.checked.lock();
        let overlap = unseen.into_iter().find(|&(change, number)| match change {
            ForeignChange::Unknown => true,
            ForeignChange::Names(inode) | ForeignChange::Data(inode) if targets.contains(&inode) => true,
            ForeignChange::Names(inode) => {
                (pid != header.pid || number > checked)
                    && is_owned(&self.tree, header.pid, inode) != Some(false)
            }
            ForeignChange::Data(_) => false,
        });

        if overlap.is_none() {
            *self.checked.lock() = (header.pid, latest);
        }
        overlap.map(|(change, _)| change)
    }

    /// Like [`find`](Self::find), but returns a description for the user.
    pub(super) fn describe(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<String> {
        let own = |name| self.tree.shown_path(request.header.inode, name);
        let cause = match self.find(opcode, request)? {
            ForeignChange::Unknown => {
                "the kernel has dropped the reports of other processes' changes".to_owned()
            }
            ForeignChange::Names(inode) | ForeignChange::Data(inode) => {
                format!(
                    "another process has changed {:?} at the same time",
                    self.tree.shown_path(inode, None)
                )
            }
        };
        Some(format!(
            "cannot change {:?}: {cause}",
            own(request.clone().entry_name())
        ))
    }
}

//! Refuses a node's request if it collides with another process's change.
//!
//! Most requests take effect after the changes that the node [has not seen](ForeignChange), as if the job had been a little slower.
//! Two kinds cannot be treated so:
//!
//! * A deferred request [claims](CLAIMS_NAME) a name that another process has changed. Its success would prove nothing: that process may
//!   have made a lock file, updated the data and removed the lock, all while the job "took" the lock on its node and read its cache.
//! * A [late change](super::late_changes) would destroy another process's work.
//!
//! A deferred request that fails at home is a third kind, which [`deferred`](super::deferred) finds.
//!
//! Each request is examined once, in the order of arrival, because the next frame may already have another view.

use std::ffi::{CStr, CString};
use std::sync::Arc;

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::deferred::{CLAIMS_NAME, CLAIMS_NEW_NAME, is_delegated};
use afield_sync::Mutex;
use rustix::io::Errno;

use super::decode::RequestCursor;
use super::delegation::inode_named;
pub(super) use super::late_changes::DELAY_MAX;
use super::late_changes::{LateChanges, Verdict};
use super::{CachePolicy, Result, Tree, bytecode};
use crate::coherence::{ForeignChange, Subscription};

/// Maximum number of files that are remembered for renewal. A job ends at its first collision.
const COLLIDED_MAX: usize = 1024;

#[derive(Debug)]
pub(super) struct Collisions {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    pub(super) late: LateChanges,
    /// The ID of the last request that was refused, and the reason. Such a request is answered before the next is examined.
    refused: Mutex<Option<(u64, Verdict)>>,
}

impl Collisions {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            late: LateChanges::new(tree),
            refused: Mutex::default(),
        }
    }

    /// Decides whether to refuse a request.
    pub(super) fn examine(&self, opcode: Opcode, request: &RequestCursor<'_>) -> bool {
        let verdict = self.cache.coherence().and_then(|session| {
            let lost = self
                .begin_claim(session, request)
                .map(|text| Verdict::Collision(text, None));
            lost.or_else(|| self.late.judge(session, opcode, request.clone()))
        });
        let Some(verdict) = verdict else { return false };
        *self.refused.lock() = Some((request.header.unique, verdict));
        true
    }

    /// Fails if the request with this `header` has been refused.
    pub(super) fn check(&self, header: &RequestHeader) -> Result<()> {
        match &*self.refused.lock() {
            Some((unique, Verdict::Collision(..))) if *unique == header.unique => Err(Errno::BUSY),
            // This makes the node's kernel look the path up again.
            Some((unique, Verdict::Moved)) if *unique == header.unique => Err(Errno::STALE),
            _ => Ok(()),
        }
    }

    /// Describes the collision of a request that has just been answered, if it has had one.
    pub(super) fn finish(&self, request: &RequestCursor<'_>) -> Option<String> {
        let header = request.header;
        let session = self.cache.coherence().filter(|_| is_claim(&header));
        // Another process may have come between the examination and the execution.
        let winner = session.and_then(Subscription::end_claim);

        let refused = self
            .refused
            .lock()
            .take_if(|(unique, _)| *unique == header.unique);
        if let Some((_, Verdict::Collision(text, file))) = refused {
            let mut collided = self.late.collided.lock();
            let file = file.filter(|_| collided.len() < COLLIDED_MAX);
            collided.extend(file);
            return Some(text);
        }
        Some(self.describe(&winner?, request))
    }

    /// Describes the collision of a request that claims a name which another process has changed.
    fn begin_claim(&self, session: &Subscription, request: &RequestCursor<'_>) -> Option<String> {
        let header = request.header;
        if !is_claim(&header) {
            return None;
        }

        let names = request.clone().changed_names();
        let claims = names.iter().zip([CLAIMS_NAME, CLAIMS_NEW_NAME]);
        let claimed = claims
            .filter(|(_, bit)| header.padding & bit != 0)
            .flat_map(|(name, _)| changes_to(*name));
        // A file that the job has made can serve as a token too.
        let moved = match names[..] {
            [(directory, old), _] => inode_named(&self.tree, directory, old).ok().flatten(),
            _ => None,
        };

        let mut rivals = Vec::from_iter(claimed.chain(moved.map(ForeignChange::Moved)));
        if bytecode::is_cache(&self.tree, header.inode) {
            rivals.clear();
        }
        let own = names.into_iter().flat_map(changes_to).collect();
        Some(self.describe(&session.begin_claim(rivals, own)?, request))
    }

    fn describe(&self, winner: &ForeignChange, request: &RequestCursor<'_>) -> String {
        let own = || (self.tree).shown_path(request.header.inode, request.clone().entry_name());
        let (path, what) = match winner {
            ForeignChange::Unknown => {
                let cause = "the kernel has dropped the reports of other processes' changes";
                return format!("cannot change {:?}: {cause}", own());
            }
            ForeignChange::Name(directory, name) => {
                let name = CString::new(&**name).ok();
                (self.tree.shown_path(*directory, name.as_deref()), "it")
            }
            ForeignChange::Names(_) => (own(), "its directory"),
            ForeignChange::Data(inode) | ForeignChange::Moved(inode) => {
                (self.tree.shown_path(*inode, None), "it")
            }
        };
        format!("cannot change {path:?}: another process has changed {what} at the same time")
    }
}

/// Returns whether a request may claim a name or a file.
fn is_claim(header: &RequestHeader) -> bool {
    let is_rename = matches!(
        Opcode::from_wire(header.opcode),
        Some(Opcode::Rename | Opcode::Rename2)
    );
    is_delegated(header) && (is_rename || header.padding & CLAIMS_NAME != 0)
}

/// Returns the changes that may concern an entry.
fn changes_to((directory, name): (u64, &CStr)) -> [ForeignChange; 3] {
    [
        ForeignChange::Name(directory, name.to_bytes().into()),
        ForeignChange::Names(directory),
        ForeignChange::Unknown,
    ]
}

/// Returns whether a request that has failed with `errno` has only removed a name that another process had just removed.
pub(super) fn is_redundant_removal(opcode: Opcode, header: &RequestHeader, errno: Errno) -> bool {
    matches!(opcode, Opcode::Unlink | Opcode::RemoveDirectory)
        && errno == Errno::NOENT
        && is_delegated(header)
        && header.padding & CLAIMS_NAME == 0
}

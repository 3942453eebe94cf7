//! Detects that a job's deferred change collides with another process's.
//!
//! Most deferred requests are buffered writes. They take effect after the changes that the node [has not seen](ForeignChange), as if
//! the job had been a little slower. Two kinds cannot be treated so:
//!
//! * A request [claims](CLAIMS_NAME) a name that another process has changed. Its success would prove nothing: that process may have
//!   made a lock file, updated the data and removed the lock, all while the job "took" the lock on its node and read its cache.
//! * A request is *late*, as after an outage, and changes what another process has changed. A formatter must not overwrite
//!   what the user has saved in the meantime.
//!
//! A request that fails at home is a third kind, which [`deferred`](super::deferred) finds.

use std::ffi::CStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::deferred::{CLAIMS_NAME, CLAIMS_NEW_NAME, is_delegated, links_source};
use afield_linux::Timer;
use rustix::io::Errno;

use super::decode::RequestCursor;
use super::delegation::{changed_by, inode_named};
use super::{CachePolicy, Tree};
use crate::coherence::{ForeignChange, Subscription};

/// The age from which a request is late.
pub(super) const DELAY_MAX: Timer = Timer::new("late-changes", Duration::from_secs(1), Duration::ZERO);

/// A change by another process that a request must not follow.
#[derive(Debug)]
pub(super) struct Collision {
    change: ForeignChange,
    is_late: bool,
}

#[derive(Debug)]
pub(super) struct Collisions {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    /// The node's latest [clock](afield_link::deferred::Delegation::Clock).
    deferred_at_ns: AtomicU64,
}

impl Collisions {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            deferred_at_ns: AtomicU64::new(0),
        }
    }

    /// Records when the node has deferred the following requests.
    pub(super) fn set_time(&self, time_ns: u64) {
        self.deferred_at_ns.store(time_ns, Ordering::Relaxed);
    }

    fn is_late(&self) -> bool {
        let then = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.deferred_at_ns.load(Ordering::Relaxed));
        then.elapsed().is_ok_and(|age| age > DELAY_MAX.get())
    }

    /// Returns the collision of a request, if the node has deferred that under a delegation.
    pub(super) fn find(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<Collision> {
        let header = request.header;
        let session = self.cache.coherence();
        let session = session.filter(|session| is_delegated(&header) && session.has_unseen())?;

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
        if let Some(change) = first_unseen(session, claimed.chain(moved.map(ForeignChange::Moved))) {
            return Some(Collision {
                change,
                is_late: false,
            });
        }
        if !self.is_late() {
            return None;
        }

        // A link does not depend on the data of its source.
        let files = match links_source(&header) {
            true => Vec::new(),
            false => changed_by(&self.tree, opcode, request.clone()).unwrap_or_default(),
        };
        let changed = names
            .into_iter()
            .flat_map(changes_to)
            .chain(files.into_iter().map(ForeignChange::Data));
        let change = first_unseen(session, changed.chain([ForeignChange::Unknown]))?;
        Some(Collision {
            change,
            is_late: true,
        })
    }

    /// Like [`find`](Self::find), but returns a description for the user.
    pub(super) fn describe(&self, opcode: Opcode, request: &RequestCursor<'_>) -> Option<String> {
        let Collision { change, is_late } = self.find(opcode, request)?;
        let own = || {
            self.tree
                .shown_path(request.header.inode, request.clone().entry_name())
        };
        let (path, what) = match &change {
            ForeignChange::Unknown => {
                let cause = "the kernel has dropped the reports of other processes' changes";
                return Some(format!("cannot change {:?}: {cause}", own()));
            }
            ForeignChange::Name(directory, name) => {
                let name = std::ffi::CString::new(&**name).ok();
                (self.tree.shown_path(*directory, name.as_deref()), "it")
            }
            ForeignChange::Names(_) => (own(), "its directory"),
            ForeignChange::Data(inode) | ForeignChange::Moved(inode) => {
                (self.tree.shown_path(*inode, None), "it")
            }
        };

        let when = match is_late {
            true => "while the job's change was delayed",
            false => "at the same time",
        };
        Some(format!(
            "cannot change {path:?}: another process has changed {what} {when}"
        ))
    }
}

/// Returns the changes that may concern an entry.
fn changes_to((directory, name): (u64, &CStr)) -> [ForeignChange; 3] {
    [
        ForeignChange::Name(directory, name.to_bytes().into()),
        ForeignChange::Names(directory),
        ForeignChange::Unknown,
    ]
}

fn first_unseen(
    session: &Subscription,
    mut changes: impl Iterator<Item = ForeignChange>,
) -> Option<ForeignChange> {
    changes.find(|change| session.is_unseen(change))
}

/// Returns whether a request that has failed with `errno` has only removed a name that another process had just removed.
pub(super) fn is_redundant_removal(opcode: Opcode, header: &RequestHeader, errno: Errno) -> bool {
    matches!(opcode, Opcode::Unlink | Opcode::RemoveDirectory)
        && errno == Errno::NOENT
        && is_delegated(header)
        && header.padding & CLAIMS_NAME == 0
}

//! Records a node's changes to a file, to distinguish them from those of other processes.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{CopyRangeRequest, Opcode, WriteRequest};
use rustix::fs::Statx;

use super::Tree;
use super::changes::changes;
use super::decode::RequestCursor;
use super::inodes::InodeIdentity;

/// The node's changes to one inode.
#[derive(Debug, Default)]
pub struct OwnChanges {
    /// When the latest had been executed, in nanoseconds since 1970.
    latest_ns: AtomicU64,
    has_appended: AtomicBool,
}

impl OwnChanges {
    /// Call after each change.
    pub(super) fn note(&self) {
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let now_ns = u64::try_from(now.as_nanos()).unwrap_or(u64::MAX);
        self.latest_ns.store(now_ns, Ordering::Relaxed);
    }

    pub(super) fn has_appended(&self) -> bool {
        self.has_appended.load(Ordering::Relaxed)
    }
}

/// Records a request that has succeeded, if it changes an existing file. The handlers record creations and renames.
pub(super) fn note(tree: &Tree, opcode: Opcode, mut request: RequestCursor<'_>) {
    let id = match opcode {
        Opcode::CopyRange | Opcode::CopyRange64 => {
            request.record().map_or(0, |it: CopyRangeRequest| it.inode_out)
        }
        _ if changes(opcode, &request) && !opcode.changes_names() => request.header.inode,
        _ => return,
    };

    if let Ok(inode) = tree.inodes.get(id) {
        inode.own_changes.note();
        let appends = |write: WriteRequest| write.flags & libc::O_APPEND as u32 != 0;
        if opcode == Opcode::Write && request.record().is_ok_and(appends) {
            inode.own_changes.has_appended.store(true, Ordering::Relaxed);
        }
    }
}

/// Returns the ctime in `status`, as the time since 1970.
pub(super) fn change_time(status: &Statx) -> Duration {
    let seconds = Duration::from_secs(status.stx_ctime.tv_sec.try_into().unwrap_or(0));
    seconds.saturating_add(Duration::from_nanos(status.stx_ctime.tv_nsec.into()))
}

/// Returns whether the node has made the latest change to the file with this `status`.
pub(super) fn is_latest(tree: &Tree, status: &Statx) -> bool {
    tree.inodes.find(&InodeIdentity::of(status)).is_some_and(|inode| {
        change_time(status) <= Duration::from_nanos(inode.own_changes.latest_ns.load(Ordering::Relaxed))
    })
}

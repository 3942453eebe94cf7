//! Tracks whether a session's guests have different credentials, which limits what they may share in caches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_linux::Pid;

use super::rights::{CapabilityOverrides, Rights, effective_of};
use super::{CachePolicy, Tree};

/// Follows the credentials of a session's guests.
#[derive(Debug)]
pub struct Callers {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    /// Whether any guest has changed its credentials or started with non-default capabilities.
    rights_differ: AtomicBool,
}

impl Callers {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            rights_differ: AtomicBool::new(false),
        }
    }

    /// Records that a node's guests may have differing permissions, if a guest's `uid` or `gid` is not that
    /// of home's file server. Without this record, a lookup cached for one guest could let another guest
    /// bypass a permission check.
    pub(super) fn note_caller(&self, uid: u32, gid: u32) {
        if let Some(session) = self.cache.coherence()
            && (uid, gid) != self.tree.credentials.own()
            && uid != u32::MAX
            && gid != u32::MAX
        {
            session.set_mixed_credentials();
        }
    }

    /// Records the capabilities of a new job's deputy. Returns true if they differ from the default. By
    /// default, root has all of the file server's capabilities and other users have none.
    pub fn job_begins(&self, pid: Pid) -> bool {
        self.rights_changed(pid);
        let is_unusual = self.tree.credentials.overrides().of(pid).is_some();
        if is_unusual {
            self.set_mixed_credentials();
        }
        is_unusual
    }

    /// Records that this node's guests may have different IDs or capabilities. A lookup cached for one guest
    /// may then be invalid for another. Call before a guest changes its credentials.
    pub fn set_mixed_credentials(&self) {
        self.rights_differ.store(true, Ordering::Release);
        if let Some(session) = self.cache.coherence() {
            session.set_mixed_credentials();
        }
    }

    /// Rereads a guest's capabilities from its deputy after a credential change.
    pub fn rights_changed(&self, pid: Pid) {
        if self.tree.credentials.own().0 != 0 {
            return;
        }
        if let Some(rights) = Rights::of(pid) {
            self.tree.credentials.note(pid, &rights);
        } else if let Some(effective) = effective_of(pid) {
            self.capability_overrides().set(pid, effective);
        }
    }

    /// Updates a guest's recorded capabilities after `execve`, using [`Rights::after_exec`]. If they changed,
    /// returns the effective, permitted and inheritable sets that its deputy must adopt. `no_root` is true if
    /// the guest has `SECBIT_NOROOT` set.
    pub fn executes(&self, pid: Pid, no_root: bool) -> Option<[u64; 3]> {
        if !self.rights_differ.load(Ordering::Acquire) {
            return None;
        }
        let Some(before) = Rights::of(pid) else {
            effective_of(pid).filter(|_| self.tree.credentials.own().0 == 0)?;
            tracing::warn!(%pid, "its capabilities are unreadable, so `execve` drops them all");
            self.capability_overrides().set(pid, 0);
            return Some([0; 3]);
        };

        let after = before.after_exec(no_root);
        self.tree.credentials.note(pid, &after);
        (after != before).then(|| after.sets())
    }

    /// Returns the table of guests with non-default capabilities, to be updated on fork and exit.
    pub fn capability_overrides(&self) -> &CapabilityOverrides {
        self.tree.credentials.overrides()
    }
}

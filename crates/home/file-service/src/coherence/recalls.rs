//! Tracks what a node has been [delegated](afield_link::deferred), and recalls it for others.
//!
//! A mark names the node that holds its inode. Before home changes that inode for another node, it recalls all files of the
//! holder, and waits for their return. A process at home cannot be made to wait, so its changes are [recorded](super::unseen).

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_sync::{Condvar, Mutex};

use super::{Coherence, Mark};

/// Maximum time that others wait for a node to return a delegation.
const RECALL_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which a recall is offered to a busy link.
const SEND_INTERVAL: Duration = Duration::from_millis(4);

#[derive(Debug, Default)]
struct State {
    /// How often the node has returned its files.
    epoch: u64,
    /// If a recall is unanswered, the time at which others stop waiting.
    deadline: Option<Instant>,
    /// Whether the node has been given anything in this epoch.
    is_holding: bool,
}

/// One node's delegations.
#[derive(Debug)]
pub struct Delegations {
    coherence: Weak<Coherence>,
    session: u32,
    state: Mutex<State>,
    returned: Condvar,
}

/// A delegation that a node has been given, and may have returned since.
#[derive(Debug, Clone)]
pub struct DelegationGrant {
    holder: Weak<Delegations>,
    epoch: u64,
}

impl DelegationGrant {
    pub(crate) fn is_of(&self, holder: &Arc<Delegations>) -> bool {
        std::ptr::eq(self.holder.as_ptr(), Arc::as_ptr(holder))
    }

    /// Returns whether the node still has the delegation.
    pub(crate) fn is_held(&self) -> bool {
        self.holder
            .upgrade()
            .is_some_and(|holder| holder.state.lock().epoch == self.epoch)
    }

    /// Asks the node to return the delegation. Returns how long that may still take, or `None` if there is no need to wait.
    pub fn recall(&self) -> Option<Duration> {
        let holder = self.holder.upgrade()?;
        let mut state = holder.state.lock();
        if state.epoch != self.epoch {
            return None;
        }

        let (now, is_new) = (Instant::now(), state.deadline.is_none());
        let deadline = *state.deadline.get_or_insert(now + RECALL_TIMEOUT);
        drop(state);
        holder.coherence.upgrade()?.send_recall(holder.session, is_new);
        deadline.checked_duration_since(now)
    }

    /// Recalls the delegation, and waits for its return. Returns false if the node does not answer in time.
    #[must_use]
    pub fn await_return(&self) -> bool {
        while let (Some(left), Some(holder)) = (self.recall(), self.holder.upgrade()) {
            let is_held = |state: &mut State| state.epoch == self.epoch;
            drop(
                holder
                    .returned
                    .wait_timeout_while(holder.state.lock(), left.min(SEND_INTERVAL), is_held),
            );
        }
        !self.is_held()
    }
}

impl Delegations {
    pub(super) fn new(coherence: &Arc<Coherence>, session: u32) -> Arc<Self> {
        Arc::new(Self {
            coherence: Arc::downgrade(coherence),
            session,
            state: Mutex::default(),
            returned: Condvar::new(),
        })
    }

    /// Returns the delegation of all files that the node holds.
    pub fn grant(self: &Arc<Self>) -> DelegationGrant {
        DelegationGrant {
            holder: Arc::downgrade(self),
            epoch: self.state.lock().epoch,
        }
    }

    /// Records that the node holds the file or directory with this mark. Returns false if another node does, or if events do
    /// not tell the node's changes from those of others.
    pub(crate) fn hold(self: &Arc<Self>, mark: &Mark) -> bool {
        let mut grant = mark.grant.lock();
        let is_taken = grant.as_ref().is_some_and(|it| !it.is_of(self) && it.is_held());
        if is_taken || mark.key.inotify_watch().is_some() {
            return false;
        }
        *grant = Some(self.grant());
        self.state.lock().is_holding = true;
        true
    }

    /// Recalls whatever the node holds, without waiting. Returns whether it holds nothing.
    pub(crate) fn recall_all(self: &Arc<Self>) -> bool {
        let is_holding = self.state.lock().is_holding;
        if is_holding {
            self.grant().recall();
        }
        !is_holding
    }

    /// Sends recalls for the [leases](afield_link::lock_leases) of `inodes`, and any that are pending.
    pub(crate) fn recall_locks(&self, inodes: &[u64]) {
        let Some(coherence) = self.coherence.upgrade() else {
            return;
        };
        if let Some(listener) = coherence.lock().listeners.get_mut(&self.session) {
            listener.lock_recalls.extend(inodes);
        }
        coherence.send_recall(self.session, false);
    }

    /// Records that the node has returned its files, or is gone.
    pub(crate) fn take_back(&self) {
        let mut state = self.state.lock();
        (state.deadline, state.is_holding) = (None, false);
        state.epoch += 1;
        self.returned.notify_all();
    }
}

impl Coherence {
    /// Sends a node a recall that `is_new` or pending.
    fn send_recall(&self, session: u32, is_new: bool) {
        let mut state = self.lock();
        let Some(listener) = state.listeners.get_mut(&session) else {
            return;
        };
        listener.has_recall |= is_new;
        let notifier = listener
            .notifier
            .clone()
            .filter(|_| listener.has_recall || !listener.lock_recalls.is_empty());
        drop(state);
        notifier.inspect(|notify| notify());
    }
}

//! Records whether home's connection to a node has ended, and why.

use std::sync::Mutex;

use afield_home_sys::thread::lock;

use super::deputy_table::LockedDeputies;

/// The reason why home's connection to a node ended.
#[derive(Debug, Clone)]
pub struct EndReason {
    /// The reason why the connection to the node ended, worded for the user.
    pub why: String,
    /// Whether home's daemon is shutting down. If so, jobs must not try to start again.
    pub stopped: bool,
}

/// Records whether a connection to a node has ended, and why. If several reasons are reported, the first is
/// kept.
#[derive(Debug, Default)]
pub struct EndState(Mutex<Option<EndReason>>);

impl EndState {
    /// Marks the connection to a node as ended. Returns `false` if it had already ended.
    ///
    /// The deputy table must be locked, so that no deputy misses the end: the event loop notifies those
    /// already registered, and later ones are refused.
    pub fn set(&self, _deputies: &LockedDeputies<'_>, reason: EndReason) -> bool {
        let mut state = lock(&self.0);
        let is_first = state.is_none();
        state.get_or_insert(reason);
        is_first
    }

    pub fn reason(&self) -> Option<EndReason> {
        lock(&self.0).clone()
    }

    pub fn is_set(&self) -> bool {
        lock(&self.0).is_some()
    }
}

//! A part's view of its counterparts in all sessions, since a job may have guests in any of them.

use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_proto::place::Place;

use super::parts::PartRef;
use crate::process::deputies::DeputyEntry;

/// A guest's deputy, and the session that owns it.
#[derive(Debug)]
pub(crate) struct Located<S> {
    pub deputy: Arc<DeputyEntry>,
    pub session: S,
}

/// Implemented by the table of sessions.
pub(crate) trait Directory<P: 'static>: Send + Sync {
    fn all(&self) -> Vec<PartRef<P>>;
    fn find_guest(&self, pid: Pid) -> Option<Located<PartRef<P>>>;
    fn place_of(&self, number: u64) -> Option<Place>;
}

/// The part `P` of each session, the caller's own included.
#[derive(Debug)]
pub(crate) struct Peers<P: 'static>(Weak<dyn Directory<P>>);

impl<P> Clone for Peers<P> {
    fn clone(&self) -> Self {
        Self(Weak::clone(&self.0))
    }
}

impl<P> Peers<P> {
    pub fn new<T: Directory<P> + 'static>(table: &Weak<T>) -> Self {
        Self(Weak::<T>::clone(table))
    }

    pub fn all(&self) -> Vec<PartRef<P>> {
        self.0.upgrade().map(|table| table.all()).unwrap_or_default()
    }

    pub fn find_guest(&self, pid: Pid) -> Option<Located<PartRef<P>>> {
        self.0.upgrade()?.find_guest(pid)
    }

    /// Returns where the node of session `number` is, unless the session has been removed from the table.
    pub fn place_of(&self, number: u64) -> Option<Place> {
        self.0.upgrade()?.place_of(number)
    }
}

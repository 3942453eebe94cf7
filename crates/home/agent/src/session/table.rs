//! The table of all sessions.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use afield_linux::Pid;
use afield_proto::place::Place;
use afield_sync::Mutex;

use super::Session;
use super::guests::deputy_table::DeputyTable;
use crate::process::deputies::DeputyEntry;
use crate::process::lives::Life;

/// Holds the session with one node, once that connection is established.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    /// Held while connecting to the node, so that other threads wait for the result.
    pub connecting: Mutex<()>,
    pub session: Mutex<Option<Arc<Session>>>,
}

impl Slot {
    pub(crate) fn session(&self) -> Option<Arc<Session>> {
        self.session.lock().clone()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// A node has one slot for each combination of sandbox and view.
    pub slots: Mutex<HashMap<(Place, u32), Arc<Slot>>>,
}

impl Sessions {
    /// Returns the established sessions, including ended ones that still have deputies.
    pub(crate) fn all(&self) -> Vec<Arc<Session>> {
        let mut all: Vec<_> = self
            .slots
            .lock()
            .values()
            .filter_map(|slot| slot.session())
            .collect();
        all.retain(|session| !session.is_over() || session.deputies.count() > 0);
        all
    }

    pub(crate) fn connected(&self) -> Vec<(Place, Arc<Session>)> {
        self.slots
            .lock()
            .iter()
            .filter_map(|(key, slot)| Some((key.0.clone(), slot.session()?)))
            .filter(|(_, session)| !session.is_over())
            .collect()
    }

    pub(crate) fn find_guest(&self, pid: Pid) -> Option<(Arc<DeputyEntry>, Arc<Session>)> {
        let all = self.all();
        let (deputy, found) = all
            .iter()
            .find_map(|session| Some((session.deputy(pid)?, session)))?;

        // The target of a move knows the deputy too.
        let owner = deputy.life.get(Life::owner);
        let session = all.iter().find(|session| Some(session.number) == owner);
        Some((deputy, Arc::clone(session.unwrap_or(found))))
    }

    pub(crate) fn guest_count(&self) -> usize {
        self.all().iter().map(|session| session.guest_count()).sum()
    }

    /// Returns the deputies of the guests on all nodes.
    pub(crate) fn deputies(&self) -> Vec<Arc<DeputyEntry>> {
        self.all()
            .iter()
            .flat_map(|session| session.all_deputies())
            .collect()
    }
}

/// A session's view of all sessions, since a job may have guests in any of them.
#[derive(Debug, Clone)]
pub(crate) struct Peers(Weak<Sessions>);

impl Peers {
    pub(crate) fn new(table: Weak<Sessions>) -> Self {
        Self(table)
    }

    pub(crate) fn all(&self) -> Vec<Arc<Session>> {
        self.0.upgrade().map(|table| table.all()).unwrap_or_default()
    }

    /// Returns the deputy `pid` from the session's `own` table, or else from another's.
    pub(crate) fn find_deputy(&self, own: &DeputyTable, pid: Pid) -> Option<Arc<DeputyEntry>> {
        own.get(pid).or_else(|| Some(self.find_guest(pid)?.0))
    }

    /// Returns where the node of session `number` is, unless the session has been removed from the table.
    pub(crate) fn place_of(&self, number: u64) -> Option<Place> {
        let mut sessions = self.0.upgrade()?.connected().into_iter();
        sessions.find_map(|(place, session)| (session.number == number).then_some(place))
    }

    pub(crate) fn find_guest(&self, pid: Pid) -> Option<(Arc<DeputyEntry>, Arc<Session>)> {
        self.0.upgrade()?.find_guest(pid)
    }
}

//! The table of all sessions.

use std::collections::HashMap;
use std::sync::Arc;

use afield_dial::login::Daemon;
use afield_dial::login::routes::Route;
use afield_linux::Pid;
use afield_proto::place::Place;
use afield_sync::{Mutex, rank};

use super::Session;
use super::parts::{Has, PartRef};
use super::peers::{Directory, Located};
use crate::process::deputies::DeputyEntry;
use crate::process::lives::Life;

/// Holds the session with one node, once that connection is established.
#[derive(Debug, Default)]
pub(crate) struct Slot {
    /// Held while connecting to the node, so that other threads wait for the result.
    pub connecting: Mutex<Reached, rank::Connecting>,
    pub session: Mutex<Option<Arc<Session>>, rank::SessionSlot>,
}

/// Where the login of a slot's session has led.
#[derive(Debug, Default)]
pub(crate) struct Reached {
    pub route: Option<Route>,
    pub daemon: Option<Daemon>,
}

impl Slot {
    pub(crate) fn session(&self) -> Option<Arc<Session>> {
        self.session.lock().clone()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct SlotKey {
    pub place: Place,
    /// Identifies the combination of sandbox and view.
    pub index: u32,
}

#[derive(Debug, Default)]
pub(crate) struct Sessions {
    /// A node has one slot for each combination of sandbox and view.
    pub slots: Mutex<HashMap<SlotKey, Arc<Slot>>, rank::SessionSlots>,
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
        all.retain(|session| !session.guests.is_over() || session.guests.deputies().count() > 0);
        all
    }

    pub(crate) fn connected(&self) -> Vec<(Place, Arc<Session>)> {
        self.slots
            .lock()
            .iter()
            .filter_map(|(key, slot)| Some((key.place.clone(), slot.session()?)))
            .filter(|(_, session)| !session.guests.is_over())
            .collect()
    }

    pub(crate) fn find_guest(&self, pid: Pid) -> Option<Located<Arc<Session>>> {
        let all = self.all();
        let (deputy, found) = all
            .iter()
            .find_map(|session| Some((session.guests.deputy(pid)?, session)))?;

        // The target of a move knows the deputy too.
        let owner = deputy.life.get(Life::owner);
        let session = all.iter().find(|session| Some(session.link.number()) == owner);
        Some(Located {
            deputy,
            session: Arc::clone(session.unwrap_or(found)),
        })
    }

    pub(crate) fn guest_count(&self) -> usize {
        self.all()
            .iter()
            .map(|session| session.deaths.guest_count())
            .sum()
    }

    /// Returns the deputies of the guests on all nodes.
    pub(crate) fn deputies(&self) -> Vec<Arc<DeputyEntry>> {
        self.all()
            .iter()
            .flat_map(|session| session.guests.all_deputies())
            .collect()
    }
}

impl<P: 'static> Directory<P> for Sessions
where
    Session: Has<P>,
{
    fn all(&self) -> Vec<PartRef<P>> {
        Sessions::all(self).iter().map(PartRef::new).collect()
    }

    fn find_guest(&self, pid: Pid) -> Option<Located<PartRef<P>>> {
        let Located { deputy, session } = Sessions::find_guest(self, pid)?;
        Some(Located {
            deputy,
            session: PartRef::new(&session),
        })
    }

    fn place_of(&self, number: u64) -> Option<Place> {
        let mut sessions = self.connected().into_iter();
        sessions.find_map(|(place, session)| (session.link.number() == number).then_some(place))
    }
}

//! Gives a place a second node while the first is still in use.
//!
//! The successor takes over the old session's slot, so that new jobs and moves reach it. The old session continues in
//! a slot that no job asks for.

use std::sync::Arc;

use afield_dial::login::waiters::Requester;
use afield_dial::nodes::NodeError;
use afield_proto::place::Place;
use afield_sync::Mutex;

use super::Connections;
use crate::session::Session;
use crate::session::table::{Slot, SlotKey};

/// Marks the index of a replaced session's slot.
pub(super) const SET_ASIDE: u32 = 1 << 31;

impl Connections {
    /// Returns a session with another node of `place` than that of `old`, and runs the launcher if there is none.
    pub(crate) fn successor(
        &self,
        place: &Place,
        old: &Session,
        client: Arc<dyn Requester>,
    ) -> Result<Arc<Session>, NodeError> {
        let (view, environment) = (old.export.view(), self.instances.environment(place));
        let key = SlotKey {
            place: place.clone(),
            index: self.views.session_index(view, 0),
        };
        self.open(
            key,
            view,
            old.link.name(),
            &environment,
            Some(client),
            Some(old.link.number()),
        )
    }

    /// Returns the session that has taken the place of `old`, if any.
    pub(crate) fn replacement(&self, place: &Place, old: &Session) -> Option<Arc<Session>> {
        let key = SlotKey {
            place: place.clone(),
            index: self.views.session_index(old.export.view(), 0),
        };
        self.usable(&key)
            .filter(|session| session.link.number() != old.link.number())
    }

    /// Keeps a session in the table while it loses its slot, and forgets earlier ones that have ended.
    pub(super) fn set_aside(&self, place: &Place, old: Arc<Session>) {
        let mut slots = self.sessions.slots.lock();
        let is_in_use =
            |session: Arc<Session>| !session.guests.is_over() || session.guests.deputies().count() > 0;
        slots.retain(|key, slot| key.index & SET_ASIDE == 0 || slot.session().is_some_and(is_in_use));

        let key = SlotKey {
            place: place.clone(),
            index: SET_ASIDE | old.link.number() as u32,
        };
        let slot = Slot {
            session: Mutex::new(Some(old)),
            ..Slot::default()
        };
        slots.insert(key, Arc::new(slot));
    }
}

//! Chooses the session of a contained job with volumes, so that one warm session serves project after project.
//!
//! A session has one set of volumes at a time. Its jobs share the kernel's directory entries, and a mount point is such
//! an entry: it cannot exist for one job and be missing for another, or keep its path for one job while another sees
//! home rename its parent. Jobs with different volumes therefore take turns in a session, and get a session each while
//! they overlap. Whatever ends a session thus reaches one project only.
//!
//! The views of these sessions [lack the volumes](View::of_session), and differ in their [number](View::exclusive).

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use afield_link::resources::NodeDirectory;
use afield_proto::messages::{RunRequest, SANDBOXES_MAX};
use afield_proto::place::Place;
use afield_view::View;

use super::loans::is_vacant;
use super::replacement::SET_ASIDE;
use super::{Connections, is_live};
use crate::session::Session;

/// A job that has chosen its session, but is not yet among its processes.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Starting {
    place: Place,
    session_view: View,
    directories: Vec<NodeDirectory>,
}

impl Starting {
    pub fn new(request: &RunRequest) -> Self {
        Self {
            place: request.place.clone(),
            session_view: request.view.of_session(),
            directories: request.view.resources.directories.clone(),
        }
    }

    pub fn uses(&self, session: &Session) -> bool {
        self.session_view == *session.export.view()
    }
}

impl Connections {
    /// Lists the sessions that could have a job's volumes, best first: the oldest has the fullest caches.
    pub(super) fn sessions_for_volumes(&self, request: &RunRequest) -> Vec<Arc<Session>> {
        if !request.view.has_replaceable_volumes() {
            return Vec::new();
        }

        let slots = self.sessions.slots.lock();
        let of_place = slots.iter().filter(|(key, _)| {
            key.place == request.place
                && key.index & SET_ASIDE == 0
                && key.index % SANDBOXES_MAX == request.sandbox
        });
        let mut sessions: Vec<_> = of_place.filter_map(|(_, slot)| slot.session()).collect();
        drop(slots);

        let wanted = request.view.of_session();
        sessions.retain(|session| is_live(session) && number_of(session.export.view(), &wanted).is_some());
        sessions.sort_by_cached_key(|it| (!it.outages.contact().is_connected(), it.link.number()));
        sessions
    }
}

/// Returns the number of the session that a job should use: one that has or is getting its volumes, else a vacant one,
/// else a new one.
pub(super) fn choose(request: &RunRequest, sessions: &[Arc<Session>], starting: &[Starting]) -> u64 {
    let own = Starting::new(request);
    let beside_starting = starting
        .iter()
        .filter(|job| job.place == own.place && job.directories == own.directories)
        .find_map(|job| number_of(&job.session_view, &own.session_view));

    let unclaimed = || {
        let is_claimed = |session: &Session| starting.iter().any(|job| job.uses(session));
        sessions.iter().filter(move |session| !is_claimed(session))
    };
    // If two have them, the project's container is in the one that has jobs.
    let with_same = || {
        let same = unclaimed().filter(|session| session.export.resources().directories == own.directories);
        same.min_by_key(|session| is_vacant(session))
    };
    // The writes of a killed job may still end the session.
    let vacant = || unclaimed().find(|session| is_vacant(session) && session.deaths.drains().count() == 0);

    beside_starting
        .or_else(|| with_same().or_else(vacant)?.export.view().exclusive)
        .unwrap_or_else(|| RandomState::new().hash_one(()))
}

/// Returns the number of a session's view, if that is its only difference from `wanted`.
fn number_of(view: &View, wanted: &View) -> Option<u64> {
    view.exclusive
        .filter(|number| wanted.renumbered(*number) == *view)
}

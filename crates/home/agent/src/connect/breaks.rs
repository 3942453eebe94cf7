//! Decides which sessions outlast a break, and reconnects them when it is over. See [`Rest`](crate::session::Rest).
//!
//! A session [rests](crate::session::Rest) only with a node on the user's own ssh account, and only if it holds nothing that others may
//! need, or whose access the user has limited. When the agent's idle time is over, it closes all other sessions, and stays for these.
//!
//! The agent does not stay for them once its program has been replaced, or a logout has removed the runtime directory.
//! If home cannot report a session's end, the node keeps it until it expires or the next agent connects.

use std::sync::Arc;
use std::time::Duration;

use afield_dial::nodes::{self, Connector, NodeError, Resumption};
use afield_link::carrier::Carrier;
use afield_link::resume::REST_TIME_MAX;
use afield_link::secure::Identity;
use afield_linux::Timer;
use afield_proto::place::Place;
use afield_view::View;

use super::{Connections, is_live};
use crate::session::{Session, SessionError};

const WORKING_DAY: Timer = Timer::new("working-day", Duration::from_hours(10), Duration::from_secs(3));

impl Connections {
    /// Returns how long a new session may be idle, if it may rest.
    pub(super) fn rest_time(&self, place: &Place, view: &View) -> Option<Duration> {
        let is_own = matches!(place, Place::Ssh(..))
            && !view.has_layers()
            && !view.devices.is_required()
            && view.resources.directories.iter().all(|it| it.source.is_none());

        // An idle time that the user has set ends the session by ending the agent.
        let options = self.configuration.current();
        is_own.then(|| match options.idle {
            _ if options.outlasts_breaks => WORKING_DAY.get(),
            Duration::ZERO => REST_TIME_MAX,
            idle => idle.saturating_add(WORKING_DAY.get()).min(REST_TIME_MAX),
        })
    }

    /// Logs in through `connector` to continue a session on its `link`. If the node has ended it, returns that login for a new one.
    pub(super) fn resume(
        &self,
        session: &Session,
        link: &Carrier,
        connector: Connector,
    ) -> Result<Resumption, NodeError> {
        let identity = Identity::load_or_make(&self.options.key)?;
        let resumed = nodes::resume(connector, session.link.name(), identity, link);
        match &resumed {
            Ok(Resumption::Resumed) => session.rest.resumed(session),
            // The node may still have it when the next login succeeds.
            Err(NodeError::Login { .. }) if session.rest.is_resting() => {}
            Ok(Resumption::Ended(_)) | Err(_) => session.deaths.retire(&SessionError::Abandoned),
        }
        resumed
    }

    /// Closes the sessions of an idle agent that do not rest, or whose node has been restricted. Returns whether any remain.
    pub(crate) fn keep_only_resting(&self) -> bool {
        let mut sessions = self.sessions.connected();
        sessions.retain(|(place, session)| {
            is_live(session) && session.rest.is_resting() && !self.would_restrict(&View::default(), place)
        });
        if sessions.is_empty() {
            return false;
        }

        let is_kept = |session: &Arc<Session>| sessions.iter().any(|(_, kept)| Arc::ptr_eq(kept, session));
        for (_, session) in self.sessions.connected() {
            if !is_kept(&session) && !self.activity.is_busy() && session.deaths.guest_count() == 0 {
                session.guests.ending().end(&SessionError::Idle);
            }
        }

        // An ended session has descriptors until it is dropped. A slot with another reference is being connected.
        let mut ended = Vec::new();
        self.sessions.slots.lock().retain(|_, slot| {
            let is_over =
                |session: &Arc<Session>| session.guests.is_over() && session.guests.deputies().count() == 0;
            let session = slot
                .session()
                .filter(|it| Arc::strong_count(slot) == 1 && is_over(it));
            let stays = session.is_none();
            ended.extend(session);
            stays
        });
        true
    }
}

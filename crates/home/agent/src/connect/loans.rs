//! Keeps the sessions of jobs that use a node's devices, directories or network, so that later jobs start warm.
//!
//! An idle session returns its *loan*, which frees the devices for other jobs and lets the volumes be removed. The next
//! job renews the loan, or gets a new session if either side has changed since the sandbox was built. Jobs that require devices
//! use a session one at a time, because each may get other GPUs. Contained jobs [replace its volumes](super::volumes).

use std::collections::HashSet;
use std::sync::Arc;

use afield_dial::login::waiters::Requester;
use afield_dial::nodes::NodeError;
use afield_proto::messages::RunRequest;
use afield_sync::{Mutex, rank};
use afield_view::View;

use super::views::is_single_use;
use super::volumes::{self, Starting};
use super::{Connections, MainRequest};
use crate::session::table::SlotKey;
use crate::session::{Session, SessionError};

/// Maximum number of sessions that are kept after returning their loans.
const IDLE_SESSIONS_MAX: usize = 16;

#[derive(Default)]
pub(crate) struct Loans(Mutex<State, rank::Loans>);

#[derive(Default)]
struct State {
    /// The jobs that are starting, and so are not yet among a session's processes.
    starting: Vec<Starting>,
    /// The numbers of the sessions that have returned their loans, longest idle first.
    returned: Vec<u64>,
}

impl State {
    fn is_idle(&self, session: &Session) -> bool {
        is_vacant(session) && !self.starting.iter().any(|job| job.uses(session))
    }
}

/// Returns whether a session's jobs have ended. The user's next command can arrive before the last deputy is unregistered.
pub(super) fn is_vacant(session: &Session) -> bool {
    let deputies = session.guests.all_deputies();
    deputies.iter().all(|deputy| deputy.phase().is_ending())
}

/// Keeps the loan of a starting job's session from being returned.
pub(crate) struct Start<'a>(&'a Loans, Starting);

impl Drop for Start<'_> {
    fn drop(&mut self) {
        let starting = &mut self.0.0.lock().starting;
        if let Some(index) = starting.iter().position(|job| *job == self.1) {
            starting.swap_remove(index);
        }
    }
}

impl Connections {
    /// Registers a starting job. One with devices takes over the view of an idle session with the same request.
    pub(crate) fn begin_loan(&self, request: &mut RunRequest) -> Option<Start<'_>> {
        if !request.view.is_pinned() {
            return None;
        }

        let sessions = self.sessions.connected();
        let candidates = self.sessions_for_volumes(request);
        let mut state = self.loans.0.lock();
        let idle = sessions.iter().find(|(place, session)| {
            let view = View {
                exclusive: request.view.exclusive,
                ..session.export.view().clone()
            };
            *place == request.place
                && view == request.view
                && !is_single_use(place, &view)
                && state.is_idle(session)
        });
        if request.view.has_replaceable_volumes() {
            request.view.exclusive = Some(volumes::choose(request, &candidates, &state.starting));
        } else if let Some((_, session)) = idle.filter(|_| request.view.exclusive.is_some()) {
            request.view.exclusive = session.export.view().exclusive;
        }

        let job = Starting::new(request);
        state.starting.push(job.clone());
        drop(state);

        // The previous job may have had the same devices in another session.
        self.return_loans();
        Some(Start(&self.loans, job))
    }

    /// Like [`session_with`](Self::session_with), for a job that has called [`begin_loan`](Self::begin_loan).
    pub(crate) fn session_for(
        &self,
        request: &RunRequest,
        environment: &[Vec<u8>],
        client: Option<Arc<dyn Requester>>,
    ) -> Result<Arc<Session>, NodeError> {
        if request.supervisor.is_none() {
            self.follow(&request.place, environment);
        }

        let view = &request.view;
        let key = SlotKey {
            place: request.place.clone(),
            index: self.views.session_index(view, request.sandbox),
        };
        let earlier = self
            .sessions
            .slots
            .lock()
            .get(&key)
            .and_then(|slot| slot.session());
        // A resting session has to be woken for the renewal, which may replace it.
        if let Some(session) = &earlier
            && view.is_pinned()
            && session.rest.is_allowed()
            && session.deaths.guest_count() == 0
        {
            let awake = self.open(
                key.clone(),
                view,
                &request.place_name,
                environment,
                client.clone(),
                None,
            )?;
            if !Arc::ptr_eq(&awake, session) {
                return Ok(awake);
            }
        }

        let is_renewed = |session: &Session| self.usable(&key).is_some() && self.renew_loan(session, view);
        let outdated = earlier.filter(|session| view.is_pinned() && !is_renewed(session));
        if let Some(session) = outdated
            .as_ref()
            .filter(|it| !it.guests.is_over() && it.guests.deputies().count() == 0)
        {
            session.deaths.retire(&SessionError::Idle);
        }

        let outdated = outdated.map(|session| session.link.number());
        let session = self.open(key, view, &request.place_name, environment, client, outdated)?;
        debug_assert_eq!(
            *session.export.resources(),
            view.resources,
            "the job would write to home's directories instead of its volumes"
        );
        Ok(session)
    }

    fn renew_loan(&self, session: &Session, view: &View) -> bool {
        self.loans
            .0
            .lock()
            .returned
            .retain(|number| *number != session.link.number());
        self.tell_main_thread(MainRequest::ViewInUse);

        let is_connected = session.outages.contact().is_connected();
        let send_paths = || {
            let sent = session
                .files
                .prefetch()
                .for_mounts(&view.resources.directories, &[]);
            session.guests.end_on_error(sent);
        };
        let renewal = session.export.renew_loan(
            view,
            &self.options.state,
            || is_vacant(session),
            is_connected,
            send_paths,
        );
        renewal.unwrap_or_else(|error| {
            tracing::debug!(node = session.link.name(), "cannot renew the loan: {error}");
            false
        })
    }

    /// Returns the loans of idle sessions. Returns whether any loan remains.
    pub(super) fn return_loans(&self) -> bool {
        let mut sessions = self.sessions.all();
        sessions.retain(|session| session.export.view().is_pinned() && !session.guests.is_over());
        let numbers: HashSet<u64> = sessions.iter().map(|session| session.link.number()).collect();

        // The lock keeps a renewal from overtaking the return.
        let mut state = self.loans.0.lock();
        state.returned.retain(|number| numbers.contains(number));
        for session in &sessions {
            if state.is_idle(session)
                && !state.returned.contains(&session.link.number())
                && session.outages.contact().is_connected()
            {
                state.returned.push(session.link.number());
                session.guests.end_on_error(session.link.node().return_loan());
            }
        }

        let surplus = &state.returned[..state.returned.len().saturating_sub(IDLE_SESSIONS_MAX)];
        for session in &sessions {
            if surplus.contains(&session.link.number()) && state.is_idle(session) {
                session.deaths.retire(&SessionError::Idle);
            }
        }
        state.returned.len() < sessions.len() || !state.starting.is_empty()
    }
}

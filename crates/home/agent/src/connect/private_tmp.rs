//! Keeps the sessions of jobs with `--private-tmp`, so that later jobs start warm.
//!
//! Such a session serves one job at a time, and its `/tmp` is emptied between them. After anything unusual, such as a move or an
//! outage, it ends with its job instead.
//!
//! The next job with the same options reuses the session and its caches, for ten minutes, or 30 s if it is
//! confined. That does not apply to restricted nodes, or with `--retry`, `--audit`, `--scratch` or
//! `--encrypt`.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use afield_proto::messages::RunRequest;
use afield_sync::{Mutex, MutexGuard, rank};
use afield_view::View;

use super::views::is_single_use;
use super::{Connections, MainRequest};
use crate::session::Session;

/// Maximum number of sessions that wait for another job.
const EMPTY_SESSIONS_MAX: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Phase {
    /// The job is not yet among the session's processes.
    Starting,
    Used,
    Empty,
}

/// The views whose sessions may serve another job.
pub(super) type Reusable = HashMap<View, Phase>;

/// Keeps a view [`Phase::Starting`].
pub(crate) struct Claim<'a> {
    all: &'a Mutex<Reusable, rank::PrivateTmps>,
    view: View,
    /// Keeps the directory, in case the session has to be replaced.
    _session: Option<Arc<Session>>,
}

impl Drop for Claim<'_> {
    fn drop(&mut self) {
        self.all
            .lock()
            .insert(std::mem::take(&mut self.view), Phase::Used);
    }
}

/// Removes the files of a session's last job. Returns whether another job may use the session.
fn empty(session: &Session) -> bool {
    let has_strays = session.deaths.drains().count() > 0;
    let settings = session.export.view().private_tmp.as_ref();
    let Some(settings) = settings.filter(|_| !has_strays && session.outages.contact().is_connected()) else {
        return false;
    };

    let remove = || afield_layers::empty_private_tmp(settings);
    let result = match session.export.files().cache.coherence() {
        Some(coherence) => coherence.change_for_nobody(remove),
        None => remove(),
    };
    // The node frees the files' data when it learns of their removal.
    session.guests.streams().wake_event_loop();
    result
        .inspect_err(|error| tracing::debug!("{} is not reused: {error}", settings.store.display()))
        .is_ok()
}

impl Connections {
    /// Gives a starting job the view of an idle session that differs only in its private `/tmp`, or else a new one.
    pub(crate) fn claim_private_tmp(&self, request: &mut RunRequest, may_rerun: bool) -> Option<Claim<'_>> {
        let mut rest = request.view.clone();
        rest.private_tmp.take()?;
        // A deputy stays confined to the first directory that it is given, and an abandoned run may still be writing.
        if is_single_use(&request.place, &rest) || rest.is_restricted() || may_rerun {
            return None;
        }

        let mut all = self.empty_private_tmps();
        let session = self
            .sessions
            .connected()
            .into_iter()
            .find_map(|(place, session)| {
                let view = session.export.view();
                let is_free = place == request.place && all.get(view) == Some(&Phase::Empty);
                (is_free && request.view.renumbered(view.exclusive?) == *view).then_some(session)
            });
        request.view = match &session {
            Some(session) => session.export.view().clone(),
            // A repeated start has the same number, and another may have its directory by then.
            None => request
                .view
                .renumbered(RandomState::new().hash_one(rest.exclusive)),
        };

        all.insert(request.view.clone(), Phase::Starting);
        self.tell_main_thread(MainRequest::ViewInUse);
        Some(Claim {
            all: &self.private_tmps,
            view: request.view.clone(),
            _session: session,
        })
    }

    /// Empties the directories of the jobs that have ended. No job claims one while the result is held.
    pub(super) fn empty_private_tmps(&self) -> MutexGuard<'_, Reusable> {
        let mut all = self.private_tmps.lock();
        let mut empty_count = all.values().filter(|phase| **phase == Phase::Empty).count();
        let only_session = |view: &View| {
            let mut sessions = self.sessions.all();
            sessions.retain(|session| session.export.view().private_tmp == view.private_tmp);
            sessions.pop().filter(|_| sessions.is_empty())
        };

        all.retain(|view, phase| match (*phase, only_session(view)) {
            (Phase::Starting, _) => true,
            // The user's next command can arrive before the last deputy is unregistered.
            (Phase::Used, Some(session))
                if session
                    .guests
                    .all_deputies()
                    .iter()
                    .all(|deputy| deputy.phase().is_ending()) =>
            {
                (*phase, empty_count) = (Phase::Empty, empty_count + 1);
                // The job may just have moved.
                empty_count <= EMPTY_SESSIONS_MAX && only_session(view).is_some() && empty(&session)
            }
            (_, session) => session.is_some(),
        });
        all
    }
}

//! Keeps a long session in step with its user, whose ssh-agent and configuration change during the day.
//!
//! A new [route](afield_dial::login::routes) may be just another way to the same machine, as after a change of network, and must not split
//! a project's container then. So a login finds out. If it reaches another machine, the session is [set aside](super::replacement) with its jobs.

use std::sync::OnceLock;

use afield_dial::login::credentials::Credentials;
use afield_dial::login::waiters::Requester;
use afield_dial::login::{Daemon, ssh};
use afield_dial::nodes::{self, Connector, NodeError};
use afield_proto::place::Place;

use super::Connections;
use crate::session::Session;
use crate::session::table::Reached;

/// The outcome of a login beside a session.
pub(super) struct Probe {
    /// Its first connection is that login's.
    pub connector: Connector,
    pub is_elsewhere: bool,
}

impl Connections {
    /// Takes note of the environment of a user's command that needs `place`. That of a program within a job does not count.
    pub(super) fn follow(&self, place: &Place, environment: &[Vec<u8>]) {
        if environment.is_empty() || !matches!(place, Place::Ssh(..) | Place::Shell(_)) {
            return;
        }

        self.credentials.note(place, environment);
        if let Place::Ssh(url, _) = place
            && self.routes.refresh(url, environment)
            && let master = self.options.runtime.ssh_connection(url)
            && master.exists()
        {
            // Logins through it would take the former route.
            ssh::retire_master(&master);
        }
    }

    /// Fails if the jobs of `session` wait for the user to log in. While a reconnection has further credentials to try, they do not.
    pub(super) fn check_login(&self, place: &Place, session: &Session) -> Result<(), NodeError> {
        match session.link.writer().status() {
            Some(status) if status.needs_login => self.rejections.check(place, session.link.name()),
            _ => Ok(()),
        }
    }

    /// Returns whether `environment` has an ssh-agent that `place` has not rejected.
    pub(super) fn has_new_agent(&self, place: &Place, environment: &[Vec<u8>]) -> bool {
        let credentials = Credentials::of(environment);
        credentials.have_agent() && !self.rejections.contains(place, &credentials)
    }

    /// Logs in if the route of a slot's `session` has changed, or if its jobs wait for a login that a new ssh-agent in `environment`
    /// may allow. The connector from `log_in` must fill `daemon`.
    pub(super) fn probe(
        &self,
        (place, session): (&Place, &Session),
        environment: &[Vec<u8>],
        reached: &mut Reached,
        (log_in, daemon): (&dyn Fn() -> Result<Connector, NodeError>, &OnceLock<Daemon>),
        client: Option<&dyn Requester>,
    ) -> Result<Option<Probe>, NodeError> {
        let (Place::Ssh(url, _), name) = (place, session.link.name()) else {
            return Ok(None);
        };
        let route = self.routes.get(url);
        let is_rerouted = route != reached.route;
        let may_resume =
            || self.check_login(place, session).is_err() && self.has_new_agent(place, environment);
        if !is_rerouted && !may_resume() {
            return Ok(None);
        }

        let connector = nodes::log_in_now(log_in()?)?;
        let is_same =
            (daemon.get().zip(reached.daemon.as_ref())).is_some_and(|(new, old)| new.is_beside(old));
        let is_elsewhere = is_rerouted && !is_same;
        if !is_elsewhere {
            reached.route = route;
        } else if let Some(client) = client {
            let others = match session.deaths.guest_count() {
                0 => "",
                _ => "; running jobs stay on the former one",
            };
            client.show(format!(
                "node {name} now leads to another machine or account, which has its own volumes and containers{others}"
            ));
        }
        Ok(Some(Probe {
            connector,
            is_elsewhere,
        }))
    }
}

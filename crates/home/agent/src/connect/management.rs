//! Reloads the configuration of the agent, and lists and closes the agent's connections to nodes.

use std::fs::File;
use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_home_sys::thread::spawn;
use afield_pause_points::PausePoint;
use afield_proto::agents::{Management, is_among};
use afield_proto::place::{NamedNode, Place, is_ssh};
use afield_sync::{Mutex, rank};
use rustix::fs::{FlockOperation, flock};

use super::{Connections, MainRequest};
use crate::options::{ConfigError, Loader, Options};
use crate::process::deputies::DeputyEntry;
use crate::session::{Session, SessionError};

/// How long a disconnection waits for the end of guests whose deputies have exited.
const EXIT_TIME_MAX: Duration = Duration::from_secs(5);

/// The most recent valid configuration of the agent.
pub(crate) struct Configuration {
    load: Loader,
    current: Mutex<Arc<Options>>,
    /// The error from the last configuration reload, kept so that the same error is not logged again. The
    /// mutex is held throughout a reload.
    mistake: Mutex<Option<String>, rank::Configuration>,
}

impl Configuration {
    pub(crate) fn new(options: Options, load: Loader) -> Self {
        Self {
            load,
            current: Mutex::new(Arc::new(options)),
            mistake: Mutex::default(),
        }
    }

    pub(crate) fn current(&self) -> Arc<Options> {
        Arc::clone(&self.current.lock())
    }
}

impl Connections {
    /// Reads the configuration again. If it is invalid, logs the mistake and keeps the previous one.
    pub(crate) fn reload(&self) -> Result<(), ConfigError> {
        let mut mistake = self.configuration.mistake.lock();
        let new = (self.configuration.load)().map(Arc::new).inspect_err(|why| {
            let why = why.to_string();
            if mistake.replace(why.clone()).as_ref() != Some(&why) {
                tracing::warn!("{why}; keeping the previous configuration");
            }
        })?;
        *mistake = None;
        let old = std::mem::replace(&mut *self.configuration.current.lock(), Arc::clone(&new));
        for session in self.sessions.all() {
            let sent = session.export.set_mapped_files(&new.mapped_files);
            session.guests.end_on_error(sent);
        }

        let per_session = |of: &Options| {
            (
                of.grace,
                of.readers,
                of.caches,
                of.caches_shared,
                of.prefetch_policy,
                of.download_hosts.clone(),
            )
        };
        if per_session(&old) != per_session(&new) {
            // A node from a launch command may have taken hours to allocate.
            self.disconnect_idle(|place, _| !matches!(place, Place::Shell(_)));
        }
        Ok(())
    }

    /// Executes a client's request to list nodes, reload the configuration or disconnect idle nodes. Returns
    /// the address and name of each node still in use.
    pub(crate) fn manage(&self, request: Management) -> Result<Vec<NamedNode>, ConfigError> {
        match request {
            Management::List => {}
            Management::Reload => self.reload()?,
            Management::RetryLogin(places) => places.iter().for_each(|place| self.rejections.forget(place)),
            Management::Disconnect(nodes) => {
                let is_selected = |place: &Place, name: &str| is_among(&nodes, place, name);
                self.await_removals(EXIT_TIME_MAX, |place, session, deputy| {
                    is_selected(place, session.link.name()) && deputy.is_leaving()
                });
                self.disconnect_idle(is_selected);
            }
        }

        let mut in_use: Vec<_> = self
            .sessions
            .connected()
            .into_iter()
            // A node that is named only by its URL stays listed between two programs of a job.
            .filter(|(_, session)| session.guests.deputies().count() > 0 || is_ssh(session.link.name()))
            .map(|(place, session)| NamedNode {
                place,
                name: session.link.name().to_owned(),
            })
            .collect();
        in_use.sort_by(|one, other| one.name.cmp(&other.name));
        Ok(in_use)
    }

    /// Waits until the sessions have removed the selected deputies, but no longer than `time_max`.
    pub(crate) fn await_removals(
        &self,
        time_max: Duration,
        is_selected: impl Fn(&Place, &Session, &DeputyEntry) -> bool,
    ) {
        let deadline = Instant::now() + time_max;
        for (place, session) in self.sessions.connected() {
            let mut deputies = session.guests.all_deputies();
            deputies.retain(|deputy| is_selected(&place, &session, deputy));

            let remains = |deputy| session.guests.deputies().contains(deputy);
            while deputies.iter().any(remains) && Instant::now() < deadline {
                PausePoint::AgentAwaitRemoval.reach();
                std::thread::sleep(Duration::from_millis(1));
            }
        }
    }

    /// Closes idle connections to the nodes matched by `is_selected`. A connection is idle if it has no
    /// guests. Does nothing while a job is starting or a `--spread` job is running, since either may be about
    /// to start a guest.
    fn disconnect_idle(&self, is_selected: impl Fn(&Place, &str) -> bool) {
        if self.activity.is_busy() {
            return;
        }

        for (place, session) in self.sessions.connected() {
            if is_selected(&place, session.link.name()) && session.deaths.guest_count() == 0 {
                session.guests.ending().end(&SessionError::Abandoned);
            }
        }
    }

    /// Spawns a thread that stops the agent once the last `afield node --share` process using the agent has
    /// exited. Does nothing unless that command started the agent.
    pub(crate) fn exit_with_owners(self: &Arc<Self>) -> io::Result<()> {
        let Ok(owners) = File::options()
            .write(true)
            .open(self.options.runtime.owners_lock())
        else {
            return Ok(());
        };
        let connections = Arc::clone(self);
        spawn("owner watch", move || {
            if rustix::io::retry_on_intr(|| flock(&owners, FlockOperation::LockExclusive)).is_ok() {
                // The lock makes the next node daemon wait until this process has exited.
                std::mem::forget(owners);
                connections.tell_main_thread(MainRequest::Stop);
            }
        })
    }
}

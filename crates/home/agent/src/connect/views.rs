//! Selects a job's connection to a node according to the job's isolation settings.
//!
//! A set of such settings, for example `--hide` and `--scratch`, is called a *view*. Each view has its own
//! connection, and applies to all processes on that connection.
//!
//! A view also includes the access limits that home imposes on an untrusted node. A guest keeps those limits
//! after migrating away, because the node may have injected code into it.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_confine::grant::{Grant, Origin};
use afield_linux::Pid;
use afield_proto::messages::{RunRequest, SANDBOXES_MAX};
use afield_proto::place::Place;
use afield_sync::{Mutex, rank};
use afield_view::{CONFINED_VARIABLE, TemporaryNames, View};
use rustix::process::{Resource, Rlimit, getrlimit, prlimit};

use super::Connections;
use super::private_tmp::Phase;
use super::replacement::SET_ASIDE;
use crate::process::supervisor::Supervisor;
use crate::session::SessionError;
use crate::session::export::confinement::ends_with_job;
use crate::session::table::SlotKey;

/// Idle timeout for a session that was opened for jobs with isolation options, such as `--hide`. Closing the
/// connection revokes the node's access to those jobs' files.
const IDLE_TIME_MAX: Duration = Duration::from_secs(30);

/// Idle timeout for a session that differs from a plain one only in what it uses of the node, or in an empty private `/tmp`.
const PINNED_IDLE_TIME_MAX: Duration = Duration::from_mins(10);

/// Interval at which home checks for sessions whose jobs have ended. Such a connection must be closed
/// promptly if home holds an encryption key, a lock or private files for it.
const JOB_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Tracks the distinct isolation settings (`--hide`, `--scratch` and so on) that jobs are using, and the
/// access limits of untrusted nodes. Only jobs with equal settings share a connection to a node.
#[derive(Default)]
pub(crate) struct Views {
    in_use: Mutex<InUse, rank::ViewsInUse>,
    /// The access limits last read from a configuration file for each untrusted node. They stay in force when
    /// a client, such as `afield run`, supplies no configuration or an invalid one.
    grants: Mutex<HashMap<Place, Grant>>,
    pub(crate) temporary: Arc<TemporaryNames>,
    /// The temporary and cache directories of jobs on untrusted nodes (`restrict = true`). The agent removes
    /// the empty ones when it exits.
    directories: Mutex<HashSet<PathBuf>>,
}

#[derive(Default)]
struct InUse {
    /// Maps each distinct set of isolation settings (`--hide`, `--scratch` and so on) to its id and the time
    /// of its last use. The empty set has id 0 and is not listed.
    views: HashMap<View, (u32, Instant)>,
    last_number: u32,
}

impl Views {
    /// Removes the directories created for jobs on untrusted nodes (`restrict = true`). A directory
    /// that still contains files is kept.
    pub(crate) fn remove_directories(&self) {
        for directory in self.directories.lock().drain() {
            let _ = std::fs::remove_dir(directory);
        }
    }

    /// Returns the index of the connection that a job should use to reach a node. Home has several
    /// connections per node: jobs share one only if they have the same isolation settings (`view`) and the
    /// same `sandbox` number.
    pub(crate) fn session_index(&self, view: &View, sandbox: u32) -> u32 {
        let sandbox = sandbox.min(SANDBOXES_MAX - 1);
        if view.is_plain() {
            return sandbox;
        }
        let InUse { views, last_number } = &mut *self.in_use.lock();
        let (number, used) = views.entry(view.of_session()).or_insert_with(|| {
            *last_number += 1;
            (*last_number, Instant::now())
        });
        *used = Instant::now();
        *number * SANDBOXES_MAX + sandbox
    }
}

impl Connections {
    /// Returns the configured limits on what the node at `place` may access at home, if any.
    ///
    /// `environment` is the environment of an afield command, such as `afield run`, or empty if there is no
    /// command. Limits in that command's configuration override those in the configuration of the agent.
    fn grant(&self, place: &Place, environment: &[Vec<u8>]) -> Option<Grant> {
        if *place == Place::Embedded {
            return None;
        }

        let load = |environment| {
            let loaded = (self.options.grants.0)(place, environment);
            loaded
                .inspect_err(|why| tracing::debug!("the last known restrictions apply: {why}"))
                .ok()
        };
        let clients = (!environment.is_empty())
            .then(|| load(Some(environment)))
            .flatten();

        let own = load(None);
        let mut known = self.views.grants.lock();
        match (clients, own) {
            (Some(Some(grant)), _) | (_, Some(Some(grant))) => _ = known.insert(place.clone(), grant),
            (Some(None), _) => _ = known.remove(place),
            _ => {}
        }
        known.get(place).cloned()
    }

    /// Returns the isolation settings that a process would have on the node at `place`. These are its current
    /// settings (`view`) plus any access limits configured for the node. `origin` supplies the job's working
    /// directory and environment, and is called only if the node has limits.
    pub(crate) fn view_on(
        &self,
        place: &Place,
        view: &View,
        environment: &[Vec<u8>],
        origin: impl FnOnce() -> Option<Origin>,
    ) -> View {
        let mut view = view.clone();
        if let Some(grant) = self.grant(place, environment) {
            let origin = origin();
            self.views.directories.lock().extend(
                origin
                    .iter()
                    .flat_map(|origin| [origin.own_temporary(), origin.own_cache()])
                    .flatten(),
            );
            grant.restrict(&mut view, origin.as_ref());
        }
        view
    }

    /// Returns whether moving to the node at `place` would add access limits to a process. `view` holds the
    /// process's current isolation settings.
    pub(crate) fn would_restrict(&self, view: &View, place: &Place) -> bool {
        self.view_on(place, view, &[], || None) != *view
    }

    /// Adds the target node's configured limits on access to home to a new job's `request`.
    ///
    /// If the job has such limits or any other isolation, this also forbids starting it as an ordinary
    /// process at home, which would bypass the isolation.
    pub(crate) fn apply_view(&self, pid: Pid, request: &mut RunRequest, supervisor: Option<&Supervisor>) {
        // These paths depend on the agent's environment, which the embedded node inherits.
        // A restricted view is complete: a repeated start must get the same one, and thereby the same session.
        if request.view.confines() && !request.view.is_restricted() {
            let hidden = afield_confine::paths::protection(&[], &self.options.temporary_directories);
            if !request.view.rules.contains(&hidden) {
                request.view.rules.push(hidden);
            }
        }

        let environment = &request.spawn.environment;
        request.view = match supervisor.and_then(|supervisor| supervisor.views.get(&request.place)) {
            Some(view) if request.view.is_plain() => view.clone(),
            _ => self.view_on(&request.place, &request.view, environment, || {
                Some(Origin {
                    environment: environment.clone(),
                    program: Some(OsStr::from_bytes(&request.spawn.program).into()),
                    ..Origin::of_process(pid)
                })
            }),
        };

        if !request.view.encrypt.is_empty() {
            forbid_core_dumps(pid, request);
        }

        if request.view.private_tmp.is_some() {
            let environment = &mut request.spawn.environment;
            environment.retain(|variable| !variable.starts_with(b"TMPDIR="));
            environment.push(b"TMPDIR=/tmp".to_vec());
        }
        if request.view.confines() || request.view.resources.is_contained {
            request
                .spawn
                .environment
                .push(format!("{CONFINED_VARIABLE}=1").into_bytes());
        }
    }

    /// Closes three kinds of idle session:
    ///
    /// - Connections opened for jobs with options such as `--hide` or `--scratch`. These close after
    ///   `IDLE_TIME_MAX`, or at once if they hold an encryption key, a lock or private files. Some
    ///   connections to nodes launched by a command such as `srun` are exempt, because those nodes have their
    ///   own idle timeout.
    /// - Connections that give a node full access to home, if the node is now configured with `restrict =
    ///   true`.
    /// - Connections by ssh that have been replaced.
    ///
    /// Returns the time until the next check, if one is needed soon.
    pub(crate) fn end_unused_views(&self) -> Option<Duration> {
        self.views.temporary.prune();
        let has_loans = self.return_loans();
        let restricted: Vec<Place> = self.views.grants.lock().keys().cloned().collect();
        let (mut ended, mut holds_allocation) = (Vec::new(), false);
        let reusable = self.empty_private_tmps();
        let mut in_use = self.views.in_use.lock();
        let mut slots = self.sessions.slots.lock();
        slots.retain(|SlotKey { place, index }, slot| {
            // Another reference to the slot belongs to a thread that is connecting.
            let Some(slot) = Arc::get_mut(slot).map(|slot| slot.session.get_mut()) else {
                return true;
            };
            let Some(session) = slot else {
                return false;
            };
            let view = session.export.view();
            let phase = reusable.get(view).copied();
            let is_single_use = phase.is_none() && is_single_use(place, view);
            holds_allocation |= is_single_use;
            // A launch command's node has its own idle timeout, and may be slow to allocate again. So has a resting session.
            let is_kept = (matches!(place, Place::Shell(_))
                || session.rest.is_resting() && !restricted.contains(place))
                && phase.is_none()
                && !is_single_use
                && !session.guests.is_over();
            let is_used = session.deaths.guest_count() > 0
                || session.export.confinement().is_borrowed(session)
                || phase == Some(Phase::Starting);
            let has_expired = match in_use.views.get_mut(view) {
                _ if !is_used && index & SET_ASIDE != 0 && matches!(place, Place::Ssh(..)) => true,
                Some((_, used)) if is_used || is_kept => {
                    *used = Instant::now();
                    false
                }
                Some(_) if is_single_use => true,
                Some((_, used)) if phase.is_some() && !view.confines() => {
                    used.elapsed() >= PINNED_IDLE_TIME_MAX || restricted.contains(place)
                }
                Some((_, used)) if view.has_layers() || session.guests.is_over() => {
                    used.elapsed() >= IDLE_TIME_MAX
                }
                Some((_, used)) => used.elapsed() >= PINNED_IDLE_TIME_MAX || restricted.contains(place),
                None => !is_used && restricted.contains(place),
            };
            ended.extend(has_expired.then(|| Arc::clone(session)));
            !has_expired
        });

        in_use.views.retain(|_, (number, used)| {
            used.elapsed() < IDLE_TIME_MAX || slots.keys().any(|key| key.index / SANDBOXES_MAX == *number)
        });
        let is_urgent = holds_allocation
            || in_use
                .views
                .keys()
                .any(|view| ends_with_job(view) && reusable.get(view) != Some(&Phase::Empty));
        drop((slots, in_use, reusable));
        ended
            .iter()
            .for_each(|session| session.deaths.retire(&SessionError::Idle));
        (has_loans || is_urgent).then_some(JOB_CHECK_INTERVAL)
    }
}

/// Returns whether a session closes with its job. A launcher's devices stay allocated for as long as its node runs.
pub(super) fn is_single_use(place: &Place, view: &View) -> bool {
    ends_with_job(view) || matches!(place, Place::Shell(_)) && view.devices.is_required()
}

/// Keeps the plaintext and keys of a job with `--encrypt` out of core dumps: those of its guests, its deputies,
/// the agent, and the embedded node that the agent starts for it.
fn forbid_core_dumps(deputy: Pid, request: &mut RunRequest) {
    // Unlike 0, a limit of one byte also stops dumps to a pipe.
    let lowered = |hard: Option<u64>| hard.unwrap_or(1).min(1);
    let Some((soft, hard)) = request.spawn.limits.get_mut(libc::RLIMIT_CORE as usize) else {
        return;
    };
    *hard = lowered(Some(*hard));
    *soft = *hard;

    // Other jobs' guests on the embedded node need the agent's hard limit.
    for (pid, maximum) in [
        (deputy.to_rustix(), Some(*hard)),
        (None, getrlimit(Resource::Core).maximum),
    ] {
        let current = Some(lowered(maximum));
        if let Err(errno) = prlimit(pid, Resource::Core, Rlimit { current, maximum }) {
            tracing::warn!(?pid, "cannot disable core dumps: {errno}");
        }
    }
}

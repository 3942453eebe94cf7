//! Evacuates a node that its owner reclaims, migrating this home's guests to other nodes or home.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::mpsc::{RecvTimeoutError, sync_channel};
use std::sync::{Arc, Weak};
use std::time::Duration;

use afield_deputy::terminal;
use afield_home_sys::proc;
use afield_home_sys::thread::{lock, spawn};
use afield_link::control::Availability;
use afield_proto::messages::ToDeputy;
use afield_proto::place::Place;
use afield_proto::reports::Progress;
use afield_rpc::Answer;
use tracing::debug;

use super::{HOME, RetryPolicy, ReturnReason};
use crate::Agent;
use crate::process::deputies::DeputyEntry;
use crate::session::Session;

/// Maximum time to wait for other nodes' load reports when choosing where to move the guests of a node that
/// shuts down.
const ASK_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of passes over the guests that remain on a node being evacuated. The first pass never
/// waits, so guests that can leave do so at once.
const ROUNDS_MAX: usize = 3;

/// A callback that reads the configured nodes on demand.
#[derive(Clone)]
pub struct KnownNodes(pub Arc<dyn Fn() -> Vec<(Place, String)> + Send + Sync>);

impl fmt::Debug for KnownNodes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("KnownNodes")
    }
}

/// A node that can accept evacuated guests.
struct Destination {
    place: Place,
    name: String,
    free_cpus: f64,
}

/// The result of evacuating one job's processes.
#[derive(Debug, Default)]
struct Outcome {
    /// Number of migrated processes, by destination.
    moved: BTreeMap<String, u32>,
    /// Pids of the processes that could not migrate, with the reason.
    stay: Vec<(u32, String)>,
}

impl Outcome {
    /// Formats a message for the job's user: `node` is shutting down, where the job's processes moved, and
    /// why any stayed.
    fn text(&self, node: &str) -> String {
        let mut text = format!("node {node} is shutting down:");
        for (to, count) in &self.moved {
            let processes = if *count == 1 {
                "process has"
            } else {
                "processes have"
            };
            text.push_str(&match to.as_str() {
                HOME => format!(" {count} {processes} come home;"),
                to => format!(" {count} {processes} moved to {to};"),
            });
        }
        for (pid, why) in &self.stay {
            text.push_str(&format!(" process {pid} stays there: {why};"));
        }
        text.pop();
        text
    }
}

impl Session {
    /// Migrates all guests off the node in the background, and replies with the number that remain.
    pub(crate) fn vacate(self: &Arc<Self>, answer: Answer<u32>) {
        let agent = self.agent.get().and_then(Weak::upgrade);
        let session = Arc::clone(self);
        let work = move || {
            if let Some(agent) = agent {
                agent.vacate(&session);
            }
            if let Err(error) = answer.send(&(session.deputies.count() as u32)) {
                debug!("node {}: {error}", session.name);
            }
        };
        if let Err(error) = spawn("vacate", work) {
            // The node's wait for the reply times out.
            debug!("node {}: {error}", self.name);
        }
    }
}

impl Agent {
    fn vacate(self: &Arc<Self>, session: &Arc<Session>) {
        let mut outcomes: BTreeMap<u32, Outcome> = BTreeMap::new();
        let mut refuges = match session.deputies.count() {
            0 => return,
            _ => self.destinations(session),
        };
        for round in 0..ROUNDS_MAX {
            let mut deputies = session.all_deputies();
            deputies.sort_by_key(|deputy| deputy.pid);
            for outcome in outcomes.values_mut() {
                outcome.stay.clear();
            }
            let mut has_changed = false;
            for deputy in deputies {
                let outcome = outcomes.entry(deputy.job).or_default();
                if session.deputy(deputy.pid).is_none() {
                    // The guest has exited, or has migrated with one that shares its memory.
                    let last = lock(&deputy.status).moves.0.back().cloned();
                    if let Some(moved) = last.filter(|moved| moved.from == session.name) {
                        *outcome.moved.entry(moved.to).or_default() += 1;
                    }
                    continue;
                }
                let best = refuges
                    .iter_mut()
                    .max_by(|one, other| one.free_cpus.total_cmp(&other.free_cpus));
                let retry_policy = || match round {
                    0 => RetryPolicy::none(),
                    _ => RetryPolicy::for_each(),
                };
                match self.evacuate(deputy.pid, best, retry_policy) {
                    Ok(to) => {
                        has_changed = true;
                        *outcome.moved.entry(to).or_default() += 1;
                    }
                    // The guest may just have exited.
                    Err(_) if session.deputy(deputy.pid).is_none() => {}
                    Err(why) => outcome.stay.push((deputy.pid, why)),
                }
            }
            if !has_changed && round > 0 || session.deputies.count() == 0 {
                break;
            }
        }
        for (job, outcome) in outcomes {
            self.notify_job(job, &outcome.text(&session.name));
        }
    }

    /// Migrates a guest to the node `refuge`, or home if there is none or that fails. Returns the name of its
    /// new machine.
    fn evacuate(
        self: &Arc<Self>,
        pid: u32,
        refuge: Option<&mut Destination>,
        retry_policy: impl Fn() -> RetryPolicy,
    ) -> Result<String, String> {
        let Some(refuge) = refuge else {
            return self.rescue_home(pid, retry_policy());
        };
        let to = (&refuge.place, refuge.name.as_str());
        match self.move_guest(pid, to, &[], (retry_policy(), &mut |_| Ok(()))) {
            Ok(moved) => {
                refuge.free_cpus -= 1.0;
                Ok(moved.to)
            }
            Err(why) => {
                debug!("cannot move process {pid} to {}: {why}", refuge.name);
                self.rescue_home(pid, retry_policy())
            }
        }
    }

    /// Migrates a guest home from a node that is shutting down. If the process is then [paused](super) until
    /// home's clocks catch up, returns without waiting, because other guests have to leave too.
    fn rescue_home(self: &Arc<Self>, pid: u32, retry_policy: RetryPolicy) -> Result<String, String> {
        let (agent, (sender, outcome)) = (Arc::clone(self), sync_channel(1));
        let work = move || {
            let mut is_copied = false;
            let mut watcher = |progress| {
                if let (true, Progress::Waiting(why)) = (is_copied, &progress) {
                    agent.notify_job(pid, &format!("process {pid}: {why}"));
                }
                is_copied = matches!(progress, Progress::Copying(_));
                Ok(())
            };
            let _ = sender.send(agent.bring_home(pid, ReturnReason::Drained, (retry_policy, &mut watcher)));
        };
        spawn("rescue", work).map_err(|error| error.to_string())?;
        loop {
            let has_left = self
                .sessions()
                .iter()
                .all(|session| session.deputy(pid).is_none());
            match outcome.recv_timeout(Duration::from_millis(250)) {
                Ok(result) => return result.map(|moved| moved.to),
                Err(RecvTimeoutError::Timeout) if has_left => return Ok(HOME.to_owned()),
                Err(RecvTimeoutError::Timeout) => {}
                Err(error) => return Err(error.to_string()),
            }
        }
    }

    /// Returns the nodes to which guests can be evacuated from the node of `session`: other nodes in use, and
    /// reachable configured ones.
    fn destinations(self: &Arc<Self>, session: &Arc<Session>) -> Vec<Destination> {
        let mut left = None;
        let mut nodes: Vec<(Place, String)> = Vec::new();
        for ((place, _), slot) in &*lock(&self.slots) {
            // Skip a session being established, since its creator may be waiting for this evacuation.
            let Some(other) = slot.try_lock().ok().and_then(|slot| slot.clone()) else {
                continue;
            };
            if Arc::ptr_eq(&other, session) {
                left = Some(place.clone());
            } else if !other.is_over() && *place != Place::Embedded {
                nodes.push((place.clone(), other.name.clone()));
            }
        }
        let known = (self.options.nodes.0)();
        nodes.extend(
            known
                .into_iter()
                .filter(|(place, _)| matches!(place, Place::Tcp { .. })),
        );
        let mut places = Vec::new();
        nodes.retain(|(place, _)| {
            let is_new = Some(place) != left.as_ref() && !places.contains(place);
            places.push(place.clone());
            is_new
        });
        let states = self.ask_nodes(nodes.clone(), Vec::new(), ASK_TIME_MAX);
        let with_states = nodes.into_iter().zip(states);
        let refuges = with_states.filter_map(|((place, name), state)| {
            let load = state
                .load
                .ok()
                .filter(|load| load.openness != Availability::Draining)?;
            Some(Destination {
                place,
                name,
                free_cpus: f64::from(load.cpus) - load.busy - f64::from(load.guests),
            })
        });
        refuges.collect()
    }

    /// Prints a line on a job's terminal, if it has one.
    pub(crate) fn notify_job(&self, job: u32, text: &str) {
        let of = |session: &Arc<Session>| Some((session.deputy(job)?, Arc::clone(session)));
        let found: Option<(Arc<DeputyEntry>, Arc<Session>)> = self.sessions().iter().find_map(of);
        match found {
            Some((root, session)) => {
                if let Err(error) =
                    session.send_message(&root, 0, &ToDeputy::TerminalNotice(text.to_owned()), None)
                {
                    session.end(&error);
                }
            }
            // The job has migrated home, so it has no deputy to print the message.
            None => {
                if let Some(path) = terminal_of(job) {
                    terminal::print_to(&path, text);
                }
            }
        }
    }
}

/// Returns the path of the controlling terminal of a process at home.
fn terminal_of(pid: u32) -> Option<PathBuf> {
    path_of_terminal(proc::stat_field(pid, 7)?.parse().ok()?)
}

/// Converts a terminal's device number from `/proc/PID/stat` to its path.
fn path_of_terminal(device: u64) -> Option<PathBuf> {
    match (rustix::fs::major(device), rustix::fs::minor(device)) {
        (136, minor) => Some(format!("/dev/pts/{minor}").into()),
        (4, minor @ ..64) => Some(format!("/dev/tty{minor}").into()),
        (4, minor) => Some(format!("/dev/ttyS{}", minor - 64).into()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminals_are_found_by_their_numbers() {
        let path = |major, minor| path_of_terminal(rustix::fs::makedev(major, minor));
        assert_eq!(path(136, 7), Some("/dev/pts/7".into()));
        assert_eq!(path(136, 257), Some("/dev/pts/257".into()));
        assert_eq!(path(4, 1), Some("/dev/tty1".into()));
        assert_eq!(path(0, 0), None);
    }

    #[test]
    fn summary_lists_each_process_outcome() {
        let outcome = Outcome {
            moved: BTreeMap::from([("b".to_owned(), 2), (HOME.to_owned(), 1)]),
            stay: vec![(7, "it has locked a file".to_owned())],
        };
        assert_eq!(
            outcome.text("a"),
            "node a is shutting down: 2 processes have moved to b; 1 process has come home; process 7 stays there: it has locked a file"
        );
    }
}

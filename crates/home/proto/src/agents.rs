//! Finds and queries all of a user's afield daemons at home. There is one for each batch job, mount namespace
//! and root directory in which the user runs jobs.

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use afield_linux::Pid;
use serde::{Deserialize, Serialize};

use crate::batch::BatchJob;
use crate::client::{self, ClientError, Purpose};
use crate::place::{NamedNode, Place};
use crate::reports::{NodeState, Process};
use crate::runtime::RuntimeDir;

/// The time for a query of connected nodes, after a silent one has used up the timeout.
pub const LATE_QUERY_TIME: Duration = Duration::from_millis(500);

/// A request to the agent to reload its configuration, or to list or close its connections to nodes. The
/// agent replies with the nodes that jobs are using.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Management {
    /// Only list the nodes that are in use.
    List,
    /// Make the agent reload its configuration.
    Reload,
    /// Let the agent try again to log in to these nodes, which have rejected it.
    RetryLogin(Vec<Place>),
    /// Close home's connections to these nodes, unless jobs are using them.
    Disconnect(Vec<NamedNode>),
}

/// Returns whether a session belongs to one of `nodes`. One from before `afield node set` has only the name in common, and
/// one that was opened by its URL only the route.
pub fn is_among(nodes: &[NamedNode], place: &Place, name: &str) -> bool {
    let is_by_url = matches!(place, Place::Ssh(url, _) if url == name);
    nodes
        .iter()
        .any(|node| node.place == *place || node.name == name || is_by_url && node.place.has_route_of(place))
}

/// Returns the runtime directory of each of the user's running afield daemons.
///
/// Each combination of mount namespace and root directory has its own daemon. The daemon for the calling
/// process comes first. Each returned directory is [exact](RuntimeDir::exact): it leads to only that one
/// daemon.
pub fn all(runtime: &RuntimeDir) -> Vec<RuntimeDir> {
    if runtime.common().check().is_err() {
        return Vec::new();
    }
    let mut agents: Vec<RuntimeDir> = (runtime.all().iter())
        .filter(|agent| UnixStream::connect(agent.socket()).is_ok())
        .map(RuntimeDir::exact)
        .collect();

    let own_view = runtime.of_own_view();
    let is_own = |agent: &RuntimeDir| [runtime.path(), own_view.path()].contains(&agent.path());
    agents.sort_by_cached_key(|agent| (!agent.has_own_view(), !is_own(agent), agent.path().to_owned()));
    agents
}

/// Returns the runtime directory of the daemon responsible for `pid`. The pid may name a guest, a process at
/// home or a finished job. If no running daemon is responsible, returns `runtime`.
pub fn of_pid(runtime: &RuntimeDir, pid: Pid) -> RuntimeDir {
    let agents = all(runtime);
    let runs = |agent: &&RuntimeDir| client::ps(agent).is_ok_and(|all| all.iter().any(|one| one.pid == pid));
    let remembers = |agent: &&RuntimeDir| matches!(client::explain(agent, pid), Ok(Some(_)));
    let of_its_job = runtime.of_batch_job(BatchJob::of_process(pid));
    let would_serve = |agent: &&RuntimeDir| {
        (agent.is_of_view() || agent.path() == of_its_job.path()) && agent.has_view_of(pid)
    };

    let found = agents.iter().find(runs);
    found
        .or_else(|| agents.iter().find(would_serve))
        .or_else(|| agents.iter().find(remembers))
        .unwrap_or(runtime)
        .clone()
}

/// Sends a request to each of the user's afield daemons at home, and concatenates the results.
pub fn collect<T: IntoIterator>(
    runtime: &RuntimeDir,
    ask: impl Fn(&RuntimeDir) -> Result<T, ClientError>,
) -> Result<Vec<T::Item>, ClientError> {
    let mut agents = all(runtime);
    if agents.is_empty() {
        // The request fails with the reason if the directory is unusable.
        agents.push(runtime.clone());
    }
    let results: Result<Vec<T>, _> = agents.iter().map(ask).collect();
    Ok(results?.into_iter().flatten().collect())
}

/// Lists the user's processes that run on nodes, sorted by pid. Queries all of the user's afield daemons at
/// home.
pub fn processes(runtime: &RuntimeDir) -> Result<Vec<Process>, ClientError> {
    let mut processes = collect(runtime, client::ps)?;
    processes.sort_by_key(|process| process.pid);
    Ok(processes)
}

/// Like [`processes`], but also asks the nodes for the processes of contained jobs.
pub fn processes_with_members(runtime: &RuntimeDir) -> Result<Vec<Process>, ClientError> {
    let mut processes = collect(runtime, client::ps_with_members)?;
    processes.sort_by_key(|process| process.pid);
    Ok(processes)
}

/// Asks all of the user's afield daemons at home for the state of their nodes. The result lists the nodes in
/// `known` first, followed by any others in use.
///
/// Fails if `known` contains a node but no daemon is running.
pub fn nodes(
    runtime: &RuntimeDir,
    mut known: Vec<NamedNode>,
    time_max: Duration,
    purpose: Purpose,
) -> Result<Vec<NodeState>, ClientError> {
    let mut found: Vec<(Place, NodeState)> = Vec::new();
    let (began, mut time_left) = (Instant::now(), time_max);
    for agent in all(runtime) {
        let mut wanted = std::mem::take(&mut known);
        for NamedNode { place, name } in client::manage(&agent, Management::List)? {
            if wanted
                .iter()
                .all(|NamedNode { place: other, .. }| *other != place)
            {
                wanted.push(NamedNode { place, name });
            }
        }
        let states = client::query_nodes(&agent, wanted.clone(), time_left, purpose)?;
        time_left = time_max.saturating_sub(began.elapsed()).max(LATE_QUERY_TIME);
        for (NamedNode { place, .. }, state) in wanted.into_iter().zip(states) {
            // Running jobs keep their session when a node's limits change.
            let same = found.iter_mut().find(|(other, first)| {
                *other == place || first.node == state.node && other.has_route_of(&place)
            });
            match same {
                Some((_, first)) => merge(first, state),
                None => found.push((place, state)),
            }
        }
    }
    if !known.is_empty() {
        return Err(ClientError::Refused("no agent is running".to_owned()));
    }
    Ok(found.into_iter().map(|(_, state)| state).collect())
}

/// Merges two reports about the same node into `state`. A user may have several daemons at home, and each
/// reports only its own guests.
fn merge(state: &mut NodeState, other: NodeState) {
    let Ok(more) = other.load else { return };
    let Ok(load) = &mut state.load else {
        *state = other;
        return;
    };
    // Each session reports the guests of other sessions as the node's own work.
    load.busy = (load.busy - more.used).max(0.0);
    load.used += more.used;
    load.guests = load.guests.saturating_add(more.guests);
    state.uses.extend(other.uses);
    for (name, count) in other.commands {
        match state.commands.iter_mut().find(|(same, _)| *same == name) {
            Some((_, sum)) => *sum += count,
            None => state.commands.push((name, count)),
        }
    }
}

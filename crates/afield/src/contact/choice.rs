//! Chooses among nodes by their load.

use std::time::Duration;

use afield_link::control::{Availability, Load};
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::NodeState;
use afield_proto::runtime::RuntimeDir;
use afield_text::printable;

use super::{Agent, OPTIONAL_TIME_MAX};
use crate::config::Settings;
use crate::failure::Failure;

/// Maximum time to wait for the nodes' load reports.
const ASK_TIME_MAX: Duration = Duration::from_secs(3);

/// Returns whether a command such as `srun` provides `node`. Asking such a node anything would allocate it.
pub fn is_provided(node: &NamedNode) -> bool {
    matches!(node.place, Place::Shell(_))
}

/// Returns the load of a node that takes jobs.
fn open_load(state: &NodeState) -> Option<&Load> {
    state.load.iter().find(|it| it.openness != Availability::Draining)
}

/// Replaces `any` or a range in the setting `on` by the saved node with the most free computing power.
pub fn resolve_any(settings: Settings) -> Result<Settings, Failure> {
    resolve(settings, false)
}

/// Like [`resolve_any`], but a process that runs on one of the nodes gets that one, since it can start no job elsewhere.
pub fn resolve_for_job(settings: Settings) -> Result<Settings, Failure> {
    resolve(settings, true)
}

fn resolve(settings: Settings, is_for_job: bool) -> Result<Settings, Failure> {
    if !settings.is_choice() {
        return Ok(settings);
    }

    let subject = match settings.is_any() {
        true => "saved node".to_owned(),
        false => format!("node of {}", printable(&settings.on.value)),
    };

    // Asking a node that a command provides would allocate it, so it is the last resort.
    let (provided, saved): (Vec<_>, Vec<_>) = settings.any_places()?.into_iter().partition(is_provided);
    let runtime = Agent::of(&settings).start_for_job()?;
    let states = client::nodes(&runtime, saved.clone(), OPTIONAL_TIME_MAX)?;

    let usable = std::iter::zip(saved, &states).filter_map(|(node, state)| Some((node, *open_load(state)?)));
    let best = client::choose(&runtime, usable.collect(), is_for_job)?;
    let NamedNode { name, .. } = best.as_ref().or(provided.first()).ok_or_else(|| {
        failure!("no {subject} takes jobs now (see `afield nodes`); `--on home` uses this machine")
    })?;
    Ok(settings.on_node(name))
}

/// Returns the nodes in `candidates` that accept jobs, most free CPUs first. The agent must be running.
///
/// Nodes launched by a command such as `srun` are omitted, since querying their load would launch them.
/// However, if the job's previous node `last` is such a node, it is appended without a query.
pub fn rank(runtime: &RuntimeDir, last: Option<&Place>, candidates: &[NamedNode]) -> Vec<NamedNode> {
    let (provided, nodes): (Vec<_>, Vec<_>) = candidates.iter().cloned().partition(is_provided);
    let states = client::nodes(runtime, nodes.clone(), ASK_TIME_MAX).unwrap_or_default();
    let mut ranked: Vec<_> = std::iter::zip(nodes, states)
        .filter_map(|(node, state)| open_load(&state).map(|load| (f64::from(load.cpus) - load.busy, node)))
        .collect();
    ranked.sort_by(|(one, _), (other, _)| other.total_cmp(one));
    let again = provided.into_iter().filter(|node| Some(&node.place) == last);
    ranked.into_iter().map(|(_, node)| node).chain(again).collect()
}

/// Returns the number of a node's CPUs used neither by other processes nor by this home's guests. Each guest
/// counts as one CPU.
pub fn free_cpus(load: &Load) -> f64 {
    (f64::from(load.cpus) - load.busy - f64::from(load.guests)).max(0.0)
}

//! `afield run --fallback`: runs a job at home if its node is down or not saved.
//!
//! The decision precedes the job, so nothing runs twice. It rests on a query instead of the job's own start,
//! because a job waits for the whole grace period if the node of an existing session falls silent.

use std::time::Instant;

use afield_link::control::Availability;
use afield_proto::reports::NodeState;

use super::resources;
use crate::cli::Run;
use crate::config::{PathBase, Settings};
use crate::contact::choice::is_provided;
use crate::contact::{Agent, NAMED_TIME_MAX, Need};
use crate::failure::Failure;

/// Returns whether the job may fall back. A spread job does without absent nodes anyway, and home may lack a node's directories.
pub fn is_possible(arguments: &Run, settings: &Settings, base: &PathBase) -> Result<bool, Failure> {
    let saved = settings.saved_directories(&settings.on.value);
    let is_excluded = settings.spread.value || arguments.fallback && arguments.contain.contain;
    Ok(settings.fallback.value
        && !is_excluded
        && resources::requested(&arguments.view.resources, saved, base)?.is_empty())
}

/// If the job may fall back and no node that it stands for is up, returns the notice that says so.
pub fn absence(arguments: &Run, settings: &Settings, base: &PathBase) -> Result<Option<String>, Failure> {
    // Home may lack the devices too.
    let name = &settings.on.value;
    if !is_possible(arguments, settings, base)?
        || !arguments.view.devices.request().is_empty()
        || name == "home"
        || name == "embedded"
    {
        return Ok(None);
    }

    let is_unknown = !settings.is_any() && settings.named_nodes()?.is_empty();
    let nodes = match settings.is_choice() || is_unknown {
        true => settings.candidates()?,
        false => settings.target_nodes()?,
    };
    let agent = Agent::of(settings);
    let (mut launched, others): (Vec<_>, Vec<_>) = nodes.into_iter().partition(is_provided);
    let mut states = agent.ask(others, Need::Optional)?;
    if states.iter().any(|(_, state)| obstacle(state).is_none()) {
        return Ok(None);
    }

    // Asking allocates a node, and a command that has not failed may be waiting in a batch queue.
    launched.truncate(1);
    let began = Instant::now();
    states.extend(agent.ask(launched, Need::Required)?);
    let obstacles: Option<Vec<_>> = states.iter().map(|(_, state)| obstacle(state)).collect();
    let Some(obstacles) = obstacles.filter(|_| began.elapsed() < NAMED_TIME_MAX) else {
        return Ok(None);
    };

    Ok(Some(match &obstacles[..] {
        _ if name == "any" => "running at home, because no saved node takes jobs now".to_owned(),
        _ if is_unknown => {
            format!("running at home instead of on {name}: no such node is saved (see `afield nodes`)")
        }
        [_, _, ..] => format!("running at home instead of on {name}: none of them takes jobs now"),
        [why] => {
            let why = why.strip_prefix(&format!("node {name}: ")).unwrap_or(why);
            format!("running at home instead of on {name}: {why}")
        }
        _ => format!("running at home instead of on {name}: it did not answer a moment ago"),
    }))
}

/// Returns why a node cannot take the job. One that asks for a password is up.
fn obstacle(state: &NodeState) -> Option<&str> {
    match &state.load {
        Ok(load) => (load.openness == Availability::Draining).then_some("it is draining"),
        Err(why) => (!state.needs_prompt).then_some(why),
    }
}

//! `afield run --fallback`: runs a job at home if its node is down or not saved.
//!
//! The decision precedes the job, so nothing runs twice. It rests on a query instead of the job's own start,
//! because a job waits for an hour if the node of an existing session falls silent.

use std::time::Instant;

use afield_link::control::Availability;
use afield_proto::place::Place;
use afield_proto::reports::NodeState;

use super::nodes;
use super::preflight::{self, NAMED_TIME_MAX, Need};
use crate::config::{Options, Settings};
use crate::failure::Failure;

/// Replaces the job's node in `options` by `home` if the job may fall back, and no node that it stands for is up.
pub fn apply(is_quiet: bool, options: &mut Options) -> Result<(), Failure> {
    let mut settings = Settings::load(options)?;
    // A spread job does without absent nodes anyway, and home may lack a node's directories.
    if !settings.fallback.value
        || options.is_fallback_decided
        || settings.spread.value
        || options.fallback && options.contain.contain
        || !super::resources::requested(
            &options.view.resources,
            settings.saved_directories(&settings.on.value),
        )?
        .is_empty()
    {
        return Ok(());
    }

    // Home may lack the devices too.
    options.is_fallback_decided = true;
    if !options.view.devices.request().is_empty() {
        return Ok(());
    }

    let (name, runtime) = (settings.on.value.clone(), settings.runtime());
    let is_unknown = !settings.is_any() && settings.named_nodes()?.is_empty();
    let nodes = match settings.is_choice() || is_unknown {
        true => nodes::candidates(&mut settings)?,
        false => settings.target()?.places(&name),
    };
    if name == "home" || name == "embedded" {
        return Ok(());
    }

    let (mut launched, others): (Vec<_>, Vec<_>) = nodes
        .into_iter()
        .partition(|node| matches!(node.place, Place::Shell(_)));
    let mut states = preflight::ask(&runtime, others, Need::Optional, options)?;
    if states.iter().any(|(_, state)| obstacle(state).is_none()) {
        return Ok(());
    }

    // Asking allocates a node, and a command that has not failed may be waiting in a batch queue.
    launched.truncate(1);
    let began = Instant::now();
    states.extend(preflight::ask(&runtime, launched, Need::Required, options)?);
    let obstacles: Option<Vec<_>> = states.iter().map(|(_, state)| obstacle(state)).collect();
    let Some(obstacles) = obstacles.filter(|_| began.elapsed() < NAMED_TIME_MAX) else {
        return Ok(());
    };

    // The job's own start then says what is wrong with the node.
    if !settings.scheduling.compute_at_home.value {
        afield_proto::print_notice("not running at home, because `scheduling.compute_at_home` is false");
        return Ok(());
    }

    if !is_quiet {
        afield_proto::print_notice(match &obstacles[..] {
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
        });
    }
    options.on = Some("home".to_owned());
    Ok(())
}

/// Returns why a node cannot take the job. One that asks for a password is up.
fn obstacle(state: &NodeState) -> Option<&str> {
    match &state.load {
        Ok(load) => (load.openness == Availability::Draining).then_some("it is draining"),
        Err(why) => (!state.needs_prompt).then_some(why),
    }
}

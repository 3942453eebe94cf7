//! Lets ssh prompt, and compares CPUs for `--portable`.
//!
//! Neither can be done later, when the job owns the terminal and its libraries have examined the CPU.

use afield_linux::arch::portable;
use afield_proto::place::{NamedNode, Place};

use super::plan::Plan;
use crate::config::Source;
use crate::contact::choice::is_provided;
use crate::contact::{Agent, Need};
use crate::failure::Failure;
use crate::sys;

/// Prepares the logins and the environment of `afield run`.
pub fn before_job(plan: &Plan) -> Result<(), Failure> {
    let (settings, agent) = (&plan.settings, Agent::of(&plan.settings));
    let (is_queued, has_devices) = (plan.queue.is_some(), !plan.view.devices.is_empty());
    let chooses = match settings.on.source {
        Source::Option(_) | Source::Environment(_) => false,
        Source::Default => is_queued || has_devices,
        _ => has_devices,
    };
    let (mut nodes, need) = if settings.spread.value {
        let is_named = matches!(settings.on.source, Source::Option(_));
        (
            settings.spread_nodes()?,
            if is_named { Need::Preferred } else { Need::Optional },
        )
    } else if settings.is_choice() {
        (settings.candidates()?, Need::Optional)
    } else if chooses {
        (settings.places(&[])?, Need::Optional)
    } else {
        (settings.target_nodes()?, Need::Required)
    };

    // A job that starts at once on a given node learns from the agent whether ssh must prompt.
    if is_queued || need != Need::Required {
        agent.log_in(&nodes, need)?;
    }

    if settings.portable.value {
        // A move or a drain can take the job to any saved node.
        if !settings.spread.value {
            let mut others = settings.places(&[])?;
            others.retain(|node| !nodes.contains(node));
            nodes.extend(others);
        }
        hide_uncommon_features(&agent, nodes)?;
    }
    Ok(())
}

/// Hides from the job every CPU feature that home or one of `nodes` lacks.
fn hide_uncommon_features(agent: &Agent, mut nodes: Vec<NamedNode>) -> Result<(), Failure> {
    nodes.retain(|node| node.place != Place::Embedded);
    let count = nodes.len();
    nodes.retain(|node| !is_provided(node));

    let home = afield_agent::local_cpu().features;
    let mut features: Vec<_> = agent
        .ask(nodes, Need::Optional)?
        .into_iter()
        .map(|(_, state)| state.platform.map(|node| (home - node.missing) | node.extra))
        .collect();
    features.resize(count, None);

    let current = |name: &str| Some(std::env::var_os(name)?.to_string_lossy().into_owned());
    for (name, value) in portable::hide(portable::uncommon(home, &features), current) {
        sys::process::set_variable(name, value);
    }
    let (name, value) = afield_agent::PORTABLE;
    sys::process::set_variable(name, value);
    Ok(())
}

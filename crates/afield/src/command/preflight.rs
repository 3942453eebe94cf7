//! Contacts nodes before a command uses them: lets ssh prompt, and compares CPUs for `--portable`.
//!
//! Neither can be done later, when the job owns the terminal and its libraries have examined the CPU.

use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use afield_linux::arch::portable;
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::NodeState;
use afield_proto::runtime::RuntimeDir;
use afield_proto::ssh::connect_on_terminal;

use super::{nodes, run};
use crate::config::{Options, Settings, Source};
use crate::failure::{Failure, error_text};
use crate::sys;

/// How long to wait for a node that the user has named.
pub const NAMED_TIME_MAX: Duration = Duration::from_secs(30);

/// How long to wait for other nodes.
const OPTIONAL_TIME_MAX: Duration = Duration::from_secs(5);

/// How long later commands skip an optional node that was slow to fail, as one that is switched off is.
const SKIP_TIME: Duration = Duration::from_secs(300);

/// How much a command depends on a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Need {
    Required,
    /// The user has named the node, but the command can do without it.
    Preferred,
    Optional,
}

/// Prepares the logins and the environment of `afield run`.
pub fn before_job(is_queued: bool, options: &Options) -> Result<(), Failure> {
    let settings = Settings::load(options)?;
    let (runtime, has_devices) = (settings.runtime(), !options.view.devices.request().is_empty());
    let saved = || nodes::places(&mut Settings::load(options)?, &[]);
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
        (nodes::candidates(&mut Settings::load(options)?)?, Need::Optional)
    } else if chooses {
        (saved()?, Need::Optional)
    } else {
        (settings.target()?.places(&settings.on.value), Need::Required)
    };

    // A job that starts at once on a given node learns from the agent whether ssh must prompt.
    if is_queued || need != Need::Required {
        log_in(&runtime, &nodes, need, options)?;
    }

    if settings.portable.value {
        // A move or a drain can take the job to any saved node.
        if !settings.spread.value {
            let mut others = saved()?;
            others.retain(|node| !nodes.contains(node));
            nodes.extend(others);
        }
        hide_uncommon_features(&runtime, nodes, options)?;
    }
    Ok(())
}

/// Lets ssh prompt for those `nodes` that need it, if this process is in the foreground of a terminal.
pub fn log_in(
    runtime: &RuntimeDir,
    nodes: &[NamedNode],
    need: Need,
    options: &Options,
) -> Result<(), Failure> {
    let mut nodes = nodes.to_vec();
    nodes.retain(|node| matches!(node.place, Place::Ssh(..)));
    let is_foreground = |terminal| rustix::termios::tcgetpgrp(terminal) == Ok(rustix::process::getpgrp());
    if nodes.is_empty() || !File::open("/dev/tty").is_ok_and(is_foreground) {
        return Ok(());
    }

    for (place, state) in ask(runtime, nodes, need, options)? {
        if let Place::Ssh(url, _) = place
            && state.needs_prompt
            && !connect_on_terminal(&url, &runtime.ssh_connection(&url))
            && need == Need::Required
        {
            return Err(Failure::internal(format!(
                "node {}: ssh could not log in",
                state.node
            )));
        }
    }
    Ok(())
}

/// Hides from the job every CPU feature that home or one of `nodes` lacks.
fn hide_uncommon_features(
    runtime: &RuntimeDir,
    mut nodes: Vec<NamedNode>,
    options: &Options,
) -> Result<(), Failure> {
    nodes.retain(|node| node.place != Place::Embedded);
    let count = nodes.len();
    // Asking a node that a command provides would allocate it.
    nodes.retain(|node| !matches!(node.place, Place::Shell(_)));

    let home = afield_agent::local_cpu().features;
    let mut features: Vec<_> = ask(runtime, nodes, Need::Optional, options)?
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

/// Makes the agent connect to `nodes`. The result omits the nodes that were skipped.
pub fn ask(
    runtime: &RuntimeDir,
    mut nodes: Vec<NamedNode>,
    need: Need,
    options: &Options,
) -> Result<Vec<(Place, NodeState)>, Failure> {
    let stamp = |place: &Place| {
        let mut hasher = DefaultHasher::new();
        place.hash(&mut hasher);
        runtime
            .path()
            .join(format!("unreachable-{:016x}", hasher.finish()))
    };
    let is_skipped = |place: &Place| {
        let failed_at = stamp(place).metadata().and_then(|file| file.modified());
        failed_at.is_ok_and(|time| time.elapsed().is_ok_and(|age| age < SKIP_TIME))
    };
    nodes.retain(|node| need == Need::Required || !is_skipped(&node.place));
    if nodes.is_empty() {
        return Ok(Vec::new());
    }

    afield_deputy::run::start_agent(runtime, &run::agent_arguments(options)).map_err(Failure::internal)?;
    let time_max = if need != Need::Optional {
        NAMED_TIME_MAX
    } else {
        OPTIONAL_TIME_MAX
    };
    let began = Instant::now();
    let states = client::nodes(runtime, nodes.clone(), time_max)?;

    let was_slow = began.elapsed() > OPTIONAL_TIME_MAX / 2;
    for (NamedNode { place, name }, state) in nodes.iter().zip(&states) {
        if was_slow
            && state.load.is_err()
            && !state.needs_prompt
            && let Err(error) = fs::write(stamp(place), name)
        {
            afield_proto::print_notice(format!("{}: {}", stamp(place).display(), error_text(&error)));
        }
    }
    Ok(nodes.into_iter().map(|node| node.place).zip(states).collect())
}

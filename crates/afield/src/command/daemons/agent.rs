//! The `afield agent` command.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use afield_agent::{KnownNodes, Options as AgentOptions};
use afield_dial::trust::TrustedNodes;
use afield_file_service::files::prefetch::PrefetchBudget;
use afield_proto::agents::{self, Management};
use afield_proto::client::{self, Stopped};
use afield_proto::place::NamedNode;
use afield_proto::reports::Status;
use afield_sync::Mutex;
use afield_text::{counted, printable};
use serde_json::json;
use tracing::debug;

use super::become_daemon;
use crate::config::{Options, Settings, Source};
use crate::failure::Failure;
use crate::output::{clock, output, since};

/// Runs the agent, the per-user daemon at home, until it is stopped or reaches its idle timeout.
pub fn run(settings: &Settings) -> Result<(), Failure> {
    let log_filter = become_daemon(settings)?;
    // A unit that runs this command itself, or a batch job, owns its agent.
    if std::env::var_os(afield_proto::start::READY_VARIABLE).is_some()
        && afield_proto::batch::BatchJob::current().is_none()
        && let Err(error) = afield_daemon::login_scope::leave_as_agent()
    {
        tracing::warn!("this agent may end with the systemd unit that has started it: {error}");
    }

    if let Err(failure) = crate::detached::resume(settings) {
        tracing::warn!("detached jobs may wait for this machine until `afield ps`: {failure}");
    }

    let options = settings.options.clone();
    let nodes = KnownNodes(Arc::new(known_nodes(&options)));
    let first = agent_options(settings, nodes.clone());
    let reload = move || {
        let settings = Settings::load(&options)?;
        log_filter.reload(settings.log_filter()?)?;
        TrustedNodes::load(&settings.trusted_nodes())?;
        // Refresh the last valid list of nodes.
        (nodes.0)();
        Ok(agent_options(&settings, nodes.clone()))
    };
    afield_agent::serve(first, Box::new(reload))?;
    Ok(())
}

fn agent_options(settings: &Settings, nodes: KnownNodes) -> AgentOptions {
    let mut node_arguments = vec!["node".into()];
    if let Some(file) = &settings.options.config {
        node_arguments.extend(["--config".into(), file.clone().into()]);
    }
    node_arguments.extend(["--log", &settings.log.value, "--embedded-fd"].map(Into::into));
    AgentOptions {
        runtime: settings.runtime(),
        idle: Duration::from_secs(settings.idle_seconds_max.value),
        outlasts_breaks: settings.idle_seconds_max.source == Source::Default,
        grace: Duration::from_secs(settings.grace_seconds.value),
        caches: settings.cache.value,
        caches_shared: settings.cache_shared.value,
        mapped_files: afield_abi::mapped_files::MappedFiles {
            locks: settings.lock_memory.value.clone(),
            data: settings.mapped_data.value.clone(),
        },
        prefetch_policy: PrefetchBudget {
            answers_max: usize::try_from(settings.ahead_answers_max.value).unwrap_or(usize::MAX),
            disabled: settings.shortcuts_off.value,
            bytes_max: usize::try_from(settings.ahead_bytes_max.value).unwrap_or(usize::MAX),
        },
        download_hosts: (settings.download.value)
            .then(|| afield_archives::Hosts(settings.download_hosts.value.clone())),
        node_arguments,
        readers: settings.readers.value as usize,
        key: settings.key(),
        access_history: settings.asked.value.clone(),
        state: settings.state.clone(),
        grants: grants(&settings.options),
        shell_projects: crate::job::nested::SHELL_PROJECTS,
        temporary_directories: afield_daemon::stored::temporary_candidates(&settings.volumes_directory.value),
        nodes,
        store: settings.store(),
        reserve_bytes: settings.scheduling.reserve_bytes.value,
        computes_at_home: settings.scheduling.compute_at_home.value,
    }
}

/// Returns a callback that looks up what a node with `restrict = true` may access at home. The callback
/// reloads the configuration on each call.
fn grants(options: &Options) -> afield_agent::Grants {
    let options = options.clone();
    let were_restricted = <Mutex<_>>::new(HashSet::new());
    afield_agent::Grants(Arc::new(move |place, environment| {
        let settings = environment.map_or_else(
            || Settings::load(&options),
            |environment| Settings::of_environment(environment, &options),
        )?;
        let is_known = || {
            settings
                .spread_nodes()
                .iter()
                .flatten()
                .any(|node| node.place == *place)
        };
        let grant = settings.grant(place);
        were_restricted
            .lock()
            .extend(grant.is_some().then(|| place.clone()));
        // Listing all nodes is too slow to do for each of hundreds.
        let was_restricted = were_restricted.lock().contains(place);
        match grant {
            // Removing a node must not lift its restriction for commands that are still using it.
            None if was_restricted && !is_known() => {
                Err(format!("node {place} is not in the configuration").into())
            }
            grant => Ok(grant),
        }
    }))
}

/// Returns a closure that reloads the configuration and lists the known nodes.
///
/// If the reload fails, the closure returns the nodes of the last valid configuration, so that guests can
/// still migrate. Nodes with `restrict = true` are then omitted, because their access limits cannot be
/// loaded.
fn known_nodes(options: &Options) -> impl Fn() -> Vec<NamedNode> + use<> {
    let options = options.clone();
    let last_valid = <Mutex<_>>::new(Vec::new());
    move || {
        let loaded = Settings::load(&options).and_then(|settings| {
            let nodes = settings.places(&[])?;
            // A node's restrictions could not be read from the damaged file either.
            let unrestricted = nodes.iter().filter(|node| settings.grant(&node.place).is_none());
            *last_valid.lock() = unrestricted.cloned().collect();
            Ok(nodes)
        });
        loaded.unwrap_or_else(|failure| {
            debug!("{failure}");
            last_valid.lock().clone()
        })
    }
}

/// Makes each of the user's afield daemons at home reload its configuration.
pub fn reload(settings: &Settings) -> Result<(), Failure> {
    let runtime = settings.runtime();
    agents::collect(&runtime, |agent| client::manage(agent, Management::Reload))?;
    output(match agents::all(&runtime).is_empty() {
        true => "no agent is running\n",
        false => "configuration reloaded\n",
    })
}

/// Stops the agent. Also succeeds if the agent is not running.
pub fn stop(settings: &Settings, force: bool) -> Result<(), Failure> {
    match client::stop(&settings.runtime(), force)? {
        Stopped::None | Stopped::Ended => Ok(afield_submissions::client::stop_all(&settings.runtime())?),
        Stopped::Holds(count) => Err(failure!(
            "agent not stopped: programs have {} there (see `afield locks`, `afield name list` and \
             `afield mail list`; `afield agent stop --force` drops them)",
            counted(count, "lock, service or message", "locks, services or messages")
        )),
        Stopped::Busy(count) => {
            let processes = counted(count, "process is", "processes are");
            let they = if count == 1 { "it" } else { "them" };
            Err(failure!(
                "agent not stopped: {processes} afield (see `afield ps`; `afield agent stop --force` ends {they})"
            ))
        }
    }
}

/// Prints the status of each of the user's afield daemons at home.
pub fn status(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let all = agents::collect(&settings.runtime(), client::status)?;
    let text: String = match (all.split_first(), as_json) {
        (None, false) => "no agent is running\n".to_owned(),
        (None, true) => "null\n".to_owned(),
        (Some((first, others)), true) => {
            let mut status = status_object(first);
            status["siblings"] = others.iter().map(status_object).collect();
            format!("{status:#}\n")
        }
        (Some(_), false) => all.iter().map(status_text).collect(),
    };
    output(&text)
}

fn status_object(status: &Status) -> serde_json::Value {
    let nodes = status.nodes.iter().map(|node| {
        json!({
            "name": node.name,
            "own_name": node.own_name,
            "cpus": node.cpus,
            "seconds_without_contact": node.without_contact.map(|span| span.as_secs()),
        })
    });
    json!({
        "pid": status.pid,
        "version": status.version,
        "started_ms": status.started_ms,
        "processes": status.processes,
        "nodes": Vec::from_iter(nodes),
    })
}

fn status_text(status: &Status) -> String {
    let mut text = format!(
        "agent {} (afield {}), up {}, {} afield\n",
        status.pid,
        status.version,
        clock(since(status.started_ms)),
        counted(status.processes, "process", "processes")
    );
    for node in &status.nodes {
        let cpus = counted(node.cpus, "CPU", "CPUs");
        let contact = node.without_contact.map_or_else(String::new, |span| {
            format!(", no contact for {} s", span.as_secs())
        });
        text.push_str(&format!(
            "node {}: {}, {cpus}{contact}\n",
            printable(&node.name),
            printable(&node.own_name)
        ));
    }
    text
}

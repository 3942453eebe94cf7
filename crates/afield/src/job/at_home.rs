//! Starts a job at home: by itself, or under a supervisor that places its programs or reports on it.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use afield_proto::place::{NamedNode, Place};
use afield_supervisor::{Jobs, Reporting, Spread, SpreadError};

use super::plan::Plan;
use super::view;
use crate::config::{Settings, Source, absolute};
use crate::failure::{Failure, error_text};
use crate::sys;

/// Runs the command at home and places the programs that it executes on machines with free capacity.
pub fn spread(plan: &Plan, reporting: Reporting) -> Result<u8, Failure> {
    let (command, settings) = (&plan.command, &plan.settings);
    let mut supervised = Spread {
        agent_arguments: settings.options.agent_arguments(),
        retries: plan.retries,
        ..supervised(settings.spread_nodes()?, reporting, plan)
    };
    view::share_temporary(settings, supervised.nodes.iter().map(|node| &node.place))?;
    supervised.jail = view::jail(settings, &supervised.nodes, command)?;
    let adds_cpus = supervised.nodes.iter().any(|node| node.place != Place::Embedded);
    if !adds_cpus && settings.on.source == Source::Default {
        settings.allow_home()?;
    }
    supervised.avoids_home = adds_cpus && !settings.scheduling.compute_at_home.value;
    supervised.jobs = plan
        .jobs
        .unwrap_or(if adds_cpus { Jobs::Auto } else { Jobs::Off });
    // The workers of a jailed job cannot leave home.
    if supervised.jobs != Jobs::Off && supervised.jail.is_none() {
        supervised.python_module = python_module(settings);
    }

    let jail = supervised.jail.clone();
    let lacks_nodes = supervised.nodes.is_empty() && settings.on.value != "home";
    let start = || {
        if let Some(jail) = &jail {
            for (name, value) in jail.view.cache_variables() {
                sys::process::set_variable(name, value);
            }
            sys::process::set_variable(afield_view::CONFINED_VARIABLE, "1");
        }
        if lacks_nodes {
            afield_proto::print_notice(
                "--spread has no node, so everything runs here; add one with `afield node add NAME ssh://USER@HOST`",
            );
        }
        execute(command)
    };
    match afield_supervisor::run(supervised, start) {
        // The existing supervisor of this process also places the command's children.
        Err(SpreadError::Supervised) => Err(natively(command)),
        Err(error) => Err(Failure::internal(error)),
    }
}

/// Installs the module that sizes Python's pools, and returns its directory.
fn python_module(settings: &Settings) -> Option<PathBuf> {
    let directory = absolute(settings.python_module());
    let Err(error) = afield_supervisor::install_python_module(&directory) else {
        return Some(directory);
    };

    // A job without a writable cache usually runs no Python.
    if settings.verbose.value || io::stderr().is_terminal() {
        afield_proto::print_notice(format!(
            "{}: {}; Python's pools keep the size of this machine",
            directory.display(),
            error_text(&error)
        ));
    }
    None
}

/// Returns the settings for a job's supervisor process. Whenever the job executes a program, the supervisor
/// decides whether the program runs at home or on one of `nodes`.
pub fn supervised(nodes: Vec<NamedNode>, reporting: Reporting, plan: &Plan) -> Spread {
    let settings = &plan.settings;
    Spread {
        nodes,
        avoids_home: false,
        jobs: Jobs::Off,
        python_module: None,
        jail: None,
        reporting,
        retries: 0,
        store: settings.store(),
        allows_lost_workers: plan.allows_lost_workers,
        verbose: settings.verbose.value,
        runtime: settings.runtime(),
        pins: settings.pins(),
        profiles: settings.profiles(),
        agent_arguments: Vec::new(),
    }
}

/// Executes `command` locally. On failure, prints the error and returns the exit code.
pub fn execute(command: &[OsString]) -> u8 {
    let failure = natively(command);
    afield_proto::print_notice(&failure);
    failure.code
}

/// Executes `command` locally, like env(1). Returns only on failure.
pub fn natively(command: &[OsString]) -> Failure {
    // The program and its descendants can then be moved, frozen and checkpointed under Yama.
    afield_home_sys::signals::allow_any_tracer();

    let error = sys::process::execute(command);
    Failure::not_started(
        command.first().map(OsString::as_os_str).unwrap_or_default(),
        &error,
    )
}

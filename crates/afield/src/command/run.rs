//! The `afield run` command.

use std::ffi::OsString;
use std::io::{self, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::Instant;

use afield_deputy::rerun::Policy;
use afield_deputy::run::{AlternativeStart, Job};
use afield_proto::messages::{Holdings, Remedies};
use afield_proto::place::{NamedNode, Place};
use afield_supervisor::{Jobs, Reporting, Spread, SpreadError};

use super::devices::Assignment;
use super::view;
use crate::cli::reporting::ReportOptions;
use crate::config::{Options, Settings, Source, Target};
use crate::failure::{Failure, NOT_EXECUTABLE, NOT_FOUND, error_text};
use crate::sys;

/// Tells a contained job the name of its node.
const NODE_VARIABLE: &str = "AFIELD_NODE";

/// Checks combinations of options, and chooses the node for `--on any`.
pub fn prepare(reports: &ReportOptions, is_queued: bool, options: &mut Options) -> Result<(), Failure> {
    let settings = Settings::load(options)?;
    if options.jobs.is_some() && !settings.spread.value {
        return Err(Failure::internal(
            "--jobs sets the CPU count of a spread job: add --spread",
        ));
    }
    if reports.summary && options.has_checkpoints {
        return Err(Failure::internal(
            "--summary cannot follow a job that resumes from a checkpoint: use `afield explain PID`",
        ));
    }

    // These jobs choose among all nodes later.
    let chooses = settings.spread.value
        || is_queued && !options.has_checkpoints
        || !options.view.devices.request().is_empty();
    if settings.is_choice() && !chooses {
        super::nodes::resolve_any(options)?;
    }
    Ok(())
}

/// Implements `afield run`, which runs `command` on the configured node. If `queue` holds a priority, the
/// command instead waits in the job queue for a machine with free capacity.
pub fn run(
    command: Vec<OsString>,
    reports: &ReportOptions,
    queue: Option<i32>,
    stay: bool,
    options: &Options,
) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    let stay = stay || options.contain.contain || !settings.scheduling.compute_at_home.value;
    let mut view = view::of_job(&options.view, &settings)?;
    let agent_arguments = agent_arguments(options);
    let mut reporting = reports.check(settings.spread.value)?;
    if settings.spread.value {
        if let Some(priority) = queue {
            let queued_at = Instant::now();
            // Capacity on any machine is enough, since the command itself runs at home.
            super::queue::await_turn(&command, priority, options)?;
            reporting.queued = queued_at.elapsed();
        }
        super::stale_reads::remind(&settings);
        return spread(&command, reporting, &settings, options);
    }
    reporting.summarize = Some(super::summary::lines);
    let (target, place_name) = match queue {
        _ if !view.devices.is_empty() => {
            let Assignment {
                target,
                name,
                devices,
            } = super::devices::place(&command, queue, options)?;
            view.devices = devices;
            (target, name)
        }
        Some(priority) => super::queue::await_turn(&command, priority, options)?,
        None => (settings.target()?, settings.on.value.clone()),
    };
    super::resources::add(&mut view, &place_name, &settings, options)?;
    let (target, place_name) = match target {
        // Only a node can apply layers.
        Target::Home if !view.is_plain() => (Target::Node(Place::Embedded), "embedded".to_owned()),
        target => (target, place_name),
    };
    if settings.on.source == Source::Default && matches!(target, Target::Home | Target::Node(Place::Embedded))
    {
        refuse_home(&settings)?;
        note_local(reports, &settings, options);
    }
    if matches!(target, Target::Home) {
        super::stale_reads::remind(&settings);
    }

    let (place, instances) = match target {
        Target::Home if reports.summary => {
            let supervised = Spread {
                reporting,
                ..supervised(Vec::new(), &settings, options)
            };
            let Err(error) = afield_supervisor::supervise(supervised, || execute(&command));
            return Err(Failure::internal(error));
        }
        Target::Home => return Err(natively(&command)),
        Target::Node(place) => (place, 1),
        Target::Any(place, count) => (place, count),
    };
    view::share_temporary(&settings, std::iter::once(&place))?;
    super::git::cross_mount_points(&view.resources);
    let job = Job {
        containment: super::contain::settings(&place_name, &mut view, &settings, options)?,
        remedies: remedies(&view, &place, stay, &settings, options),
        view,
        program: None,
        command,
        place,
        is_named: queue.is_some() || matches!(settings.on.source, Source::Option(_) | Source::Environment(_)),
        place_name,
        supervisor: None,
        instances,
        verbose: settings.verbose.value,
        stay,
        allows_lost_workers: options.allows_lost_workers,
        holdings: Some(holdings(&settings)?),
        copies: options.view.resources.copies.clone(),
        wants_advice: !reports.quiet && io::stderr().is_terminal(),
        rerun: (options.retry > 0 || options.has_checkpoints).then_some(Policy {
            automatic: options.has_checkpoints,
            retries: options.retry,
            store: Some(settings.store()),
        }),
        runtime: settings.runtime(),
        agent_arguments: Some(agent_arguments),
    };
    if !reports.summary {
        return start(job, queue, &settings, options);
    }

    // The job's first process may come home, so only a parent sees its end.
    let nodes = vec![NamedNode {
        place: job.place.clone(),
        name: job.place_name.clone(),
    }];
    let supervised = Spread {
        reporting,
        verbose: false,
        ..supervised(nodes, &settings, options)
    };
    let Err(error) = afield_supervisor::supervise(supervised, || {
        start(job, queue, &settings, options).unwrap_or_else(|failure| {
            afield_proto::print_notice(&failure);
            failure.code
        })
    });
    Err(Failure::internal(error))
}

/// Returns the options that this job would accept in addition to its own.
fn remedies(
    view: &afield_view::View,
    place: &Place,
    stay: bool,
    settings: &Settings,
    options: &Options,
) -> Remedies {
    let runs_once = !options.has_checkpoints && options.retry == 0 && !options.fallback;
    let owns = matches!(settings.own.source, Source::Option(_));
    Remedies {
        contain: runs_once && !options.contain.contain,
        // Any other node needs its owner's grant, or may be another machine next time.
        node_volume: runs_once && matches!(place, Place::Ssh(..)) && !view.has_layers(),
        spread: view.is_plain() && !stay && !owns && !options.has_checkpoints,
    }
}

/// Fails if the configuration forbids a job for which the user has not chosen this machine.
pub(super) fn refuse_home(settings: &Settings) -> Result<(), Failure> {
    match settings.scheduling.compute_at_home.value {
        true => Ok(()),
        false => Err(Failure::internal(
            "this job has no node, and `scheduling.compute_at_home` is false: name one with `--on`, or use `--on home`",
        )),
    }
}

/// Tells a user who has saved nodes that the job uses none of them.
fn note_local(reports: &ReportOptions, settings: &Settings, options: &Options) {
    if !reports.quiet
        && io::stderr().is_terminal()
        && settings.spread_nodes().is_ok_and(|nodes| !nodes.is_empty())
    {
        afield_proto::print_notice(match options.is_shell {
            true => {
                "computing on this machine, because no node was chosen; use a saved node with `afield shell NAME`"
            }
            false => {
                "computing on this machine, because no node was chosen; use a saved node with \
                 `--on any`, `--on NAME` or `--spread`"
            }
        });
    }
}

/// Returns the canonical path that a directory has, or will have once it is created.
fn future_directory(path: &Path) -> io::Result<PathBuf> {
    match (std::fs::canonicalize(path), path.parent().zip(path.file_name())) {
        (Ok(path), _) if !path.is_dir() => Err(io::ErrorKind::NotADirectory.into()),
        (Err(error), Some((parent, name))) if error.kind() == io::ErrorKind::NotFound => {
            Ok(future_directory(parent)?.join(name))
        }
        (result, _) => result,
    }
}

/// Returns the settings with which a job that is not spread holds files.
fn holdings(settings: &Settings) -> Result<Holdings, Failure> {
    let mut directories = Vec::new();
    for name in &settings.own.value {
        match std::path::absolute(name).and_then(|path| future_directory(&path)) {
            Ok(path) => directories.push(path.into()),
            // The setting applies in every working directory.
            Err(_) if !matches!(settings.own.source, Source::Option(_)) => {}
            Err(error) => {
                return Err(Failure::internal(format!(
                    "--own {name}: {error}; name a directory that only this job changes"
                )));
            }
        }
    }

    let store = settings.store().into();
    Ok(Holdings { directories, store })
}

/// Starts `job` on its node, or wherever a failure sends it instead.
fn start(mut job: Job, queue: Option<i32>, settings: &Settings, options: &Options) -> Result<u8, Failure> {
    let candidates = super::retry::prepare(&job, options)?;
    loop {
        if job.containment.is_some() {
            sys::process::set_variable(NODE_VARIABLE, &job.place_name);
        }
        match afield_deputy::run::run(&job) {
            AlternativeStart::Again(lost) if !job.view.devices.is_empty() => {
                let request = options.view.devices.request();
                super::retry::run_again_with_devices(job, &candidates, &request, queue, settings, lost.why);
            }
            AlternativeStart::Again(lost) => {
                super::retry::run_again(&job, &candidates, settings, lost.why);
                return Err(natively(&job.command));
            }
            AlternativeStart::Requeue => {
                if let Assignment {
                    target: Target::Node(place),
                    name,
                    devices,
                } = super::devices::place(&job.command, queue, options)?
                {
                    view::share_temporary(settings, std::iter::once(&place))?;
                    (job.place, job.place_name, job.view.devices) = (place, name, devices);
                    super::resources::add(&mut job.view, &job.place_name, settings, options)?;
                    if let Some(containment) = &mut job.containment {
                        containment.description =
                            super::nested::describe(&job.place_name, settings, options)?;
                    }
                }
            }
        }
    }
}

/// Runs `command` at home and places the programs that it executes on machines with free capacity.
fn spread(
    command: &[OsString],
    reporting: Reporting,
    settings: &Settings,
    options: &Options,
) -> Result<u8, Failure> {
    let mut supervised = Spread {
        agent_arguments: agent_arguments(options),
        reporting,
        retries: options.retry,
        ..supervised(settings.spread_nodes()?, settings, options)
    };
    view::share_temporary(settings, supervised.nodes.iter().map(|node| &node.place))?;
    supervised.jail = view::jail(settings, &supervised.nodes, command)?;
    let adds_cpus = supervised.nodes.iter().any(|node| node.place != Place::Embedded);
    if !adds_cpus && settings.on.source == Source::Default {
        refuse_home(settings)?;
    }
    supervised.avoids_home = adds_cpus && !settings.scheduling.compute_at_home.value;
    supervised.jobs = options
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
            let _ = writeln!(
                io::stderr(),
                "afield: --spread has no node, so everything runs here; add one with `afield node add NAME ssh://USER@HOST`"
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
    let directory = super::absolute(settings.profiles().with_file_name("python"));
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
fn supervised(nodes: Vec<NamedNode>, settings: &Settings, options: &Options) -> Spread {
    Spread {
        nodes,
        avoids_home: false,
        jobs: Jobs::Off,
        python_module: None,
        jail: None,
        reporting: Reporting::default(),
        retries: 0,
        store: settings.store(),
        allows_lost_workers: options.allows_lost_workers,
        verbose: settings.verbose.value,
        runtime: settings.runtime(),
        pins: settings.pins(),
        profiles: settings.profiles(),
        agent_arguments: Vec::new(),
    }
}

/// Executes `command` locally. On failure, prints the error and returns the exit code.
fn execute(command: &[OsString]) -> u8 {
    let failure = natively(command);
    afield_proto::print_notice(&failure);
    failure.code
}

/// Returns the command-line arguments for starting the agent, except for its runtime directory.
pub fn agent_arguments(options: &Options) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["agent".into(), "run".into()];
    if let Some(file) = &options.config {
        arguments.extend(["--config".into(), file.clone().into()]);
    }
    arguments
}

/// Executes `command` locally, like env(1). Returns only on failure.
pub fn natively(command: &[OsString]) -> Failure {
    // The program and its descendants can then be moved, frozen and checkpointed under Yama.
    afield_home_sys::signals::allow_any_tracer();

    let error = sys::process::execute(command);
    let name = command.first().map(OsString::as_os_str).unwrap_or_default();
    Failure {
        message: format!("{}: {}", name.display(), error_text(&error)),
        code: if error.kind() == io::ErrorKind::NotFound {
            NOT_FOUND
        } else {
            NOT_EXECUTABLE
        },
    }
}

//! `afield run`.

use std::ffi::OsString;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;

use afield_home::place::Place;
use afield_home::run::{Instead, Job};
use afield_home::spread::{self, BegunHere, Program, Spread, SpreadError};

use crate::config::{Options, Settings, Source, Target};
use crate::failure::{Failure, NOT_EXECUTABLE, NOT_FOUND, OWN, plain};
use crate::sys;

/// Becomes the command, with its computing where the configuration says; with a priority for the `queue`, when and where there is room.
pub fn run(command: Vec<OsString>, queue: Option<i32>, stay: bool, options: &Options) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    let agent_arguments = agent_arguments(options);
    if settings.portable.value {
        let (name, value) = afield_home::agent::cpu::PORTABLE;
        sys::process::set_variable(name, value);
    }
    if settings.spread.value {
        if let Some(priority) = queue {
            // Room anywhere is enough: the command itself runs here.
            super::queue::await_turn(&command, priority, options)?;
        }
        return spread(&command, &settings, agent_arguments);
    }
    let (target, place_name) = match queue {
        Some(priority) => super::queue::await_turn(&command, priority, options)?,
        None => (settings.target()?, settings.on.value.clone()),
    };
    let may_begin_here = queue.is_none() && !stay && matches!(target, Target::Node(_));
    let (place, instances) = match target {
        Target::Home => return Err(natively(&command)),
        Target::Node(place) => (place, 1),
        Target::Any(place, count) => (place, count),
    };
    let mut job = Job {
        program: None,
        command,
        place,
        is_named: queue.is_some() || matches!(settings.on.source, Source::Option(_) | Source::Environment(_)),
        place_name,
        supervisor: None,
        instances,
        verbose: settings.verbose.value,
        stay,
        may_begin_here,
        may_have_parent: !stay,
        parent: None,
        runtime: settings.runtime(),
        agent_arguments: Some(agent_arguments.clone()),
    };
    loop {
        // Where a supervisor is not possible it begins on the node, as below another one.
        match afield_home::run::run(&job) {
            Instead::Here(lost) => {
                let words: Vec<&[u8]> = job.command.iter().map(|word| word.as_bytes()).collect();
                let begun_here = BegunHere {
                    program: Program::new(words.first().copied().unwrap_or_default(), &words),
                    lost,
                };
                let nodes = vec![(job.place.clone(), job.place_name.clone())];
                let supervised = Spread {
                    begun_here: Some(begun_here),
                    agent_arguments: agent_arguments.clone(),
                    ..supervised(nodes, &settings)
                };
                let _ = spread::run(supervised, || execute(&job.command));
                job.may_begin_here = false;
            }
            Instead::Below { place, place_name } => {
                (job.place, job.place_name, job.instances) = (place, place_name, 1);
                (job.may_begin_here, job.may_have_parent) = (false, false);
                let nodes = vec![(job.place.clone(), job.place_name.clone())];
                let supervised = Spread {
                    verbose: false,
                    ..supervised(nodes, &settings)
                };
                let _ = spread::supervise(supervised, |parent| {
                    let parent = Some(parent);
                    afield_home::run::run(&Job {
                        parent,
                        ..job.clone()
                    });
                    OWN
                });
            }
        }
    }
}

/// Runs the command here, and programs that it executes where there is room.
fn spread(command: &[OsString], settings: &Settings, agent_arguments: Vec<OsString>) -> Result<u8, Failure> {
    let supervised = Spread {
        agent_arguments,
        ..supervised(settings.spread_nodes()?, settings)
    };
    match spread::run(supervised, || execute(command)) {
        // Whoever sends this program's children to nodes sends the command's, too.
        Err(SpreadError::Supervised) => Err(natively(command)),
        Err(error) => Err(Failure::own(error)),
    }
}

/// A job whose programs may go to these nodes.
fn supervised(nodes: Vec<(Place, String)>, settings: &Settings) -> Spread {
    Spread {
        nodes,
        begun_here: None,
        verbose: settings.verbose.value,
        runtime: settings.runtime(),
        pins: settings.pins(),
        profiles: settings.profiles(),
        agent_arguments: Vec::new(),
    }
}

/// Executes the command here; the exit code if that fails.
fn execute(command: &[OsString]) -> u8 {
    let failure = natively(command);
    let _ = writeln!(io::stderr(), "afield: {failure}");
    failure.code
}

/// With which an agent is started, beside its directory.
pub fn agent_arguments(options: &Options) -> Vec<OsString> {
    let mut arguments: Vec<OsString> = vec!["agent".into(), "run".into()];
    if let Some(file) = &options.config {
        arguments.extend(["--config".into(), file.clone().into()]);
    }
    arguments
}

/// Executes the command here, as env(1) does. Returns only if that fails.
fn natively(command: &[OsString]) -> Failure {
    let error = sys::process::execute(command);
    let name = command.first().map(OsString::as_os_str).unwrap_or_default();
    Failure {
        message: format!("{}: {}", name.display(), plain(&error)),
        code: if error.kind() == io::ErrorKind::NotFound {
            NOT_FOUND
        } else {
            NOT_EXECUTABLE
        },
    }
}

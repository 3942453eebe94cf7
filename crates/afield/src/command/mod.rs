//! The subcommands, grouped by subject. Each loads the settings once, calls the modules below this one, and prints.

mod coordinate;
mod daemons;
mod detached;
mod jobs;
mod nodes;
mod observe;
mod setup;
mod storage;

use std::fmt::Display;

use afield_deputy::run::stand_in;
use afield_dial::login::askpass;
use afield_proto::freeze::Freeze;
use afield_supervisor::order;
use clap::FromArgMatches;

use crate::cli::{self, AgentCommand, Cli, Command, ConfigCommand, NodeCommand, Subject, guesses};
use crate::config::{Options, Settings, absolute};
use crate::contact::choice::resolve_any;
use crate::failure::{EXIT_INTERNAL, Failure, error_text};
use crate::output::output;
use crate::{apparmor, events, job, sys};
use coordinate::{hub, lock, mail, name};
use daemons::{agent, node};
use jobs::{checkpoint, freeze, migrate, pid_one, queue, shell, stop};
use observe::{explain, links, log, programs, ps, shortcuts, syscalls, top};
use setup::{bench, completion, doctor, init, install, jupyter};
use storage::{cache, changes, disk_use, recover, stale_reads};

/// Parses the arguments, runs the command and returns the exit code.
pub fn main() -> u8 {
    let mut words = std::env::args_os().skip(1);
    let first = words.next().unwrap_or_default();
    if askpass::is_invoked() {
        let answered = askpass::answer(&first.to_string_lossy());
        return u8::from(!answered.unwrap_or_else(|error| {
            afield_proto::print_notice(format!("ssh's prompt: {}", error_text(&error)));
            false
        }));
    }
    if first == stand_in::SUBCOMMAND {
        let Err(why) = stand_in::main(&words.collect::<Vec<_>>());
        afield_proto::print_notice(why);
        return EXIT_INTERNAL;
    }
    if first == order::SUBCOMMAND {
        // Executed in place of a program of a spread job. This can happen very often, so skip all other
        // parsing.
        let Err(why) = order::main(words.collect());
        afield_proto::print_notice(why);
        return EXIT_INTERNAL;
    }
    if first == afield_detached::SUBCOMMAND {
        return exit_code(detached::processes::part(&words.collect::<Vec<_>>()));
    }
    if first == completion::SUBCOMMAND {
        return exit_code(completion::main(&words.collect::<Vec<_>>()));
    }
    let parsed = cli::definition().try_get_matches();
    let cli = match parsed.and_then(|mut matches| Cli::from_arg_matches_mut(&mut matches)) {
        Ok(cli) => cli,
        Err(message) => return reject(&message),
    };
    if let Some(note) = guesses::note(&cli.command, &Vec::from_iter(std::env::args_os().skip(1))) {
        afield_proto::print_notice(note);
    }
    exit_code(execute(cli))
}

fn exit_code(result: Result<u8, Failure>) -> u8 {
    result.unwrap_or_else(|failure| {
        afield_proto::print_notice(afield_linux::features::explain(failure.to_string()));
        failure.code
    })
}

/// Prints the help or the usage error that parsing has produced, and returns the exit code.
fn reject(message: &clap::Error) -> u8 {
    let arguments: Vec<_> = std::env::args_os().skip(1).collect();
    if message.use_stderr()
        && let Some(correction) = guesses::correction(message, &arguments)
    {
        afield_proto::print_notice(correction);
        return EXIT_INTERNAL;
    }

    // If printing fails, the exit code still reports the error.
    let _ = message.print();
    if message.use_stderr() { EXIT_INTERNAL } else { 0 }
}

fn execute(cli: Cli) -> Result<u8, Failure> {
    let Cli { common, mut command } = cli;
    if let Command::Shell(choice) = &command {
        command = Command::Run(shell::job(choice)?.into());
    }
    if matches!(command, Command::Run(_) | Command::Restore(_))
        && let Some(status) = pid_one::interpose()?
    {
        return Ok(status);
    }
    // Leave a job's descriptors untouched, because its command inherits them.
    if !matches!(command, Command::Run(_)) {
        sys::process::open_standard_descriptors();
    }

    let options = Options {
        // These paths are passed to the agent and the embedded node, which have other working directories.
        config: common.config.map(absolute),
        runtime_dir: common.runtime_dir.map(absolute),
        ..Options::default()
    };
    let load = || Settings::of_command(&options);
    // The commands that have a status of their own return it.
    let result = match command {
        Command::Run(run) => return job::run(&run, options),
        Command::Shell(_) => unreachable!("the shell has become a job"),
        Command::Init(choice) => init::init(&choice, &load()?),
        Command::Ps(ps) if ps.links => links::links(&load()?, ps.json),
        Command::Ps(ps) => ps::ps(&load()?, ps.json),
        Command::Attach(choice) => return detached::attach::attach(&choice.jobs, &load()?),
        Command::Stop { jobs } => return stop::stop_all(&load()?, &jobs),
        Command::Checkpoint(choice) => checkpoint::checkpoint(&choice, &load()?),
        Command::Restore(choice) => checkpoint::restore(&choice, &resolve_any(load()?.on_node(&choice.on))?),
        Command::ResumeJob(choice) => checkpoint::resume(&choice, options),
        Command::Move(choice) => {
            let (pid, settings) = checkpoint::follow(choice.pid, load()?.on_node(&choice.to))?;
            migrate::to_node(&resolve_any(settings)?, &cli::Move { pid, ..choice })
        }
        Command::Freeze { pid, to_disk: true } => freeze::freeze(pid, Freeze::ToDisk, load()?),
        Command::Freeze { pid, .. } => freeze::freeze(pid, Freeze::InMemory, load()?),
        Command::Thaw { pid } => freeze::freeze(pid, Freeze::Thaw, load()?),
        Command::Explain(choice) => explain(choice, load()?),
        Command::Recover(choice) if choice.stale || choice.dismiss => {
            stale_reads::run(&load()?, choice.dismiss)
        }
        Command::Recover(choice) => return recover::recover(&choice, &load()?),
        Command::Changes(choice) => match &choice.job {
            Some(pattern) => return detached::changes::changes(&choice, pattern, &load()?),
            None if choice.force && choice.discard => Err(failure!(
                "--force goes with --discard only for a detached job: add --job"
            )),
            None => changes::changes(&choice, &load()?),
        },
        Command::Lock(choice) => return lock::lock(choice, &load()?),
        Command::Locks(choice) => lock::locks(&choice, &load()?),
        Command::Mail(choice) => return mail::mail(choice.command, &load()?, choice.at.as_deref()),
        Command::Name(choice) => return name::name(choice.command, &load()?, choice.at),
        Command::Log(choice) => log::log(&choice, &load()?),
        Command::Queue(choice) => return queue::queue(&choice, &load()?),
        Command::Top => top::top(&load()?),
        Command::Storage { nodes, json } => return disk_use::show(&nodes, json, &load()?),
        Command::Nodes(choice) => nodes::list::nodes(&choice, &load()?),
        Command::Node(cli::Node {
            detached: Some(home), ..
        }) => detached::processes::gateway(&load()?, &home),
        Command::Node(choice) => match (&choice.command, &choice.purge) {
            (Some(NodeCommand::Edit(command)), _) => return nodes::execute(command, &load()?),
            (Some(NodeCommand::List(choice)), _) => nodes::list::nodes(choice, &load()?),
            (Some(NodeCommand::Pod(choice)), _) => nodes::pod::shell(choice),
            (Some(NodeCommand::Step(choice)), _) => Err(nodes::step::shell(choice)),
            (Some(NodeCommand::Drain { .. }) | None, Some(home)) => cache::purge_here(&load()?, home),
            (Some(NodeCommand::Drain { .. }) | None, None) => node::execute(&choice, options),
        },
        Command::Agent(agent) => match agent.command.unwrap_or(AgentCommand::Run(agent.run)) {
            AgentCommand::Run(run) => agent::run(&Settings::of_command(&Options {
                idle_seconds_max: run.idle_seconds_max,
                readers: run.readers,
                log: run.log,
                ..options
            })?),
            AgentCommand::Start => hub::connect(&load()?, None).map(drop),
            AgentCommand::Contact { name, url } => detached::processes::contact(&load()?, &name, &url),
            AgentCommand::Reload => agent::reload(&load()?),
            AgentCommand::Stop { force } => agent::stop(&load()?, force),
            AgentCommand::Status { json } => agent::status(&load()?, json),
        },
        Command::Key(choice) => nodes::trust::key(&load()?, choice.fingerprint),
        Command::Trust(choice) => return nodes::trust::trust(&load()?, choice),
        Command::Doctor(choice) => {
            afield_linux::features::check_doctor().map_err(Failure::internal)?;
            return doctor::doctor(&choice, &load()?);
        }
        Command::Syscalls(choice) => syscalls::syscalls(&choice),
        Command::Config(ConfigCommand::Show) => output(&load()?.to_string()),
        Command::Setup(choice) if choice.apparmor => apparmor::install(choice.prefix.as_deref()),
        Command::Setup(choice) => match &choice.jupyter {
            Some(node) => jupyter::install(node, &choice.python, choice.prefix, &load()?),
            None => install::setup(choice.prefix),
        },
        Command::Version => output(&format!("afield {}\n", *cli::VERSION)),
        Command::Bench(choice) => bench::bench(&choice),
        Command::BenchWork { work, port } => {
            let time = afield_bench::do_work(work, port).map_err(Failure::internal)?;
            time.map_or(Ok(()), |ns| output(&format!("{ns}\n")))
        }
        Command::BenchHold { mebibytes, writes } => done(afield_bench::hold(mebibytes, writes)),
        Command::BenchCompute { mebibytes } => done(afield_bench::compute(mebibytes)),
        Command::BenchRelay { port } => done(afield_bench::relay_to(port)),
        Command::BenchMail {
            directory,
            role,
            polls,
        } => done(afield_bench::exchange(&directory, &role, polls)),
        Command::BenchDelay {
            listen,
            target,
            microseconds,
            rate,
        } => {
            let delay = std::time::Duration::from_micros(microseconds.into());
            done(afield_bench::relay_with_delay(
                listen,
                target,
                afield_bench::LinkProfile { delay, rate },
            ))
        }
    };
    result.map(|()| 0)
}

fn done<T>(result: Result<T, impl Display>) -> Result<(), Failure> {
    result.map(drop).map_err(Failure::internal)
}

fn explain(choice: cli::Explain, settings: Settings) -> Result<(), Failure> {
    let (pid, settings) = match choice.subject {
        Some(Subject::Process(pid)) => checkpoint::follow(pid, settings)?,
        Some(Subject::Program(name)) => (events::latest_run(&settings.runtime(), &name)?, settings),
        None if choice.shortcuts => return shortcuts::shortcuts(&settings, choice.json),
        None => match crate::job::nested::shell()? {
            Some(shell) => return output(&explain::last_slow(&settings.runtime(), shell, choice.json)?),
            None => return programs::programs(&settings, choice.json),
        },
    };
    output(&explain::report(&settings.runtime(), pid, choice.json)?)
}

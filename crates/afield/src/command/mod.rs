//! The subcommands, grouped by subject. Each loads the settings once, calls the modules below this one, and prints.

mod coordinate;
mod daemons;
mod jobs;
mod nodes;
mod observe;
mod setup;
mod storage;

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
use coordinate::hub::{self, Authority};
use coordinate::{lock, mail, name};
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
    match result {
        Ok(code) => code,
        Err(failure) => {
            afield_proto::print_notice(afield_linux::features::explain(failure.to_string()));
            failure.code
        }
    }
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
    match command {
        Command::Run(run) => job::run(&run, options),
        Command::Shell(_) => unreachable!("the shell has become a job"),
        Command::Init(choice) => init::init(&choice, &load()?).map(|()| 0),
        Command::Ps(ps) if ps.links => links::links(&load()?, ps.json),
        Command::Ps(ps) => ps::ps(&load()?, ps.json),
        Command::Stop { pid } => stop::stop(&load()?, pid),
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
        Command::Recover(choice) => recover::recover(&choice, &load()?),
        Command::Changes(choice) => changes::changes(&choice, &load()?),
        Command::Lock(choice) => lock::lock(choice, &load()?),
        Command::Locks(choice) => lock::locks(&choice, &load()?),
        Command::Mail(choice) => mail::mail(choice.command, &Authority::new(&load()?, choice.at)),
        Command::Name(choice) => name::name(choice.command, &load()?, choice.at),
        Command::Log(choice) => log::log(&choice, &load()?),
        Command::Queue(choice) => queue::queue(&choice, &load()?),
        Command::Top => top::top(&load()?),
        Command::Storage { nodes, json } => disk_use::show(&nodes, json, &load()?),
        Command::Nodes(choice) => nodes::list::nodes(&choice, &load()?),
        Command::Node(choice) => match &choice.command {
            Some(NodeCommand::Edit(command)) => nodes::execute(command, &load()?),
            Some(NodeCommand::List(choice)) => nodes::list::nodes(choice, &load()?),
            Some(NodeCommand::Pod(choice)) => nodes::pod::shell(choice),
            Some(NodeCommand::Step(choice)) => Err(nodes::step::shell(choice)),
            Some(NodeCommand::Drain { .. }) | None => match &choice.purge {
                Some(home) => cache::purge_here(&load()?, home),
                None => node::execute(&choice, options),
            },
        },
        Command::Agent(agent) => match agent.command.unwrap_or(AgentCommand::Run(agent.run)) {
            AgentCommand::Run(run) => agent::run(&Settings::of_command(&Options {
                idle_seconds_max: run.idle_seconds_max,
                readers: run.readers,
                log: run.log,
                ..options
            })?),
            AgentCommand::Start => hub::connect(&load()?).map(|_| 0),
            AgentCommand::Reload => agent::reload(&load()?),
            AgentCommand::Stop { force } => agent::stop(&load()?, force),
            AgentCommand::Status { json } => agent::status(&load()?, json),
        },
        Command::Key(choice) => nodes::key::key(&load()?, choice.fingerprint),
        Command::Trust(choice) => nodes::trust::trust(&load()?, choice),
        Command::Doctor(choice) => {
            afield_linux::features::check_doctor().map_err(Failure::internal)?;
            doctor::doctor(&choice, &load()?)
        }
        Command::Syscalls(choice) => syscalls::syscalls(&choice),
        Command::Config(choice) => match choice.command {
            ConfigCommand::Show => output(&load()?.to_string()).map(|()| 0),
        },
        Command::Setup(choice) if choice.apparmor => apparmor::install(choice.prefix.as_deref()),
        Command::Setup(choice) => match &choice.jupyter {
            Some(node) => jupyter::install(node, &choice.python, choice.prefix, &load()?),
            None => install::setup(choice.prefix),
        },
        Command::Version => output(&format!("afield {}\n", *cli::VERSION)).map(|()| 0),
        Command::Bench(choice) => bench::bench(&choice).map(|()| 0),
        Command::BenchWork { work, port } => {
            match afield_bench::do_work(work, port).map_err(Failure::internal)? {
                Some(ns) => output(&format!("{ns}\n")).map(|()| 0),
                None => Ok(0),
            }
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
    }
}

fn done<T>(result: Result<T, impl std::fmt::Display>) -> Result<u8, Failure> {
    result.map(|_| 0).map_err(Failure::internal)
}

fn explain(choice: cli::Explain, settings: Settings) -> Result<u8, Failure> {
    let (pid, settings) = match choice.subject {
        Some(Subject::Process(pid)) => checkpoint::follow(pid, settings)?,
        Some(Subject::Program(name)) => (events::latest_run(&settings.runtime(), &name)?, settings),
        None if choice.shortcuts => return shortcuts::shortcuts(&settings, choice.json),
        None => return programs::programs(&settings, choice.json),
    };
    explain::explain(&settings, pid, choice.json)
}

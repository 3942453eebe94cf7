//! Implementations of the subcommands.

mod agent;
mod apparmor;
mod bench;
mod changes;
mod checkpoint;
mod completion;
mod contain;
mod coordination;
mod devices;
mod disk_use;
mod doctor;
mod explain;
mod fallback;
mod freeze;
mod git;
mod init;
mod invite;
mod jupyter;
mod key;
mod links;
mod lock;
mod log;
mod mail;
mod manual;
mod migrate;
mod name;
mod nested;
mod node;
mod node_cache;
mod node_lab;
mod node_list;
mod node_login;
mod node_set;
mod node_storage;
mod node_volumes;
mod nodes;
mod password;
mod pod;
mod preflight;
mod programs;
mod project;
mod ps;
mod queue;
mod recover;
mod recover_copy;
mod registries;
mod resources;
mod retry;
mod run;
mod setup;
mod shell;
mod shortcuts;
mod stale_reads;
mod step;
mod stop;
mod storage;
mod summary;
mod syscalls;
mod test_job;
mod top;
mod trust;
mod view;
mod volume_copy;

use std::io::{self, Write};
use std::path::PathBuf;

use afield_deputy::run::stand_in;
use afield_dial::login::askpass;
use afield_proto::freeze::Freeze;
use afield_supervisor::order;
use clap::FromArgMatches;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Registry, reload};

use crate::cli::{self, AgentCommand, Cli, Command, ConfigCommand, NodeCommand, Subject, guesses};
use crate::config::{Options, Settings};
use crate::failure::{EXIT_INTERNAL, Failure, error_text};
use crate::sys;
use coordination::Authority;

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
    let is_shell = matches!(command, Command::Shell(_));
    if let Command::Shell(choice) = &command {
        command = Command::Run(shell::job(choice)?.into());
    }
    if matches!(command, Command::Run(_) | Command::Restore(_))
        && let Some(status) = init::interpose()?
    {
        return Ok(status);
    }

    let mut options = Options {
        // These paths are passed to the agent and the embedded node, which have other working directories.
        config: common.config.map(absolute),
        runtime_dir: common.runtime_dir.map(absolute),
        is_shell,
        ..Options::default()
    };
    view::export_restrictions(&options);
    // Leave a job's descriptors untouched, because its command inherits them.
    if !matches!(command, Command::Run(_)) {
        sys::process::open_standard_descriptors();
    }
    if let Command::Run(run) = &mut command {
        if run.reports.quiet {
            afield_proto::progress::disable();
        }
        project::apply(run, &mut options)?;
    }
    if let Command::Move(cli::Move { pid, .. })
    | Command::Explain(cli::Explain {
        subject: Some(Subject::Process(pid)),
        ..
    })
    | Command::Freeze { pid, .. }
    | Command::Thaw { pid } = &mut command
    {
        checkpoint::follow(pid, &mut options)?;
    }
    match command {
        Command::Run(run) => {
            options.has_checkpoints = run.periodic.checkpoint_every.is_some();
            let is_node = |name: &str| run.on.is_none() && nodes::is_known(name, &options);
            if let Some(note) = guesses::node_as_program(&run.command, is_node) {
                afield_proto::print_notice(note);
            }
            options.on = run.on;
            options.view = run.view;
            options.contain = run.contain;
            options.verbose = run.verbose;
            options.spread = run.spread;
            options.jobs = run.jobs;
            options.portable = run.portable;
            options.fallback = run.fallback;
            options.own = run.own;
            options.retry = run.retry.unwrap_or(0);
            options.allows_lost_workers = run.allow_lost_workers;
            let queue = (run.queue || run.priority.is_some()).then_some(run.priority.unwrap_or(0));
            if nested::is_within_job() {
                nested::check(&options)?;
                return Err(run::natively(&run.command));
            }
            contain::check(&options.contain)?;
            resources::fix_node(queue.is_some(), &mut options)?;
            fallback::apply(run.reports.quiet, &mut options)?;
            preflight::before_job(queue.is_some(), &options)?;
            run::prepare(&run.reports, queue.is_some(), &mut options)?;
            checkpoint::begin_periodic(&run.periodic, &run.command, &options)?;
            run::run(run.command, &run.reports, queue, run.stay, &options)
        }
        Command::Shell(_) => unreachable!("the shell has become a job"),
        Command::Init(choice) => project::init(&choice, &Settings::load(&options)?).map(|()| 0),
        Command::Ps(ps) if ps.links => links::links(&Settings::load(&options)?, ps.json),
        Command::Ps(ps) => ps::ps(&Settings::load(&options)?, ps.json),
        Command::Stop { pid } => stop::stop(&Settings::load(&options)?, pid),
        Command::Checkpoint(choice) => checkpoint::checkpoint(&choice, &options),
        Command::Restore(choice) => {
            options.on = Some(choice.on.clone());
            nodes::resolve_any(&mut options)?;
            checkpoint::restore(&choice, &options)
        }
        Command::ResumeJob(choice) => checkpoint::resume(&choice, options),
        Command::Move(choice) => {
            options.on = Some(choice.to.clone());
            nodes::resolve_any(&mut options)?;
            migrate::to_node(&Settings::load(&options)?, &options, &choice)
        }
        Command::Explain(choice) => {
            let settings = Settings::load(&options)?;
            match choice.subject {
                Some(Subject::Process(pid)) => explain::explain(&settings, pid, choice.json),
                Some(Subject::Program(name)) => {
                    let pid = log::latest_run(&settings.runtime(), &name)?;
                    explain::explain(&settings, pid, choice.json)
                }
                None if choice.shortcuts => shortcuts::shortcuts(&settings, choice.json),
                None => programs::programs(&settings, choice.json),
            }
        }
        Command::Recover(choice) if choice.stale || choice.dismiss => {
            stale_reads::run(&Settings::load(&options)?, choice.dismiss)
        }
        Command::Recover(choice) => recover::recover(&choice, &options),
        Command::Changes(choice) => changes::changes(&choice, &Settings::load(&options)?),
        Command::Lock(choice) => lock::lock(choice, &options),
        Command::Locks(choice) => lock::locks(&choice, &options),
        Command::Mail(choice) => mail::mail(choice.command, &Authority::new(&options, choice.at)),
        Command::Name(choice) => name::name(choice.command, &options, choice.at),
        Command::Log(choice) => log::log(&choice, &options),
        Command::Queue(choice) => queue::queue(&choice, &Settings::load(&options)?),
        Command::Freeze { pid, to_disk: true } => freeze::freeze(pid, Freeze::ToDisk, &options),
        Command::Freeze { pid, .. } => freeze::freeze(pid, Freeze::InMemory, &options),
        Command::Thaw { pid } => freeze::freeze(pid, Freeze::Thaw, &options),
        Command::Top => top::top(&options),
        Command::Storage { nodes, json } => disk_use::show(&nodes, json, &options),
        Command::Nodes(choice) => nodes::nodes(&choice, &options),
        Command::Node(node) => {
            match &node.command {
                Some(NodeCommand::Edit(command)) => return node_list::execute(command, &options),
                Some(NodeCommand::List(choice)) => return nodes::nodes(choice, &options),
                Some(NodeCommand::Pod(choice)) => return pod::shell(choice),
                Some(NodeCommand::Step(choice)) => return Err(step::shell(choice)),
                Some(NodeCommand::Drain { .. }) | None => {}
            }
            if let Some(home) = &node.purge {
                return node_cache::purge_here(&Settings::load(&options)?, home);
            }
            apparmor::use_exempt_copy();
            options.log = node.log;
            if let Some(home) = node.bridge {
                return node::bridge(
                    options,
                    &home,
                    node.apart.as_deref(),
                    &node.limits.unwrap_or_default(),
                    node.own_account,
                    node.resume.as_deref(),
                );
            }
            let mut settings = Settings::load(&options)?;
            if let Some(seconds) = node.drain_seconds {
                settings.scheduling.drain_seconds.value = seconds;
            }
            if let Some(NodeCommand::Drain { no_wait, timeout }) = node.command {
                return node::drain(&settings, !no_wait, timeout);
            }
            match (node.embedded_fd, node.listen) {
                (Some(descriptor), _) => node::embedded(&settings, descriptor),
                (None, listen) => node::listen(&settings, listen.as_deref(), &node.invitation, node.share),
            }
        }
        Command::Agent(agent) => match agent.command.unwrap_or(AgentCommand::Run(agent.run)) {
            AgentCommand::Run(run) => {
                options.idle_seconds_max = run.idle_seconds_max;
                options.readers = run.readers;
                options.log = run.log;
                agent::run(&Settings::load(&options)?, &options)
            }
            AgentCommand::Start => coordination::connect(&options).map(|_| 0),
            AgentCommand::Reload => agent::reload(&Settings::load(&options)?),
            AgentCommand::Stop { force } => agent::stop(&Settings::load(&options)?, force),
            AgentCommand::Status { json } => agent::status(&Settings::load(&options)?, json),
        },
        Command::Key(choice) => key::key(&Settings::load(&options)?, choice.fingerprint),
        Command::Trust(choice) => trust::trust(&Settings::load(&options)?, choice),
        Command::Doctor(choice) => {
            afield_linux::features::check_doctor().map_err(Failure::internal)?;
            doctor::doctor(&choice, &options)
        }
        Command::Bench(choice) => bench::bench(&choice).map(|()| 0),
        Command::BenchWork { work, port } => {
            if let Some(ns) = afield_bench::do_work(work, port).map_err(Failure::internal)? {
                output(&format!("{ns}\n"))?;
            }
            Ok(0)
        }
        Command::BenchHold { mebibytes, writes } => {
            afield_bench::hold(mebibytes, writes).map_err(Failure::internal)?;
            Ok(0)
        }
        Command::BenchCompute { mebibytes } => afield_bench::compute(mebibytes)
            .map(|()| 0)
            .map_err(Failure::internal),
        Command::BenchRelay { port } => {
            afield_bench::relay_to(port).map_err(Failure::internal)?;
            Ok(0)
        }
        Command::BenchMail {
            directory,
            role,
            polls,
        } => {
            afield_bench::exchange(&directory, &role, polls).map_err(Failure::internal)?;
            Ok(0)
        }
        Command::Syscalls(choice) => syscalls::syscalls(&choice),
        Command::BenchDelay {
            listen,
            target,
            microseconds,
            rate,
        } => {
            let line = afield_bench::LinkProfile {
                delay: std::time::Duration::from_micros(microseconds.into()),
                rate,
            };
            afield_bench::relay_with_delay(listen, target, line).map_err(Failure::internal)?;
            Ok(0)
        }
        Command::Config(choice) => match choice.command {
            ConfigCommand::Show => {
                output(&Settings::load(&options)?.to_string())?;
                Ok(0)
            }
        },
        Command::Setup(choice) if choice.apparmor => apparmor::install(choice.prefix.as_deref()),
        Command::Setup(choice) => match &choice.jupyter {
            Some(node) => jupyter::install(node, &choice.python, choice.prefix, &options),
            None => setup::setup(choice.prefix),
        },
        Command::Version => {
            output(&format!("afield {}\n", *cli::VERSION))?;
            Ok(0)
        }
    }
}

fn absolute(path: PathBuf) -> PathBuf {
    std::path::absolute(&path).unwrap_or(path)
}

/// Writes to standard output, ignoring a broken pipe.
fn output(text: &str) -> Result<(), Failure> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => Err(Failure::internal(format!(
            "standard output: {}",
            error_text(&error)
        ))),
        _ => Ok(()),
    }
}

/// Performs the setup common to all daemons: ignores `SIGPIPE` and initializes logging. Returns a handle for
/// replacing the log filter.
fn become_daemon(settings: &Settings) -> Result<reload::Handle<Targets, Registry>, Failure> {
    use afield_home_sys::signals::{self, Disposition};

    signals::ignore_broken_pipes();
    // A tracer that has inherited an ignored `SIGCHLD` would not hear of stops.
    signals::set_disposition(libc::SIGCHLD, Disposition::Default, 0).map_err(Failure::internal)?;
    afield_proto::panic::exit_on_panic_in_daemon();

    let filter = settings.log_filter().map_err(Failure::internal)?;
    let writer = tracing_subscriber::fmt::layer()
        .with_writer(io::stderr)
        .with_ansi(false);
    let (filter, handle) = reload::Layer::new(filter);
    tracing_subscriber::registry().with(filter).with(writer).init();
    Ok(handle)
}

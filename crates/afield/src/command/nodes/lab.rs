//! `afield node add` for many machines: tests them in parallel, and prints one table.

use std::fs::File;
use std::io;
use std::path::Path;
use std::time::Duration;

use afield_dial::trust;
use afield_proto::client::Purpose;
use afield_proto::place::{NamedNode, Place, login_url};
use afield_proto::text::bytes;
use afield_proto::{agents, progress};
use afield_text::counted;

use super::save::{Entry, REPORT_SECONDS_MAX, save};
use crate::cli::nodes::NodeAdd;
use crate::config::hosts::{self, Host};
use crate::config::{Settings, edit};
use crate::contact::test_job::{self, Interruptions};
use crate::contact::{Agent, Need};
use crate::failure::{Failure, at};
use crate::output::{align, output};

/// Returns one `node add` for each machine that `choice` stands for.
pub fn expand(choice: &NodeAdd) -> Result<Vec<NodeAdd>, Failure> {
    let for_host = |Host { name, address }| NodeAdd {
        name,
        address: Some(login_url(&address).unwrap_or(address)),
        ..choice.clone()
    };
    let for_command = |(name, command)| NodeAdd {
        name,
        command,
        ..choice.clone()
    };

    let hosts = match (&choice.from, &choice.address) {
        (None, Some(name))
            if (choice.name.contains("://") || choice.name.contains('@'))
                && trust::check_name(name).is_ok() =>
        {
            bail!("the name comes before the address: use `afield node add {name} ADDRESS`");
        }
        (None, None) if choice.name.starts_with(afield_link::invitation::SCHEME) => {
            bail!("the node needs a name: use `afield node add NAME LINE`");
        }
        (Some(path), _) => read(path)?,
        (None, Some(addresses)) => hosts::paired(&choice.name, addresses)?,
        (None, None) if choice.command.is_empty() && !choice.slurm && !choice.kubernetes => {
            hosts::by_ssh(&choice.name)?
        }
        (None, None) => {
            let commands = hosts::commands(&choice.name, &choice.command)?;
            return Ok(commands.into_iter().map(for_command).collect());
        }
    };
    Ok(hosts.into_iter().map(for_host).collect())
}

fn read(path: &Path) -> Result<Vec<Host>, Failure> {
    let failed = |why: &str| failure!("{}: {why}", path.display());
    let bytes = match path == Path::new("-") {
        true => afield_text::file::read(io::stdin()),
        false => File::open(path).and_then(afield_text::file::read),
    };

    let text = afield_text::file::decode(&bytes.map_err(at(path))?);
    match hosts::parse(&text).map_err(|error| failed(&error.to_string()))? {
        hosts if hosts.is_empty() => Err(failed("it lists no machine; write one host on each line")),
        hosts => Ok(hosts),
    }
}

enum Outcome {
    Added(Entry),
    /// The node was saved before, so that the command can be repeated for those that failed.
    Exists,
    Failed(String),
}

pub fn add(choices: &[NodeAdd], settings: &Settings) -> Result<(), Failure> {
    check(choices)?;
    let logins = choices.iter().filter_map(|choice| {
        let url = choice.address.clone().filter(|url| url.starts_with("ssh://"))?;
        let place = Place::Ssh(url, choice.options.clone().unwrap_or_default());
        (!settings.nodes.contains_key(&choice.name)).then(|| NamedNode {
            place,
            name: choice.name.clone(),
        })
    });
    Agent::of(settings).log_in(&Vec::from_iter(logins), Need::Preferred)?;

    let interruptions = Interruptions::defer().map_err(Failure::io)?;
    let outcome = |choice| match save(choice, settings) {
        Ok(Some(entry)) => Outcome::Added(entry),
        Ok(None) => Outcome::Exists,
        Err(failure) => Outcome::Failed(failure.message),
    };
    let mut outcomes = Vec::from_iter(choices.iter().map(outcome));

    let names = added(&outcomes);
    let describe = || format!("testing {}", counted(names.len(), "node", "nodes"));
    let mut results = progress::during(describe, || {
        test_job::run(&names, false, &interruptions, &settings.options)
    })
    .into_iter();
    for (choice, outcome) in choices.iter().zip(&mut outcomes) {
        if let Outcome::Added(entry) = outcome
            && let Some(Err(why)) = results.next()
        {
            *outcome = Outcome::Failed(match entry.is_invited {
                true => format!("saved, but {why}"),
                false => edit::remove_node(&settings.file.0, &choice.name, false).map(|_| why.to_string())?,
            });
        }
    }
    interruptions.allow();

    output(&table(choices, &outcomes, &Settings::load(&settings.options)?)?)?;
    if let Some(choice) = choices.first().filter(|_| !added(&outcomes).is_empty()) {
        output(&format!("\n{}\n", super::add::trust_notice(choice, "each node")))?;
    }
    let failed = outcomes.iter().filter(|it| matches!(it, Outcome::Failed(_)));
    match failed.count() {
        0 => output("\nUse them with `afield run --spread COMMAND`.\n"),
        count => Err(failure!(
            "{count} of {} failed; repeat the command to try again",
            counted(choices.len(), "node", "nodes")
        )),
    }
}

/// Rejects the mistakes that concern the whole list, before any machine is contacted.
fn check(choices: &[NodeAdd]) -> Result<(), Failure> {
    for (index, choice) in choices.iter().enumerate() {
        let name = &choice.name;
        trust::check_name(name).map_err(Failure::internal)?;
        afield_daemon::admission::limits_of(choice.options.as_deref().unwrap_or_default())
            .map_err(|why| failure!("--options: {why}"))?;
        if choice.default {
            bail!("--default applies to one node: use `afield node set NAME --default` afterwards");
        }
        if choices[..index].iter().any(|other| other.name == *name) {
            bail!("two machines would be named `{name}`: give each a name and an address");
        }
    }
    Ok(())
}

fn added(outcomes: &[Outcome]) -> Vec<String> {
    let first = |outcome: &Outcome| match outcome {
        Outcome::Added(entry) => Some(entry.first.clone()),
        _ => None,
    };
    outcomes.iter().filter_map(first).collect()
}

fn table(choices: &[NodeAdd], outcomes: &[Outcome], settings: &Settings) -> Result<String, Failure> {
    let added = added(outcomes);
    let mut states = Vec::new();
    if !added.is_empty() {
        let (places, time_max) = (
            settings.places(&added)?,
            Duration::from_secs(REPORT_SECONDS_MAX.into()),
        );
        states = agents::nodes(&settings.runtime(), places, time_max, Purpose::Use)?;
    }

    let row = |(choice, outcome): (&NodeAdd, &Outcome)| {
        let row = |result, cpus, memory, why| [choice.name.clone(), String::from(result), cpus, memory, why];
        let without_load = |result, why: &str| row(result, String::new(), String::new(), why.to_owned());
        match outcome {
            Outcome::Exists => without_load("exists", ""),
            Outcome::Failed(why) => without_load("failed", why),
            Outcome::Added(entry) => match states.iter().find(|it| it.node == entry.first).map(|it| &it.load)
            {
                Some(Ok(load)) => row(
                    "added",
                    load.cpus.to_string(),
                    bytes(load.memory_free),
                    String::new(),
                ),
                Some(Err(why)) => without_load("added", why),
                None => without_load("added", ""),
            },
        }
    };
    let rows = choices.iter().zip(outcomes).map(row);
    Ok(align(["NODE", "RESULT", "CPUS", "MEMORY", ""], rows, 2))
}

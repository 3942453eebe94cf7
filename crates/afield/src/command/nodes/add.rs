//! `afield node add`.

use std::io::{self, IsTerminal};

use afield_daemon::admission::changed_options;
use afield_dial::trust::TrustedNodes;
use afield_proto::place::is_ssh;

use super::save::{Entry, REPORT_SECONDS_MAX, save};
use super::{lab, list};
use crate::cli::Nodes;
use crate::cli::nodes::NodeAdd;
use crate::config::{Settings, Source, edit};
use crate::contact::test_job::{self, Interruptions};
use crate::failure::Failure;
use crate::output::{output, prompt};

pub fn add(choice: &NodeAdd, settings: &Settings) -> Result<(), Failure> {
    let mut choices = lab::expand(choice)?;
    ask_about_priority(&mut choices, settings)?;
    match &choices[..] {
        [one] if choice.from.is_none() => add_one(one, settings),
        many => lab::add(many, settings),
    }
}

/// On a terminal, lets the user choose the priority on new nodes that would give jobs only idle time.
fn ask_about_priority(choices: &mut [NodeAdd], settings: &Settings) -> Result<(), Failure> {
    let is_open = |choice: &&mut NodeAdd| {
        choice
            .address
            .as_deref()
            .map_or(!choice.slurm && !choice.kubernetes, is_ssh)
            && !settings.nodes.contains_key(&choice.name)
            && choice
                .options
                .as_ref()
                .is_none_or(|options| !options.to_lowercase().contains("priority"))
    };
    let open: Vec<_> = choices.iter_mut().filter(is_open).collect();
    let machines = match &open[..] {
        [] => return Ok(()),
        [one] => afield_text::printable(&one.name),
        many => format!("these {} machines", many.len()),
    };
    let question = format!(
        "So as not to slow down other people, your jobs use only the CPU time that is idle on {machines}.\n\
         Run them at normal priority instead, as ssh would?"
    );

    if agrees(&question, false)? {
        for choice in open {
            let others = choice.options.as_deref().unwrap_or_default();
            choice.options = Some(changed_options(others, "priority=normal").join(","));
        }
    }
    Ok(())
}

/// Asks the user, for whom an empty line means `suggestion`. Returns false unless this is the foreground of a terminal.
fn agrees(question: &str, suggestion: bool) -> Result<bool, Failure> {
    let is_foreground = afield_home_sys::process::is_in_foreground(io::stdin());
    if !is_foreground || !io::stderr().is_terminal() {
        return Ok(false);
    }

    let answer = prompt(&format!(
        "{question} [{}]",
        if suggestion { "Y/n" } else { "y/N" }
    ))?;
    Ok(match answer.trim().to_lowercase().as_str() {
        "" => suggestion && !answer.is_empty(),
        word => matches!(word, "y" | "yes"),
    })
}

/// Says what the administrator of `machine` can do, once it is added as `choice` says.
pub(super) fn trust_notice(choice: &NodeAdd, machine: &str) -> String {
    match choice.restrict {
        true => format!(
            "The administrator of {machine} can read and change your jobs there, and the files that you grant them."
        ),
        false => format!(
            "The administrator of {machine} can do anything that you can do on this machine; `--restrict` limits that."
        ),
    }
}

fn add_one(choice: &NodeAdd, settings: &Settings) -> Result<(), Failure> {
    let (name, file) = (&choice.name, &settings.file.0);
    let is_first = settings.on.source == Source::Default
        && settings.nodes.is_empty()
        && TrustedNodes::load(&settings.trusted_nodes())?.all().is_empty();

    // The test job reads the configuration, so the node is saved first and removed again if it fails.
    let Entry { first, is_invited } = save(choice, settings)?.ok_or_else(|| {
        failure!(
            "node `{name}` already exists: choose another name, or change it with `afield node set {name}`; \
             a new invitation needs `afield node remove {name}` first"
        )
    })?;

    let interruptions = Interruptions::defer().map_err(Failure::io)?;
    let names = vec![first];
    if let Some(Err(why)) = test_job::run(&names, true, &interruptions, &settings.options).pop() {
        if is_invited {
            bail!(
                "node `{name}` was added, but {why}; once that is fixed, you can use the node without a new invitation"
            );
        }
        edit::remove_node(file, name, false)?;
        bail!("node `{name}` was not added: {why}");
    }
    interruptions.allow();

    let saved_in = if is_invited {
        &settings.trusted_nodes()
    } else {
        file
    };
    output(&format!("added node {name} to {}\n", saved_in.display()))?;
    output(&format!("{}\n\n", trust_notice(choice, name)))?;
    let question = format!("Make {name} the default node, for jobs without `--on`?");
    let is_default = choice.default || is_first && agrees(&question, true)?;
    if is_default {
        edit::set_default(file, name)?;
    }

    let query = Nodes {
        nodes: names,
        allocate: true,
        timeout: Some(REPORT_SECONDS_MAX),
        ..Nodes::default()
    };
    list::nodes(&query, &Settings::load(&settings.options)?)?;
    let on = match is_default {
        true => String::new(),
        false => format!(" --on {name}"),
    };
    output(&format!(
        "\nUse it with `afield run{on} COMMAND` or `afield run --spread COMMAND`.\n"
    ))
}

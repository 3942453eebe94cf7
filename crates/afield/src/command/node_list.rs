//! `afield node add`, `allow` and `remove`: edit the list of nodes that this home uses.

use std::io::{self, IsTerminal, Write};
use std::path::{Component, Path};

use afield_confine::paths::resolve;
use afield_daemon::admission::changed_options;
use afield_dial::trust::{self, TrustedNode, TrustedNodes};
use afield_link::invitation::{self, Invitation};
use afield_link::secure::Identity;
use afield_proto::agents::{self, Management};
use afield_proto::client;
use afield_proto::place::{NamedNode, is_address, is_ssh};
use afield_proto::text::strip_os_error_codes;
use afield_view::Access;

use super::test_job::{self, Interruptions};
use super::{node_cache, node_lab, node_login, node_set, node_volumes, nodes, output, pod, resources};
use crate::cli::Nodes;
use crate::cli::nodes::{NodeAdd, NodeAllow, NodeListCommand};
use crate::config::views::ConfiguredPath;
use crate::config::{Options, Settings, Source, edit, hosts, slurm};
use crate::failure::{Failure, error_text};

/// Maximum time that `afield node add` waits for the new node to report its CPUs and memory, after a test job
/// has run there.
pub const REPORT_SECONDS_MAX: u32 = 30;

pub fn execute(command: &NodeListCommand, options: &Options) -> Result<u8, Failure> {
    match command {
        NodeListCommand::Add(choice) => add(choice, options),
        NodeListCommand::Login { name } => for_each(name, |name| node_login::log_in(name, options)),
        NodeListCommand::Allow(choice) => for_each(&choice.name, |name| allow(name, choice, options)),
        NodeListCommand::Set(choice) => node_set::set(choice, options),
        NodeListCommand::Volumes(choice) => node_volumes::volumes(choice, options),
        NodeListCommand::Clear { name } => for_each(name, |name| node_cache::clear(name, options)),
        NodeListCommand::Remove { name, purge } => for_each(name, |name| remove(name, *purge, options)),
    }
}

fn add(choice: &NodeAdd, options: &Options) -> Result<u8, Failure> {
    let mut choices = node_lab::expand(choice)?;
    ask_about_priority(&mut choices, &Settings::load(options)?)?;
    match &choices[..] {
        [one] if choice.from.is_none() => add_one(one, options),
        many => node_lab::add(many, options),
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
    let is_foreground = rustix::termios::tcgetpgrp(io::stdin()) == Ok(rustix::process::getpgrp());
    if !is_foreground || !io::stderr().is_terminal() {
        return Ok(false);
    }

    let (choices, mut answer) = (if suggestion { "Y/n" } else { "y/N" }, String::new());
    write!(io::stderr(), "{question} [{choices}] ")
        .and_then(|()| io::stdin().read_line(&mut answer))
        .map_err(|error| Failure::internal(format!("terminal: {}", error_text(&error))))?;
    Ok(match answer.trim().to_lowercase().as_str() {
        "" => suggestion && !answer.is_empty(),
        word => matches!(word, "y" | "yes"),
    })
}

/// A node that has just been saved.
pub struct Entry {
    /// The name of its first instance.
    pub first: String,
    /// Whether an invitation was used up for it. It then stays saved even if its test fails.
    pub is_invited: bool,
}

/// Saves a node without testing it. Returns `None` if its name is taken.
pub fn save(choice: &NodeAdd, settings: &Settings) -> Result<Option<Entry>, Failure> {
    let name = &choice.name;
    trust::check_name(name).map_err(Failure::internal)?;
    let invitation = invitation_in(choice)?;
    if invitation.is_some() && choice.options.is_some() {
        return Err(Failure::internal(
            "the owner of this node sets its limits: give --options to `afield node --invite` there",
        ));
    }

    let trusted = TrustedNodes::load(&settings.trusted_nodes())?;
    // A node that has revoked this home may invite it again.
    let is_other = |node: &TrustedNode| invitation.as_ref().is_none_or(|new| new.key != node.key);
    if settings.nodes.contains_key(name) || trusted.named(name).is_some_and(is_other) {
        return Ok(None);
    }

    match &invitation {
        Some(invitation) => accept(invitation, name, own_keys(choice)?, settings)?,
        None => edit::add_node(&settings.file.0, name, &keys(choice)?)?,
    }
    let first = match choice.count {
        Some(2..) => format!("{name}.1"),
        _ => name.clone(),
    };
    Ok(Some(Entry {
        first,
        is_invited: invitation.is_some(),
    }))
}

fn add_one(choice: &NodeAdd, options: &Options) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    let (name, file) = (&choice.name, &settings.file.0);
    let is_first = settings.on.source == Source::Default
        && settings.nodes.is_empty()
        && TrustedNodes::load(&settings.trusted_nodes())?.all().is_empty();

    // The test job reads the configuration, so the node is saved first and removed again if it fails.
    let Entry { first, is_invited } = save(choice, &settings)?.ok_or_else(|| {
        Failure::internal(format!(
            "node `{name}` already exists: choose another name, or change it with `afield node set {name}`; \
             a new invitation needs `afield node remove {name}` first"
        ))
    })?;

    let interruptions = Interruptions::defer().map_err(|error| Failure::internal(error_text(&error)))?;
    if let Some(Err(why)) = test_job::run(std::slice::from_ref(&first), true, &interruptions, options).pop() {
        if is_invited {
            return Err(Failure::internal(format!(
                "node `{name}` was added, but {why}; once that is fixed, you can use the node without a new invitation"
            )));
        }
        edit::remove_node(file, name, false)?;
        return Err(Failure::internal(format!("node `{name}` was not added: {why}")));
    }
    interruptions.allow();

    let saved_in = if is_invited {
        &settings.trusted_nodes()
    } else {
        file
    };
    output(&format!("added node {name} to {}\n\n", saved_in.display()))?;
    let question = format!("Make {name} the default node, for jobs without `--on`?");
    let is_default = choice.default || is_first && agrees(&question, true)?;
    if is_default {
        edit::set_default(file, name)?;
    }

    let query = Nodes {
        nodes: vec![first],
        allocate: true,
        cpus: false,
        jobs: false,
        json: false,
        timeout: Some(REPORT_SECONDS_MAX),
    };
    nodes::nodes(&query, options)?;
    let on = if is_default {
        String::new()
    } else {
        format!(" --on {name}")
    };
    output(&format!(
        "\nUse it with `afield run{on} COMMAND` or `afield run --spread COMMAND`.\n"
    ))?;
    Ok(0)
}

/// Parses the address argument of `afield node add` as a one-time pairing code. `afield node --invite` prints
/// such codes; the argument `-` reads one from standard input. Returns `None` if the argument is absent or an
/// ssh URL, and fails for any other text.
fn invitation_in(choice: &NodeAdd) -> Result<Option<Invitation>, Failure> {
    let line = match choice.address.as_deref() {
        None => return Ok(None),
        Some(url) if is_ssh(url) => return Ok(None),
        Some("-") => io::stdin()
            .lines()
            .next()
            .and_then(Result::ok)
            .unwrap_or_default(),
        Some(line) => line.to_owned(),
    };
    if line.trim_start().starts_with(invitation::SCHEME) {
        return line.parse::<Invitation>().map(Some).map_err(Failure::internal);
    }
    let remedy = match !is_address(&line) && is_ssh(&format!("ssh://{line}")) {
        true => format!("for a login by ssh write ssh://{line}"),
        false => "give ssh://[USER@]HOST[:PORT], the line that `afield node --invite` prints on the node, or `-- COMMAND`".to_owned(),
    };
    Err(Failure::internal(format!(
        "cannot add `{}`: {remedy}",
        afield_text::printable(&line)
    )))
}

/// Returns the keys and TOML values of a new node's table in the configuration file.
fn keys(choice: &NodeAdd) -> Result<Vec<(&'static str, String)>, Failure> {
    let command = |words: Vec<String>| ("command", toml::Value::from(words).to_string());
    let mut keys = vec![match &choice.address {
        Some(address) => ("address", toml::Value::from(address.as_str()).to_string()),
        None if choice.slurm => command(slurm::launcher(&choice.command)),
        None if choice.kubernetes => command(pod::launcher(&choice.command)?),
        None => command(choice.command.clone()),
    }];
    keys.extend(own_keys(choice)?);
    keys.extend(
        choice
            .options
            .as_deref()
            .or((choice.slurm || choice.kubernetes).then_some(slurm::OPTIONS))
            .map(|options| ("options", toml::Value::from(options).to_string())),
    );
    keys.extend(choice.count.map(|count| ("count", count.to_string())));
    keys.extend(
        choice
            .idle_seconds
            .map(|seconds| ("idle_seconds", seconds.to_string())),
    );
    Ok(keys)
}

/// Returns the keys that also apply to a node by invitation.
fn own_keys(choice: &NodeAdd) -> Result<Vec<(&'static str, String)>, Failure> {
    let restrict = choice.restrict.then(|| ("restrict", "true".to_owned()));
    Ok(restrict
        .into_iter()
        .chain(resources::saved_key(&choice.node_dir)?)
        .collect())
}

/// Pairs this home with a node: presents the invitation code that the node printed, and saves the node's key
/// as trusted under `name`.
fn accept(
    invitation: &Invitation,
    name: &str,
    mut keys: Vec<(&'static str, String)>,
    settings: &Settings,
) -> Result<(), Failure> {
    let identity = Identity::load_or_make(&settings.key())?;
    let user = std::env::var("LOGNAME").or_else(|_| std::env::var("USER"));
    let user = user.map_or_else(|_| String::new(), |user| user + "@");
    let remark = format!("{user}{}", rustix::system::uname().nodename().to_string_lossy());
    let address = afield_dial::nodes::redeem(invitation, name, &identity, &remark)
        .map_err(|error| Failure::internal(strip_os_error_codes(&error.to_string())))?;
    // The node must never be trusted without its restriction.
    if !keys.is_empty() {
        keys.insert(0, ("address", toml::Value::from(address.as_str()).to_string()));
        edit::add_node(&settings.file.0, name, &keys)?;
    }
    let node = TrustedNode {
        name: name.to_owned(),
        address,
        key: invitation.key,
    };
    trust::add(&settings.trusted_nodes(), &node)?;
    Ok(())
}

fn allow(name: &str, choice: &NodeAllow, options: &Options) -> Result<(), Failure> {
    let settings = Settings::load(options)?;
    let rights = settings.restricted.get(name).ok_or_else(|| {
        Failure::internal(format!(
            "no node named `{name}` has `restrict = true` (see `afield config show`); other nodes may use all your files"
        ))
    })?;
    let mut ceiling = settings.protected();
    rights
        .hide
        .iter()
        .for_each(|path| ceiling.hide(&resolve(&path.0).path));

    let (mut additions, mut report) = (Vec::new(), String::new());
    for (key, access, given, granted) in [
        ("read", Access::Read, &choice.read, &rights.read),
        ("write", Access::Write, &choice.write, &rights.write),
    ] {
        for path in given {
            let path = configured_form(path)?;
            if ceiling.access(&resolve(path.as_ref()).path) < access {
                return Err(Failure::internal(format!(
                    "cannot let node {name} {key} {path}: it is one of afield's own files, or listed under `hide` in [node.{name}]"
                )));
            }

            let remark = if Path::new(&path).exists() {
                ""
            } else {
                ", which does not exist yet; a job with --spread can use it only once it does"
            };
            report += &format!("new jobs on node {name} may {key} {path}{remark}\n");
            if granted.iter().all(|old| old.0 != Path::new(&path)) {
                additions.push((key, path));
            }
        }
    }

    edit::extend_lists(&settings.file.0, name, &additions)?;
    output(&report)
}

/// Returns the absolute path that stands for `given` in the configuration.
fn configured_form(given: &Path) -> Result<String, Failure> {
    // A shell does not expand `--read=~/x`.
    let mut path = ConfiguredPath::try_from(given.to_owned())
        .map_or_else(|_| super::absolute(given.to_owned()), |path| path.0);
    if path.components().any(|part| part == Component::ParentDir) {
        path = resolve(&path).path;
    }

    path.into_os_string().into_string().map_err(|path| {
        Failure::internal(format!(
            "{path:?} is not UTF-8, which the configuration needs: name a directory above it"
        ))
    })
}

pub fn unknown(name: &str) -> Failure {
    let name = afield_text::printable(name);
    Failure::internal(format!("no saved node is named `{name}` (see `afield nodes`)"))
}

/// Closes the idle sessions with `nodes`, and returns whether jobs are using any of them.
pub fn disconnect(settings: &Settings, nodes: &[NamedNode]) -> Result<bool, Failure> {
    let in_use = agents::collect(&settings.runtime(), |agent| {
        client::manage(agent, Management::Disconnect(nodes.to_vec()))
    })?;
    Ok(in_use
        .iter()
        .any(|NamedNode { place, name }| agents::is_among(nodes, place, name)))
}

/// Runs `action` for each node that `pattern` stands for. A failure does not keep it from the other nodes.
pub fn for_each(pattern: &str, mut action: impl FnMut(&str) -> Result<(), Failure>) -> Result<u8, Failure> {
    let mut code = 0;
    for name in hosts::expand(pattern)? {
        if let Err(failure) = action(&name) {
            afield_proto::print_notice(&failure);
            code = failure.code;
        }
    }
    Ok(code)
}

fn remove(name: &str, purges: bool, options: &Options) -> Result<(), Failure> {
    let mut settings = Settings::load(options)?;
    let is_trusted = TrustedNodes::load(&settings.trusted_nodes())?
        .named(name)
        .is_some();
    if !is_trusted && !settings.nodes.contains_key(name) {
        return Err(unknown(name));
    }
    let was_default = settings.on.value == name && matches!(settings.on.source, Source::File(_));
    // A configured node without a trusted key has no session.
    let places = nodes::places(&mut settings, &[name.to_owned()]).unwrap_or_default();
    if purges {
        node_cache::purge(&settings, &places, options).map_err(|failure| {
            Failure::internal(format!(
                "{failure}; the node stays saved, unless you omit --purge"
            ))
        })?;
    }

    // The key goes first, because the table may hold a restriction.
    if is_trusted && trust::remove(&settings.trusted_nodes(), name)? {
        output(&format!(
            "removed node {name} from {}\n",
            settings.trusted_nodes().display()
        ))?;
    }
    if settings.file.0.is_file() && edit::remove_node(&settings.file.0, name, true)? {
        output(&format!(
            "removed node {name} from {}\n",
            settings.file.0.display()
        ))?;
    }
    if was_default {
        output("jobs without `--on` now run on the embedded node\n")?;
    }
    if disconnect(&settings, &places)? {
        output("its running jobs continue (see `afield ps`)\n")?;
    }
    Ok(())
}

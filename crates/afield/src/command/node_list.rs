//! `afield node add`, `allow` and `remove`: edit the list of nodes that this home uses.

use std::io;
use std::path::{Component, Path};
use std::process::{Command, Stdio};

use afield_confine::paths::resolve;
use afield_dial::trust::{self, TrustedNode, TrustedNodes};
use afield_home_sys::signals;
use afield_link::invitation::{self, Invitation};
use afield_link::secure::Identity;
use afield_linux::{Pid, pidfd};
use afield_proto::agents::{self, Management};
use afield_proto::client;
use afield_proto::place::{is_address, is_ssh};
use afield_proto::text::strip_os_error_codes;
use afield_view::Access;
use rustix::event::{PollFd, PollFlags, poll};

use super::{nodes, output};
use crate::cli::Nodes;
use crate::cli::nodes::{NodeAdd, NodeAllow, NodeListCommand};
use crate::config::views::ConfiguredPath;
use crate::config::{Options, Settings, Source, edit, slurm};
use crate::failure::{Failure, error_text};

/// Maximum time that `afield node add` waits for the new node to report its CPUs and memory, after a test job
/// has run there.
const REPORT_SECONDS_MAX: u32 = 30;

pub fn execute(command: &NodeListCommand, options: &Options) -> Result<u8, Failure> {
    match command {
        NodeListCommand::Add(choice) => add(choice, options),
        NodeListCommand::Allow(choice) => allow(choice, options),
        NodeListCommand::Remove { name } => remove(name, options),
    }
}

fn add(choice: &NodeAdd, options: &Options) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    let (name, file) = (&choice.name, &settings.file.0);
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
        return Err(Failure::internal(format!(
            "node `{name}` already exists: choose another name, or run `afield node remove {name}` first"
        )));
    }
    // The test job reads the configuration, so the node is saved first and removed again if it fails.
    let saved_in = match &invitation {
        Some(invitation) => {
            accept(invitation, name, choice.restrict, &settings)?;
            trusted.path()
        }
        None => {
            edit::add_node(file, name, &keys(choice))?;
            file.as_path()
        }
    };
    let first = match choice.count {
        Some(2..) => format!("{name}.1"),
        _ => name.clone(),
    };
    if let Err(error) = run_test_job(&first, options) {
        let why = error_text(&error);
        if invitation.is_some() {
            return Err(Failure::internal(format!(
                "node `{name}` was added, but {why}; it needs no new invitation once that is fixed"
            )));
        }
        edit::remove_node(file, name, false)?;
        return Err(Failure::internal(format!("node `{name}` was not added: {why}")));
    }
    output(&format!("added node {name} to {}\n\n", saved_in.display()))?;
    if choice.default {
        edit::set_default(file, name)?;
    }

    let query = Nodes {
        nodes: vec![first],
        cpus: false,
        jobs: false,
        json: false,
        timeout: Some(REPORT_SECONDS_MAX),
    };
    nodes::nodes(&query, options)?;
    let on = if choice.default {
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
fn keys(choice: &NodeAdd) -> Vec<(&'static str, String)> {
    let mut keys = vec![match &choice.address {
        Some(address) => ("address", toml::Value::from(address.as_str()).to_string()),
        None if choice.slurm => (
            "command",
            toml::Value::from(slurm::launcher(&choice.command)).to_string(),
        ),
        None => ("command", toml::Value::from(choice.command.clone()).to_string()),
    }];
    keys.extend(choice.restrict.then(|| ("restrict", "true".to_owned())));
    keys.extend(
        choice
            .options
            .as_deref()
            .or(choice.slurm.then_some(slurm::OPTIONS))
            .map(|options| ("options", toml::Value::from(options).to_string())),
    );
    keys.extend(choice.count.map(|count| ("count", count.to_string())));
    keys.extend(
        choice
            .idle_seconds
            .map(|seconds| ("idle_seconds", seconds.to_string())),
    );
    keys
}

/// Pairs this home with a node: presents the invitation code that the node printed, and saves the node's key
/// as trusted under `name`.
fn accept(invitation: &Invitation, name: &str, restrict: bool, settings: &Settings) -> Result<(), Failure> {
    let identity = Identity::load_or_make(&settings.key())?;
    let user = std::env::var("LOGNAME").or_else(|_| std::env::var("USER"));
    let user = user.map_or_else(|_| String::new(), |user| user + "@");
    let remark = format!("{user}{}", rustix::system::uname().nodename().to_string_lossy());
    let address = afield_dial::nodes::redeem(invitation, name, &identity, &remark)
        .map_err(|error| Failure::internal(strip_os_error_codes(&error.to_string())))?;
    // The node must never be trusted without its restriction.
    if restrict {
        let keys = [
            ("address", toml::Value::from(address.as_str()).to_string()),
            ("restrict", "true".to_owned()),
        ];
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

/// Returns a command that runs a no-op job on `node`.
pub fn test_job(node: &str, options: &Options) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    for (option, path) in [
        ("--config", &options.config),
        ("--runtime-dir", &options.runtime_dir),
    ] {
        if let Some(path) = path {
            command.arg(option).arg(path);
        }
    }
    command.args(["run", "--stay", "--on", node, "--", "/bin/sh", "-c", ":"]);
    command.env("AFIELD_SPREAD", "0").stdin(Stdio::null());
    Ok(command)
}

/// Tests a node by running a no-op job on it. The user sees any ssh prompts, batch system messages and
/// errors. If `SIGINT`, `SIGTERM` or `SIGHUP` arrives, kills the job and returns an error.
fn run_test_job(node: &str, options: &Options) -> io::Result<()> {
    let mut job = test_job(node, options)?.spawn()?;
    let ending = signals::only(libc::SIGINT) | signals::only(libc::SIGTERM) | signals::only(libc::SIGHUP);
    let mask = signals::set_blocked(signals::blocked() | ending);
    let (signalled, exited) = (signals::descriptor(ending)?, pidfd::open(Pid::of(&job))?);
    let mut polls = [
        PollFd::new(&signalled, PollFlags::IN),
        PollFd::new(&exited, PollFlags::IN),
    ];
    rustix::io::retry_on_intr(|| poll(&mut polls, None))?;
    if !polls[0].revents().is_empty() {
        job.kill()?;
        job.wait()?;
        return Err(io::Error::other("the test was interrupted"));
    }
    if !job.wait()?.success() {
        return Err(io::Error::other("a test job failed on it"));
    }
    signals::set_blocked(mask);
    Ok(())
}

fn allow(choice: &NodeAllow, options: &Options) -> Result<u8, Failure> {
    let settings = Settings::load(options)?;
    let name = &choice.name;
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
    output(&report).map(|()| 0)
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

fn remove(name: &str, options: &Options) -> Result<u8, Failure> {
    let mut settings = Settings::load(options)?;
    let is_trusted = TrustedNodes::load(&settings.trusted_nodes())?
        .named(name)
        .is_some();
    if !is_trusted && !settings.nodes.contains_key(name) {
        return Err(Failure::internal(format!(
            "no saved node is named `{name}` (see `afield nodes`)"
        )));
    }
    let was_default = settings.on.value == name && matches!(settings.on.source, Source::File(_));
    // A configured node without a trusted key has no session.
    let places = nodes::places(&mut settings, &[name.to_owned()]).unwrap_or_default();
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
    let places: Vec<_> = places.into_iter().map(|(place, _)| place).collect();
    let in_use = agents::collect(&settings.runtime(), |agent| {
        client::manage(agent, Management::Disconnect(places.clone()))
    })?;
    if in_use.iter().any(|(place, _)| places.contains(place)) {
        output("its running jobs continue (see `afield ps`)\n")?;
    }
    Ok(0)
}

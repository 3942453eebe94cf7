//! Writes a new node to the configuration, or to the trusted nodes.

use std::io;

use afield_dial::trust::{self, TrustedNode, TrustedNodes};
use afield_link::invitation::{self, Invitation};
use afield_link::secure::Identity;
use afield_proto::place::{is_address, is_ssh};
use afield_proto::text::strip_os_error_codes;

use super::pod;
use crate::cli::nodes::NodeAdd;
use crate::config::access::{Key, key};
use crate::config::node_directories::{check_saved, is_none};
use crate::config::node_storage::host_name;
use crate::config::{Settings, edit, slurm};
use crate::failure::Failure;

/// Maximum time that `afield node add` waits for the new node to report its CPUs and memory, after a test job
/// has run there.
pub const REPORT_SECONDS_MAX: u32 = 30;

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
        bail!("the owner of this node sets its limits: give --options to `afield node --invite` there");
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
    Err(failure!(
        "cannot add `{}`: {remedy}",
        afield_text::printable(&line)
    ))
}

/// Returns the keys and TOML values of a new node's table in the configuration file.
fn keys(choice: &NodeAdd) -> Result<Vec<Key>, Failure> {
    let mut keys = vec![match &choice.address {
        Some(address) => key("address", address.as_str()),
        None if choice.slurm => key("command", slurm::launcher(&choice.command)),
        None if choice.kubernetes => key("command", pod::launcher(&choice.command)?),
        None => key("command", choice.command.clone()),
    }];
    keys.extend(own_keys(choice)?);
    let default = (choice.slurm || choice.kubernetes).then_some(slurm::OPTIONS);
    keys.extend(choice.options.as_deref().or(default).map(|it| key("options", it)));
    keys.extend(launcher_keys(choice.count, choice.idle_seconds));
    Ok(keys)
}

/// Returns the keys that save the arguments of `--count` and `--idle-seconds`.
pub fn launcher_keys(count: Option<u32>, idle_seconds: Option<u32>) -> impl Iterator<Item = Key> {
    let given = [("count", count), ("idle_seconds", idle_seconds)].into_iter();
    given.filter_map(|(name, value)| Some(key(name, value?)))
}

/// Returns the keys that also apply to a node by invitation.
fn own_keys(choice: &NodeAdd) -> Result<Vec<Key>, Failure> {
    let restrict = choice.restrict.then(|| key("restrict", true));
    Ok(restrict.into_iter().chain(saved_key(&choice.node_dir)?).collect())
}

/// Pairs this home with a node: presents the invitation code that the node printed, and saves the node's key
/// as trusted under `name`.
fn accept(
    invitation: &Invitation,
    name: &str,
    mut keys: Vec<Key>,
    settings: &Settings,
) -> Result<(), Failure> {
    let identity = Identity::load_or_make(&settings.key())?;
    let user = std::env::var("LOGNAME").or_else(|_| std::env::var("USER"));
    let user = user.map_or_else(|_| String::new(), |user| user + "@");
    let remark = user + &host_name();
    let address = afield_dial::nodes::redeem(invitation, name, &identity, &remark)
        .map_err(|error| Failure::internal(strip_os_error_codes(&error.to_string())))?;
    // The node must never be trusted without its restriction.
    if !keys.is_empty() {
        keys.insert(0, key("address", address.as_str()));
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

/// Returns the key and TOML value that save the arguments of `--node-dir`, if there are any.
pub fn saved_key(given: &[String]) -> Result<Option<Key>, Failure> {
    let directories = Vec::from_iter(given.iter().map(String::as_str).filter(|text| !is_none(text)));
    for text in &directories {
        check_saved(text).map_err(|why| failure!("--node-dir {text}: {why}"))?;
    }
    Ok((!given.is_empty()).then(|| key("dirs", directories)))
}

pub fn unknown(name: &str) -> Failure {
    let name = afield_text::printable(name);
    failure!("no saved node is named `{name}` (see `afield nodes`)")
}

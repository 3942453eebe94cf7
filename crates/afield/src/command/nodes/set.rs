//! `afield node set`: changes saved nodes.

use afield_daemon::admission::changed_options;
use afield_dial::trust::TrustedNodes;
use afield_proto::place::{is_ssh, login_url};

use super::save::{launcher_keys, saved_key, unknown};
use crate::cli::nodes::NodeSet;
use crate::config::access::{Key, key};
use crate::config::{Settings, edit, hosts};
use crate::contact;
use crate::failure::Failure;
use crate::output::output;

pub fn set(choice: &NodeSet, settings: &Settings) -> Result<(), Failure> {
    let (file, trusted) = (&settings.file.0, TrustedNodes::load(&settings.trusted_nodes())?);
    let names = hosts::expand(&choice.name)?;
    if names.len() > 1 && (choice.default || choice.address.is_some() || !choice.command.is_empty()) {
        bail!("--default, --address and a command apply to one node: name it without a range");
    }

    let (mut changes, mut new_tables) = (Vec::new(), Vec::new());
    for name in &names {
        let keys = keys(choice, name, settings, trusted.named(name).is_some())?;
        match trusted.named(name) {
            _ if settings.nodes.contains_key(name) => {}
            None => return Err(unknown(name)),
            // A node by invitation gets a table only when it needs one.
            Some(node) if !keys.is_empty() => new_tables.push((name, node.address.as_str())),
            Some(_) => {}
        }
        changes.extend(keys.into_iter().map(|key| (name.as_str(), key)));
    }

    // A configured node without a trusted key has no session.
    let before = settings.places(&names).unwrap_or_default();
    for (name, address) in new_tables {
        edit::add_node(file, name, &[key("address", address)])?;
    }
    edit::set_keys(file, &changes)?;
    let line = |(node, (key, value)): &(&str, Key)| format!("node {node}: {key} = {value}\n");
    let mut report = String::from_iter(changes.iter().map(line));
    if let (true, [name]) = (choice.default, &names[..]) {
        edit::set_default(file, name)?;
        report += &format!("jobs without `--on` now run on {name}\n");
    }

    if !changes.is_empty() && contact::disconnect(settings, &before)? {
        report += "its running jobs keep the old settings (see `afield ps`)\n";
    }
    output(&report)
}

/// Returns the keys to set in the table of node `name`, with their TOML values.
fn keys(choice: &NodeSet, name: &str, settings: &Settings, is_trusted: bool) -> Result<Vec<Key>, Failure> {
    let mut keys = Vec::new();
    if let Some(address) = &choice.address {
        let address = &login_url(address).unwrap_or_else(|| address.clone());
        if !is_ssh(address) && !is_trusted {
            bail!("node `{name}` has no trusted key, so its address must be ssh://[USER@]HOST[:PORT]");
        }
        keys.push(key("address", address.as_str()));
    }
    if !choice.command.is_empty() {
        keys.push(key("command", choice.command.clone()));
    }

    let limits = [&choice.limits[..], choice.options.as_slice()].concat().join(" ");
    if !limits.is_empty() {
        if is_trusted && !settings.nodes.get(name).is_some_and(|node| node.value.is_login()) {
            bail!("the owner of node `{name}` sets its limits, by running `afield trust limit` there");
        }
        let old = settings.node_options.get(name).map_or("", String::as_str);
        keys.push(key("options", changed_options(old, &limits).join(",")));
    }

    if choice.restrict || choice.no_restrict {
        keys.push(key("restrict", choice.restrict));
    }
    keys.extend(saved_key(&choice.node_dir)?);
    keys.extend(launcher_keys(choice.count, choice.idle_seconds));
    Ok(keys)
}

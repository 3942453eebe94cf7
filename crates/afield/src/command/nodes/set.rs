//! `afield node set`: changes saved nodes.

use afield_daemon::admission::changed_options;
use afield_dial::trust::TrustedNodes;
use afield_proto::place::{is_ssh, login_url};

use super::save::{saved_key, unknown};
use crate::cli::nodes::NodeSet;
use crate::config::access::NodeAccess;
use crate::config::{Settings, edit, hosts};
use crate::contact;
use crate::failure::Failure;
use crate::output::output;

pub fn set(choice: &NodeSet, settings: &Settings) -> Result<u8, Failure> {
    let (file, trusted) = (
        settings.file.0.clone(),
        TrustedNodes::load(&settings.trusted_nodes())?,
    );
    let names = hosts::expand(&choice.name)?;
    if names.len() > 1 && (choice.default || choice.address.is_some() || !choice.command.is_empty()) {
        return Err(Failure::internal(
            "--default, --address and a command apply to one node: name it without a range",
        ));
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
        changes.extend(keys.into_iter().map(|(key, value)| edit::KeyChange {
            node: name,
            key,
            value,
        }));
    }

    // A configured node without a trusted key has no session.
    let before = settings.places(&names).unwrap_or_default();
    for (name, address) in new_tables {
        edit::add_node(
            &file,
            name,
            &[("address", toml::Value::from(address).to_string())],
        )?;
    }
    edit::set_keys(&file, &changes)?;
    let mut report: String = changes
        .iter()
        .map(|edit::KeyChange { node, key, value }| format!("node {node}: {key} = {value}\n"))
        .collect();
    if let (true, [name]) = (choice.default, &names[..]) {
        edit::set_default(&file, name)?;
        report += &format!("jobs without `--on` now run on {name}\n");
    }

    if !changes.is_empty() && contact::disconnect(settings, &before)? {
        report += "its running jobs keep the old settings (see `afield ps`)\n";
    }
    output(&report).map(|()| 0)
}

/// Returns the keys to set in the table of node `name`, with their TOML values.
fn keys(
    choice: &NodeSet,
    name: &str,
    settings: &Settings,
    is_trusted: bool,
) -> Result<Vec<(&'static str, String)>, Failure> {
    let mut keys = Vec::new();
    if let Some(address) = &choice.address {
        let address = &login_url(address).unwrap_or_else(|| address.clone());
        if !is_ssh(address) && !is_trusted {
            return Err(Failure::internal(format!(
                "node `{name}` has no trusted key, so its address must be ssh://[USER@]HOST[:PORT]"
            )));
        }
        keys.push(("address", toml::Value::from(address.as_str()).to_string()));
    }
    if !choice.command.is_empty() {
        keys.push(("command", toml::Value::from(choice.command.clone()).to_string()));
    }

    let limits = [&choice.limits[..], choice.options.as_slice()].concat().join(" ");
    let is_login = |access: &NodeAccess| access.place(1, String::new()).is_some();
    if !limits.is_empty() {
        if is_trusted && !settings.nodes.get(name).is_some_and(|node| is_login(&node.value)) {
            return Err(Failure::internal(format!(
                "the owner of node `{name}` sets its limits, by running `afield trust limit` there"
            )));
        }
        let old = settings.node_options.get(name).map_or("", String::as_str);
        keys.push((
            "options",
            toml::Value::from(changed_options(old, &limits).join(",")).to_string(),
        ));
    }

    if choice.restrict || choice.no_restrict {
        keys.push(("restrict", choice.restrict.to_string()));
    }
    keys.extend(saved_key(&choice.node_dir)?);
    keys.extend(choice.count.map(|count| ("count", count.to_string())));
    keys.extend(
        choice
            .idle_seconds
            .map(|seconds| ("idle_seconds", seconds.to_string())),
    );
    Ok(keys)
}

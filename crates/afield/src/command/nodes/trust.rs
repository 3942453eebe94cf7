//! `afield trust`: manages the nodes that this home trusts and the homes that this node admits.

use std::io::{self, IsTerminal};

use afield_daemon::admission::{self, AuthorizedHomes};
use afield_dial::nodes;
use afield_dial::trust::{self, TrustedNode, TrustedNodes};
use afield_link::secure::Fingerprint;
use afield_proto::place::is_address;
use serde_json::json;

use crate::cli::{Trust, TrustCommand};
use crate::config::Settings;
use crate::config::access::NodeAccess;
use crate::failure::Failure;
use crate::output::{output, prompt, table};

/// Runs an `afield trust` subcommand.
pub fn trust(settings: &Settings, choice: Trust) -> Result<u8, Failure> {
    match choice.command {
        TrustCommand::Add {
            name,
            address,
            fingerprint,
            ask: _,
        } => add(settings, name, address, fingerprint.as_deref()),
        TrustCommand::Remove { name } => {
            crate::contact::for_each(&name, |name| remove(settings, name).map(drop))
        }
        TrustCommand::Admit {
            fingerprint,
            remark,
            options,
        } => admit(
            settings,
            &fingerprint,
            &remark.join(" "),
            &options.unwrap_or_default(),
        ),
        TrustCommand::Limit { home, options } => limit(settings, &home, &options.join(" ")),
        TrustCommand::Revoke { home } => revoke(settings, &home),
        TrustCommand::List { json } => list(settings, json),
    }
}

fn add(settings: &Settings, name: String, address: String, fingerprint: Option<&str>) -> Result<u8, Failure> {
    trust::check_name(&name).map_err(Failure::internal)?;
    if !is_address(&address) {
        return Err(Failure::internal(format!("`{address}` is not HOST:PORT")));
    }
    if let Some(configured) = settings.nodes.get(&name)
        && configured.value != NodeAccess::Address(address.clone())
    {
        return Err(Failure::internal(format!(
            "node `{name}` is {} in {}: trust it at that address, or choose another name",
            configured.value,
            settings.file.0.display()
        )));
    }
    let key = match fingerprint {
        Some(text) => text.parse().map_err(Failure::internal)?,
        None => ask(settings, &address)?,
    };
    let node = TrustedNode { name, address, key };
    let is_new = trust::add(&settings.trusted_nodes(), &node)?;
    let (name, address) = (&node.name, &node.address);
    output(&match is_new {
        true => format!("{name} is trusted at {address}: `afield run --on {name} COMMAND`\n"),
        false => format!("{name} is already trusted\n"),
    })?;
    Ok(0)
}

/// Fetches the key of the node at `address` and returns it if the user confirms it.
fn ask(settings: &Settings, address: &str) -> Result<Fingerprint, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::internal(
            "--ask needs confirmation, but standard input is not a terminal. Give the fingerprint that \
             `afield key` prints on the node",
        ));
    }
    let key = nodes::ask_key(address, &settings.key()).map_err(Failure::internal)?;
    let answer = prompt(&format!(
        "The node at {address} has the key\n  {key}\n`afield key` prints the right one on the node. Trust this one? (yes/no)"
    ))?;
    match answer.trim() {
        "yes" | "y" => Ok(key),
        _ => Err(Failure::internal("not trusted")),
    }
}

fn remove(settings: &Settings, name: &str) -> Result<u8, Failure> {
    if trust::remove(&settings.trusted_nodes(), name)? {
        output(&format!(
            "{name} is no longer trusted. Running jobs continue; `afield agent stop` closes the connection once they have finished\n"
        ))?;
        return Ok(0);
    }
    Err(Failure::internal(format!(
        "no trusted node is named `{name}` (see `afield trust list`)"
    )))
}

fn admit(settings: &Settings, fingerprint: &str, remark: &str, options: &str) -> Result<u8, Failure> {
    let key: Fingerprint = fingerprint.parse().map_err(Failure::internal)?;
    if admission::has_limits(remark) {
        return Err(Failure::internal(format!(
            "the remark `{}` contains limits, which would have no effect there: put `--options` before them",
            afield_text::printable(remark)
        )));
    }
    let path = settings.authorized_homes();
    if admission::add(&path, options, key, remark)? {
        output(&format!("{key} is admitted\n"))?;
        return Ok(0);
    }
    Err(Failure::internal(format!(
        "{key} is already listed in {}: `afield trust limit` changes its limits",
        path.display()
    )))
}

fn limit(settings: &Settings, home: &str, changes: &str) -> Result<u8, Failure> {
    let entry = admission::change_limits(&settings.authorized_homes(), home, changes)?;
    let limits = match entry.options.as_str() {
        "" => "no limits",
        options => options,
    };
    output(&format!(
        "{} now has {limits}\nIf it has jobs here, the change applies once they have ended.\n",
        entry.key
    ))?;
    Ok(0)
}

fn revoke(settings: &Settings, home: &str) -> Result<u8, Failure> {
    let gone = admission::remove(&settings.authorized_homes(), home)?;
    if gone.is_empty() {
        return Err(Failure::internal(format!(
            "no admitted home has the key or remark `{home}` (see `afield trust list`)"
        )));
    }
    for key in gone {
        output(&format!("{key} is no longer admitted\n"))?;
    }
    Ok(0)
}

fn list(settings: &Settings, as_json: bool) -> Result<u8, Failure> {
    let nodes = TrustedNodes::load(&settings.trusted_nodes())?;
    let homes = AuthorizedHomes::load(&settings.authorized_homes())?;
    let text = if as_json {
        let nodes: Vec<_> = nodes
            .all()
            .iter()
            .map(|node| json!({"name": node.name, "address": node.address, "key": node.key.to_string()}))
            .collect();
        let homes: Vec<_> = homes
            .homes()
            .map(|home| json!({"key": home.key.to_string(), "options": home.options, "remark": home.remark}))
            .collect();
        format!("{:#}\n", json!({"nodes": nodes, "homes": homes}))
    } else {
        let node_row = |node: &TrustedNode| {
            [
                "node".to_owned(),
                node.name.clone(),
                node.address.clone(),
                node.key.to_string(),
            ]
        };
        let home_row = |home: &admission::Entry| {
            let limits = if home.options.is_empty() {
                "-"
            } else {
                &home.options
            };
            [
                "home".to_owned(),
                limits.to_owned(),
                home.key.to_string(),
                home.remark.clone(),
            ]
        };
        let node_rows: Vec<_> = nodes.all().iter().map(node_row).collect();
        let home_rows: Vec<_> = homes.homes().map(home_row).collect();
        let mut tables = Vec::new();
        if !node_rows.is_empty() || home_rows.is_empty() {
            tables.push(table(["KIND", "NAME", "ADDRESS", "KEY"], &node_rows));
        }
        if !home_rows.is_empty() {
            tables.push(table(["KIND", "LIMITS", "KEY", "REMARK"], &home_rows));
        }
        let mut text = tables.join("\n");
        for mistake in homes.parse_errors() {
            text.push_str(&format!("unusable {mistake}\n"));
        }
        text
    };
    output(&text)?;
    Ok(0)
}

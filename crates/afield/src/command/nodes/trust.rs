//! `afield trust`, which manages the nodes that this home trusts and the homes that this node admits, and `afield key`.

use std::io::{self, IsTerminal};

use afield_daemon::admission::{self, AuthorizedHomes, Entry};
use afield_dial::nodes;
use afield_dial::trust::{self, TrustedNode, TrustedNodes};
use afield_link::secure::{Fingerprint, Identity};
use afield_proto::place::is_address;
use serde_json::json;

use crate::cli::TrustCommand;
use crate::config::Settings;
use crate::config::access::NodeAccess;
use crate::contact::for_each;
use crate::failure::Failure;
use crate::output::{output, prompt, table};

/// Prints the fingerprint of this machine's key, generating the key if needed.
pub fn key(settings: &Settings, fingerprint_only: bool) -> Result<(), Failure> {
    let path = settings.key();
    let fingerprint = Identity::load_or_make(&path)?.fingerprint();
    output(&match fingerprint_only {
        true => format!("{fingerprint}\n"),
        false => format!("{fingerprint}\n{}\n", path.display()),
    })
}

/// Runs an `afield trust` subcommand.
pub fn trust(settings: &Settings, command: TrustCommand) -> Result<u8, Failure> {
    match command {
        TrustCommand::Add {
            name,
            address,
            fingerprint,
            ask: _,
        } => add(settings, name, address, fingerprint.as_deref())?,
        TrustCommand::Remove { name } => return for_each(&name, |name| remove(settings, name)),
        TrustCommand::Admit {
            fingerprint,
            remark,
            options,
        } => admit(settings, &fingerprint, &remark.join(" "), options)?,
        TrustCommand::Limit { home, options } => limit(settings, &home, &options.join(" "))?,
        TrustCommand::Revoke { home } => revoke(settings, &home)?,
        TrustCommand::List { json } => list(settings, json)?,
    }
    Ok(0)
}

fn add(settings: &Settings, name: String, address: String, fingerprint: Option<&str>) -> Result<(), Failure> {
    trust::check_name(&name).map_err(Failure::internal)?;
    if !is_address(&address) {
        bail!("`{address}` is not HOST:PORT");
    }
    if let Some(configured) = settings.nodes.get(&name)
        && configured.value != NodeAccess::Address(address.clone())
    {
        bail!(
            "node `{name}` is {} in {}: trust it at that address, or choose another name",
            configured.value,
            settings.file.0.display()
        );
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
    })
}

/// Fetches the key of the node at `address` and returns it if the user confirms it.
fn ask(settings: &Settings, address: &str) -> Result<Fingerprint, Failure> {
    if !io::stdin().is_terminal() {
        bail!(
            "--ask needs confirmation, but standard input is not a terminal. Give the fingerprint that \
             `afield key` prints on the node"
        );
    }
    let key = nodes::ask_key(address, &settings.key()).map_err(Failure::internal)?;
    let answer = prompt(&format!(
        "The node at {address} has the key\n  {key}\n`afield key` prints the right one on the node. Trust this one? (yes/no)"
    ))?;
    match answer.trim() {
        "yes" | "y" => Ok(key),
        _ => Err(failure!("not trusted")),
    }
}

fn remove(settings: &Settings, name: &str) -> Result<(), Failure> {
    if !trust::remove(&settings.trusted_nodes(), name)? {
        bail!("no trusted node is named `{name}` (see `afield trust list`)");
    }
    output(&format!(
        "{name} is no longer trusted. Running jobs continue; `afield agent stop` closes the connection once they have finished\n"
    ))
}

fn admit(
    settings: &Settings,
    fingerprint: &str,
    remark: &str,
    options: Option<String>,
) -> Result<(), Failure> {
    let key: Fingerprint = fingerprint.parse().map_err(Failure::internal)?;
    if admission::has_limits(remark) {
        bail!(
            "the remark `{}` contains limits, which would have no effect there: put `--options` before them",
            afield_text::printable(remark)
        );
    }
    let path = settings.authorized_homes();
    if !admission::add(&path, &options.unwrap_or_default(), key, remark)? {
        let path = path.display();
        bail!("{key} is already listed in {path}: `afield trust limit` changes its limits");
    }
    output(&format!("{key} is admitted\n"))
}

fn limit(settings: &Settings, home: &str, changes: &str) -> Result<(), Failure> {
    let entry = admission::change_limits(&settings.authorized_homes(), home, changes)?;
    let limits = match entry.options.as_str() {
        "" => "no limits",
        options => options,
    };
    output(&format!(
        "{} now has {limits}\nIf it has jobs here, the change applies once they have ended.\n",
        entry.key
    ))
}

fn revoke(settings: &Settings, home: &str) -> Result<(), Failure> {
    let gone = admission::remove(&settings.authorized_homes(), home)?;
    if gone.is_empty() {
        bail!("no admitted home has the key or remark `{home}` (see `afield trust list`)");
    }
    for key in gone {
        output(&format!("{key} is no longer admitted\n"))?;
    }
    Ok(())
}

fn list(settings: &Settings, as_json: bool) -> Result<(), Failure> {
    let nodes = TrustedNodes::load(&settings.trusted_nodes())?;
    let homes = AuthorizedHomes::load(&settings.authorized_homes())?;
    if as_json {
        let node =
            |it: &TrustedNode| json!({"name": it.name, "address": it.address, "key": it.key.to_string()});
        let home =
            |it: &Entry| json!({"key": it.key.to_string(), "options": it.options, "remark": it.remark});
        let nodes = Vec::from_iter(nodes.all().iter().map(node));
        let homes = Vec::from_iter(homes.homes().map(home));
        return output(&format!("{:#}\n", json!({"nodes": nodes, "homes": homes})));
    }

    let node_row =
        |node: &TrustedNode| ["node", &node.name, &node.address, &node.key.to_string()].map(String::from);
    let home_row = |home: &Entry| {
        let limits = Some(&*home.options).filter(|options| !options.is_empty());
        ["home", limits.unwrap_or("-"), &home.key.to_string(), &home.remark].map(String::from)
    };
    let node_rows: Vec<_> = nodes.all().iter().map(node_row).collect();
    let home_rows: Vec<_> = homes.homes().map(home_row).collect();
    let mut tables = Vec::new();
    if !node_rows.is_empty() || home_rows.is_empty() {
        tables.push(table(["KIND", "NAME", "ADDRESS", "KEY"], node_rows));
    }
    if !home_rows.is_empty() {
        tables.push(table(["KIND", "LIMITS", "KEY", "REMARK"], home_rows));
    }
    let mut text = tables.join("\n");
    text.extend(homes.parse_errors().map(|why| format!("unusable {why}\n")));
    output(&text)
}

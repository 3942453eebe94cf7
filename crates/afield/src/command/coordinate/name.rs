//! The `afield name` command.

use afield_client::{Service, Wanted};
use afield_linux::Pid;
use afield_proto::text::json_document;
use afield_text::printable;
use serde_json::json;

use super::hub::{self, Authority, limit};
use super::registries::Registries;
use crate::cli::NameCommand;
use crate::config::Settings;
use crate::failure::Failure;
use crate::output::{output, table};

/// Runs an `afield name` subcommand to register or look up services.
pub fn name(command: NameCommand, settings: &Settings, nodes: Vec<String>) -> Result<u8, Failure> {
    let binders = Registries { settings, nodes };
    match command {
        NameCommand::Publish {
            version,
            address,
            homes,
            key,
            command,
        } => {
            let (version, address) = (version.unwrap_or_default(), address.unwrap_or_default());
            let (id, registered) = binders.publish(&homes, &key, &version, &address)?;
            let mut command = hub::command(&command, "AFIELD_SERVICE_ID", id);
            let child = command.spawn();
            let mut child = child.map_err(|error| Failure::not_started(command.get_program(), &error))?;
            let status = child.wait().map_err(Failure::internal)?;
            drop(registered);
            Ok(hub::code(status))
        }
        NameCommand::Find {
            patience,
            version,
            id,
            pid,
            all,
            key,
        } => {
            let wanted = match (id, pid) {
                (Some(id), _) => Wanted::Id(id),
                (None, Some(pid)) => Wanted::Pid(parse_node_pid(&pid, settings)?.get()),
                (None, None) => Wanted::Name(key.unwrap_or_default(), version.unwrap_or_default()),
            };
            // Do not wait by default, or a misspelt name would block forever.
            let wait = limit(&patience).unwrap_or_default();
            let found = binders.find(&wanted, wait)?;
            let count = if all { found.len() } else { 1 };
            let address = |service: &Service| match service.address.is_empty() {
                true => format!("{}\n", service.id),
                false => format!("{}\n", printable(&service.address)),
            };
            output(&found.iter().take(count).map(address).collect::<String>())?;
            Ok(0)
        }
        NameCommand::Watch { key } => {
            let mut hub = binders.any()?.connect()?;
            let show = |service: &Service, runs| {
                let state = if runs { "runs" } else { "gone" };
                let Service { id, pid, address, .. } = service;
                output(&format!("{state} {id} {pid} {}\n", printable(address)))
            };
            for service in hub.watch(&key, None)? {
                show(&service, true)?;
            }
            loop {
                let (service, runs) = hub.next_change()?;
                show(&service, runs)?;
            }
        }
        NameCommand::List { json } => list(json, &binders.any()?),
    }
}

/// Parses `[NODE:]PID` and returns the pid. Fails if a node is given and the process is not running there.
fn parse_node_pid(text: &str, settings: &Settings) -> Result<Pid, Failure> {
    let (node, pid) = match text.rsplit_once(':') {
        Some((node, pid)) => (Some(node), pid),
        None => (None, text),
    };
    let pid: Pid = pid
        .parse()
        .map_err(|_| Failure::internal(format!("{text}: write PID or NODE:PID")))?;
    let Some(node) = node else { return Ok(pid) };
    let processes = afield_proto::agents::processes(&settings.runtime())?;
    let process = processes.iter().find(|process| process.pid == pid);
    match process.map_or("home", |process| process.node.as_str()) {
        place if place == node => Ok(pid),
        place => Err(Failure {
            message: format!("process {pid} is not on {node}: it is on {place}"),
            code: hub::EXIT_UNAVAILABLE,
        }),
    }
}

fn list(as_json: bool, authority: &Authority<'_>) -> Result<u8, Failure> {
    let reply = match authority.connect_if_running()? {
        Some(mut hub) => Some(hub.ask("services", &[])?),
        None => None,
    };
    let lines = reply.iter().flat_map(|reply| reply.lines());
    let services: Vec<_> = lines
        .map(|line| (Service::from_line(line), !line.has("unreachable")))
        .collect();
    let text = if as_json {
        let object = |(service, reachable): &(Service, bool)| {
            json!({
                "name": service.name,
                "version": service.version,
                "id": service.id,
                "pid": service.pid,
                "address": service.address,
                "reachable": reachable,
            })
        };
        json_document(services.iter().map(object).collect::<serde_json::Value>())
    } else {
        let row = |(service, reachable): &(Service, bool)| {
            let state = if *reachable { "runs" } else { "unreachable" };
            let Service {
                name,
                version,
                id,
                pid,
                address,
            } = service.clone();
            [name, version, id, pid.to_string(), state.to_owned(), address]
        };
        let rows: Vec<_> = services.iter().map(row).collect();
        table(["NAME", "VERSION", "ID", "PID", "STATE", "ADDRESS"], &rows)
    };
    output(&text)?;
    Ok(0)
}

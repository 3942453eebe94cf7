//! The `afield name` command.

use afield_client::{Service, Wanted};
use afield_linux::Pid;
use afield_text::printable;
use serde_json::json;

use super::hub::{self, limit};
use super::registries::Registries;
use crate::cli::NameCommand;
use crate::config::Settings;
use crate::failure::Failure;
use crate::output::{self, output, table};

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
            let (id, registered) = binders.publish(homes, key, version, address)?;
            let mut child = hub::spawn(&mut hub::command(&command, "AFIELD_SERVICE_ID", id))?;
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
            let mut hub = hub::connect(settings, binders.any())?;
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
        NameCommand::List { json } => list(json, settings, binders.any()).map(|()| 0),
    }
}

/// Parses `[NODE:]PID` and returns the pid. Fails if a node is given and the process is not running there.
fn parse_node_pid(text: &str, settings: &Settings) -> Result<Pid, Failure> {
    let (node, pid) = text.rsplit_once(':').unzip();
    let pid = pid.unwrap_or(text).parse::<Pid>();
    let pid = pid.map_err(|_| failure!("{text}: write PID or NODE:PID"))?;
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

fn list(as_json: bool, settings: &Settings, node: Option<&str>) -> Result<(), Failure> {
    let reply = hub::ask(settings, node, "services")?;
    let lines = reply.iter().flat_map(|reply| reply.lines());
    let services = Vec::from_iter(lines.map(|line| (Service::from_line(line), !line.has("unreachable"))));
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
    let row = |(it, reachable): &(Service, bool)| {
        let state = if *reachable { "runs" } else { "unreachable" };
        let pid = it.pid.to_string();
        [&it.name, &it.version, &it.id, &pid, state, &it.address].map(str::to_owned)
    };
    let heading = ["NAME", "VERSION", "ID", "PID", "STATE", "ADDRESS"];
    output::list(&services, as_json, object, |all| {
        table(heading, all.iter().map(row))
    })
}

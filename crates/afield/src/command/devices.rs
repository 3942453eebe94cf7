//! Chooses a node for a job that asks for devices, and lists devices for `afield nodes`.

use std::ffi::OsString;
use std::time::{Duration, Instant};

use afield_link::control::Availability;
use afield_link::devices::{Device, DeviceRequest, Inventory, Occupancy, Vendor};
use afield_linux::Timer;
use afield_proto::client;
use afield_proto::notice::LINE_BREAK;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;
use afield_text::printable;
use serde_json::json;

use super::{nodes, queue, run};
use crate::config::{Options, Settings, Source, Target};
use crate::failure::Failure;

/// Timeouts of the two attempts to find a node with the requested devices. The second attempt is made if no
/// node has offered the devices, or if a node that has not yet replied may have a better GPU. A reply can be
/// slow because the first ssh login copies afield to the node.
const FIRST_ASK_TIME: Timer = Timer::new(
    "device-queries",
    Duration::from_secs(3),
    Duration::from_millis(500),
);
const SECOND_ASK_TIME: Duration = Duration::from_secs(30);

/// The machine for a job that needs devices.
pub struct Assignment {
    pub target: Target,
    pub name: String,
    /// What to request from that machine.
    pub devices: DeviceRequest,
}

/// Chooses a node for a job that needs devices. If `priority` is set, first waits in the job queue for
/// exclusive use of the devices.
pub fn place(command: &[OsString], priority: Option<i32>, options: &Options) -> Result<Assignment, Failure> {
    let (mut settings, request) = (Settings::load(options)?, options.view.devices.request());
    let mut choice = None;
    if settings.is_choice() {
        // Like a default node, this one is only the first candidate.
        let mut saved = nodes::any_places(&mut settings)?;
        saved.sort_by_key(|node| matches!(node.place, Place::Shell(_)));
        choice = Some(saved.clone());
        (settings.on.value, settings.on.source) = (saved.swap_remove(0).name, Source::Default);
    }

    let (target, name) = match settings.target()? {
        Target::Home => (Target::Node(Place::Embedded), "embedded".to_owned()),
        target => (target, settings.on.value.clone()),
    };
    // Asking a node that a launch command provides would allocate it.
    let is_provided = |node: &NamedNode| matches!(node.place, Place::Shell(_));
    let mut candidates = target.clone().places(&name);
    if candidates.iter().any(is_provided) {
        // The launcher does the queueing. A session for our queue's queries would hold the job's allocation.
        return Ok(Assignment {
            target,
            name,
            devices: request,
        });
    }
    let mut is_fixed = matches!(settings.on.source, Source::Option(_) | Source::Environment(_));
    if !is_fixed {
        let mut known = choice.map_or_else(|| nodes::places(&mut settings, &[]), Ok)?;
        known.retain(|node| !is_provided(node));
        known.sort_by_key(|NamedNode { name: other, .. }| *other != name);
        is_fixed = known.is_empty();
        candidates = if is_fixed { candidates } else { known };
    }
    if is_fixed && priority.is_none() {
        return Ok(Assignment {
            target,
            name,
            devices: request,
        });
    }
    let runtime = settings.runtime();
    afield_deputy::run::start_agent(&runtime, &run::agent_arguments(options)).map_err(Failure::internal)?;
    choose(command, priority, &settings, &candidates, request)
}

/// Chooses one of `nodes` for a job that needs devices, such as GPUs. If `priority` is set, waits in the job
/// queue for exclusive use of the devices.
///
/// The agent must be running. `nodes` must not include a node that is launched by a command such as `srun`,
/// because asking for its devices would launch it.
pub fn choose(
    command: &[OsString],
    priority: Option<i32>,
    settings: &Settings,
    nodes: &[NamedNode],
    request: DeviceRequest,
) -> Result<Assignment, Failure> {
    let mut candidates = suitable(&settings.runtime(), nodes, &request)?;
    let Some(priority) = priority else {
        let NamedNode { place, name } = candidates.swap_remove(0);
        return Ok(Assignment {
            target: Target::Node(place),
            name,
            devices: request,
        });
    };
    let turn = queue::wait(command, priority, settings, candidates, false, request)?;
    Ok(Assignment {
        target: turn.target,
        name: turn.name,
        devices: DeviceRequest {
            names: turn.devices,
            gpus: None,
            is_exclusive: true,
        },
    })
}

/// Returns the nodes that can provide the devices in `request`, starting with those whose devices are not in
/// use. Fails if no node can.
fn suitable(
    runtime: &RuntimeDir,
    nodes: &[NamedNode],
    request: &DeviceRequest,
) -> Result<Vec<NamedNode>, Failure> {
    let mut reasons = Vec::new();
    for time_max in [FIRST_ASK_TIME.get(), SECOND_ASK_TIME] {
        let began = Instant::now();
        let states = client::nodes(runtime, nodes.to_vec(), time_max)?;
        // The agent replies before the deadline unless a node is pending.
        let may_improve = time_max < SECOND_ASK_TIME && began.elapsed() >= time_max;
        let mut offers = Vec::new();
        reasons.clear();
        for (node, state) in nodes.iter().zip(states) {
            let offer = state.load.and_then(|load| {
                if load.openness == Availability::Draining {
                    return Err("it is shutting down".to_owned());
                }
                let inventory = client::devices(runtime, node, &request.names)?;
                let chosen = inventory.select(request)?;
                let vendor = chosen
                    .iter()
                    .filter_map(|device| device.gpu)
                    .min()
                    .filter(|_| request.gpus.is_some());
                Ok((
                    vendor,
                    chosen.iter().map(|device| device.occupancy).max(),
                    load.openness != Availability::Open,
                ))
            });
            match offer {
                Ok(rank) => offers.push((rank, node.clone())),
                Err(why) => reasons.push((node.name.clone(), why)),
            }
        }
        offers.sort_by_key(|(rank, _)| *rank);
        if let Some(&((best, ..), _)) = offers.first() {
            if may_improve && best.is_some_and(|vendor| vendor != Vendor::Nvidia) {
                continue;
            }
            // Another vendor's GPU is no substitute for a busy one.
            return Ok(offers
                .into_iter()
                .filter(|((vendor, ..), _)| *vendor == best)
                .map(|(_, node)| node)
                .collect());
        }
    }
    Err(unavailable(request, &reasons))
}

/// Returns the error for a `request` that no node can satisfy. `reasons` holds each node's name and reason.
pub fn unavailable(request: &DeviceRequest, reasons: &[(String, String)]) -> Failure {
    let mut text = format!("no node can lend {request}:");
    for (node, why) in reasons {
        text += &format!("{LINE_BREAK}  {node}: {why}");
    }
    Failure::internal(text)
}

fn state_of(device: &Device) -> &'static str {
    match device.occupancy {
        _ if !device.is_granted => "not granted",
        _ if device.problem.is_some() => "unusable",
        Occupancy::Free => "free",
        Occupancy::Shared => "in use",
        Occupancy::Reserved => "reserved",
    }
}

/// Adds a node's devices to its JSON object.
pub fn extend_object((mut node, inventory): (serde_json::Value, &Inventory)) -> serde_json::Value {
    let object = |device: &Device| {
        json!({
            "name": device.name,
            "description": device.description,
            "gpu": device.gpu.is_some(),
            "state": state_of(device).replace(' ', "_"),
            "error": device.problem,
        })
    };
    node["devices"] = inventory.devices.iter().map(object).collect();
    node["device_warnings"] = json!(inventory.warnings);
    node
}

/// Formats a node's devices as an indented table. A device whose name starts with `/` is omitted unless this
/// home can use it, since most machines have a `/dev/kvm` that their users have never asked for.
pub fn table(inventory: &Inventory) -> String {
    let mut rows = vec![["DEVICE", "STATE", "DESCRIPTION"].map(str::to_owned)];
    let is_listed =
        |device: &&Device| device.is_granted && device.problem.is_none() || !device.name.starts_with('/');
    for device in inventory.devices.iter().filter(is_listed) {
        let detail = device.problem.as_ref().unwrap_or(&device.description);
        rows.push([device.name.clone(), state_of(device).to_owned(), detail.clone()]);
    }
    let table = if rows.len() > 1 {
        nodes::align(&rows, 2)
    } else {
        String::new()
    };
    let lines = table.lines().chain(inventory.warnings.iter().map(String::as_str));
    lines.map(|line| format!("  {}\n", printable(line))).collect()
}

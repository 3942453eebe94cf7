//! Lists a node's devices for `afield nodes`.

use afield_link::devices::{Device, Inventory, Occupancy};
use afield_text::printable;
use serde_json::json;

use crate::output::align;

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
    let is_listed =
        |device: &&Device| device.is_granted && device.problem.is_none() || !device.name.starts_with('/');
    let row = |device: &Device| {
        let detail = device.problem.as_ref().unwrap_or(&device.description);
        [device.name.clone(), state_of(device).to_owned(), detail.clone()]
    };
    let table = match Vec::from_iter(inventory.devices.iter().filter(is_listed).map(row)) {
        rows if rows.is_empty() => String::new(),
        rows => align(["DEVICE", "STATE", "DESCRIPTION"], rows, 2),
    };
    let lines = table.lines().chain(inventory.warnings.iter().map(String::as_str));
    lines.map(|line| format!("  {}\n", printable(line))).collect()
}

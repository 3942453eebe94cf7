//! Queries nodes for their devices, such as GPUs. Also prevents the migration of guests that have access to
//! such devices.

use std::sync::Arc;

use afield_link::devices::Inventory;
use afield_proto::place::Place;

use crate::Agent;
use crate::session::Session;

/// Maximum number of entries that home accepts in a node's device list. The same limit applies to each
/// device's list of hardware identifiers.
const DEVICES_MAX: usize = 1024;

/// Asks a node for the list of its devices, such as GPUs. The list also includes each device file whose
/// absolute path is in `names`.
pub(crate) fn inventory(
    agent: &Arc<Agent>,
    (place, name): &(Place, String),
    names: Vec<String>,
) -> Result<Inventory, String> {
    let session = agent
        .session(place, 0, name, &[], None)
        .map_err(|error| error.to_string())?;
    let mut inventory = session.node.devices(names).map_err(|error| error.to_string())?;
    inventory.devices.truncate(DEVICES_MAX);
    inventory.warnings.truncate(DEVICES_MAX);
    inventory
        .devices
        .iter_mut()
        .for_each(|device| device.units.truncate(DEVICES_MAX));
    Ok(inventory)
}

/// Checks whether access to a node's devices, such as GPUs, prevents guests from migrating. Returns an error
/// message if so. `session` is home's connection to the node.
///
/// Device state cannot be moved. Even a guest with no device open may have loaded a driver, or may open a
/// device later.
pub(crate) fn obstacle(session: &Session) -> Option<String> {
    let devices = &session.confinement.view().devices;
    (!devices.is_empty()).then(|| {
        format!(
            "its job holds a device of node {} ({devices}), whose state cannot be moved or saved",
            session.name
        )
    })
}

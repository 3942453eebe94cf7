//! A node's devices as a home sees them, and the choice among them for a job.
//!
//! Home uses [`Inventory::select`] to place and queue jobs. The node repeats the selection when the job's session
//! begins, and only its result counts.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of device names in one request.
pub const NAMES_MAX: usize = 256;

/// The phrase by which a node's refusal of a session says that waiting for the device would help.
pub const IN_USE: &str = "is in use by another job";

/// The devices that a job asks for. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeviceRequest {
    /// Container Device Interface (CDI) names, paths on the node, or `PATH:PATH_IN_JOB`.
    pub names: Vec<String>,
    /// GPUs that the node chooses.
    pub gpus: Option<Gpus>,
    /// No other job may use the devices at the same time.
    pub is_exclusive: bool,
}

/// The argument of `--gpus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Gpus {
    All,
    Count(u16),
}

/// The maker of a GPU, in order of preference. An Intel GPU beside another is usually the one in the CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Vendor {
    Nvidia,
    Amd,
    Intel,
    Other,
}

/// Whether jobs are using a device.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Occupancy {
    #[default]
    Free,
    /// Used by jobs that tolerate others.
    Shared,
    /// Used by one job exclusively.
    Reserved,
}

/// One name under which a node offers hardware.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The argument for `--device`.
    pub name: String,
    /// The model, the driver, or the spec that defines the device.
    pub description: String,
    /// Identifiers of the hardware behind the name. Devices that have one in common are in use together.
    pub units: Vec<String>,
    /// Set for one name of each GPU, so that `--gpus` does not count aliases.
    pub gpu: Option<Vendor>,
    pub occupancy: Occupancy,
    /// Whether the node's owner lets the asking home use the device.
    pub is_granted: bool,
    /// Why the device cannot be used, with a remedy.
    pub problem: Option<String>,
}

/// The devices of a node.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    pub devices: Vec<Device>,
    /// Messages about CDI specs that the node ignores, in whole or in part.
    pub warnings: Vec<String>,
    /// The command that grants the asking home one more device, up to that device's name.
    pub grant_command: String,
}

impl DeviceRequest {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.gpus.is_none()
    }
}

impl fmt::Display for DeviceRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let gpus = self.gpus.map(|gpus| match gpus {
            Gpus::All => "GPUs".to_owned(),
            Gpus::Count(1) => "a GPU".to_owned(),
            Gpus::Count(count) => format!("{count} GPUs"),
        });
        let parts: Vec<String> = self.names.iter().cloned().chain(gpus).collect();
        formatter.write_str(&parts.join(", "))
    }
}

impl Inventory {
    /// Chooses the devices for a request, preferring GPUs that are free. The result may include occupied devices.
    ///
    /// # Errors
    /// Returns a message about the node if waiting would not help.
    pub fn select(&self, request: &DeviceRequest) -> Result<Vec<&Device>, String> {
        let mut chosen = Vec::new();
        for name in &request.names {
            let device = self.devices.iter().find(|device| device.name == *name);
            let device = device.ok_or_else(|| self.lacks(&format!("device {name}")))?;
            self.check(device)?;
            chosen.push(device);
        }
        if let Some(wanted) = request.gpus {
            chosen.extend(self.select_gpus(wanted)?);
        }
        Ok(chosen)
    }

    fn select_gpus(&self, wanted: Gpus) -> Result<Vec<&Device>, String> {
        let mut gpus: Vec<&Device> = self
            .devices
            .iter()
            .filter(|device| device.gpu.is_some())
            .collect();
        gpus.sort_by_key(|gpu| (!gpu.is_granted, gpu.gpu, gpu.problem.is_some(), gpu.occupancy));
        let best = *gpus.first().ok_or_else(|| self.lacks("GPU"))?;
        self.check(best)?;
        gpus.retain(|gpu| self.check(gpu).is_ok());
        if let Gpus::Count(count) = wanted {
            // A program for one vendor's GPUs cannot use another's.
            gpus.retain(|gpu| gpu.gpu == best.gpu);
            if gpus.len() < usize::from(count) {
                return Err(format!(
                    "it can lend only {} of the {count} GPUs requested (see `afield nodes`)",
                    gpus.len()
                ));
            }
            gpus.truncate(count.into());
        }
        Ok(gpus)
    }

    fn check(&self, device: &Device) -> Result<(), String> {
        let name = &device.name;
        if !device.is_granted {
            return Err(format!(
                "device {name} is not granted to this home. If its owner agrees, run there: `{}{}`",
                self.grant_command,
                name.split(":/").next().unwrap_or_default()
            ));
        }
        match &device.problem {
            Some(problem) => Err(format!("device {name} is unusable: {problem}")),
            None => Ok(()),
        }
    }

    fn lacks(&self, what: &str) -> String {
        let text = format!("it has no {what} (see `afield nodes`, or `afield doctor` on the node)");
        self.warnings
            .iter()
            .fold(text, |text, warning| format!("{text}; {warning}"))
    }

    /// Marks the devices that contain any of `units` as reserved.
    pub fn reserve(&mut self, units: &[String]) {
        for device in &mut self.devices {
            if device.units.iter().any(|unit| units.contains(unit)) {
                device.occupancy = Occupancy::Reserved;
            }
        }
    }
}

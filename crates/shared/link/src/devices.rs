//! Describes the devices, such as GPUs, that a node offers, and chooses among them for a job.
//!
//! Home uses [`Inventory::select`] to decide where and when a job can run. The node makes the final choice,
//! with the same function, when home connects to start the job.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Maximum number of devices that one job may request by name.
pub const NAMES_MAX: usize = 256;

/// Selects GPUs for CUDA, and for HIP too.
pub const CUDA_VARIABLE: &str = "CUDA_VISIBLE_DEVICES";

/// The environment variables that select a vendor's GPUs, in order of precedence.
pub const GPU_VARIABLES: [(Vendor, &str); 5] = [
    (Vendor::Nvidia, CUDA_VARIABLE),
    (Vendor::Amd, "ROCR_VISIBLE_DEVICES"),
    (Vendor::Amd, "HIP_VISIBLE_DEVICES"),
    (Vendor::Amd, "GPU_DEVICE_ORDINAL"),
    (Vendor::Intel, "ZE_AFFINITY_MASK"),
];

/// The devices that a job asks for. The default is none.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DeviceRequest {
    /// The requested devices, each as a Container Device Interface (CDI) name, a path on the node, or
    /// `PATH:PATH_IN_JOB`.
    pub names: Vec<String>,
    /// How many GPUs the job wants (`--gpus`). The node chooses which ones.
    pub gpus: Option<Gpus>,
    /// No other job may use the devices at the same time.
    pub is_exclusive: bool,
    /// Home's [`CUDA_VARIABLE`], which selects among [all](Gpus::All) GPUs.
    pub selection: Option<String>,
    /// Set for a project's GPUs. The job gets as many as there are, and neither makes nor heeds a reservation.
    pub is_optional: bool,
}

/// How many of a node's GPUs a job requests with `--gpus`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Gpus {
    All,
    Count(u16),
}

/// A GPU vendor, in order of preference. Intel ranks below Nvidia and AMD because, on a machine with several
/// GPUs, Intel's is usually the integrated one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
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
    /// A job or another user's process uses the device, but no job has requested exclusive access.
    Shared,
    /// One job has exclusive use of the device.
    Reserved,
}

/// A device, such as a GPU, that a node offers to jobs. The same hardware may be listed under several names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Device {
    /// The name by which a user requests this device with `--device`.
    pub name: String,
    /// Text that describes the device: its model, its driver, or the Container Device Interface spec that
    /// defines it.
    pub description: String,
    /// Identifiers of the hardware behind this device. Devices with a common identifier share hardware, so a
    /// job that occupies one of them occupies all.
    pub units: Vec<String>,
    /// The vendor, if this device is a GPU. A GPU may be listed under several names. Only one of those
    /// entries has a vendor, so that `--gpus` counts the GPU once.
    pub gpu: Option<Vendor>,
    pub occupancy: Occupancy,
    /// Whether the node's owner has granted this home access to the device.
    pub is_granted: bool,
    /// Why the device cannot be used, with a remedy.
    pub problem: Option<String>,
}

/// The devices, such as GPUs, that a node offers to jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inventory {
    pub devices: Vec<Device>,
    /// Warnings about Container Device Interface (CDI) specs that the node ignores in whole or part.
    pub warnings: Vec<String>,
    /// The command that grants this home access to a device. The node's owner runs it with the device's name
    /// appended.
    pub grant_command: String,
}

impl DeviceRequest {
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.gpus.is_none()
    }

    /// Returns whether the job cannot run without the devices. It then has its session to itself.
    pub fn is_required(&self) -> bool {
        !self.is_empty() && !self.is_optional
    }
}

impl Device {
    /// Orders one vendor's GPUs as their driver does. A spec may list `10` before `2`.
    pub fn position(&self) -> (usize, &str) {
        (self.name.len(), &self.name)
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
    /// Chooses which of the node's devices a job gets, preferring GPUs that are free. The result may include
    /// devices that other jobs are using.
    ///
    /// # Errors
    ///
    /// Returns the reason if the node could not satisfy `request` even after those jobs have ended.
    pub fn select(&self, request: &DeviceRequest) -> Result<Vec<&Device>, String> {
        let mut chosen = Vec::new();
        for name in &request.names {
            let device = self.devices.iter().find(|device| device.name == *name);
            let device = device.ok_or_else(|| self.lacks(&format!("device {name}")))?;
            self.check(device)?;
            chosen.push(device);
        }
        match (request.gpus, &request.selection) {
            (Some(Gpus::All), Some(list)) => chosen.extend(self.select_listed(list)?),
            (Some(wanted), _) => chosen.extend(self.select_gpus(wanted)?),
            (None, _) => {}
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

    /// Returns the GPUs that `list` names, in its order. As in CUDA, an entry is an index among the usable GPUs or the start of a
    /// UUID, and an invalid one ends the list.
    fn select_listed(&self, list: &str) -> Result<Vec<&Device>, String> {
        let mut gpus = self.select_gpus(Gpus::All)?;
        let Some(vendor @ (Vendor::Nvidia | Vendor::Amd)) = gpus.first().and_then(|best| best.gpu) else {
            return Ok(gpus);
        };
        gpus.retain(|gpu| gpu.gpu == Some(vendor));
        gpus.sort_by_key(|gpu| gpu.position());

        let find = |entry: &str| match entry.parse::<usize>() {
            Ok(index) => gpus.get(index).copied(),
            Err(_) if !entry.starts_with("GPU-") && !entry.starts_with("MIG-") => None,
            Err(_) => {
                let start = format!("={entry}");
                let alias = self.devices.iter().find(|it| it.name.contains(&start))?;
                gpus.iter().copied().find(|gpu| gpu.units == alias.units)
            }
        };
        let mut chosen: Vec<&Device> = Vec::new();
        for gpu in list.split(',').map(str::trim).map_while(find) {
            if !chosen.contains(&gpu) {
                chosen.push(gpu);
            }
        }

        match chosen.is_empty() {
            false => Ok(chosen),
            true => Err(format!(
                "{CUDA_VARIABLE}={list} selects none of the GPUs that it can lend, which count from 0 to {}: change or unset that variable",
                gpus.len() - 1
            )),
        }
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

    /// Marks every device that uses any hardware in `units` as reserved for one job. The same hardware, such
    /// as a GPU, may be listed as several devices.
    pub fn reserve(&mut self, units: &[String]) {
        for device in &mut self.devices {
            if device.units.iter().any(|unit| units.contains(unit)) {
                device.occupancy = Occupancy::Reserved;
            }
        }
    }
}

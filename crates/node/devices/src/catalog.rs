//! Lists the devices that this node can offer to jobs: those defined in Container Device Interface (CDI)
//! files, detected GPUs, and device files that a home requests by path.

use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_link::devices::{Device, Inventory, NAMES_MAX, Occupancy, Vendor};

use crate::edits::{Bind, Edits, check_path, is_device};
use crate::{Allocation, DeviceGrant, cdi, discovery, entries, name_of, other_users, reservations};

/// A device of the node, with the files and settings needed to use it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Definition {
    pub name: String,
    pub description: String,
    /// The Container Device Interface (CDI) file that defines this device, if any.
    pub spec: Option<PathBuf>,
    /// Identifiers of the hardware behind this device name, such as individual GPUs. A job that uses the
    /// device reserves all of them.
    pub units: Vec<String>,
    pub edits: Edits,
}

impl Definition {
    /// Creates a device definition from the files and settings needed to use the device. Those in `common`
    /// apply to all devices with the same driver; those in `own` apply only to this device.
    pub fn new(name: String, description: String, common: &Edits, own: &Edits) -> Self {
        let (mut edits, mut units) = (common.clone(), own.units());
        edits.merge(own);
        if units.is_empty() {
            units.push(name.clone());
        }
        Self {
            name,
            description,
            spec: None,
            units,
            edits,
        }
    }

    /// Defines a device that a job requested by path. `name` is `PATH` or `PATH:PATH_IN_JOB`, where `PATH` is
    /// a device file on the node or a directory of such files.
    fn of_path(name: &str) -> Self {
        let (source, target) = name
            .find(":/")
            .map_or((name, name), |at| (&name[..at], &name[at + 1..]));
        let (source, target) = (Path::new(source), Path::new(target));
        // Grants apply to the real file, not to a symbolic link.
        let resolve = |path: &Path| std::fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let inside = entries(source)
            .into_iter()
            .filter(|file| !file.is_symlink() && is_device(file));
        let mut device_files: Vec<Bind> = inside
            .map(|file| Bind::new(resolve(&file), target.join(name_of(&file))))
            .collect();
        if device_files.is_empty() {
            device_files.push(Bind::new(resolve(source), target));
        }
        // The home chooses the targets, so they must not affect what is reserved.
        let sources = Edits {
            device_files: device_files
                .iter()
                .map(|file| Bind::in_place(&file.source))
                .collect(),
            ..Edits::default()
        };
        let edits = Edits {
            device_files,
            obstacle: check_path(source).and(check_path(target)).err(),
            ..Edits::default()
        };
        Self {
            name: name.to_owned(),
            description: String::new(),
            spec: None,
            units: sources.units(),
            edits,
        }
    }

    /// Returns the `VENDOR/CLASS` part of the device's name, such as `nvidia.com/gpu` for `nvidia.com/gpu=0`.
    pub fn kind(&self) -> &str {
        self.name.split('=').next().unwrap_or_default()
    }

    /// Returns the GPU's vendor, or `None` if this device is not a GPU.
    pub fn vendor(&self) -> Option<Vendor> {
        match self.kind().split_once('/')? {
            ("nvidia.com", "gpu") => Some(Vendor::Nvidia),
            ("amd.com", "gpu") => Some(Vendor::Amd),
            ("intel.com", "gpu") => Some(Vendor::Intel),
            (vendor, class) => (class == "gpu" && !vendor.is_empty()).then_some(Vendor::Other),
        }
    }

    pub fn is_all(&self) -> bool {
        self.name.ends_with("=all")
    }

    pub fn overlaps(&self, other: &Self) -> bool {
        self.units.iter().any(|unit| other.units.contains(unit))
    }

    fn problem(&self) -> Option<String> {
        let remedy = match &self.spec {
            Some(spec) => format!(
                "load the driver, or generate {} again if the driver has changed",
                spec.display()
            ),
            None => "load its driver on the node, or see `afield nodes` for other devices".to_owned(),
        };
        self.edits.check(&remedy).err()
    }
}

/// A snapshot of the node's devices.
pub(crate) struct Catalog {
    pub definitions: Vec<Definition>,
    warnings: Vec<String>,
    allocation: Allocation,
    /// Every name of every GPU.
    known: Vec<Definition>,
    /// The units on which other users compute.
    busy: Vec<String>,
}

impl Catalog {
    /// Lists the node's devices by reading Container Device Interface (CDI) files and detecting GPUs. Each
    /// absolute path in `names` is added as a device too.
    pub fn load(names: &[String], allocation: Allocation) -> Self {
        let mut warnings = Vec::new();
        let mut definitions = cdi::load(&cdi::directories(), &mut warnings);
        let mut discovered = discovery::gpus();
        for gpu in discovered.iter().filter(|gpu| !gpu.is_all()) {
            for same in definitions
                .iter_mut()
                .filter(|other| !other.is_all() && other.overlaps(gpu))
            {
                same.description.clone_from(&gpu.description);
            }
        }

        // A launcher may name a GPU by a UUID that the spec lacks.
        let known = [&definitions[..], &discovered].concat();
        discovered.retain(|gpu| definitions.iter().all(|other| other.kind() != gpu.kind()));
        definitions.extend(discovered);
        let mut well_known: Vec<PathBuf> = ["/dev/dri", "/dev/accel"].into_iter().flat_map(entries).collect();
        well_known.extend(["/dev/kfd", "/dev/kvm"].map(PathBuf::from));
        let well_known = well_known
            .iter()
            .filter(|path| is_device(path))
            .filter_map(|path| path.to_str());
        for name in well_known.chain(names.iter().take(NAMES_MAX).map(String::as_str)) {
            if name.starts_with('/') && definitions.iter().all(|other| other.name != name) {
                definitions.push(Definition::of_path(name));
            }
        }
        Self::new(definitions, warnings).limited(allocation, &known)
    }

    /// Makes the GPUs outside `allocation` unusable. `known` has every name of every GPU.
    pub fn limited(mut self, allocation: Allocation, known: &[Definition]) -> Self {
        for device in &mut self.definitions {
            device.edits.obstacle = allocation
                .obstacle(device, known)
                .or(device.edits.obstacle.take());
        }
        Self {
            allocation,
            known: known.to_vec(),
            ..self
        }
    }

    /// Makes the inventory show the GPUs on which other users compute as in use. That may take seconds, unless an
    /// answer within `age_max` is at hand.
    pub fn with_other_users(self, age_max: Duration) -> Self {
        let busy = other_users::busy_units(&self.known, age_max);
        Self { busy, ..self }
    }

    /// Creates the list of the node's devices from `definitions`. A device named `VENDOR/CLASS=all` stands
    /// for every device of that vendor and class, so reserving it reserves them all.
    pub fn new(mut definitions: Vec<Definition>, warnings: Vec<String>) -> Self {
        let members: Vec<(String, String)> = (definitions.iter())
            .flat_map(|device| {
                device
                    .units
                    .iter()
                    .map(|unit| (device.kind().to_owned(), unit.clone()))
            })
            .collect();
        for all in definitions.iter_mut().filter(|device| device.is_all()) {
            all.units = members
                .iter()
                .filter(|(kind, _)| kind == all.kind())
                .map(|(_, unit)| unit.clone())
                .collect();
            all.units.sort();
            all.units.dedup();
        }
        Self {
            definitions,
            warnings,
            allocation: Allocation::default(),
            known: Vec::new(),
            busy: Vec::new(),
        }
    }

    /// Lists this node's devices for the home whose key fingerprint is `home`. `grant` specifies the devices
    /// that this home may use.
    pub fn inventory(&self, grant: &DeviceGrant, home: &str) -> Inventory {
        let mut candidates: Vec<&Definition> = self
            .definitions
            .iter()
            .filter(|device| {
                device
                    .vendor()
                    .is_some_and(|vendor| self.allocation.includes(vendor))
            })
            .collect();
        candidates.sort_by_key(|gpu| (gpu.spec.is_none(), gpu.vendor(), gpu.is_all()));
        let mut gpus: Vec<&Definition> = Vec::new();
        for gpu in candidates {
            if !gpus.iter().any(|other| other.overlaps(gpu)) {
                gpus.push(gpu);
            }
        }
        let describe = |device: &Definition| {
            let is_granted = grant.allows(device, &self.definitions);
            // A home must not learn about arbitrary paths by asking for them.
            let units = if is_granted {
                device.units.clone()
            } else {
                Vec::new()
            };
            Device {
                name: device.name.clone(),
                description: device.description.clone(),
                gpu: device
                    .vendor()
                    .filter(|_| gpus.iter().any(|gpu| gpu.name == device.name)),
                occupancy: match reservations::occupancy(&units) {
                    Occupancy::Free if units.iter().any(|unit| self.busy.contains(unit)) => Occupancy::Shared,
                    occupancy => occupancy,
                },
                units,
                is_granted,
                problem: is_granted.then(|| device.problem()).flatten(),
            }
        };
        Inventory {
            devices: self.definitions.iter().map(describe).collect(),
            warnings: self.warnings.clone(),
            grant_command: grant.command(home),
        }
    }
}

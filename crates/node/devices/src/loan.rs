//! Reserves the devices of one job, and collects what its sandbox and its first process need.

use std::collections::HashMap;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_link::devices::{DeviceRequest, IN_USE, Inventory, NAMES_MAX};
use afield_link::wire::Spawn;
use rustix::process::Gid;

use crate::catalog::Catalog;
use crate::edits::Edits;
use crate::kernel_files::{self, Overrides};
use crate::libraries::{self, Library};
use crate::{Grant, install, name_of, reservations};

/// Maximum wait for an occupied device. A session outlives its job by a moment.
const RELEASE_TIME_MAX: Duration = Duration::from_secs(3);
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Offers the node's devices to one home.
#[derive(Debug, Clone)]
pub struct Lender {
    pub grant: Grant,
    /// The fingerprint of the home's key, for messages.
    pub home: String,
}

/// The devices that a session holds, with their drivers' files. The default is none.
#[derive(Debug, Default)]
pub struct Loan {
    pub(crate) edits: Edits,
    pub(crate) libraries: Vec<Library>,
    pub(crate) overrides: Overrides,
    /// Detached mounts that replace device files, by their path in the sandbox.
    pub(crate) copies: HashMap<PathBuf, OwnedFd>,
    /// The paths of the drivers' executables in the sandbox.
    tools: Vec<PathBuf>,
    has_groups: bool,
}

impl Lender {
    /// Lists the node's devices, including the paths among `names`.
    pub fn inventory(&self, names: &[String]) -> Inventory {
        Catalog::load(names).inventory(&self.grant, &self.home)
    }

    /// Claims devices until the calling process ends. A process of root also joins the devices' groups.
    ///
    /// # Errors
    /// Returns a message for the home's user.
    pub fn lend(&self, request: &DeviceRequest) -> Result<Loan, String> {
        let mut loan = Loan::default();
        if request.is_empty() {
            return Ok(loan);
        }
        if request.names.len() > NAMES_MAX {
            return Err(format!("a job can have at most {NAMES_MAX} devices"));
        }
        let catalog = Catalog::load(&request.names);
        let names = self.claim(&catalog, request)?;
        for device in catalog
            .definitions
            .iter()
            .filter(|device| names.contains(&device.name))
        {
            loan.edits.merge(&device.edits);
        }
        let executables = loan.edits.mounts.iter().filter(|mount| {
            mount
                .source
                .metadata()
                .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
        });
        loan.tools = executables.map(|mount| mount.target.clone()).collect();
        loan.libraries = libraries::collect(&mut loan.edits);
        loan.overrides = kernel_files::collect(&mut loan.edits);
        if rustix::process::geteuid().is_root() {
            // Root in a container may lack the privilege. The files' own permissions then apply.
            loan.copies = install::copy_device_files(&loan.edits.device_files).unwrap_or_default();
            let groups: Vec<Gid> = loan.edits.groups.iter().map(|id| Gid::from_raw(*id)).collect();
            loan.has_groups = !groups.is_empty() && rustix::thread::set_thread_groups(&groups).is_ok();
        }
        Ok(loan)
    }

    /// Claims all of the requested devices or none, and returns their names.
    fn claim(&self, catalog: &Catalog, request: &DeviceRequest) -> Result<Vec<String>, String> {
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        loop {
            let inventory = catalog.inventory(&self.grant, &self.home);
            let chosen = inventory.select(request)?;
            let Some(busy) = chosen
                .iter()
                .find(|device| !reservations::claim(&device.units, request.is_exclusive))
            else {
                return Ok(chosen.iter().map(|device| device.name.clone()).collect());
            };
            chosen
                .iter()
                .for_each(|device| reservations::release(&device.units));
            if Instant::now() >= deadline {
                return Err(format!(
                    "device {} {IN_USE}: wait for it with `--queue`",
                    busy.name
                ));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

impl Loan {
    pub fn is_empty(&self) -> bool {
        self.edits == Edits::default()
    }

    /// Returns whether the session's supplementary groups are those of the devices, which guests must inherit.
    pub fn has_groups(&self) -> bool {
        self.has_groups
    }

    /// Gives a job's first process the devices' environment. A command without a slash that names one of the drivers'
    /// tools runs that tool, which home could not find in `PATH`.
    pub fn apply(&self, spawn: &mut Spawn) {
        for assignment in &self.edits.environment {
            let prefix = assignment.split_inclusive('=').next().unwrap_or_default();
            spawn
                .environment
                .retain(|variable| !variable.starts_with(prefix.as_bytes()));
            spawn.environment.push(assignment.clone().into_bytes());
        }
        let command = spawn.arguments.first().map(Vec::as_slice);
        if let Some(tool) = self
            .tools
            .iter()
            .find(|tool| Some(name_of(tool).as_bytes()) == command)
        {
            spawn.program = tool.as_os_str().as_bytes().to_vec();
        }
    }
}

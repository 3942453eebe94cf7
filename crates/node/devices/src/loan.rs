//! Reserves a node's devices, such as GPUs, and its directories for one session. Also collects the driver files
//! and environment variables needed to use them.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_link::devices::{
    CUDA_VARIABLE, Device, DeviceRequest, GPU_VARIABLES, Gpus, Inventory, NAMES_MAX, Vendor,
};
use afield_link::resources::{DIRECTORIES_MAX, NodeDirectory};
use afield_link::wire::{Hello, SessionRefusal, Spawn};
use afield_linux::UserIds;
use rustix::process::Gid;

use crate::catalog::Catalog;
use crate::compatibility::DriverVersion;
use crate::directories::Directory;
use crate::edits::Edits;
use crate::kernel_files::{self, Overrides};
use crate::libraries::{self, Library};
use crate::{
    Allocation, DeviceGrant, DirectoryGrant, Volumes, discovery, install, name_of, other_users, reservations,
    volumes,
};

/// Maximum time to wait for a requested device to be released. Devices stay reserved for a moment after the
/// job that used them has ended.
pub(crate) const RELEASE_TIME_MAX: Duration = Duration::from_secs(3);
pub(crate) const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Lists and reserves the node's devices, such as GPUs, for one home. The home can reserve only devices that
/// the node's owner has allowed it.
#[derive(Debug, Clone, Default)]
pub struct Lender {
    pub grant: DeviceGrant,
    /// The fingerprint of the home's key. It identifies the home in messages to the user.
    pub home: String,
    /// `None` on the embedded node, where each job's own variables describe the machine.
    pub allocation: Option<Allocation>,
    /// `None` if the home may use whatever the node's account can open.
    pub directories: Option<DirectoryGrant>,
    pub volumes: Volumes,
}

/// The node's devices and directories for the guests in one sandbox. The default has none.
#[derive(Debug, Default)]
pub struct Loan {
    /// They stay when other volumes take the place of these.
    pub(crate) devices: Arc<Devices>,
    /// Copies of the guests' device files with mode 0666, as detached mounts keyed by path in the sandbox.
    ///
    /// Used only if the node daemon runs as root. Its guests then run under other user IDs, which have no
    /// access to the original files.
    pub(crate) copies: HashMap<PathBuf, OwnedFd>,
    has_groups: bool,
    pub(crate) directories: Vec<Directory>,
    /// Home's user and group.
    user: Option<UserIds>,
    /// Whether the sandbox's root is a layer that can hold mount points, and not the FUSE server's.
    pub(crate) is_detached: bool,
}

/// The devices of a loan, and the driver files needed to use them.
#[derive(Debug, Default)]
pub(crate) struct Devices {
    pub edits: Edits,
    pub libraries: Vec<Library>,
    pub overrides: Overrides,
    /// The version of NVIDIA's driver, if home's newer libraries may take the place of its own.
    pub upgradable: Option<DriverVersion>,
    /// The paths of the drivers' executables in the sandbox.
    tools: Vec<PathBuf>,
    /// Whether to drop the job's selection of GPUs, whose indices would count among other GPUs.
    replaces_gpus: bool,
    request: DeviceRequest,
    /// The names of the chosen devices, and the hardware behind them.
    names: Vec<String>,
    units: Vec<String>,
    /// Tells each job why it lacks some of its project's GPUs.
    shortfall: Option<String>,
    /// The device and inode number of each mounted file, which an upgrade of the driver changes.
    identities: Vec<Option<(u64, u64)>>,
}

impl Lender {
    /// Lists the node's devices for the home. Each absolute path in `names` is listed as a device too.
    pub fn inventory(&self, names: &[String]) -> Inventory {
        self.catalog(names)
            .with_other_users(other_users::ANSWER_LIFETIME)
            .inventory(&self.grant, &self.home)
    }

    fn catalog(&self, names: &[String]) -> Catalog {
        if self.grant != DeviceGrant::default() {
            discovery::make_nvidia_files();
        }
        Catalog::load(names, self.allocation.clone().unwrap_or_default())
    }

    /// Reserves what a session asks for, until the loan is released or the calling process exits. The process must have
    /// a single thread. If it runs as root, it also takes on the supplementary groups needed to open the devices.
    pub fn lend(&self, hello: &Hello) -> Result<Loan, SessionRefusal> {
        let user = UserIds {
            uid: hello.uid,
            gid: hello.gid,
        };
        let devices = Arc::new(self.lend_devices(&hello.devices, &[])?);
        let mut loan = self.lend_to(user, devices, &hello.resources.directories)?;
        if rustix::process::geteuid().is_root() && !hello.devices.is_empty() {
            loan.share_devices();
        }
        Ok(loan)
    }

    /// Returns the loan of a detached job, which has the account's own rights, and the node's `/proc` and `/sys`.
    pub fn lend_detached(
        &self,
        devices: &DeviceRequest,
        directories: &[NodeDirectory],
    ) -> Result<Loan, SessionRefusal> {
        let mut devices = self.lend_devices(devices, &[])?;
        let is_missing = |path: &Path| !path.starts_with("/proc") && !path.starts_with("/sys");
        devices.edits.mounts.retain(|it| is_missing(&it.target));
        devices.edits.links.retain(|(path, _)| is_missing(path));
        devices.overrides.files.retain(|(path, _)| is_missing(path));
        devices.overrides.directories.retain(|path| is_missing(path));
        devices.overrides.hidden.clear();

        Ok(Loan {
            devices: Arc::new(devices),
            directories: self.open_directories(directories)?,
            is_detached: true,
            ..Loan::default()
        })
    }

    /// Reserves volumes for the session that has the `former` loan. Unlike [`lend`](Self::lend), any thread may call this.
    pub fn lend_instead(&self, former: &Loan, volumes: &[NodeDirectory]) -> Result<Loan, SessionRefusal> {
        let is_possible = former.is_replaceable() && are_replaceable(volumes.iter());
        let Some(user) = former.user.filter(|_| is_possible) else {
            let why = "only volumes can take the place of volumes";
            return Err(SessionRefusal::Other(why.to_owned()));
        };
        if !self.renew_devices(&former.devices) {
            return Err(SessionRefusal::Other(
                "the GPUs or their driver have changed".to_owned(),
            ));
        }
        Ok(Loan {
            has_groups: former.has_groups,
            ..self.lend_to(user, Arc::clone(&former.devices), volumes)?
        })
    }

    fn lend_to(
        &self,
        user: UserIds,
        devices: Arc<Devices>,
        requests: &[NodeDirectory],
    ) -> Result<Loan, SessionRefusal> {
        let mut loan = Loan {
            devices,
            directories: self.open_directories(requests)?,
            user: Some(user),
            ..Loan::default()
        };
        if rustix::process::geteuid().is_root() {
            loan.share_with(user, self.directories.is_none());
        }
        Ok(loan)
    }

    fn open_directories(&self, requests: &[NodeDirectory]) -> Result<Vec<Directory>, SessionRefusal> {
        if requests.len() > DIRECTORIES_MAX {
            let why = format!("a job can have at most {DIRECTORIES_MAX} of the node's directories");
            return Err(SessionRefusal::Other(why));
        }

        let open = |request: &NodeDirectory| {
            Directory::open(request, self)
                .map_err(|error| SessionRefusal::Other(format!("{request}: {error}")))
        };
        requests.iter().map(open).collect()
    }

    /// Reserves a loan again. Returns false if a new session would get something else, or nothing. A project's jobs keep their
    /// GPUs while the loan `is_held`, because they share a container.
    pub fn renew(&self, loan: &Loan, is_held: bool) -> bool {
        let is_current = |old: &Directory| {
            Directory::open(&old.request, self).is_ok_and(|new| old.is_same(&new.file))
                && old
                    .lock
                    .iter()
                    .all(|lock| volumes::share(lock).is_ok_and(|is_shared| is_shared))
        };
        loan.directories.iter().all(is_current)
            && (is_held && loan.devices.request.is_optional || self.renew_devices(&loan.devices))
    }

    fn renew_devices(&self, old: &Devices) -> bool {
        self.lend_devices(&old.request, &old.names).is_ok_and(|mut new| {
            let is_same = (&new.units, &new.edits, &new.identities, &new.shortfall)
                == (&old.units, &old.edits, &old.identities, &old.shortfall);
            if !is_same {
                new.units.retain(|unit| !old.units.contains(unit));
                reservations::release(&new.units);
            }
            is_same
        })
    }

    /// `earlier` names the devices that the session has had before.
    fn lend_devices(&self, request: &DeviceRequest, earlier: &[String]) -> Result<Devices, SessionRefusal> {
        let mut lent = Devices {
            request: request.clone(),
            ..Devices::default()
        };
        if request.is_empty() {
            return Ok(lent);
        }
        if request.names.len() > NAMES_MAX {
            let why = format!("a job can have at most {NAMES_MAX} devices");
            return Err(SessionRefusal::Other(why));
        }

        let mut catalog = self.catalog(&request.names);
        if let Some(Gpus::Count(count)) = request.gpus
            && catalog
                .inventory(&self.grant, &self.home)
                .devices
                .iter()
                .filter(|it| it.gpu.is_some())
                .count()
                > count.into()
        {
            catalog = catalog.with_other_users(Duration::ZERO);
        }
        let chosen;
        (chosen, lent.shortfall) = match request.is_optional {
            true => share(&self.inventory_after(&catalog, earlier), request),
            false => (self.claim(&catalog, request, earlier)?, None),
        };
        lent.names = chosen.iter().map(|device| device.name.clone()).collect();

        let definitions = Vec::from_iter(
            catalog
                .definitions
                .iter()
                .filter(|it| lent.names.contains(&it.name)),
        );
        for device in &definitions {
            lent.units.extend_from_slice(&device.units);
            lent.edits.merge(&device.edits);
        }
        let has_all = request.gpus == Some(Gpus::All) && request.selection.is_none();
        lent.replaces_gpus = self.allocation.is_some()
            && definitions.iter().any(|device| device.vendor().is_some())
            && !(has_all || request.is_optional);
        lent.edits
            .environment
            .extend(request.selection.as_ref().and_then(|_| renumbered(&chosen)));
        lent.upgradable = DriverVersion::to_upgrade(&definitions);

        let executables = lent.edits.mounts.iter().filter(|mount| {
            mount
                .source
                .metadata()
                .is_ok_and(|found| found.is_file() && found.permissions().mode() & 0o111 != 0)
        });
        lent.tools = executables.map(|mount| mount.target.clone()).collect();
        lent.libraries = libraries::collect(&mut lent.edits);
        lent.overrides = kernel_files::collect(&mut lent.edits);

        let binds = lent.edits.device_files.iter().chain(&lent.edits.mounts);
        let files = binds.map(|bind| bind.source.metadata().ok());
        lent.identities = files
            .map(|file| file.map(|file| (file.dev(), file.ino())))
            .collect();
        Ok(lent)
    }

    /// Lists the devices so that a renewal prefers its `earlier` ones.
    fn inventory_after(&self, catalog: &Catalog, earlier: &[String]) -> Inventory {
        let mut inventory = catalog.inventory(&self.grant, &self.home);
        inventory
            .devices
            .sort_by_key(|device| !earlier.contains(&device.name));
        inventory
    }

    /// Reserves the node's devices that a job requests. If one is still busy after `RELEASE_TIME_MAX`, fails without reserving any.
    fn claim(
        &self,
        catalog: &Catalog,
        request: &DeviceRequest,
        earlier: &[String],
    ) -> Result<Vec<Device>, SessionRefusal> {
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        loop {
            let inventory = self.inventory_after(catalog, earlier);
            let chosen = inventory.select(request).map_err(SessionRefusal::Other)?;
            let Some(busy) = chosen
                .iter()
                .find(|device| !reservations::claim(&device.units, request.is_exclusive))
            else {
                return Ok(chosen.into_iter().cloned().collect());
            };
            chosen
                .iter()
                .for_each(|device| reservations::release(&device.units));
            if Instant::now() >= deadline {
                return Err(SessionRefusal::DeviceBusy(busy.name.clone()));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

/// Returns as many of a project's GPUs as there are, and a notice if that is too few.
fn share(inventory: &Inventory, request: &DeviceRequest) -> (Vec<Device>, Option<String>) {
    let all = DeviceRequest {
        gpus: Some(Gpus::All),
        ..DeviceRequest::default()
    };
    let (chosen, notice) = match inventory.select(request) {
        Ok(chosen) => (chosen, None),
        Err(why) => match inventory.select(&all) {
            Ok(some) => (
                some,
                Some(format!(
                    "this job gets fewer GPUs than afield.toml asks for: {why}"
                )),
            ),
            Err(_) => (
                Vec::new(),
                Some(format!(
                    "this job runs without the GPUs that afield.toml asks for: {why}"
                )),
            ),
        },
    };
    (chosen.into_iter().cloned().collect(), notice)
}

/// Returns the assignment that keeps the order in which the user has selected GPUs. A job counts only those that it has.
fn renumbered(chosen: &[Device]) -> Option<String> {
    let gpus = || {
        chosen
            .iter()
            .filter(|it| matches!(it.gpu, Some(Vendor::Nvidia | Vendor::Amd)))
    };
    let index = |gpu: &Device| {
        gpus()
            .filter(|other| other.position() < gpu.position())
            .count()
            .to_string()
    };
    let indices = Vec::from_iter(gpus().map(index));
    (!indices.is_empty()).then(|| format!("{CUDA_VARIABLE}={}", indices.join(",")))
}

fn are_replaceable<'a>(mut requests: impl ExactSizeIterator<Item = &'a NodeDirectory>) -> bool {
    requests.len() > 0 && requests.all(NodeDirectory::is_replaceable)
}

impl Loan {
    pub(crate) fn is_replaceable(&self) -> bool {
        !self.is_detached
            && !self.devices.request.is_required()
            && are_replaceable(self.directories.iter().map(|it| &it.request))
    }

    /// Returns a mount of each directory, in order. `detach` makes one from the directory's path on the node.
    pub fn detach_with(&self, detach: impl Fn(&Path) -> io::Result<OwnedFd>) -> io::Result<Vec<OwnedFd>> {
        self.directories
            .iter()
            .map(|it| it.detach_with(&detach))
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        self.devices.edits == Edits::default() && self.directories.is_empty()
    }

    /// Returns each directory's path in the sandbox, and an `O_PATH` descriptor for it outside.
    pub fn directories(&self) -> impl ExactSizeIterator<Item = (&Path, &OwnedFd)> {
        self.directories.iter().map(|it| (it.request.target(), &it.file))
    }

    /// Frees the devices for other sessions, and lets the volumes be removed.
    pub fn release(&self) -> io::Result<()> {
        reservations::release(&self.devices.units);
        self.directories
            .iter()
            .flat_map(|it| &it.lock)
            .try_for_each(|lock| lock.unlock())
    }

    /// Gives the guests of a node that runs as root access to the directories. Root in a container may lack the privilege. The
    /// files' own permissions then apply.
    fn share_with(&mut self, user: UserIds, has_account: bool) {
        for directory in &mut self.directories {
            if let Err(error) = directory.share_with(user, has_account) {
                tracing::info!("{} keeps its owners: {error}", directory.source.display());
            }
        }
    }

    /// Does the same for the devices.
    fn share_devices(&mut self) {
        let edits = &self.devices.edits;
        self.copies = install::copy_device_files(&edits.device_files).unwrap_or_default();
        let groups: Vec<Gid> = edits.groups.iter().map(|id| Gid::from_raw(*id)).collect();
        self.has_groups = !groups.is_empty() && rustix::thread::set_thread_groups(&groups).is_ok();
    }

    /// Returns the notice for a job that lacks some of its project's GPUs.
    pub fn shortfall(&self) -> Option<&str> {
        self.devices.shortfall.as_deref()
    }

    /// Returns true if the calling process has joined supplementary groups to open a job's devices, such as
    /// GPUs. Guests must then inherit these groups.
    pub fn has_groups(&self) -> bool {
        self.has_groups
    }

    /// Adds the reserved devices' environment variables to a job's first process. If the command is the bare
    /// name of a driver tool such as `nvidia-smi`, the node's copy is run. A `PATH` search at home cannot
    /// find that copy.
    pub fn apply(&self, spawn: &mut Spawn) {
        self.set_variables(&mut spawn.environment);
        if let Some(tool) = spawn.arguments.first().and_then(|command| self.tool(command)) {
            spawn.program = tool.as_os_str().as_bytes().to_vec();
        }
    }

    /// The first step of [`apply`](Self::apply).
    pub fn set_variables(&self, environment: &mut Vec<Vec<u8>>) {
        if self.devices.replaces_gpus {
            let prefixes = GPU_VARIABLES.map(|(_, name)| format!("{name}=").into_bytes());
            environment.retain(|variable| !prefixes.iter().any(|prefix| variable.starts_with(prefix)));
        }

        for assignment in &self.devices.edits.environment {
            let prefix = assignment.split_inclusive('=').next().unwrap_or_default();
            environment.retain(|variable| !variable.starts_with(prefix.as_bytes()));
            environment.push(assignment.clone().into_bytes());
        }
    }

    /// Returns the path of the driver's tool that `command` names, if any.
    pub fn tool(&self, command: &[u8]) -> Option<&PathBuf> {
        let mut tools = self.devices.tools.iter();
        tools.find(|tool| name_of(tool).as_bytes() == command)
    }
}

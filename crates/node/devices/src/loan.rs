//! Reserves a node's devices, such as GPUs, and its directories for one session. Also collects the driver files
//! and environment variables needed to use them.

use std::collections::HashMap;
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_link::devices::{DeviceRequest, GPU_VARIABLES, Inventory, NAMES_MAX};
use afield_link::resources::{DIRECTORIES_MAX, NodeDirectory};
use afield_link::wire::{Hello, SessionRefusal, Spawn};
use afield_linux::UserIds;
use rustix::process::Gid;

use crate::catalog::Catalog;
use crate::directories::Directory;
use crate::edits::Edits;
use crate::kernel_files::{self, Overrides};
use crate::libraries::{self, Library};
use crate::{Allocation, DeviceGrant, DirectoryGrant, Volumes, install, name_of, reservations, volumes};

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

/// The node's devices (such as GPUs) reserved for the guests in one sandbox, and the driver files needed to
/// use them. The default has no devices.
#[derive(Debug, Default)]
pub struct Loan {
    pub(crate) edits: Edits,
    pub(crate) libraries: Vec<Library>,
    pub(crate) overrides: Overrides,
    /// Copies of the guests' device files with mode 0666, as detached mounts keyed by path in the sandbox.
    ///
    /// Used only if the node daemon runs as root. Its guests then run under other user IDs, which have no
    /// access to the original files.
    pub(crate) copies: HashMap<PathBuf, OwnedFd>,
    /// The paths of the drivers' executables in the sandbox.
    tools: Vec<PathBuf>,
    has_groups: bool,
    /// Whether to drop the job's selection of GPUs, which refers to home's.
    replaces_gpus: bool,
    request: DeviceRequest,
    /// The names of the chosen devices, and the hardware behind them.
    names: Vec<String>,
    units: Vec<String>,
    /// The device and inode number of each mounted file, which an upgrade of the driver changes.
    identities: Vec<Option<(u64, u64)>>,
    pub(crate) directories: Vec<Directory>,
    /// Home's user and group.
    user: Option<UserIds>,
}

impl Lender {
    /// Lists the node's devices for the home. Each absolute path in `names` is listed as a device too.
    pub fn inventory(&self, names: &[String]) -> Inventory {
        self.catalog(names).inventory(&self.grant, &self.home)
    }

    fn catalog(&self, names: &[String]) -> Catalog {
        Catalog::load(names, self.allocation.clone().unwrap_or_default())
    }

    /// Reserves what a session asks for, until the loan is released or the calling process exits. The process must have
    /// a single thread. If it runs as root, it also takes on the supplementary groups needed to open the devices.
    pub fn lend(&self, hello: &Hello) -> Result<Loan, SessionRefusal> {
        self.lend_to(
            UserIds {
                uid: hello.uid,
                gid: hello.gid,
            },
            &hello.devices,
            &hello.resources.directories,
        )
    }

    /// Reserves volumes for the session that has the `former` loan. Unlike [`lend`](Self::lend), any thread may call this.
    pub fn lend_instead(&self, former: &Loan, volumes: &[NodeDirectory]) -> Result<Loan, SessionRefusal> {
        let is_possible = former.is_replaceable() && are_replaceable(volumes.iter());
        let Some(user) = former.user.filter(|_| is_possible) else {
            let why = "only volumes can take the place of volumes";
            return Err(SessionRefusal::Other(why.to_owned()));
        };
        self.lend_to(user, &DeviceRequest::default(), volumes)
    }

    fn lend_to(
        &self,
        user: UserIds,
        devices: &DeviceRequest,
        requests: &[NodeDirectory],
    ) -> Result<Loan, SessionRefusal> {
        if requests.len() > DIRECTORIES_MAX {
            let why = format!("a job can have at most {DIRECTORIES_MAX} of the node's directories");
            return Err(SessionRefusal::Other(why));
        }

        let mut loan = self.lend_devices(devices, &[])?;
        loan.user = Some(user);
        for request in requests {
            let directory = Directory::open(request, self);
            loan.directories
                .push(directory.map_err(|error| SessionRefusal::Other(format!("{request}: {error}")))?);
        }

        if rustix::process::geteuid().is_root() {
            loan.share_with(user, self.directories.is_none());
        }
        Ok(loan)
    }

    /// Reserves a loan again. Returns false if a new session would get something else, or nothing.
    pub fn renew(&self, loan: &Loan) -> bool {
        let is_current = |old: &Directory| {
            Directory::open(&old.request, self).is_ok_and(|new| old.is_same(&new.file))
                && old
                    .lock
                    .iter()
                    .all(|lock| volumes::share(lock).is_ok_and(|is_shared| is_shared))
        };
        if !loan.directories.iter().all(is_current) {
            return false;
        }

        self.lend_devices(&loan.request, &loan.names).is_ok_and(|new| {
            let is_same =
                (&new.units, &new.edits, &new.identities) == (&loan.units, &loan.edits, &loan.identities);
            if !is_same {
                reservations::release(
                    &new.units
                        .into_iter()
                        .filter(|it| !loan.units.contains(it))
                        .collect::<Vec<_>>(),
                );
            }
            is_same
        })
    }

    /// `earlier` names the devices that the session has had before.
    fn lend_devices(&self, request: &DeviceRequest, earlier: &[String]) -> Result<Loan, SessionRefusal> {
        let mut loan = Loan {
            request: request.clone(),
            ..Loan::default()
        };
        if request.is_empty() {
            return Ok(loan);
        }
        if request.names.len() > NAMES_MAX {
            let why = format!("a job can have at most {NAMES_MAX} devices");
            return Err(SessionRefusal::Other(why));
        }
        let catalog = self.catalog(&request.names);
        let names = self.claim(&catalog, request, earlier)?;
        for device in catalog
            .definitions
            .iter()
            .filter(|device| names.contains(&device.name))
        {
            loan.units.extend_from_slice(&device.units);
            loan.edits.merge(&device.edits);
            loan.replaces_gpus |= self.allocation.is_some() && device.vendor().is_some();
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

        let binds = loan.edits.device_files.iter().chain(&loan.edits.mounts);
        let files = binds.map(|bind| bind.source.metadata().ok());
        loan.identities = files
            .map(|file| file.map(|file| (file.dev(), file.ino())))
            .collect();
        loan.names = names;
        Ok(loan)
    }

    /// Reserves the node's devices that a job requests, and returns their names. If one is still busy after
    /// `RELEASE_TIME_MAX`, fails without reserving any. A renewal prefers its `earlier` devices.
    fn claim(
        &self,
        catalog: &Catalog,
        request: &DeviceRequest,
        earlier: &[String],
    ) -> Result<Vec<String>, SessionRefusal> {
        let deadline = Instant::now() + RELEASE_TIME_MAX;
        loop {
            let mut inventory = catalog.inventory(&self.grant, &self.home);
            inventory
                .devices
                .sort_by_key(|device| !earlier.contains(&device.name));
            let chosen = inventory.select(request).map_err(SessionRefusal::Other)?;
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
                return Err(SessionRefusal::DeviceBusy(busy.name.clone()));
            }
            std::thread::sleep(RETRY_INTERVAL);
        }
    }
}

fn are_replaceable<'a>(mut requests: impl ExactSizeIterator<Item = &'a NodeDirectory>) -> bool {
    requests.len() > 0 && requests.all(NodeDirectory::is_replaceable)
}

impl Loan {
    fn is_replaceable(&self) -> bool {
        self.request.is_empty() && are_replaceable(self.directories.iter().map(|it| &it.request))
    }

    /// Returns a mount of each directory, in order. `detach` makes one from the directory's path on the node.
    pub fn detach_with(&self, detach: impl Fn(&Path) -> io::Result<OwnedFd>) -> io::Result<Vec<OwnedFd>> {
        self.directories
            .iter()
            .map(|it| it.detach_with(&detach))
            .collect()
    }

    pub fn is_empty(&self) -> bool {
        self.edits == Edits::default() && self.directories.is_empty()
    }

    /// Returns each directory's path in the sandbox, and an `O_PATH` descriptor for it outside.
    pub fn directories(&self) -> impl ExactSizeIterator<Item = (&Path, &OwnedFd)> {
        self.directories.iter().map(|it| (it.request.target(), &it.file))
    }

    /// Frees the devices for other sessions, and lets the volumes be removed.
    pub fn release(&self) -> io::Result<()> {
        reservations::release(&self.units);
        self.directories
            .iter()
            .flat_map(|it| &it.lock)
            .try_for_each(|lock| lock.unlock())
    }

    /// Gives the guests of a node that runs as root access to the loan. Root in a container may lack the privilege. The
    /// files' own permissions then apply.
    fn share_with(&mut self, user: UserIds, has_account: bool) {
        for directory in &mut self.directories {
            if let Err(error) = directory.share_with(user, has_account) {
                tracing::info!("{} keeps its owners: {error}", directory.source.display());
            }
        }

        if !self.request.is_empty() {
            self.copies = install::copy_device_files(&self.edits.device_files).unwrap_or_default();
            let groups: Vec<Gid> = self.edits.groups.iter().map(|id| Gid::from_raw(*id)).collect();
            self.has_groups = !groups.is_empty() && rustix::thread::set_thread_groups(&groups).is_ok();
        }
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
        if self.replaces_gpus {
            let prefixes = GPU_VARIABLES.map(|(_, name)| format!("{name}=").into_bytes());
            spawn
                .environment
                .retain(|variable| !prefixes.iter().any(|prefix| variable.starts_with(prefix)));
        }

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

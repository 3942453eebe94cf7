//! Sets up the namespaces and file systems of a container.
//!
//! Its init keeps the mounts below a root directory in memory. Home could not attribute its requests for files to any job.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use afield_guests::sys::credentials;
use afield_link::wire::SpawnError;
use afield_linux::proc::mountinfo;

use super::{ContainerSettings, Welcome};
use crate::Step;
use crate::init::mounts::{HIDDEN, STRICT, copy_of, mount_devpts, mount_in_memory, mount_new};
use crate::init::network;
use crate::storage::caches::Cache;
use crate::storage::{self, random};
use crate::terminal_numbers::{HomeNumbers, Reserved};

/// These are in the order of the fields of [`Entry`](super::Entry).
const NAMESPACES: [&str; 4] = ["pid", "net", "ipc", "uts"];
const SHARED_MEMORY: &str = "/shm";
const TERMINALS: &str = "/pts";
const TEMPORARY: &str = "/tmp";

pub(super) struct Resources {
    welcome: Welcome,
    /// Set while the container has a `TMPDIR` that outlasts it.
    cache: Option<Cache>,
    terminals: Reserved,
}

impl Resources {
    /// The caller must be the first process of its new namespaces.
    pub fn create(settings: &ContainerSettings) -> Result<Self, SpawnError> {
        rustix::thread::set_name(c"afield-project").step("naming init")?;
        credentials::set_limit(libc::RLIMIT_CORE, 0, 0).step("setrlimit")?;
        rustix::system::sethostname(settings.host_name.as_bytes()).step("sethostname")?;
        network::configure().step("configuring the container's network")?;

        let storage = open_storage(settings).step("opening the directory for temporary files")?;
        change_root(settings).step("mounting the container's file systems")?;

        // The pid in a lock file that an earlier container has left is then most unlikely to be in use.
        let first_pid = afield_guests::pid_max::start_high("/proc", random());

        // Someone may have cleaned the node's temporary directory, or filled its disk.
        let (cache, notice) = match storage.map(|root| Cache::open(root, settings.digest)) {
            Some(Ok((cache, notice))) => (Some(cache), notice.map(str::to_owned)),
            Some(Err(error)) => {
                let text = format!(
                    "the project's TMPDIR is unusable, so this container has an empty one in memory: {error}"
                );
                (None, Some(text))
            }
            None => (None, None),
        };
        Ok(Self {
            welcome: Welcome {
                is_lasting: cache.is_some(),
                number: random(),
                first_pid,
                notice,
                has_master: false,
            },
            cache,
            terminals: Reserved::default(),
        })
    }

    /// Returns what the next job gets. `home` is set if it is to have a terminal.
    pub fn offer(&mut self, home: Option<HomeNumbers>) -> Result<(Welcome, Vec<OwnedFd>), SpawnError> {
        let mut descriptors = Vec::new();
        for name in NAMESPACES {
            let namespace = File::open(format!("/proc/self/ns/{name}"));
            descriptors.push(namespace.step("opening the container's namespaces")?.into());
        }

        let temporary = self
            .cache
            .as_ref()
            .map_or_else(|| PathBuf::from(TEMPORARY), Cache::path);
        for path in [Path::new(SHARED_MEMORY), Path::new(TERMINALS), &temporary] {
            descriptors.push(copy_of(path).step("copying the container's mounts")?);
        }

        // If the master were closed instead, the start or end of another job could reserve its number again.
        let master = self.terminals.add_job(TERMINALS.as_ref(), home);
        self.welcome.has_master = master.is_some();
        descriptors.extend(master);

        let welcome = self.welcome.clone();
        self.welcome.notice = None;
        Ok((welcome, descriptors))
    }

    /// Call when a job has ended, since its terminal has usually ended with it.
    pub fn reserve_terminals(&mut self) {
        self.terminals.refill(TERMINALS.as_ref());
    }

    /// Gives up `TMPDIR`. The container must have no members, and get no more jobs.
    pub fn release(&mut self) {
        self.cache = None;
    }
}

/// Returns the storage, unless it would not outlast the session, or would count as the jobs' memory.
fn open_storage(settings: &ContainerSettings) -> io::Result<Option<File>> {
    let list = fs::read(format!("{HIDDEN}/proc/self/mountinfo"))?;
    let is_in_memory = mountinfo::parse(&list).any(|mount| {
        mount.point == storage::PATH.as_bytes()
            && mount.kind == "tmpfs"
            && (mount.root == b"/" || settings.memory_bytes.is_some())
    });
    (!is_in_memory && !settings.has_secrets)
        .then(|| File::open(storage::PATH))
        .transpose()
}

fn change_root(settings: &ContainerSettings) -> io::Result<()> {
    mount_new(HIDDEN, "tmpfs", STRICT, "mode=700")?;
    rustix::process::chroot(HIDDEN)?;
    rustix::process::chdir("/")?;

    for path in ["/proc", SHARED_MEMORY, TERMINALS, TEMPORARY] {
        fs::create_dir(path)?;
    }
    mount_new("/proc", "proc", STRICT, "")?;
    mount_devpts(TERMINALS)?;
    mount_in_memory(SHARED_MEMORY, settings.memory_bytes)?;
    Ok(mount_in_memory(TEMPORARY, settings.memory_bytes)?)
}

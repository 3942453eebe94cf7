//! Detects changes to the files of `/sys` and `/proc` that nodes cache.
//!
//! The kernel makes these files, and reports only what a system call does to one of them. Home therefore keeps a digest of
//! each directory and text, and compares it:
//!
//! | file | compared before the next frame |
//! |---|---|
//! | a process's cgroups and mounts | always, until that has cost as much as asking home again |
//! | any other | after an event of a device, network interface, mount or watched file; otherwise once per second |
//!
//! Counters, sensors and settings change silently, so the contents of most files are never cached.
//! A change to a cached one that raises no event shows within ten seconds.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{self, Read as _};
use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirEntryExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_link::contents::INLINE_BYTES_MAX;
use afield_linux::Limit;
use rustix::io::Errno;
use rustix::net::netlink::{KOBJECT_UEVENT, SocketAddrNetlink};
use rustix::net::{AddressFamily, SocketFlags, SocketType};

use super::event::Key;
use super::sources::Sources;
use crate::files::proc_path;

/// The files of `/proc` that change only with the kernel's modules, apart from the counts in `cgroups`.
const MACHINE_TEXTS: [&str; 9] = [
    "cgroups",
    "cmdline",
    "filesystems",
    "version",
    "sys/crypto/fips_enabled",
    "sys/kernel/cap_last_cap",
    "sys/kernel/ngroups_max",
    "sys/kernel/osrelease",
    "sys/kernel/ostype",
];

/// The directories and links of `/proc` that always exist.
const FIXED_NAMES: [&str; 5] = ["mounts", "net", "sys", "sys/crypto", "sys/kernel"];

const PROCESS_TEXTS: [&str; 4] = ["cgroup", "cpuset", "mountinfo", "mounts"];

/// The attributes that identify a PCI device. Reading them does not wake it, unlike `config`.
const PCI_TEXTS: [&str; 9] = [
    "class",
    "device",
    "local_cpulist",
    "local_cpus",
    "numa_node",
    "revision",
    "subsystem_device",
    "subsystem_vendor",
    "vendor",
];

/// Maximum numbers of digests about the machine, and about processes. Further files are not cached.
const MACHINE_DIGESTS_MAX: Limit = Limit::new(2048, 2);
const PROCESS_DIGESTS_MAX: Limit = Limit::new(8, 1);

/// The time that home may spend on comparing one text of a process.
const PROCESS_BUDGET: Duration = Duration::from_millis(1);

/// Minimum pause between comparisons without an event.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// The pause is at least this many times as long as the last comparison.
const PAUSE_FACTOR: u32 = 200;

/// The kernel announces the removal of a device before it removes its directory. Home awaits that for this long.
const REMOVAL_TIME: Duration = Duration::from_secs(1);

/// Maximum number of events that are read from a socket at once, and of awaited removals.
const EVENTS_MAX: usize = 4096;

/// The parts of a file that a node may cache, besides its attributes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KernelFile {
    /// Nothing, or a link's target.
    Plain,
    /// The entries of a directory of `/sys`.
    Directory,
    /// A cgroup's subdirectories and limit files. The node must see the other lookups there.
    Cgroup,
    /// The contents, which describe the machine.
    MachineText,
    /// The contents, which describe a process.
    ProcessText,
}

impl KernelFile {
    pub fn is_text(self) -> bool {
        matches!(self, Self::MachineText | Self::ProcessText)
    }

    fn in_proc(path: &str) -> Option<Self> {
        let below = path.strip_prefix("/proc/")?;
        match below.split_once('/') {
            _ if MACHINE_TEXTS.contains(&below) => Some(Self::MachineText),
            _ if FIXED_NAMES.contains(&below) => Some(Self::Plain),
            Some((pid, name)) if pid.parse::<u32>().is_ok() && PROCESS_TEXTS.contains(&name) => {
                Some(Self::ProcessText)
            }
            _ => None,
        }
    }

    fn digest(self, path: &Path) -> io::Result<u64> {
        let mut hasher = DefaultHasher::new();
        if self.is_text() {
            let (file, mut text) = (File::open(path)?, Vec::with_capacity(4096));
            let status = file.metadata()?;
            if file.take(INLINE_BYTES_MAX as u64).read_to_end(&mut text)? == INLINE_BYTES_MAX {
                return Err(io::ErrorKind::FileTooLarge.into());
            }
            (status.mode(), status.uid(), status.gid(), text).hash(&mut hasher);
            return Ok(hasher.finish());
        }

        for entry in fs::read_dir(path)? {
            let entry = entry?;
            // A new cgroup raises an event, which invalidates only its name.
            if self != Self::Cgroup || !entry.file_type()?.is_dir() {
                (entry.ino(), entry.file_name()).hash(&mut hasher);
            }
        }
        Ok(hasher.finish())
    }
}

/// A file of `/sys` or `/proc` of which a node may cache something.
#[derive(Debug)]
pub struct Candidate {
    pub kind: KernelFile,
    /// A file of `/proc` raises no events. Its directory is not watched, but its name lasts as long as that.
    pub is_in_proc: bool,
    path: PathBuf,
}

impl Candidate {
    /// Classifies `file`, whose type is `format`.
    pub fn of(file: BorrowedFd<'_>, format: u32) -> Option<Self> {
        let magic = rustix::fs::fstatfs(file).ok()?.f_type;
        let path = fs::read_link(OsStr::from_bytes(proc_path(file).to_bytes())).ok()?;
        let is_pci_text = || {
            PCI_TEXTS.iter().any(|name| path.ends_with(name))
                && fs::read_link(path.with_file_name("subsystem")).is_ok_and(|bus| bus.ends_with("bus/pci"))
        };

        let kind = match (magic, format) {
            (libc::PROC_SUPER_MAGIC, _) => KernelFile::in_proc(path.to_str()?)?,
            (libc::SYSFS_MAGIC, libc::S_IFDIR) => KernelFile::Directory,
            (libc::SYSFS_MAGIC, libc::S_IFREG) if is_pci_text() => KernelFile::MachineText,
            (libc::CGROUP_SUPER_MAGIC | libc::CGROUP2_SUPER_MAGIC, libc::S_IFDIR) => KernelFile::Cgroup,
            (libc::SYSFS_MAGIC | libc::CGROUP_SUPER_MAGIC | libc::CGROUP2_SUPER_MAGIC, _) => {
                KernelFile::Plain
            }
            _ => return None,
        };
        Some(Self {
            kind,
            is_in_proc: magic == libc::PROC_SUPER_MAGIC,
            path,
        })
    }
}

#[derive(Debug)]
struct Digest {
    file: Candidate,
    value: u64,
    /// The time that its comparisons have taken.
    cost: Duration,
}

impl Digest {
    fn holds(&mut self) -> bool {
        let begun = Instant::now();
        let current = self.file.kind.digest(&self.file.path);
        self.cost += begun.elapsed();
        current.is_ok_and(|value| value == self.value)
    }
}

/// The digests of the files that any node may cache.
#[derive(Debug, Default)]
pub(super) struct Digests {
    machine: HashMap<Key, Digest>,
    processes: HashMap<Key, Digest>,
    /// The sockets that report devices and network interfaces, once they are needed.
    pub(super) sockets: Vec<OwnedFd>,
    /// When `machine` is compared next. `None` stands for at once.
    due: Option<Instant>,
    /// The directories whose removal has been announced, and when.
    removals: Vec<(PathBuf, Instant)>,
}

impl Digests {
    /// Begins to compare `file`. Call before reading it for a node.
    pub(super) fn add(&mut self, key: &Key, file: Candidate, sources: &Sources) -> io::Result<()> {
        let (digests, count_max) = match file.kind {
            KernelFile::Plain => return Ok(()),
            KernelFile::ProcessText => (&mut self.processes, PROCESS_DIGESTS_MAX.get()),
            _ => (&mut self.machine, MACHINE_DIGESTS_MAX.get()),
        };
        if digests.len() >= count_max {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        if self.sockets.is_empty() {
            self.sockets = subscribe(sources)?;
        }

        let digest = Digest {
            value: file.kind.digest(&file.path)?,
            file,
            cost: Duration::ZERO,
        };
        digests.insert(key.clone(), digest);
        Ok(())
    }

    pub(super) fn remove(&mut self, key: &Key) {
        self.machine.remove(key);
        self.processes.remove(key);
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Records an event that may have changed any file.
    pub(super) fn suspect(&mut self) {
        self.due = None;
    }

    /// Takes the events from the sockets.
    pub(super) fn read_events(&mut self) {
        self.suspect();
        let mut event = [0; 1024];
        for socket in &self.sockets {
            for _ in 0..EVENTS_MAX {
                // After an overflow, the regular comparisons find the rest.
                let Ok(length) = rustix::io::read(socket, &mut event) else {
                    break;
                };
                let summary = event[..length]
                    .split(|byte| *byte == 0)
                    .next()
                    .unwrap_or_default();
                if let Some(device) = summary
                    .strip_prefix(b"remove@/")
                    .filter(|_| self.removals.len() < EVENTS_MAX)
                {
                    self.removals
                        .push((Path::new("/sys").join(OsStr::from_bytes(device)), Instant::now()));
                }
            }
        }
    }

    /// Stops comparing the files that nodes must drop, and returns them.
    pub(super) fn take_changed(&mut self) -> Vec<Key> {
        let now = Instant::now();
        let ended = self
            .processes
            .extract_if(|_, text| text.cost > PROCESS_BUDGET || !text.holds());
        let mut changed: Vec<Key> = ended.map(|(key, _)| key).collect();

        let awaited = self.removals.len();
        self.removals
            .retain(|(path, since)| now < *since + REMOVAL_TIME && path.exists());
        if self.due > Some(now) && self.removals.len() == awaited {
            return changed;
        }

        let ended = self.machine.extract_if(|_, digest| !digest.holds());
        changed.extend(ended.map(|(key, _)| key));
        self.due = Some(now + PAUSE_MIN.max(PAUSE_FACTOR * now.elapsed()));
        changed
    }
}

/// Subscribes to the kernel's events about devices and about network interfaces. Each is group 1 of its protocol.
fn subscribe(sources: &Sources) -> Result<Vec<OwnedFd>, Errno> {
    let open = |protocol| {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = rustix::net::socket_with(AddressFamily::NETLINK, SocketType::DGRAM, flags, protocol)?;
        rustix::net::bind(&socket, &SocketAddrNetlink::new(0, 1))?;
        sources.register(socket)
    };
    [Some(KOBJECT_UEVENT), None].into_iter().map(open).collect()
}

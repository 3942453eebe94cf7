//! Decides on which file systems home can detect changes. Nodes cache only the files on those.

use std::collections::BTreeMap;
use std::fmt;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::time::{Duration, Instant};

use afield_linux::file_systems::{FUSE, FileSystemType, NFS, Property, ZFS};
use afield_linux::proc::mountinfo::{MOUNTS, Mount, parse};
use afield_sync::Mutex;
use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags};
use rustix::io::Errno;

use super::event::DIRECTORY_MASK;
use super::sources::{Interface, Sources};
use super::sys;

/// The FUSE types that make up their files' contents or attributes.
const SYNTHETIC_TYPES: [&str; 3] = ["fuse.lxcfs", "fuse.gvfsd-fuse", "fuse.portal"];

/// The mount options with which the NFS client does not cache either.
const UNCACHED_NFS_OPTIONS: [&str; 5] = [
    "noac",
    "acregmax=0",
    "acdirmax=0",
    "lookupcache=none",
    "lookupcache=pos",
];

/// The guarantees of a shared file system's client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consistency {
    /// Those of [`Property::Strict`].
    Strict,
    /// None of these.
    Loose,
}

/// How changes on a file system can be detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileSystem {
    /// Every change raises an event.
    Local,
    /// This machine's changes raise events, and those of other clients show in the attributes.
    Shared(Consistency),
    /// NFS, mounted with this option against caching.
    UncachedNfs(&'static str),
    /// Changes may go unnoticed, as on `/proc`.
    Other,
}

impl FileSystem {
    /// Classifies the file system that contains `file`.
    pub fn of(file: impl AsFd) -> Result<Self, Errno> {
        let read_mounts = || Ok::<_, Errno>((mount_table()?, rustix::fs::fstat(&file)?.st_dev));
        let find_option = |wanted: &[&'static str]| {
            read_mounts().map(|(mounts, device)| option_of(&mounts, device, wanted))
        };

        let magic = sys::file_system(file.as_fd())?.0;
        let kind = FileSystemType::with_magic(magic);
        if kind.has(Property::TickTimes) {
            afield_link::file_clock::use_ticks_only();
        }

        Ok(match magic {
            _ if is_9p(file.as_fd())? => Self::Shared(Consistency::Loose),
            NFS => find_option(&UNCACHED_NFS_OPTIONS)?
                .map_or(Self::Shared(Consistency::Strict), Self::UncachedNfs),
            FUSE if read_mounts().map(|(mounts, device)| has_type(&mounts, device, &SYNTHETIC_TYPES))? => {
                Self::Other
            }
            // Events would report only one spelling of a name.
            ZFS if find_option(&["caseinsensitive"])?.is_some() => Self::Other,
            _ if kind.has(Property::Local) => Self::Local,
            _ if kind.has(Property::Strict) => Self::Shared(Consistency::Strict),
            _ if kind.has(Property::Shared) => Self::Shared(Consistency::Loose),
            _ => Self::Other,
        })
    }

    pub(crate) fn is_shared(self) -> bool {
        matches!(self, Self::Shared(_) | Self::UncachedNfs(_))
    }

    pub(crate) fn is_loose(self) -> bool {
        self == Self::Shared(Consistency::Loose)
    }

    pub(super) fn check_watchable(self) -> Result<(), WatchError> {
        match self {
            Self::Local | Self::Shared(_) => Ok(()),
            Self::UncachedNfs(option) => Err(WatchError::MountOption(option)),
            Self::Other => Err(WatchError::Unreported),
        }
    }
}

/// Returns whether `statfs` may report the type of a server's file system for `file`, as QEMU's 9p does.
pub(crate) fn is_disguised(file: BorrowedFd<'_>) -> bool {
    is_9p(file) != Ok(false)
}

fn is_9p(file: BorrowedFd<'_>) -> Result<bool, Errno> {
    /// A later mount may reuse the numbers.
    const LIFETIME: Duration = Duration::from_secs(1);
    /// By mount ID and minor device number.
    static CACHED: Mutex<BTreeMap<[u64; 2], (bool, Instant)>> = Mutex::new(BTreeMap::new());

    let stat = rustix::fs::statx(
        file,
        c"",
        AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
        StatxFlags::MNT_ID,
    )?;
    if stat.stx_dev_major != 0 {
        return Ok(false);
    }
    let key = [stat.stx_mnt_id, stat.stx_dev_minor.into()];
    if let Some((is_9p, read)) = CACHED.lock().get(&key)
        && read.elapsed() < LIFETIME
    {
        return Ok(*is_9p);
    }

    let is_9p = has_type(
        &mount_table()?,
        rustix::fs::makedev(0, stat.stx_dev_minor),
        &["9p"],
    );
    let mut cached = CACHED.lock();
    cached.retain(|_, (_, read)| read.elapsed() < LIFETIME);
    cached.insert(key, (is_9p, Instant::now()));
    Ok(is_9p)
}

fn mount_table() -> Result<Vec<u8>, Errno> {
    std::fs::read(MOUNTS).map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
}

fn mount_of(mounts: &[u8], device: u64) -> Option<Mount<'_>> {
    parse(mounts).find(|mount| rustix::fs::makedev(mount.device.0, mount.device.1) == device)
}

fn has_type(mounts: &[u8], device: u64, types: &[&str]) -> bool {
    mount_of(mounts, device).is_some_and(|mount| types.contains(&mount.kind))
}

/// Returns the first of the `wanted` options with which `device` is mounted.
fn option_of(mounts: &[u8], device: u64, wanted: &[&'static str]) -> Option<&'static str> {
    let mount = mount_of(mounts, device)?;
    wanted
        .iter()
        .copied()
        .find(|wanted| mount.options[1].split(',').any(|option| option == *wanted))
}

/// Why a file cannot be watched, and therefore not be cached.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WatchError {
    /// Not all changes raise events.
    Unreported,
    /// The mount has this option against caching.
    MountOption(&'static str),
    /// The user has turned off the caching of shared file systems.
    Disabled,
    /// An fscrypt directory lacks its key, whose arrival changes all names without an event.
    Locked,
    /// Without leases, home cannot rule out stores to a mapping.
    NoLeases,
    /// The kernel refused the watch.
    Refused(Errno),
}

impl From<Errno> for WatchError {
    fn from(errno: Errno) -> Self {
        Self::Refused(errno)
    }
}

impl fmt::Display for WatchError {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unreported => formatter.write_str("the file system does not report all changes"),
            Self::MountOption(option) => write!(formatter, "the file system is mounted with {option}"),
            Self::Disabled => formatter.write_str("`files.cache_shared` is false"),
            Self::Locked => formatter.write_str("the directory is encrypted and locked"),
            Self::NoLeases => formatter.write_str(
                "the file system has no leases (F_SETLEASE), with which afield checks that no other process is writing to a file",
            ),
            Self::Refused(Errno::NOSPC) => {
                formatter.write_str("fs.fanotify.max_user_marks or fs.inotify.max_user_watches is too low")
            }
            Self::Refused(Errno::MFILE) => {
                formatter.write_str("fs.inotify.max_user_instances or the limit on open files is too low")
            }
            Self::Refused(errno) => write!(formatter, "cannot watch for changes: {errno}"),
        }
    }
}

impl std::error::Error for WatchError {}

/// Watches `directory` as the agent would, and returns the name of the mechanism.
pub fn try_watching(path: &Path) -> Result<&'static str, WatchError> {
    let directory = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    let on = FileSystem::of(&directory)?;
    on.check_watchable()?;
    if !on.is_shared() && super::writers::lacks_leases(path) {
        return Err(WatchError::NoLeases);
    }

    let key = Sources::new(Interface::from_environment())?.add(on, DIRECTORY_MASK, directory.as_fd())?;
    Ok(match (on, key.inotify_watch()) {
        (FileSystem::Shared(_), _) => "inotify, and attributes for other clients",
        (_, Some(_)) => "inotify",
        (_, None) => "fanotify",
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_against_caching_are_found() {
        let mounts = b"26 22 0:8 / /a rw - nfs server:/a rw,noacl,acregmin=0\n\
            27 22 0:9 / /b rw - nfs4 server:/b rw,sync,noac,hard\n";
        assert_eq!(option_of(mounts, 8, &UNCACHED_NFS_OPTIONS), None);
        assert_eq!(option_of(mounts, 9, &UNCACHED_NFS_OPTIONS), Some("noac"));
    }

    #[test]
    fn synthetic_file_systems_are_found() {
        let mounts = b"26 22 0:8 / /a rw - fuse.sshfs box: rw\n27 22 0:9 / /b rw - fuse.lxcfs lxcfs rw\n";
        assert!(!has_type(mounts, 8, &SYNTHETIC_TYPES) && has_type(mounts, 9, &SYNTHETIC_TYPES));
    }
}

//! The file systems of the node that a contained job has in place of home's.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString, OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};

use afield_guests::contained::MountScope;
use afield_link::contain::{Containment, DESCRIPTION_PATH};
use afield_link::wire::SpawnError;
use afield_linux::proc::mountinfo::{self, Mount};
use afield_sync::Mutex;
use rustix::fs::{AtFlags, CWD, FileType, Mode, OFlags, StatxFlags};
use rustix::io::Errno;
use rustix::mount::{self, MountFlags, MoveMountFlags, OpenTreeFlags, UnmountFlags};

use super::leftovers::Leftovers;
use super::terminal::{HomeTerminal, TERMINALS};
use crate::container::Entry;
use crate::storage::job::{JobDirectory, visible_copies};
use crate::{Settings, Step, storage, sys};

/// The paths of home on which jobs mount something. The sandbox keeps their directory entries, whose removal would detach the mounts.
pub const MOUNT_POINTS: [&str; 7] = [
    "/proc",
    SHARED_MEMORY,
    TERMINALS,
    "/dev/ptmx",
    "/dev/tty",
    CGROUPS,
    "/tmp",
];

pub(super) const SHARED_MEMORY: &str = "/dev/shm";
/// Where jobs see the files that earlier ones have left.
pub(super) const KEPT: &str = "/.afield/kept";
pub(super) const CGROUPS: &str = "/sys/fs/cgroup";
const DRIVERS: &str = "/proc/driver";
pub(crate) const HIDDEN: &str = "/.afield";
const QUEUES: &str = "/dev/mqueue";

const GUARDED: MountFlags = MountFlags::NOSUID.union(MountFlags::NODEV);
pub(crate) const STRICT: MountFlags = GUARDED.union(MountFlags::NOEXEC);

/// Returns the `TMPDIR` of job `pid`, which is short enough for the paths of sockets. A server of another job must not take a path
/// in it for one of its own. That of a project stays the same, since caches record absolute paths.
pub fn temporary_directory(containment: &Containment, pid: afield_linux::Pid) -> String {
    match containment.private_tmp {
        Some(_) => "/tmp".to_owned(),
        None => hidden_temporary(containment, pid),
    }
}

/// Returns the job's `TMPDIR` if that stands in for home's, whose locks it then shares. A private `/tmp` is meant to share nothing.
pub fn mirrored_temporary(containment: &Containment, pid: afield_linux::Pid) -> Option<PathBuf> {
    (containment.private_tmp.is_none() && !containment.keeps_tmpdir)
        .then(|| hidden_temporary(containment, pid).into())
}

fn hidden_temporary(containment: &Containment, pid: afield_linux::Pid) -> String {
    match &containment.project {
        Some(project) => format!("{HIDDEN}/tmp-{:08x}", project.digest as u32),
        None => format!("{HIDDEN}/tmp{pid}"),
    }
}

/// Lists the mounts in a `mountinfo` file that show home's files.
pub fn homes_mounts(list: &[u8]) -> impl Iterator<Item = Mount<'_>> {
    mountinfo::parse(list).filter(|mount| mount.kind == "fuse" && mount.source == b"afield")
}

pub(super) struct Mounts {
    /// The device numbers of home's file systems.
    devices: Vec<(u32, u32)>,
    pub leftovers: Leftovers,
    /// The mounts whose files count towards the memory limit.
    pub in_memory: Vec<(MountScope, OwnedFd)>,
    /// Keeps home's terminal open for `/dev/tty`.
    pub terminal: Mutex<Option<File>>,
}

impl Mounts {
    /// Sets up the caller's new mount namespace. Also returns the directory of proxy files, to which no path leads afterwards.
    pub fn create(settings: &Settings, entry: Option<&Entry>) -> Result<(Self, OwnedFd), SpawnError> {
        let (containment, shared) = (settings.containment, entry.map(|entry| &entry.mounts));
        let attach_or_create = |tree: Option<&OwnedFd>, path: &str| match tree {
            Some(tree) => attach(tree, path.as_ref()),
            None => mount_in_memory(path, settings.memory_bytes),
        };

        let list = fs::read(format!("{HIDDEN}/proc/self/mountinfo")).step("reading the list of mounts")?;
        mount_proc(&list).step("mounting /proc")?;
        let shared_memory = attach_or_create(shared.map(|it| &it.shared_memory), SHARED_MEMORY);
        let has_shared_memory = if_present(shared_memory).step("mounting /dev/shm")?;
        if mountinfo::parse(&list).any(|mount| mount.point == QUEUES.as_bytes()) {
            mount_new(QUEUES, "mqueue", STRICT, "").step("mounting message queues")?;
        }
        // On one's own account, the sandbox shows them all.
        if !settings.has_account {
            super::cgroups::show_own(settings.memory_bytes).step("mounting cgroups")?;
        }
        let terminals = match shared {
            Some(shared) => attach(&shared.terminals, TERMINALS.as_ref()),
            None => mount_devpts(TERMINALS),
        };
        if_present(terminals).step("mounting terminals")?;
        let terminal = HomeTerminal::open(settings).step("opening the terminal")?;

        // Under a memory limit, a job needs a tmpfs of its own to tell its files from those of others.
        let limited_storage = mountinfo::parse(&list).find(|mount| {
            settings.memory_bytes.is_some()
                && mount.point == storage::PATH.as_bytes()
                && mount.kind == "tmpfs"
        });
        let mut counted = Vec::new();
        let mut count = |scope, path: &str| {
            let root = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
            root.map(|root| counted.push((scope, root)))
                .step("opening a tmpfs")
        };
        if limited_storage.as_ref().is_some_and(|mount| mount.root == b"/") {
            count(MountScope::Session, storage::PATH)?;
        }

        // Someone may have cleaned the node's temporary directory, or filled its disk.
        let directory = JobDirectory::create(containment);
        let on_disk = directory
            .as_ref()
            .ok()
            .filter(|_| limited_storage.is_none() && entry.is_none());
        let temporary = on_disk.map(|job| copy_of(&job.temporary()));
        let temporary = temporary.transpose().step("opening TMPDIR")?;
        let shown = visible_copies(containment).and_then(|path| Ok(copy_of(&path)?));

        let hidden = hide_sandbox(shown.ok(), terminal.as_ref(), settings).step("hiding the sandbox")?;
        let terminal = terminal.map(HomeTerminal::mount).transpose();
        let terminal = terminal.step("mounting /dev/tty")?;
        let path: &str = &temporary_directory(containment, settings.pid);
        let mount_temporary =
            || attach_or_create(shared.map(|it| &it.temporary).or(temporary.as_ref()), path);
        keeping_entries(
            path.as_ref(),
            containment.private_tmp.as_deref().unwrap_or_default(),
            mount_temporary,
        )
        .step("mounting TMPDIR")?;

        let welcome = entry.map(|entry| &entry.welcome);
        let is_on_disk = welcome.map_or(on_disk.is_some(), |it| it.is_lasting);
        for (path, is_tmpfs) in [(SHARED_MEMORY, has_shared_memory), (path, !is_on_disk)] {
            if is_tmpfs && settings.memory_bytes.is_some() {
                count(MountScope::Job, path)?;
            }
        }

        let devices = homes_mounts(&list).map(|mount| mount.device).collect();
        Ok((
            Self {
                devices,
                leftovers: Leftovers::new(settings, directory, has_shared_memory, welcome),
                in_memory: counted,
                terminal: Mutex::new(terminal),
            },
            hidden,
        ))
    }

    /// Returns the type of an open file, if it is one of home's.
    pub fn type_at_home(&self, file: &OwnedFd) -> io::Result<Option<FileType>> {
        let status = rustix::fs::statx(
            file,
            c"",
            AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
            StatxFlags::TYPE,
        )?;
        let is_homes = self
            .devices
            .contains(&(status.stx_dev_major, status.stx_dev_minor));
        Ok(is_homes.then(|| FileType::from_raw_mode(status.stx_mode.into())))
    }
}

pub(crate) fn mount_new(path: &str, kind: &str, flags: MountFlags, options: &str) -> rustix::io::Result<()> {
    let options = CString::new(options).map_err(|_| Errno::INVAL)?;
    mount::mount(kind, path, kind, flags, Some(options.as_c_str()))
}

/// Mounts a tmpfs for temporary files.
pub(crate) fn mount_in_memory(path: &str, bytes_max: Option<u64>) -> rustix::io::Result<()> {
    let size = bytes_max
        .map(|bytes| format!(",size={bytes}"))
        .unwrap_or_default();
    mount_new(path, "tmpfs", GUARDED, &format!("mode=1777{size}"))
}

pub(crate) fn mount_devpts(path: &str) -> rustix::io::Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NOEXEC;
    mount_new(path, "devpts", flags, "newinstance,ptmxmode=666,mode=600")
}

/// Makes the mount at `path`, and those below it, read-only.
pub fn make_read_only(path: &CStr) -> io::Result<()> {
    match sys::make_read_only(path) {
        Err(error) if error.raw_os_error() == Some(libc::ENOSYS) => {}
        result => return result,
    }

    // Before Linux 5.12, each mount must be changed by itself. Only the sandbox has the first list.
    let list =
        fs::read(format!("{HIDDEN}/proc/self/mountinfo")).or_else(|_| fs::read("/proc/self/mountinfo"))?;
    for mount in mountinfo::parse(&list) {
        let point = Path::new(OsStr::from_bytes(&mount.point));
        if point.starts_with(OsStr::from_bytes(path.to_bytes())) {
            let flags = if mount.options[0].contains("noexec") {
                STRICT
            } else {
                GUARDED
            };
            match mount::mount_remount(point, flags | MountFlags::BIND | MountFlags::RDONLY, c"") {
                // Another mount covers it.
                Ok(()) | Err(Errno::NOENT | Errno::INVAL) => {}
                Err(errno) => return Err(errno.into()),
            }
        }
    }
    Ok(())
}

/// Returns false if a mount has failed because home lacks or hides the mount point.
pub(super) fn if_present(mounted: rustix::io::Result<()>) -> rustix::io::Result<bool> {
    match mounted {
        Err(Errno::NOENT | Errno::ACCESS) => Ok(false),
        mounted => mounted.map(|()| true),
    }
}

pub(crate) fn copy_of(path: &Path) -> rustix::io::Result<OwnedFd> {
    let flags =
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
    mount::open_tree(CWD, path, flags | OpenTreeFlags::AT_SYMLINK_NOFOLLOW)
}

pub(super) fn attach(tree: impl AsFd, path: &Path) -> rustix::io::Result<()> {
    mount::move_mount(
        tree,
        c"",
        CWD,
        path,
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_SYMLINKS,
    )
}

/// Keeps the sandbox's versions of the files of lent devices' drivers, which `list` shows as mounts.
fn mount_proc(list: &[u8]) -> io::Result<()> {
    let name_of = |mount: Mount<'_>| {
        let point = Path::new(OsStr::from_bytes(&mount.point));
        point
            .file_name()
            .filter(|_| point.parent() == Some(DRIVERS.as_ref()))
            .map(OsStr::to_owned)
    };
    let names = Vec::from_iter(
        mountinfo::parse(list)
            .filter_map(name_of)
            .collect::<BTreeSet<_>>(),
    );

    keeping_entries(DRIVERS.as_ref(), &names, || {
        mount_new("/proc", "proc", STRICT, "")?;
        if !names.is_empty() {
            mount_new(DRIVERS, "tmpfs", STRICT, "mode=555,size=4k")?;
        }
        Ok(())
    })
}

/// Makes the sandbox's `/dev/ptmx` a link into each job's `/dev/pts`. Any terminal at home outdates the cached entry, so a mount
/// by each job would cost a round trip.
pub fn link_ptmx() -> io::Result<()> {
    let link = Path::new(storage::PATH).with_file_name("ptmx");
    std::os::unix::fs::symlink("pts/ptmx", &link)?;
    if_present(mount::move_mount(
        copy_of(&link)?,
        c"",
        CWD,
        "/dev/ptmx",
        MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH,
    ))?;
    Ok(())
}

/// Covers the directory through which other jobs' processes and descriptors are reachable, and returns it.
fn hide_sandbox(
    kept: Option<OwnedFd>,
    terminal: Option<&HomeTerminal>,
    settings: &Settings,
) -> io::Result<OwnedFd> {
    let hidden = rustix::fs::open(HIDDEN, OFlags::PATH | OFlags::CLOEXEC, Mode::empty())?;
    for name in ["proc", "roots"] {
        mount::unmount(Path::new(HIDDEN).join(name), UnmountFlags::DETACH)?;
    }

    mount_new(HIDDEN, "tmpfs", STRICT, "mode=755")?;
    fs::create_dir(hidden_temporary(settings.containment, settings.pid))?;
    fs::write(DESCRIPTION_PATH, &settings.containment.description)?;
    rustix::fs::chmod(DESCRIPTION_PATH, Mode::from_raw_mode(0o444))?;
    if let Some(kept) = kept {
        fs::create_dir(KEPT)?;
        attach(kept, KEPT.as_ref())?;
    }
    if let Some(terminal) = terminal {
        terminal.create_entries(settings)?;
    }

    make_read_only(&CString::new(HIDDEN)?)?;
    Ok(hidden)
}

/// Runs `mount`, which covers `directory`, and then shows the former entries of these names again.
fn keeping_entries(
    directory: &Path,
    names: &[OsString],
    mount: impl FnOnce() -> rustix::io::Result<()>,
) -> io::Result<()> {
    let mut entries = Vec::new();
    for name in names {
        if Path::new(name).file_name() != Some(name) {
            return Err(Errno::INVAL.into());
        }
        let path = directory.join(name);
        match copy_of(&path) {
            Err(Errno::NOENT) => {}
            tree => entries.push((tree?, path)),
        }
    }

    mount()?;
    for (tree, path) in entries {
        let created = match FileType::from_raw_mode(rustix::fs::fstat(&tree)?.st_mode) {
            FileType::Directory => fs::create_dir(&path),
            _ => File::create_new(&path).map(drop),
        };

        // In a project's `/tmp`, an earlier job has made the mount point, or has put a symbolic link there.
        match created {
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        mount::move_mount(tree, c"", CWD, &path, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?;
    }
    Ok(())
}

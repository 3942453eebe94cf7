//! The sandbox's mounts: home's file tree as the root, with a few node-local paths mounted over it.

use std::ffi::{CStr, CString};
use std::fs;
use std::hash::{BuildHasher, Hasher, RandomState};
use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;

use afield_fuse_device::HIDDEN_PROC;
use afield_fuse_device::HIDDEN_ROOTS;
pub use afield_fuse_device::OWN_DEVICES;
use afield_fuse_server::NODE_FACTS;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::sys::namespaces::{mount, pivot_here};
use afield_intercept::NODE_DIRECTORIES;
use afield_link::wire::{Hello, MountPoint};
use afield_linux::UserIds;
use afield_linux::proc::mountinfo;
use afield_tree::mounts::MountIds;
use rustix::fs::{CWD, Mode, OFlags};

use super::contained::Terms;
use super::{SandboxError, Step, filesystems};

/// The directory in which the sandbox's root is assembled before `pivot_root`. A private tmpfs is mounted
/// over it; `/tmp` is used because every system has it.
const BUILD: &str = "/tmp";
const ROOT: &str = "/tmp/root";

/// Source name of the sandbox's mounts in the mount table.
const SOURCE: &CStr = c"afield";

/// The usual mount point for POSIX message queues.
const MESSAGE_QUEUES: &str = "/dev/mqueue";

const SELINUX: &str = "/sys/fs/selinux";

/// The usual mount point for cgroups. The FUSE server caches the entries that lead to it once init has looked it
/// up, which init would not do on a kernel that cannot recreate home's mounts.
const CGROUPS: &str = "/sys/fs/cgroup";

/// Maximum number of threads that create the sandbox's mounts.
const MOUNTERS_MAX: usize = 64;

/// The directories that the sandbox's init process keeps open. Init uses them to mount home's file systems
/// and to open guests' files.
#[derive(Debug)]
pub struct SandboxDirectories {
    /// The directory of proxy files, which guests cannot reach by path. Each proxy file stands in for a
    /// descriptor held at home.
    pub hidden: OwnedFd,
    /// One directory per FUSE connection, containing the sources for the sandbox's bind mounts. The sandbox's
    /// init process looks up each of home's mount points there, and bind-mounts it into place.
    pub roots: Vec<OwnedFd>,
    /// The sandbox's root directory, on which home's file tree is mounted.
    root: OwnedFd,
}

impl SandboxDirectories {
    /// Returns the descriptor numbers of the directories that the sandbox's init process keeps open.
    pub(super) fn numbers(&self) -> impl Iterator<Item = RawFd> {
        let others = [self.hidden.as_raw_fd(), self.root.as_raw_fd()];
        self.roots.iter().map(AsRawFd::as_raw_fd).chain(others)
    }

    /// Recreates home's mount `points` in the sandbox, and reports the result on `channel`. The report lists
    /// the mount IDs and device numbers of all of home's file systems in the sandbox, not only the new ones.
    pub(super) fn mount(&self, points: &[MountPoint], channel: &UnixStream) -> Result<(), SandboxError> {
        filesystems::mount_all(points, &[], &self.root, &self.roots, 1)?;
        self.report(channel)
    }

    /// Writes to `channel` the mount IDs and device numbers that home's file systems have in the sandbox.
    /// [`read_report`] decodes them.
    pub(super) fn report(&self, mut channel: &UnixStream) -> Result<(), SandboxError> {
        let list = fs::read(format!("/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}/self/mountinfo"));
        let mut made = MountIds {
            mounts: numbers(&list.step("read the list of mounts")?),
            devices: Vec::new(),
        };
        for root in &self.roots {
            made.devices.push(
                rustix::fs::fstat(root)
                    .step("stat the root of a file system")?
                    .st_dev,
            );
        }
        let text = afield_link::wire::encode(&made).map_err(io::Error::other);
        let text = text.step("report to the session")?;
        let report = [&(text.len() as u32).to_le_bytes()[..], &text].concat();
        channel.write_all(&report).step("report to the session")
    }
}

/// Reads from the sandbox's init process the mount IDs and device numbers that home's file systems have in
/// the sandbox.
pub(super) fn read_report(channel: &mut UnixStream) -> io::Result<MountIds> {
    let mut length = [0; 4];
    channel.read_exact(&mut length)?;
    let mut text = vec![0; u32::from_le_bytes(length) as usize];
    channel.read_exact(&mut text)?;
    afield_link::wire::decode(&text).map_err(io::Error::other)
}

/// Returns the temporary mount point of a FUSE connection, used while the sandbox is being built.
fn directory(connection: usize) -> String {
    match connection {
        0 => ROOT.to_owned(),
        _ => format!("{BUILD}/{connection}"),
    }
}

/// Mounts a FUSE file system for each `/dev/fuse` descriptor in `devices`. The mounts must not be accessed
/// yet, because the FUSE server does not yet have the descriptors to serve them.
pub(super) fn prepare<'a>(
    devices: impl Iterator<Item = &'a OwnedFd>,
    UserIds { uid, gid }: UserIds,
) -> Result<(), SandboxError> {
    let private = libc::MS_REC | libc::MS_PRIVATE;
    mount(c"", c"/", c"", private, c"").step("make mounts private")?;
    let guarded = libc::MS_NOSUID | libc::MS_NODEV;
    mount(
        SOURCE,
        &c_string(BUILD.to_owned())?,
        c"tmpfs",
        guarded,
        c"mode=755",
    )
    .step("mount tmpfs")?;
    for (connection, device) in devices.enumerate() {
        let directory = directory(connection);
        fs::create_dir(&directory).step("mkdir")?;
        let options = format!(
            "fd={},rootmode=40000,user_id={uid},group_id={gid},allow_other,max_read={}",
            device.as_raw_fd(),
            afield_fuse_device::TRANSFER_BYTES_MAX
        );
        let (directory, options) = (c_string(directory)?, c_string(options)?);
        mount(SOURCE, &directory, c"fuse", guarded, &options).step("mount FUSE in a user namespace")?;
    }
    Ok(())
}

/// Finishes the sandbox's file tree and makes it the root with `pivot_root`. Home's root file system is
/// already mounted. This adds home's other file systems and the node's own files, such as `/dev/null`.
pub(super) fn complete(hello: &Hello, contained: Option<&Terms>) -> Result<SandboxDirectories, SandboxError> {
    let strict = libc::MS_NOSUID | libc::MS_NODEV | libc::MS_NOEXEC;
    let open = |path: &str| {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        rustix::fs::openat(CWD, path, flags, Mode::empty())
    };
    let root = open(ROOT).step("open the new root")?;
    let hidden = open(&format!("{ROOT}/{HIDDEN_DIRECTORY}")).step("open the directory of home objects")?;
    // Keep the connection roots mounted out of guests' reach: only attached mounts can be bind-mounted later.
    let apart = format!("{ROOT}/{HIDDEN_DIRECTORY}/{HIDDEN_ROOTS}");
    mount(SOURCE, &c_string(apart.clone())?, c"tmpfs", strict, c"mode=700").step("mount tmpfs")?;
    let mut roots =
        vec![rustix::io::fcntl_dupfd_cloexec(&hidden, 3).step("open the directory of home objects")?];
    for connection in 1..filesystems::connection_count(hello) {
        let place = format!("{apart}/{connection}");
        fs::create_dir(&place).step("mkdir")?;
        let (from, to) = (c_string(directory(connection))?, c_string(place.clone())?);
        mount(&from, &to, c"", libc::MS_MOVE, c"").step("move a mount")?;
        roots.push(open(&place).step("open the root of a file system")?);
    }
    let own = format!("{ROOT}/{HIDDEN_DIRECTORY}/{HIDDEN_PROC}");
    mount(c"proc", &c_string(own.clone())?, c"proc", strict, c"").step("mount /proc")?;
    // A new guest cannot start while a thread has its pid, and moved guests keep their thread IDs.
    afield_guests::pid_max::start_high(&own, RandomState::new().build_hasher().finish());

    // This waits for home, whose reply follows the lookups that it sends ahead.
    std::env::set_current_dir(ROOT).step("chdir to the new root")?;
    let paths = own_paths(contained);
    let paths: Vec<&str> = paths.iter().map(|path| &path[1..]).collect();
    filesystems::mount_all(&hello.mounts, &paths, &root, &roots, MOUNTERS_MAX)?;

    // Some entries expire soon, or lie on mounts that may hang.
    filesystems::for_each(paths.len(), MOUNTERS_MAX, |index| {
        filesystems::warm_dentries(paths[index], &root)
    });

    for path in bound_paths(contained) {
        // The contents of `/proc` depend on the namespaces, so use the sandbox's own.
        let source = path
            .strip_prefix("/proc/")
            .map_or(path.clone(), |name| format!("{own}/{name}"));
        bind(&source, &format!("{ROOT}{path}"))?;
    }
    if hello
        .mounts
        .iter()
        .any(|point| point.path == MESSAGE_QUEUES.as_bytes())
    {
        let place = c_string(format!("{ROOT}{MESSAGE_QUEUES}"))?;
        mount(SOURCE, &place, c"mqueue", strict, c"").step("mount message queues")?;
    }
    // Every start of `ls` or `cp` would wait for home, only to find SELinux disabled.
    if contained.is_some() && hello.mounts.iter().any(|point| point.path == SELINUX.as_bytes()) {
        let place = c_string(format!("{ROOT}{SELINUX}"))?;
        match mount(SOURCE, &place, c"tmpfs", strict | libc::MS_RDONLY, c"mode=555") {
            // A layer hides it.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EACCES)) => {}
            mounted => mounted.step("cover selinuxfs")?,
        }
    }
    pivot_here().step("pivot_root")?;
    Ok(SandboxDirectories { hidden, roots, root })
}

/// Lists the absolute paths at which the sandbox shows the node's files.
fn bound_paths(contained: Option<&Terms>) -> Vec<String> {
    let mut paths = NODE_FACTS.map(|name| format!("/proc/{name}")).to_vec();
    paths.extend(NODE_DIRECTORIES.map(str::to_owned));
    paths.extend(OWN_DEVICES.map(|name| format!("/dev/{name}")));
    if let Some(terms) = contained {
        paths.push("/dev/tty".to_owned());
        paths.extend(terms.has_account.then(|| CGROUPS.to_owned()));
    }
    paths
}

/// Lists the absolute paths that init looks up, apart from home's mount points and the paths of a loan.
pub(super) fn own_paths(contained: Option<&Terms>) -> Vec<String> {
    let mut paths = bound_paths(contained);
    paths.push(CGROUPS.to_owned());
    if contained.is_some() {
        paths.extend(afield_contain::MOUNT_POINTS.map(str::to_owned));
    }
    paths
}

/// Returns the IDs of the sandbox's FUSE mounts in a `mountinfo` listing.
fn numbers(list: &[u8]) -> Vec<u64> {
    let own =
        mountinfo::parse(list).filter(|mount| mount.kind == "fuse" && mount.source == SOURCE.to_bytes());
    own.map(|mount| mount.id.into()).collect()
}

/// Bind-mounts a file or directory of the node over home's, if both exist.
fn bind(source: &str, target: &str) -> Result<(), SandboxError> {
    // Use `O_PATH`: a `stat` would cost a round trip to home.
    let is_there = |path: &str| {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        rustix::fs::openat(CWD, path, flags, Mode::empty()).is_ok()
    };
    if !is_there(target) || !is_there(source) {
        return Ok(());
    }
    let (from, to) = (c_string(source.to_owned())?, c_string(target.to_owned())?);
    mount(&from, &to, c"", libc::MS_BIND | libc::MS_REC, c"").step(format!("bind {source}"))
}

fn c_string(text: String) -> Result<CString, SandboxError> {
    CString::new(text).map_err(std::io::Error::from).step("path")
}

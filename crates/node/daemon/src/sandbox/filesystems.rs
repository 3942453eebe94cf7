//! Recreates home's mounts in the sandbox, so that guests see the same file system boundaries.
//!
//! Each file system has its own FUSE connection. Home's mount points appear as entries in that connection's
//! root directory ([`afield_fuse_server::mount_points`]), and are bind-mounted into place from there.
//!
//! Home sends the lookups for all this with its answer to the greeting. Where it cannot, as under `--audit`, or has to invalidate them,
//! each component of a path takes a round trip. Threads therefore create the mounts concurrently, before any guest starts. A separate
//! process mounts the file systems that may hang, such as NFS. Sandbox setup waits at most one second for
//! that process.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use afield_fuse_server::mount_points::PLACE_PREFIX;
use afield_guests::sys::inodes::{FuseInode, fuse_inode_of};
use afield_guests::sys::process;
use afield_link::wire::{FILE_SYSTEMS_MAX, Hello, MOUNT_POINTS_MAX, MountPoint};
use afield_linux::Pid;
use afield_linux::clone;
use afield_linux::process::exit;
use afield_tree::mounts::MOUNT_HELPER;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, FileType, Mode, OFlags, ResolveFlags, Statx, StatxFlags};
use rustix::io::retry_on_intr;
use rustix::mount::{MoveMountFlags, OpenTreeFlags};

use super::{SandboxError, Step};

/// Minimum kernel version for recreating home's separate mounts in the sandbox. Older kernels cannot expire a
/// FUSE entry without detaching the mounts on it, so their guests see a single file system.
const KERNEL_MIN: (u32, u32) = (6, 2);

/// Number of extra FUSE connections created with a sandbox. Each of home's file systems needs its own
/// connection, and home may mount more later.
const SPARE: usize = 4;

/// How long the sandbox's init waits for mounts that may hang, such as NFS mounts. After this time, init
/// continues without them.
const HUNG_MOUNT_TIMEOUT: Timespec = Timespec {
    tv_sec: 1,
    tv_nsec: 0,
};

/// Stack size of each thread that mounts home's file systems in the sandbox.
const THREAD_BYTES: usize = 64 << 10;

/// `PATH_MAX`, including the NUL.
const PATH_BYTES_MAX: usize = 4096;

/// Returns the number of FUSE connections needed to mount home's file systems in the guests' sandbox.
pub fn connection_count(hello: &Hello) -> usize {
    if !can_expire(&rustix::system::uname().release().to_string_lossy()) {
        return 1;
    }
    let last = valid_points(&hello.mounts).map(|point| point.file_system).max();
    (1 + last.unwrap_or(0) as usize + SPARE).min(FILE_SYSTEMS_MAX)
}

/// Returns true if kernel `release` can expire FUSE directory entries without detaching their mounts.
fn can_expire(release: &str) -> bool {
    let mut numbers = release
        .split(|byte: char| !byte.is_ascii_digit())
        .map(|number| number.parse().unwrap_or(0));
    let version: (u32, u32) = (numbers.next().unwrap_or(0), numbers.next().unwrap_or(0));
    version >= KERNEL_MIN
}

/// Returns the valid mount points among the first `MOUNT_POINTS_MAX` sent by home. Each needs a well-formed
/// absolute path other than `/`, and a file system index below `FILE_SYSTEMS_MAX`.
fn valid_points(points: &[MountPoint]) -> impl Iterator<Item = &MountPoint> {
    let is_plain = |point: &&MountPoint| {
        point.path.starts_with(b"/")
            && point.path.len() > 1
            && point.path.len() < PATH_BYTES_MAX
            && !point.path.contains(&0)
            && (point.file_system as usize) < FILE_SYSTEMS_MAX
    };
    points.iter().take(MOUNT_POINTS_MAX).filter(is_plain)
}

/// Sorts home's mount points into the order for mounting them in the sandbox.
///
/// Returns two lists. The first groups ordinary mounts by nesting depth, outermost first. The second holds
/// the mounts that may hang, such as NFS mounts. Each file system needs its own FUSE connection, so only the
/// first `count` file systems are included.
fn sorted(points: &[MountPoint], count: usize) -> (Vec<Vec<&MountPoint>>, Vec<&MountPoint>) {
    let (mut levels, mut later) = (Vec::<Vec<_>>::new(), Vec::new());
    // The enclosing mounts, each with the level at which its children are mounted.
    let mut around: Vec<(&MountPoint, usize)> = Vec::new();
    for point in valid_points(points).filter(|point| (point.file_system as usize) < count) {
        around.retain(|(outer, _)| point.path == outer.path || is_below(&point.path, &outer.path));
        let (system, level) = match around.last() {
            Some((outer, level)) => (outer.file_system, *level),
            None => (0, 0),
        };
        let may_hang = point.may_hang || around.iter().any(|(outer, _)| outer.may_hang);
        if system == point.file_system {
            around.push((point, level));
            continue;
        }
        around.push((point, level + 1));
        if may_hang {
            later.push(point);
            continue;
        }
        if levels.len() <= level {
            levels.resize(level + 1, Vec::new());
        }
        levels[level].push(point);
    }
    (levels, later)
}

/// Begins to apply `each` to the indexes below `count` in order, on up to `threads` threads, to overlap round trips to a distant home.
pub(super) fn for_each(count: usize, threads: usize, each: impl Fn(usize) + Sync) {
    let next = AtomicUsize::new(0);
    let work = || {
        let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        indexes.take_while(|index| *index < count).for_each(&each)
    };
    std::thread::scope(|scope| {
        for _ in 1..threads.min(count) {
            let thread = std::thread::Builder::new().stack_size(THREAD_BYTES);
            // Fewer threads only take longer.
            if thread.spawn_scoped(scope, work).is_err() {
                break;
            }
        }
        work();
    });
}

/// Looks up `path` below `root`, so that a lookup soon afterwards hits the kernel's dentry cache.
pub(super) fn warm_dentries(path: &str, root: &OwnedFd) {
    drop(open_beneath(root, path.as_bytes()));
}

/// Opens `path` below `root` with `O_PATH`, without following symlinks.
fn open_beneath(root: &OwnedFd, path: &[u8]) -> rustix::io::Result<OwnedFd> {
    let path = Path::new(std::ffi::OsStr::from_bytes(path));
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_MAGICLINKS;
    rustix::fs::openat2(root, path, flags, Mode::empty(), beneath)
}

/// Recreates home's mount `points` below the sandbox's `root`, skipping those already mounted. If a mount
/// fails, its files stay accessible but show the parent file system's device number.
///
/// The mounts are bind mounts from FUSE file systems. For each FUSE file system, `roots` holds the directory
/// that contains the mount sources.
///
/// Up to `threads` mounts are made in parallel. `threads` must be 1 once the sandbox has guests. Meanwhile, the relative paths
/// in `warmed` are [looked up](warm_dentries).
pub fn mount_all(
    points: &[MountPoint],
    warmed: &[&str],
    root: &OwnedFd,
    roots: &[OwnedFd],
    threads: usize,
) -> Result<(), SandboxError> {
    let (levels, later) = sorted(points, roots.len());
    let mounts: Vec<_> = levels
        .concat()
        .into_iter()
        .map(|point| (point, OnceLock::new()))
        .collect();
    // A path waits only for the mounts that it crosses. Those come earlier, so a thread has taken each of them.
    let await_outer = |path: &[u8], index: usize| {
        let outer = mounts.iter().take(index);
        for (_, done) in outer.filter(|(outer, _)| path == outer.path || is_below(path, &outer.path)) {
            done.wait();
        }
    };
    for_each(mounts.len() + warmed.len(), threads, |index| {
        match mounts.get(index) {
            Some((point, done)) => {
                await_outer(&point.path, index);
                // Home may have unmounted it just now.
                done.get_or_init(|| drop(mount_one(point, root, roots)));
            }
            None => {
                let path = warmed[index - mounts.len()];
                let absolute = format!("/{path}").into_bytes();
                if !later
                    .iter()
                    .any(|point| absolute == point.path || is_below(&absolute, &point.path))
                {
                    await_outer(&absolute, index);
                    warm_dentries(path, root);
                }
            }
        }
    });
    if later.is_empty() {
        return Ok(());
    }
    // A wait for a hung server cannot be interrupted, so use a separate process.
    let (done, doing) = rustix::pipe::pipe_with(rustix::pipe::PipeFlags::CLOEXEC).step("pipe")?;
    let Ok(maker) = clone::fork_with(0, libc::SIGCHLD, Some(MOUNT_HELPER)) else {
        // The pid is taken by a guest, or by an earlier mount process that still hangs.
        return Ok(());
    };
    if maker == Pid::NONE {
        drop(done);
        for point in later {
            let _ = mount_one(point, root, roots);
        }
        exit(0);
    }
    drop(doing);
    let mut polls = [PollFd::new(&done, PollFlags::IN)];
    if retry_on_intr(|| poll(&mut polls, Some(&HUNG_MOUNT_TIMEOUT))).step("poll")? > 0 {
        process::wait_for_exit(maker);
    }
    Ok(())
}

fn is_below(path: &[u8], outer: &[u8]) -> bool {
    path.strip_prefix(outer)
        .is_some_and(|rest| rest.first() == Some(&b'/'))
}

fn mount_one(point: &MountPoint, root: &OwnedFd, roots: &[OwnedFd]) -> io::Result<()> {
    let unexpected = || io::Error::from(io::ErrorKind::InvalidInput);
    let target = open_beneath(root, &point.path[1..])?;
    // The attributes are cached from the lookup, so this sends no request.
    let inspect = |file: &OwnedFd| {
        let flags = AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC;
        rustix::fs::statx(file, c"", flags, StatxFlags::TYPE)
    };
    let device = |stat: &Statx| (stat.stx_dev_major, stat.stx_dev_minor);
    let found = inspect(&target)?;
    let kind = FileType::from_raw_mode(found.stx_mode.into());
    if !matches!(kind, FileType::Directory | FileType::RegularFile) {
        return Err(unexpected());
    }
    let system = roots.get(point.file_system as usize).ok_or_else(unexpected)?;
    if device(&inspect(system)?) == device(&found) {
        return Ok(());
    }
    let FuseInode { inode: node, .. } = fuse_inode_of(target.as_fd()).ok_or_else(unexpected)?;
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let source = rustix::fs::openat(system, format!("{PLACE_PREFIX}{node}"), flags, Mode::empty())?;
    move_onto(source.as_fd(), target.as_fd())
}

/// Bind-mounts `source` on `target`.
fn move_onto(source: BorrowedFd<'_>, target: BorrowedFd<'_>) -> io::Result<()> {
    let tree = rustix::mount::open_tree(
        source,
        c"",
        OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_EMPTY_PATH,
    )?;
    let empty = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH | MoveMountFlags::MOVE_MOUNT_T_EMPTY_PATH;
    Ok(rustix::mount::move_mount(tree, c"", target, c"", empty)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_mounts_follow_their_parents() {
        let point = |path: &str, file_system, may_hang| MountPoint {
            path: path.as_bytes().to_vec(),
            file_system,
            may_hang,
            device: 0,
            id: 0,
        };
        let points = [
            point("/dev", 1, false),
            point("/dev/pts", 2, false),
            point("/devices", 3, false),
            point("/home", 0, false),
            point("/home/net", 4, true),
            point("/home/net/in", 5, false),
            point("/sys", 6, false),
            point("/sys/fs/cgroup", 7, false),
            point("/sys/fs/cgroup/cpu", 8, false),
            point("/sys/fs/cgroup/cpu", 9, false),
            point("/x", 77, false),
        ];
        let (levels, later) = sorted(&points, 20);
        let systems =
            |points: &[&MountPoint]| points.iter().map(|point| point.file_system).collect::<Vec<_>>();
        let levels: Vec<_> = levels.iter().map(|level| systems(level)).collect();
        assert_eq!(levels, [vec![1, 3, 6], vec![2, 7], vec![8], vec![9]]);
        assert_eq!(systems(&later), [4, 5]);
    }

    #[test]
    fn releases_are_compared_by_number() {
        assert!(can_expire("6.18.44-x"));
        assert!(can_expire("6.2"));
        assert!(can_expire("10.0-rc1"));
        assert!(!can_expire("6.1.0-32-amd64"));
        assert!(!can_expire("5.19"));
        assert!(!can_expire("x"));
    }
}

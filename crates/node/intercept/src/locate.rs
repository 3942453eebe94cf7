//! Translates the paths in forwarded calls for the deputy.
//!
//! The deputy shares the guest's root and working directory, but not its descriptors. Directory descriptors
//! and paths such as `/proc/self/fd/3/name` are therefore resolved here, without a request to home.

use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_abi::syscalls::nr;
use afield_context::Context;
use afield_fuse_device::RESERVED_BITS;
use afield_guests::GuestThread;
use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_guests::links::MagicLink;
use afield_guests::sys::memory;
use afield_link::identity::Anchor;
use afield_linux::{Errno, Pid};
use afield_tree::Tree;

use crate::Descriptors;
use crate::node_directories::{self, Route};

/// Directories of the node that are mounted over home's in the sandbox.
pub const NODE_DIRECTORIES: [&str; 4] = [
    "/sys/devices/system/cpu",
    "/sys/devices/system/node",
    "/sys/kernel/mm",
    "/proc/sysvipc",
];

/// The kernel's limit on the symbolic links in one path.
pub(super) const LINKS_MAX: usize = 40;

/// The directory argument that stands for the working directory.
pub(super) const CWD: u32 = libc::AT_FDCWD as u32;

/// The paths by which the deputy can reach a file. Both are `None` for a node-local object, such as a pipe.
#[derive(Debug, Default)]
pub(super) struct Location {
    /// An ordinary path, if the node's kernel knows one.
    pub named: Option<Vec<u8>>,
    /// A path that starts at an [`Anchor`].
    pub anchored: Option<Vec<u8>>,
    /// Whether `named` is known to be up to date. It is then preferred, because the node's caches understand it.
    is_current: bool,
    /// Whether the node provides the file in place of home's.
    pub is_local: bool,
    /// Set if the path ends in a directory of `--node-dir` or `--node-volume`. Tells whether the file exists.
    pub in_node_directory: Option<bool>,
    /// Set if the path leads to such a directory itself.
    pub node_directory: Option<PathBuf>,
}

impl Location {
    fn on_node(exists: bool) -> Self {
        Self {
            is_local: true,
            in_node_directory: Some(exists),
            ..Self::default()
        }
    }

    /// Returns the path to send to the deputy.
    pub fn path(self) -> Option<Vec<u8>> {
        let fits = self
            .named
            .as_ref()
            .is_some_and(|path| path.len() < libc::PATH_MAX as usize);
        match self.is_current && fits {
            true => self.named,
            false => self.anchored.or(self.named),
        }
    }

    /// Returns the handle of the file, if the deputy holds it open.
    pub fn handle(&self) -> Option<u64> {
        match Anchor::split(self.anchored.as_ref()?)? {
            (Anchor::Handle(handle), []) => Some(handle),
            _ => None,
        }
    }
}

/// Resolves the path that thread `tid` has passed to a call. An empty path means `directory` itself.
/// `follows` tells whether the call follows a final symbolic link.
pub(super) fn locate(
    descriptors: &Descriptors,
    tid: Pid,
    directory: u32,
    path: &[u8],
    follows: bool,
) -> Result<Location, Errno> {
    let (mut owner, mut link, mut rest) = match path {
        [b'/', ..] => (tid, MagicLink::Root, path.to_vec()),
        [] => (tid, MagicLink::at(directory), Vec::new()),
        _ => (tid, MagicLink::at(directory), [b"/", path].concat()),
    };
    let root = std::fs::read_link(format!("/proc/{tid}/root"))?;

    for followed in 0..LINKS_MAX {
        let base = name_of(owner, link, &root)?;
        let whole = base.as_ref().map(|base| match (&base[..], &rest[..]) {
            (b"/", [_, ..]) => rest.clone(),
            _ => [&base[..], &rest].concat(),
        });

        // The links of a process that is not a guest here mean the same to the deputy.
        if let Some((process, next, tail)) = whole.as_deref().and_then(MagicLink::split)
            && !rest.is_empty()
            && (follows || !tail.is_empty())
            && let Some(thread) = process.map_or(Some(tid), |pid| {
                Some(readable_guest(&descriptors.context, tid, pid)?.0)
            })
        {
            (owner, link, rest) = (thread, next, tail.to_vec());
            continue;
        }

        // After `chroot`, the deputy has no `/proc` through which to reach an anchor.
        let anchor = anchor(descriptors, owner, link).filter(|_| root == Path::new("/"));
        let mut location = Location {
            anchored: anchor.map(|anchor| anchor.join(&rest)),
            ..Location::default()
        };
        if let Some(Anchor::Handle(_)) = anchor {
            return Ok(location);
        }

        let directories = &descriptors.directories;
        let tree = &descriptors.tree;
        let route = match &whole {
            Some(whole) => directories.route(tree, &root, whole, follows && !rest.is_empty())?,
            None if directories.has(tree, owner, link) => Route::Inside {
                exists: rest.is_empty(),
            },
            None => Route::Outside,
        };
        match route {
            Route::Inside { exists } => return Ok(Location::on_node(exists)),
            Route::Top(path) => {
                let mut location = Location::on_node(true);
                location.node_directory = Some(path);
                return Ok(location);
            }
            Route::Through(path) => {
                (owner, link, rest) = (tid, MagicLink::Root, path);
                continue;
            }
            // The node also provides the parents of its directories, where home lacks them.
            Route::Outside
                if !directories.is_empty()
                    && whole
                        .as_ref()
                        .is_some_and(|it| is_lent(&descriptors.tree, tid, it)) =>
            {
                return Ok(Location::on_node(true));
            }
            Route::Outside => {}
        }

        location.is_local = whole
            .as_ref()
            .is_some_and(|whole| is_local(&descriptors.tree, tid, whole, follows));

        // The deputy of a contained job has none of its processes' working directories.
        let guests = &descriptors.context.guests;
        let job = guests.member(tid).and_then(|member| guests.job(member.guest));
        location.is_local |= job
            .as_ref()
            .zip(whole.as_ref())
            .is_some_and(|(job, whole)| job.is_on_node(std::ffi::OsString::from_vec(whole.clone()).as_ref()));
        if followed == 0 && job.is_none() && !path.is_empty() && !matches!(link, MagicLink::Descriptor(_)) {
            (location.named, location.is_current) = (Some(path.to_vec()), true);
        } else {
            location.named = whole;
            if let (Some(base), Some(Anchor::Inode(inode))) = (base, anchor) {
                location.is_current = descriptors.tree.cached().leads_to(&base, inode);
            }
        }
        return Ok(location);
    }
    Err(Errno::ELOOP)
}

/// Like [`locate`], but returns `None` if the node's kernel should execute the call, either
/// because it has the file or to produce the error.
pub(super) fn locate_at_home(
    descriptors: &Descriptors,
    tid: Pid,
    directory: u32,
    path: &[u8],
    follows: bool,
) -> Option<Location> {
    locate(descriptors, tid, directory, path, follows)
        .ok()
        .filter(|location| !location.is_local)
}

/// Translates the path in a UNIX socket address for the call `number`. Returns other addresses unchanged. Home
/// accepts anchors only in calls, not in messages.
pub(super) fn socket_address(
    descriptors: &Descriptors,
    tid: Pid,
    address: Vec<u8>,
    number: u32,
) -> Result<Vec<u8>, Errno> {
    let family = (libc::AF_UNIX as u16).to_ne_bytes();
    let path = address
        .strip_prefix(&family)
        .and_then(|path| path.split(|&byte| byte == 0).next());
    let may_differ = |path: &&[u8]| {
        MagicLink::split(path).is_some() || !path.is_empty() && !descriptors.directories.is_empty()
    };
    let Some(path) = path.filter(may_differ) else {
        return Ok(address);
    };

    let location = locate(descriptors, tid, CWD, path, true)?;
    match location.in_node_directory {
        Some(false) if number != nr::BIND => return Err(Errno::ENOENT),
        Some(_) => {
            node_directories::report(
                &descriptors.context,
                tid,
                "a UNIX socket",
                "put it elsewhere, such as /tmp",
            );
            return Err(Errno::EOPNOTSUPP);
        }
        None if location.named.as_deref() == Some(path) => return Ok(address),
        None => {}
    }

    // Peers and checkpoints see the bound address, so an ordinary path is more useful.
    let paths = [
        location.named,
        location.anchored.filter(|_| number != nr::SENDMSG),
    ];
    if paths == [None, None] {
        return Err(Errno::ENOTDIR);
    }
    paths
        .into_iter()
        .flatten()
        .map(|path| [&family[..], &path, b"\0"].concat())
        .find(|address| address.len() <= size_of::<libc::sockaddr_un>())
        .ok_or(Errno::ENAMETOOLONG)
}

fn anchor(descriptors: &Descriptors, tid: Pid, link: MagicLink) -> Option<Anchor> {
    if let MagicLink::Descriptor(number) = link
        && let Some(handle) = descriptors.home_handle(tid, number)
    {
        return Some(Anchor::Handle(handle));
    }
    let inode = descriptors.tree.inode_of(tid, &link.entry())?;
    (inode & RESERVED_BITS == 0).then_some(Anchor::Inode(inode))
}

/// Returns whether the node provides the file at the absolute `path`.
fn is_local(tree: &Tree, tid: Pid, path: &[u8], follows: bool) -> bool {
    let is_in_own_proc = match MagicLink::split(path) {
        // The caller has followed the links of guests, so this is a link itself or leads out of `/proc`.
        Some((_, _, rest)) => rest.is_empty() && !follows,
        None => path.starts_with(b"/proc/"),
    };
    is_in_own_proc
        || path.starts_with(format!("/{HIDDEN_DIRECTORY}/").as_bytes())
        || NODE_DIRECTORIES
            .iter()
            .any(|own| path.starts_with(own.as_bytes()))
        || is_lent(tree, tid, path)
}

/// Returns whether `path` leads to one of the node's devices or driver files. The deputy cannot see these
/// files. A relative path starts at the working directory of thread `tid`.
pub(super) fn is_lent(tree: &Tree, tid: Pid, path: &[u8]) -> bool {
    let grafts = &tree.grafts;
    let directory = || std::fs::read_link(format!("/proc/{tid}/cwd")).unwrap_or_default();
    grafts.is_active() && grafts.covers(&directory().join(std::ffi::OsString::from_vec(path.to_vec())))
}

/// Looks up the guest whose pid in the sandbox is `pid`. Returns the ID of its main thread on the node,
/// and its pid at home.
///
/// `tid` is a thread that wants to inspect that guest's descriptors. Returns `None` unless `tid` belongs
/// to that guest or runs as the same user.
pub(super) fn readable_guest(context: &Context, tid: Pid, pid: Pid) -> Option<(Pid, Pid)> {
    let GuestThread {
        tid: leader,
        pid: owner,
    } = context.guests.find_inner(pid)?;
    let user = |tid: Pid| {
        std::fs::metadata(format!("/proc/{tid}"))
            .ok()
            .map(|data| data.uid())
    };
    (context.guests.pid_of(tid) == Some(owner) || user(tid)? == user(leader)?).then_some((leader, owner))
}

/// Returns the path below `root` to which a link of thread `tid` leads, or `None` if the file has none.
fn name_of(tid: Pid, link: MagicLink, root: &Path) -> Result<Option<Vec<u8>>, Errno> {
    let target = match std::fs::read_link(format!("/proc/{tid}/{}", link.entry())) {
        Ok(target) => target,
        Err(error) if Errno::from(&error) == Errno::ENAMETOOLONG => return Ok(None),
        Err(error) => return Err(Errno::from(&error)),
    };
    let Ok(inside) = target.strip_prefix(root) else {
        return Ok(None);
    };

    let name = Path::new("/").join(inside).into_os_string().into_vec();
    Ok((!name.ends_with(b" (deleted)")).then_some(name))
}

/// Reads a path argument from a guest's memory.
pub(super) fn read_path(tid: Pid, address: u64) -> Result<Vec<u8>, Errno> {
    memory::read_string(tid, address, libc::PATH_MAX as usize - 1).map_err(Errno::from)
}

//! Translates the paths in forwarded calls for the deputy.
//!
//! The deputy shares the guest's root and working directory, but not its descriptors. Directory descriptors
//! and paths such as `/proc/self/fd/3/name` are therefore resolved here, without a request to home.

use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use afield_guests::descriptors::HIDDEN_DIRECTORY;
use afield_link::identity::Anchor;
use afield_linux::{Errno, Pid};
use afield_mount::fs::RESERVED_BITS;
use afield_mount::fs::path_walk::inode_of;
use afield_mount::fs::proc::MagicLink;

use crate::notify::SyscallSupervisor;
use crate::paths::NODE_DIRECTORIES;

/// The kernel's limit on the symbolic links in one path.
const LINKS_MAX: usize = 40;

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
}

impl Location {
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

impl SyscallSupervisor {
    /// Resolves the path that thread `tid` has passed to a call. An empty path means `directory` itself.
    /// `follows` tells whether the call follows a final symbolic link.
    pub(super) fn locate(
        &self,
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
                && let Some(thread) = process.map_or(Some(tid), |pid| Some(self.readable_guest(tid, pid)?.0))
            {
                (owner, link, rest) = (thread, next, tail.to_vec());
                continue;
            }

            // After `chroot`, the deputy has no `/proc` through which to reach an anchor.
            let anchor = self.anchor(owner, link).filter(|_| root == Path::new("/"));
            let mut location = Location {
                anchored: anchor.map(|anchor| anchor.join(&rest)),
                ..Location::default()
            };
            if let Some(Anchor::Handle(_)) = anchor {
                return Ok(location);
            }

            location.is_local = whole
                .as_ref()
                .is_some_and(|whole| self.is_local(tid, whole, follows));
            if followed == 0 && !path.is_empty() && !matches!(link, MagicLink::Descriptor(_)) {
                (location.named, location.is_current) = (Some(path.to_vec()), true);
            } else {
                location.named = whole;
                if let (Some(base), Some(Anchor::Inode(inode))) = (base, anchor) {
                    location.is_current = self.supervisor.mount.files.home.client().leads_to(&base, inode);
                }
            }
            return Ok(location);
        }
        Err(Errno::ELOOP)
    }

    /// Like [`locate`](Self::locate), but returns `None` if the node's kernel should execute the call, either
    /// because it has the file or to produce the error.
    pub(super) fn locate_at_home(
        &self,
        tid: Pid,
        directory: u32,
        path: &[u8],
        follows: bool,
    ) -> Option<Location> {
        self.locate(tid, directory, path, follows)
            .ok()
            .filter(|location| !location.is_local)
    }

    /// Translates the path in a UNIX socket address. Returns other addresses unchanged. Home accepts anchors
    /// only in calls, not in messages.
    pub(super) fn socket_address(&self, tid: Pid, address: Vec<u8>, is_call: bool) -> Result<Vec<u8>, Errno> {
        let family = (libc::AF_UNIX as u16).to_ne_bytes();
        let path = address
            .strip_prefix(&family)
            .and_then(|path| path.split(|&byte| byte == 0).next());
        let Some(path) = path.filter(|path| MagicLink::split(path).is_some()) else {
            return Ok(address);
        };

        // Peers and checkpoints see the bound address, so an ordinary path is more useful.
        let location = self.locate(tid, CWD, path, true)?;
        let paths = [location.named, location.anchored.filter(|_| is_call)];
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

    fn anchor(&self, tid: Pid, link: MagicLink) -> Option<Anchor> {
        if let MagicLink::Descriptor(number) = link
            && let Some(handle) = self.home_handle(tid, number)
        {
            return Some(Anchor::Handle(handle));
        }
        let inode = inode_of(&self.supervisor.mount, tid, &link.entry())?;
        (inode & RESERVED_BITS == 0).then_some(Anchor::Inode(inode))
    }

    /// Returns whether the node provides the file at the absolute `path`.
    fn is_local(&self, tid: Pid, path: &[u8], follows: bool) -> bool {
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
            || self.is_lent(tid, path)
    }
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

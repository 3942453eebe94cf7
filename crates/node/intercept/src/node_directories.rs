//! Tells whether a path or descriptor is in a directory of `--node-dir` or `--node-volume`.
//!
//! Home has other files under those names, and a deputy does not follow its guest there, so no such call may be forwarded.
//! Paths are resolved without asking home, which may be unreachable. A symbolic link at home is therefore followed only
//! if it is cached. The agent refuses the paths that enter a directory through any other.

use std::ffi::{OsStr, OsString};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_context::Context;
use afield_guests::links::MagicLink;
use afield_linux::{Errno, Pid};
use afield_sync::RwLock;
use afield_tree::Tree;
use rustix::fs::{Mode, OFlags, ResolveFlags, openat2, readlinkat};
use tracing::debug;

use crate::locate::LINKS_MAX;

/// Each directory's path in the sandbox, and a descriptor for it outside; and whether they [are lent](Self::are_lent).
#[derive(Debug, Default)]
pub struct NodeDirectories(RwLock<Vec<(PathBuf, Arc<OwnedFd>)>>, AtomicBool);

/// Where a path leads.
#[derive(Debug)]
pub(crate) enum Route {
    /// It enters none of the directories.
    Outside,
    /// It ends at the one with this path.
    Top(PathBuf),
    /// It ends further down.
    Inside { exists: bool },
    /// It leaves them again, and is equivalent to this absolute path.
    Through(Vec<u8>),
}

impl NodeDirectories {
    pub fn set<'a>(&self, directories: impl Iterator<Item = (&'a Path, &'a OwnedFd)>) -> io::Result<()> {
        let copies = directories.map(|(path, file)| Ok((path.to_owned(), Arc::new(file.try_clone()?))));
        let copies = copies.collect::<io::Result<_>>()?;
        *self.0.write() = copies;
        Ok(())
    }

    /// Call before the first guest starts.
    pub fn mark_lent(&self) {
        self.1.store(true, Ordering::Release);
    }

    /// Returns whether a directory may have sockets of an account that the home cannot use.
    pub fn are_lent(&self) -> bool {
        self.1.load(Ordering::Acquire)
    }

    pub fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }

    /// Returns whether the last component of `path` is the name of one of the directories, or of one above it.
    pub(crate) fn has_name(&self, path: &[u8]) -> bool {
        // `Path` would ignore a final dot, with which `rmdir` fails.
        let name = path.rsplit(|&byte| byte == b'/').find(|name| !name.is_empty());
        let directories = self.0.read();
        (directories.iter()).any(|(top, _)| top.iter().any(|it| Some(it.as_bytes()) == name))
    }

    /// Returns the directory that has an absolute path, and the rest of the path.
    fn find<'a>(&self, path: &'a Path) -> Option<(Arc<OwnedFd>, &'a Path)> {
        let directories = self.0.read();
        directories
            .iter()
            .find_map(|(top, file)| path.strip_prefix(top).ok().map(|rest| (Arc::clone(file), rest)))
    }

    /// Returns whether a descriptor or the working directory of thread `tid` is in one of the directories.
    pub(crate) fn has(&self, tree: &Tree, tid: Pid, link: MagicLink) -> bool {
        !self.is_empty()
            && tree.inode_of(tid, &link.entry()).is_none()
            && match std::fs::read_link(format!("/proc/{tid}/{}", link.entry())) {
                Ok(path) => {
                    let path = path.as_os_str().as_bytes();
                    self.find(OsStr::from_bytes(path.strip_suffix(b" (deleted)").unwrap_or(path)).as_ref())
                        .is_some()
                }
                Err(error) => Errno::from(&error) == Errno::ENAMETOOLONG,
            }
    }

    /// Resolves an absolute path of a guest whose root directory is `root`.
    pub(crate) fn route(&self, tree: &Tree, root: &Path, path: &[u8], follows: bool) -> Result<Route, Errno> {
        if self.is_empty() {
            return Ok(Route::Outside);
        }

        let (mut at, mut names, mut links) = (root.to_owned(), names_from_end(path), 0);
        let mut route = Route::Outside;
        while let Some(name) = names.pop() {
            let was_inside = self.find(&at).is_some();
            match name.as_bytes() {
                b"" | b"." => continue,
                b".." => _ = at != root && at.pop(),
                _ => at.push(name),
            }

            let Ok(target) = self.read_link(tree, &at) else {
                return Ok(Route::Inside { exists: false });
            };
            if let Some(target) = target.filter(|_| follows || !names.is_empty()) {
                links += 1;
                if links > LINKS_MAX {
                    return Err(Errno::ELOOP);
                }
                match target.first() {
                    Some(b'/') => root.clone_into(&mut at),
                    _ => _ = at.pop(),
                }
                names.extend(names_from_end(&target));
            }

            if was_inside && self.find(&at).is_none() {
                let mut rest = Path::new("/").join(at.strip_prefix(root).unwrap_or(&at));
                rest.extend(names.iter().rev());
                route = Route::Through(rest.into_os_string().into_vec());
            }
        }
        Ok(match self.find(&at) {
            Some((_, rest)) if rest.as_os_str().is_empty() => Route::Top(at),
            Some(_) => Route::Inside { exists: true },
            None => route,
        })
    }

    /// Returns the target of a known symbolic link. Fails if the node should have the file, and does not.
    fn read_link(&self, tree: &Tree, path: &Path) -> io::Result<Option<Vec<u8>>> {
        let Some((top, rest)) = self.find(path) else {
            return Ok(tree
                .cached()
                .cached_link(path.as_os_str().as_bytes())
                .map(<[u8]>::to_vec));
        };

        // This process is outside the sandbox, where a guest's links would lead to the node's other files.
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        let file = openat2(top, Path::new(".").join(rest), flags, Mode::empty(), beneath)?;
        Ok(readlinkat(file, c"", Vec::new())
            .ok()
            .map(|target| target.into_bytes()))
    }
}

fn names_from_end(path: &[u8]) -> Vec<OsString> {
    path.rsplit(|&byte| byte == b'/')
        .map(|name| OsStr::from_bytes(name).into())
        .collect()
}

/// Tells the user of thread `tid` that `what` does not work in the node's directories.
pub(crate) fn report(context: &Context, tid: Pid, what: &str, remedy: &str) {
    let text = format!("{what} does not work in a directory of --node-dir or --node-volume: {remedy}");
    if let Some(pid) = context.guests.pid_of(tid)
        && let Err(error) = context.home.notice(pid, text)
    {
        debug!("notifying home: {error}");
    }
}

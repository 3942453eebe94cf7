//! Keeps each deputy in the same working directory as its guest.
//!
//! On `chdir`, the node's kernel sends a FUSE access check. The node flags that request, and home then
//! changes the deputy's directory.
//!
//! A new job inherits its shell's working directory, even if that directory was removed or an ancestor is not
//! searchable. The node's kernel can only enter the directory by path. Home therefore answers the job's
//! lookups from saved directory entries ([`StartPaths`]) until the job's program is executed.

use std::collections::HashMap;
use std::ffi::{CStr, CString};
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{ACCESS_CHDIR, ACCESS_JOB_START, AccessRequest, ROOT_INODE};
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard};
use rustix::fs::Access;
use rustix::io::Errno;

use super::decode::RequestCursor;
use super::inodes::{Inode, InodeIdentity, Pin, open_path, stat_descriptor};
use super::{CachePolicy, Outcome, Result, Tree};
use crate::chain::host_file;

/// A guard that keeps a descriptor of a guest's working directory open. The directory thus stays accessible
/// after a rename or removal.
#[derive(Debug, Clone)]
pub struct WorkingDirectoryPin(#[expect(dead_code, reason = "held only to pin the directory")] Pin);

/// One component of the path to a working directory.
#[derive(Debug)]
struct Step {
    parent: u64,
    name: CString,
    inode: Arc<Inode>,
    pin: Pin,
}

/// The saved directory entries along all or part of the path to a new job's working directory. They let the
/// job enter that directory even if the real path no longer resolves.
#[derive(Debug, Default)]
struct StartPath {
    steps: Vec<Step>,
    /// True if the path of the job's working directory does not resolve, or resolves to a different
    /// directory.
    is_unreachable: bool,
}

/// Paths to the working directories of starting jobs, by job pid.
#[derive(Debug)]
pub struct StartPaths {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    paths: Mutex<HashMap<Pid, StartPath>>,
    /// True if the `paths` map has entries. Readers check this first, to avoid locking an empty map.
    any: AtomicBool,
}

impl StartPaths {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            paths: Mutex::default(),
            any: AtomicBool::new(false),
        }
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Pid, StartPath>> {
        self.paths.lock()
    }

    /// Looks up `name` in `parent` using the saved path to a job's working directory. A starting job must be
    /// able to enter that directory even if the real path no longer resolves.
    ///
    /// Returns `None` if the entry is not on the path saved for job `pid`.
    pub(super) fn find(&self, pid: Pid, parent: u64, name: &CStr) -> Option<Arc<Inode>> {
        if !self.any.load(Ordering::Acquire) {
            return None;
        }
        let paths = self.lock();
        let step = paths
            .get(&pid)?
            .steps
            .iter()
            .find(|step| step.parent == parent && *step.name == *name)?;
        Some(Arc::clone(&step.inode))
    }

    /// Returns true if lookups in `directory` may give different results for different guests.
    ///
    /// This happens while a job starts in an unreachable working directory, such as a removed one. Home then
    /// makes that directory's path resolve, but only for the new job.
    pub(super) fn differs(&self, directory: u64) -> bool {
        let leads_on = |start: &StartPath| start.steps.iter().any(|step| step.parent == directory);
        self.any.load(Ordering::Acquire)
            && self
                .lock()
                .values()
                .any(|start| start.is_unreachable && leads_on(start))
    }

    /// Returns true if job `pid` is starting in a working directory whose path does not resolve, or resolves
    /// to a different directory.
    pub(super) fn is_unreachable(&self, pid: Pid) -> bool {
        self.lock().get(&pid).is_some_and(|start| start.is_unreachable)
    }

    /// Lets the starting job `pid` reach its working directory, even if that was removed or has an
    /// unsearchable ancestor. Until the job has started, its FUSE lookups of `path` lead to `directory`.
    /// `path` is the directory's current or former path, as reported by the kernel.
    ///
    /// Redirecting lookups would bypass file-system layers such as encryption. If the job uses such layers,
    /// this function only checks that `path` resolves normally.
    ///
    /// # Errors
    ///
    /// Returns the errno if a component of `path` can be reached neither from the root nor from `directory`.
    pub fn begin_start(
        &self,
        pid: Pid,
        directory: OwnedFd,
        path: &[u8],
    ) -> std::result::Result<(), afield_linux::Errno> {
        if !self.tree.inodes.chain.is_transparent() {
            // A reconstructed path would bypass the layers.
            return self
                .tree
                .resolve(pid, path, true)
                .map(drop)
                .map_err(afield_linux::Errno::from);
        }
        let start = self.reconstruct_path(directory, path)?;
        let mut paths = self.lock();
        let old = paths.insert(pid, start);
        self.any.store(true, Ordering::Release);
        drop(paths);
        self.release_path(old.unwrap_or_default());
        Ok(())
    }

    /// Forgets the saved path of job `pid`'s initial working directory. Home saves the path so that the job
    /// can start even in a deleted directory. Call once the job has started or failed to start.
    ///
    /// Returns guards for the directories on the path. While a guard is held, its directory stays accessible
    /// even if renamed or removed.
    pub fn end_start(&self, pid: Pid) -> Vec<WorkingDirectoryPin> {
        if !self.any.load(Ordering::Acquire) {
            return Vec::new();
        }
        let mut paths = self.lock();
        let start = paths.remove(&pid);
        self.any.store(!paths.is_empty(), Ordering::Release);
        drop(paths);
        self.release_path(start.unwrap_or_default())
    }

    fn release_path(&self, start: StartPath) -> Vec<WorkingDirectoryPin> {
        start
            .steps
            .into_iter()
            .map(|step| {
                self.cache.forget_inode(step.inode.id, 1);
                WorkingDirectoryPin(step.pin)
            })
            .collect()
    }

    fn reconstruct_path(&self, directory: OwnedFd, path: &[u8]) -> Result<StartPath> {
        let names = path
            .strip_prefix(b"/")
            .ok_or(Errno::NOENT)?
            .split(|&byte| byte == b'/')
            .filter(|name| !name.is_empty())
            .map(|name| CString::new(name).map_err(|_| Errno::INVAL))
            .collect::<Result<Vec<_>>>()?;

        // Walk down from the root as far as possible. `above[n]` is the directory that contains `names[n]`.
        let root = self.tree.descriptor(ROOT_INODE)?;
        let mut above = vec![open_path(&*root, c".")?];
        for name in &names {
            match open_path(&above[above.len() - 1], name) {
                Ok(next) => above.push(next),
                Err(_) => break,
            }
        }
        let leads_there = above.len() > names.len()
            && InodeIdentity::of(&stat_descriptor(&above[names.len()])?)
                == InodeIdentity::of(&stat_descriptor(&directory)?);

        // Walk up from the working directory until the two walks meet.
        let mut below = vec![directory];
        let mut index = names.len();
        let meeting = loop {
            let Some(parent_index) = index.checked_sub(1) else {
                return Err(Errno::NOENT);
            };
            let from_above = above
                .get(parent_index)
                .map(|parent| Ok::<_, Errno>(InodeIdentity::of(&stat_descriptor(parent)?)))
                .transpose()?;
            match (open_path(&below[below.len() - 1], c".."), from_above) {
                (Ok(parent), identity) => {
                    let found = InodeIdentity::of(&stat_descriptor(&parent)?);
                    if identity == Some(found) {
                        break parent_index;
                    }
                    below.push(parent);
                }
                // `..` is not accessible, so accept the parent that was found by name.
                (Err(Errno::ACCESS), Some(_)) => break parent_index,
                (Err(errno), _) => return Err(errno),
            }
            index = parent_index;
        };

        let mut held = above.swap_remove(meeting);
        let mut start = Vec::new();
        let mut parent = match meeting {
            0 => ROOT_INODE,
            _ => {
                let inode = self
                    .tree
                    .enter(InodeIdentity::of(&stat_descriptor(&held)?), held.as_fd(), None);
                self.tree.inodes.cache_descriptor(&inode, host_file(held));
                let id = inode.id;
                // The node will look this directory up; until then its inode ID must stay the same.
                start.push(Step {
                    parent: 0,
                    name: CString::default(),
                    pin: inode.pin(),
                    inode,
                });
                id
            }
        };
        for (name, directory) in names[meeting..].iter().zip(below.into_iter().rev()) {
            held = directory;
            let identity = InodeIdentity::of(&stat_descriptor(&held)?);
            let inode = self.tree.enter(identity, held.as_fd(), Some((parent, name)));
            self.tree.inodes.cache_descriptor(&inode, host_file(held));
            let step = Step {
                parent,
                name: name.clone(),
                pin: inode.pin(),
                inode,
            };
            parent = step.inode.id;
            start.push(step);
        }

        Ok(StartPath {
            steps: start,
            is_unreachable: !leads_there,
        })
    }
}

pub(super) fn access(tree: &Tree, request: &mut RequestCursor<'_>) -> Result<Outcome> {
    let record: AccessRequest = request.record()?;
    let pid = request.header.pid;
    let inode = tree.inodes.get(request.header.inode)?;
    let marks = ACCESS_CHDIR | ACCESS_JOB_START;
    let access = Access::from_bits(record.mask & !marks).ok_or(Errno::INVAL)?;
    let enters = record.mask & ACCESS_CHDIR != 0;

    let pin = inode.pin();
    let descriptor = tree.descriptor_of(&inode)?;
    if record.mask & marks == marks {
        tree.inodes.restore(&inode, &descriptor);
        return Ok(Outcome::JobStart {
            pid,
            occupied: WorkingDirectoryPin(pin),
        });
    }

    // The service has already assumed the request's IDs as its effective ones.
    tree.layers_for(pid).access(&descriptor.file, access)?;
    if !enters {
        return Ok(Outcome::Reply);
    }
    tree.inodes.restore(&inode, &descriptor);
    Ok(Outcome::Directory {
        pid,
        descriptor: rustix::io::fcntl_dupfd_cloexec(&*descriptor, 0)?,
        occupied: WorkingDirectoryPin(pin),
    })
}

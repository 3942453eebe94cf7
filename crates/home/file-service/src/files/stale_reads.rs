//! Finds the files that a node has opened from its cache after they had changed.
//!
//! The log says when a file, or a name on its path, first changed unknown to the node. Some entries are only precautions, and an
//! overflow concerns all files, so the file's own status must confirm that another process has changed it.
//!
//! Removed files are left out, because build tools notice that without comparing times. So are symbolic links and listings.

use std::collections::{BTreeSet, HashMap};
use std::ffi::{CString, OsString};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use afield_abi::fuse::ROOT_INODE;
use afield_link::invalidation::Change;
use afield_link::outage::{CachedOpens, LATE};
use afield_link::wall_clock::now_ms;
use afield_linux::Pid;
use rustix::fs::{Mode, OFlags};

use super::inodes::{InodeIdentity, stat_descriptor};
use super::{FileService, Tree, own_changes, proc_path};
use crate::chain::File;

/// How much earlier than its change a file's time can be, on the coarsest file systems.
const GRANULARITY_MS: u64 = 2000;

/// The times of the first changes that a node had not received.
#[derive(Default)]
struct Missed {
    everything: Option<u64>,
    contents: HashMap<u64, u64>,
    names: HashMap<(u64, Vec<u8>), u64>,
}

/// The IDs of the files that a node may be able to open and read without home.
#[derive(Debug, PartialEq, Eq)]
pub struct CachedFiles(Vec<u64>);

impl CachedFiles {
    pub fn of(files: &FileService) -> Self {
        let caches = files.cache.coherence().is_some();
        let mut inodes = files.tree.inodes.select(|inode| {
            caches && inode.identity.kind == libc::S_IFREG && inode.was_open() && !inode.is_unwatchable()
        });
        inodes.retain(|inode| inode.kernel_file().is_none() && !inode.is_nameless());

        let mut ids = Vec::from_iter(inodes.iter().map(|inode| inode.id));
        ids.sort_unstable();
        Self(ids)
    }

    /// Returns the paths at home of the names under which the node knows them.
    pub fn paths(&self, files: &FileService) -> Vec<PathBuf> {
        let tree = &files.tree;
        let paths = self.0.iter().filter_map(|&inode| {
            let path = known_path(tree, inode, |_, _| {})?;
            match tree.inodes.chain.redirects() {
                true => Some(stored_path(&tree.resolve(Pid::NONE, &path, true).ok()?, path)),
                false => Some(OsString::from_vec(path).into()),
            }
        });
        paths.collect()
    }
}

/// Returns the paths at home of the `cached` files whose changes may not have reached a node that was last heard at `contact_ms`.
pub fn changed_since(files: &FileService, cached: &CachedFiles, contact_ms: u64) -> Vec<PathBuf> {
    let since_ms = contact_ms.saturating_sub(LATE.get().as_millis() as u64);
    let Some(missed) = Missed::read(files, 0, since_ms, contact_ms) else {
        return Vec::new();
    };

    let changes = (cached.0.iter()).filter_map(|&inode| missed.first_change(&files.tree, inode, contact_ms));
    changes.map(|(path, _)| path).collect()
}

/// Returns the paths at home of those `opens` that may have given a guest outdated contents, each with whether an outage has held the
/// change up, rather than a stall of under a second.
pub fn find(files: &FileService, opens: &CachedOpens) -> Vec<(PathBuf, bool)> {
    let Some(missed) = Missed::read(files, opens.position, 0, opens.contact_ms) else {
        return Vec::new();
    };

    let now_ms = now_ms() as u64;
    let stale = opens.files.iter().filter_map(|&(inode, opened_ms)| {
        let (path, changed_ms) = missed.first_change(&files.tree, inode, opens.contact_ms)?;
        let is_late = opens.was_away || changed_ms.saturating_add(LATE.get().as_millis() as u64) <= now_ms;
        (changed_ms <= opened_ms).then_some((path, is_late))
    });
    stale.collect()
}

/// Returns the paths at home of the files that the node knows, and that other processes have changed since the log's `position` and closed.
pub fn edited_since(files: &FileService, position: u64) -> Vec<PathBuf> {
    let Some(missed) = Missed::read(files, position, 0, 0) else {
        return Vec::new();
    };

    let mut known = files
        .tree
        .inodes
        .select(|inode| inode.identity.kind == libc::S_IFREG);
    known.retain(|inode| {
        let entry = inode.parent().zip(inode.name().map(CString::into_bytes));
        missed.contents.contains_key(&inode.id) || entry.is_some_and(|it| missed.names.contains_key(&it))
    });

    let is_closed = |path: &PathBuf| {
        let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
        file.is_ok_and(|file| !files.cache.may_have_writer(file.as_fd(), Pid::NONE))
    };
    let edited = known
        .iter()
        .filter_map(|inode| missed.first_change(&files.tree, inode.id, 0));
    edited.map(|(path, _)| path).filter(is_closed).collect()
}

/// Returns the files over which jobs were ended since the last call. Such a job may have built from its own version, which home has refused.
pub fn take_collided(files: &FileService) -> BTreeSet<PathBuf> {
    std::mem::take(&mut files.deferral.collisions.late.collided.lock())
}

/// Returns whether the node has made the latest change to the file at `path`.
pub fn is_result(files: &FileService, path: &Path) -> bool {
    let file = rustix::fs::open(path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty());
    (file.and_then(stat_descriptor)).is_ok_and(|status| own_changes::is_latest(&files.tree, &status))
}

impl Missed {
    /// Collects the logged changes from `position` and `since_ms` on. Returns `None` if there are none.
    fn read(files: &FileService, position: u64, since_ms: u64, contact_ms: u64) -> Option<Self> {
        let (mut missed, mut has_all) = (Self::default(), false);
        files
            .cache
            .coherence()?
            .history(position, |change, time_ms| match change {
                Change::Everything if time_ms == 0 && !has_all => missed.everything = Some(contact_ms),
                _ if time_ms < since_ms => has_all = true,
                Change::Everything => missed.everything = Some(time_ms),
                Change::Contents { inode } => _ = missed.contents.insert(inode, time_ms),
                Change::Name { directory, name } => {
                    _ = missed.names.insert((directory, name.to_vec()), time_ms)
                }
                Change::Attributes { .. } => {}
            });

        let is_empty = missed.everything.is_none() && missed.contents.is_empty() && missed.names.is_empty();
        (!is_empty).then_some(missed)
    }

    /// Returns the file that now has the name under which the node knows `inode`, and since when it has differed.
    fn first_change(&self, tree: &Tree, inode: u64, contact_ms: u64) -> Option<(PathBuf, u64)> {
        let known = tree
            .inodes
            .get(inode)
            .ok()
            .filter(|it| it.kernel_file().is_none())?;
        let (mut suspected, mut renamed) = (Vec::from_iter(self.everything), Vec::<u64>::new());
        let path = known_path(tree, inode, |step, entry| {
            suspected.extend(self.contents.get(&step));
            renamed.extend(self.names.get(entry));
        })?;
        let noticed_ms = *suspected.iter().chain(&renamed).min()?;

        let file = tree.resolve(Pid::NONE, &path, true).ok()?;
        let status = tree.layers().stat(&file).ok()?;
        if own_changes::is_latest(tree, &status) {
            return None;
        }

        let status_ms = own_changes::change_time(&status).as_millis() as u64;
        let changed_ms = if status_ms >= noticed_ms.min(contact_ms).saturating_sub(GRANULARITY_MS) {
            // An agent that was stopped has noticed the change late.
            noticed_ms.min(status_ms)
        } else if InodeIdentity::of(&status) != known.identity {
            // A directory was renamed. The file does not say when, and the event may be late or lost.
            contact_ms
        } else if !renamed.is_empty() {
            noticed_ms
        } else {
            return None;
        };

        Some((stored_path(&file, path), changed_ms))
    }
}

/// Returns the path under which the node knows `inode`. Calls `visit` with the ID and the directory entry of each component.
fn known_path(tree: &Tree, inode: u64, mut visit: impl FnMut(u64, &(u64, Vec<u8>))) -> Option<Vec<u8>> {
    let (mut at, mut path) = (inode, Vec::new());
    // Outdated locations can form a cycle.
    while at != ROOT_INODE && path.len() < libc::PATH_MAX as usize {
        let step = tree.inodes.get(at).ok()?;
        let entry = (step.parent()?, step.name()?.into_bytes());
        visit(at, &entry);
        (at, path) = (entry.0, [b"/", &entry.1[..], &path].concat());
    }
    Some(path)
}

/// A layer may store `file` under another name than the `path` that guests see.
fn stored_path(file: &File, path: Vec<u8>) -> PathBuf {
    let stored = rustix::fs::readlink(&*proc_path(file), Vec::new()).map_or(path, |it| it.into_bytes());
    OsString::from_vec(stored).into()
}

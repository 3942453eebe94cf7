//! Finds the files that a node has opened from its cache after they had changed.
//!
//! The log says when a file, or a name on its path, first changed unknown to the node. Some entries are only precautions, and an
//! overflow concerns all files, so the file's own status must confirm those.
//!
//! Removed files are left out, because build tools notice that without comparing times. So are symbolic links and listings.

use std::collections::HashMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;

use afield_abi::fuse::ROOT_INODE;
use afield_link::invalidation::Change;
use afield_link::outage::{CachedOpens, LATE_MS};
use afield_link::wall_clock::now_ms;
use afield_linux::Pid;

use super::inodes::InodeIdentity;
use super::{FileService, Tree, proc_path};

/// How much earlier than its change a file's time can be, on the coarsest file systems.
const GRANULARITY_MS: u64 = 2000;

/// The times of the first changes that a node had not received.
#[derive(Default)]
struct Missed {
    everything: Option<u64>,
    contents: HashMap<u64, u64>,
    names: HashMap<(u64, Vec<u8>), u64>,
}

/// Returns the paths at home of those `opens` that may have given a guest outdated contents.
pub fn find(files: &FileService, opens: &CachedOpens) -> Vec<PathBuf> {
    let mut missed = Missed::default();
    if let Some(session) = files.cache.coherence() {
        session.history(opens.position, |change, time_ms| match change {
            Change::Everything if time_ms == 0 => missed.everything = Some(opens.contact_ms),
            Change::Everything => missed.everything = Some(time_ms),
            Change::Contents { inode } => _ = missed.contents.insert(inode, time_ms),
            Change::Name { directory, name } => _ = missed.names.insert((directory, name.to_vec()), time_ms),
            Change::Attributes { .. } => {}
        });
    }
    if missed.everything.is_none() && missed.contents.is_empty() && missed.names.is_empty() {
        return Vec::new();
    }

    let now_ms = now_ms() as u64;
    let stale = opens.files.iter().filter_map(|&(inode, opened_ms)| {
        let (path, changed_ms) = missed.first_change(&files.tree, inode, opens.contact_ms)?;
        let is_late = opens.was_away || changed_ms.saturating_add(LATE_MS) <= now_ms;
        (is_late && changed_ms <= opened_ms).then_some(path)
    });
    stale.collect()
}

impl Missed {
    /// Returns the file that now has the name under which the node knows `inode`, and since when it has differed.
    fn first_change(&self, tree: &Tree, inode: u64, contact_ms: u64) -> Option<(PathBuf, u64)> {
        let known = tree
            .inodes
            .get(inode)
            .ok()
            .filter(|it| it.kernel_file().is_none())?;
        let (mut at, mut path) = (inode, Vec::new());
        let (mut suspected, mut renamed) = (Vec::from_iter(self.everything), Vec::<u64>::new());
        // Outdated locations can form a cycle.
        while at != ROOT_INODE && path.len() < libc::PATH_MAX as usize {
            let step = tree.inodes.get(at).ok()?;
            let entry = (step.parent()?, step.name()?.into_bytes());
            suspected.extend(self.contents.get(&at));
            renamed.extend(self.names.get(&entry));
            (at, path) = (entry.0, [b"/", &entry.1[..], &path].concat());
        }
        let noticed_ms = *suspected.iter().chain(&renamed).min()?;

        let file = tree.resolve(Pid::NONE, &path, true).ok()?;
        let status = tree.layers().stat(&file).ok()?;
        let time = status.stx_ctime;
        let status_ms = (time.tv_sec as u64)
            .saturating_mul(1000)
            .saturating_add(u64::from(time.tv_nsec) / 1_000_000);
        let changed_ms = if status_ms >= noticed_ms.min(contact_ms).saturating_sub(GRANULARITY_MS) {
            // An agent that was stopped has noticed the change late.
            noticed_ms.min(status_ms)
        } else if !renamed.is_empty() {
            noticed_ms
        } else if InodeIdentity::of(&status) != known.identity {
            // A directory was renamed, and the event is lost.
            contact_ms
        } else {
            return None;
        };

        // A layer may store the file under another name.
        let stored = rustix::fs::readlink(&*proc_path(&file), Vec::new()).map_or(path, |it| it.into_bytes());
        Some((OsString::from_vec(stored).into(), changed_ms))
    }
}

//! Invalidation after mount table changes. Usually only the dentries of the mount points are affected.
//!
//! `mountinfo` does not reveal an unmount followed by a mount that reuses the same ID. Since Linux 6.8,
//! mounts also have unique IDs; if these show more changes than `mountinfo` does, everything is invalidated.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;

use afield_link::invalidation::Change;
use afield_linux::file_systems::Property;
use afield_linux::proc::mountinfo::{MOUNTS, Mount, parse};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{CWD, Mode, OFlags};
use rustix::io::Errno;

use super::event::Key;
use super::listener::notify_watchers;
use super::{State, sys};

/// The most recent snapshot of the mount table.
#[derive(Debug)]
pub(super) struct Remounts {
    list: File,
    text: Vec<u8>,
    unique_ids: Option<HashSet<u64>>,
}

impl Remounts {
    pub(super) fn new() -> std::io::Result<Self> {
        let mut remounts = Self {
            list: File::open(MOUNTS)?,
            text: Vec::new(),
            unique_ids: None,
        };
        remounts.reload()?;
        Ok(remounts)
    }

    /// Returns a poll entry that becomes ready when the mount table changes.
    pub(super) fn poll_fd(&self) -> PollFd<'_> {
        PollFd::new(&self.list, PollFlags::PRI)
    }

    fn reload(&mut self) -> std::io::Result<()> {
        self.unique_ids = sys::unique_mount_ids().ok();
        self.text.clear();
        self.list.rewind()?;
        self.list.read_to_end(&mut self.text).map(drop)
    }

    /// Rereads home's mount table, and tells nodes to drop their cached dentries of the mount points that
    /// changed. Returns false if nodes must drop their entire file caches instead.
    pub(super) fn invalidate_changed(&mut self, state: &mut State) -> bool {
        let (text, numbers) = (std::mem::take(&mut self.text), self.unique_ids.take());
        if let Err(error) = self.reload() {
            tracing::warn!("dropping all file caches: cannot read the mount table: {error}");
            return false;
        }

        // The key of an inotify watch identifies neither a file system nor a directory.
        if state.sources.uses_inotify() {
            return false;
        }
        let (Some(before), Some(now)) = (&numbers, &self.unique_ids) else {
            return false;
        };
        let Some(difference) = Difference::between(&text, &self.text) else {
            return false;
        };
        let counted = (now.difference(before).count(), before.difference(now).count());
        if counted != (difference.added, difference.removed) {
            return false;
        }

        if difference.lost_last_mount && !are_mounted(state, &self.text) {
            return false;
        }
        difference
            .points
            .iter()
            .all(|point| invalidate_mount_point(state, point))
    }
}

/// The difference between two mount tables.
#[derive(Debug, PartialEq, Eq)]
struct Difference {
    added: usize,
    removed: usize,
    /// The mount points at which something was mounted or unmounted.
    points: Vec<Vec<u8>>,
    /// Whether any file system is no longer mounted anywhere. Changes to such a file system raise no more
    /// fanotify events.
    lost_last_mount: bool,
}

impl Difference {
    /// Returns the differences between two `mountinfo` snapshots. Returns `None` if invalidating the mount
    /// points' dentries on nodes would not be enough, for example because mount options have changed.
    fn between(before: &[u8], now: &[u8]) -> Option<Self> {
        let by_number = |list| {
            parse(list)
                .map(|mount| (mount.id, mount))
                .collect::<HashMap<_, _>>()
        };
        let (before, now) = (by_number(before), by_number(now));
        let (went, came) = (others(&before, &now), others(&now, &before));

        let stayed = now
            .values()
            .filter_map(|mount| Some((mount, before.get(&mount.id)?)));
        // Mount options affect permissions and atime updates.
        if stayed
            .filter(|(mount, known)| mount.is_same(known))
            .any(|(mount, known)| mount.options != known.options)
        {
            return None;
        }

        let is_on =
            |mounts: &HashMap<u32, Mount<'_>>, device| mounts.values().any(|mount| mount.device == device);
        let strict = |mount: &Mount<'_>| {
            !["noatime", "relatime"]
                .iter()
                .any(|how| mount.options[0].split(',').any(|option| option == *how))
        };
        if came
            .iter()
            .any(|mount| strict(mount) && is_on(&before, mount.device))
        {
            return None;
        }

        let mut points: Vec<_> = went
            .iter()
            .chain(&came)
            .map(|mount| mount.point.clone())
            .collect();
        points.sort();
        points.dedup();
        // Resolving a mount point must not block on a remote server.
        let may_hang = |point: &Vec<u8>| {
            now.values()
                .any(|mount| mount.may_hang() && mount.is_above(point))
        };
        if points.iter().any(|point| point == b"/" || may_hang(point)) {
            return None;
        }

        Some(Self {
            added: came.len(),
            removed: went.len(),
            points,
            lost_last_mount: went.iter().any(|mount| !is_on(&now, mount.device)),
        })
    }
}

/// Returns the mounts that are in the mount table `of`, but not in the table `than`.
fn others<'a>(of: &HashMap<u32, Mount<'a>>, than: &HashMap<u32, Mount<'_>>) -> Vec<Mount<'a>> {
    let is_other = |mount: &&Mount<'_>| than.get(&mount.id).is_none_or(|known| !known.is_same(mount));
    of.values().filter(is_other).cloned().collect()
}

/// Returns true if every file system with watched inodes is still mounted.
fn are_mounted(state: &State, list: &[u8]) -> bool {
    let mounts: Vec<_> = parse(list).collect();
    let may_ask = |mount: &&Mount<'_>| {
        let hidden = |other: &Mount<'_>| other.may_hang() && other.is_above(&mount.point);
        let is_watchable = mount.has(Property::Local) || matches!(mount.kind, "cgroup" | "cgroup2");
        is_watchable && !mounts.iter().any(hidden)
    };
    let system = |mount: &Mount<'_>| {
        let point = rustix::fs::openat(
            CWD,
            OsStr::from_bytes(&mount.point),
            OFlags::PATH | OFlags::CLOEXEC,
            Mode::empty(),
        );
        sys::file_system(point.ok()?.as_fd()).ok().map(|(_, id)| id)
    };
    let there: HashSet<_> = mounts.iter().filter(may_ask).filter_map(system).collect();
    state.records.keys().all(|key| there.contains(&key.file_system))
}

/// Invalidates a mount point's dentry on every node that caches the parent directory. Returns false if the
/// parent cannot be identified.
fn invalidate_mount_point(state: &mut State, point: &[u8]) -> bool {
    let Some(at) = point.iter().rposition(|byte| *byte == b'/') else {
        return false;
    };

    let (parent, name) = (&point[..at.max(1)], &point[at + 1..]);
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let directory = match rustix::fs::openat(CWD, OsStr::from_bytes(parent), flags, Mode::empty()) {
        Ok(directory) => directory,
        // The parent is gone, which triggers its own invalidation.
        Err(Errno::NOENT | Errno::NOTDIR) => return true,
        Err(_) => return false,
    };

    let Ok((magic, file_system)) = sys::file_system(directory.as_fd()) else {
        return false;
    };
    // Nodes cache the paths to mount points in these, which have no watches.
    if [libc::PROC_SUPER_MAGIC, libc::SYSFS_MAGIC].contains(&magic.into()) {
        return false;
    }
    let (kind, handle) = match sys::handle(directory.as_fd()) {
        Ok(handle) => handle,
        // Nothing is watched on a file system without handles.
        Err(errno) => return matches!(errno, Errno::OPNOTSUPP | Errno::OVERFLOW),
    };
    let key = Key {
        file_system,
        kind,
        handle: handle.into(),
    };

    notify_watchers(state, &key, None, |directory| Change::Name { directory, name });
    true
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOT: &str = "22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n";

    fn between(before: &[&str], now: &[&str]) -> Option<Difference> {
        let list = |mounts: &[&str]| format!("{ROOT}{}\n", mounts.join("\n"));
        Difference::between(list(before).as_bytes(), list(now).as_bytes())
    }

    fn difference(came: usize, went: usize, points: &[&str], ended: bool) -> Option<Difference> {
        Some(Difference {
            added: came,
            removed: went,
            points: points.iter().map(|point| point.as_bytes().to_vec()).collect(),
            lost_last_mount: ended,
        })
    }

    const MEMORY: &str = "25 22 0:7 / /a/b rw,relatime - tmpfs tmpfs rw";
    const BOUND: &str = "26 22 8:1 /srv /srv/bound rw,relatime - ext4 /dev/sda1 rw";

    #[test]
    fn new_mount_invalidates_its_name() {
        assert_eq!(between(&[], &[]), difference(0, 0, &[], false));
        assert_eq!(between(&[], &[MEMORY]), difference(1, 0, &["/a/b"], false));
        assert_eq!(between(&[MEMORY], &[]), difference(0, 1, &["/a/b"], true));
        assert_eq!(
            between(&[BOUND], &[MEMORY]),
            difference(1, 1, &["/a/b", "/srv/bound"], false)
        );
        // A reused mount ID.
        let other = MEMORY.replace("25 22 0:7 /", "25 22 0:7 /part");
        assert_eq!(between(&[MEMORY], &[&other]), difference(1, 1, &["/a/b"], false));
        // Mount propagation is irrelevant.
        let shared = MEMORY.replace("relatime -", "relatime shared:9 -");
        assert_eq!(between(&[MEMORY], &[&shared]), difference(0, 0, &[], false));
    }

    #[test]
    fn other_mount_changes_invalidate_everything() {
        for (before, now) in [
            // Remounted read-only.
            (vec![MEMORY], vec![MEMORY.replace("rw,relatime", "ro,relatime")]),
            // A `strictatime` mount of the root file system: every read must update the atime.
            (vec![], vec![BOUND.replace("relatime", "strictatime")]),
            (
                vec![],
                vec!["30 22 0:9 / / rw,relatime - tmpfs none rw".to_owned()],
            ),
            // The path to the mount point crosses a remote file system.
            (
                vec![],
                vec![
                    "30 22 0:9 / /mnt rw,relatime - nfs4 server:/ rw".to_owned(),
                    "31 30 0:10 / /mnt/in/it rw,relatime - tmpfs none rw".to_owned(),
                ],
            ),
        ] {
            let now: Vec<&str> = now.iter().map(String::as_str).collect();
            assert_eq!(between(&before, &now), None, "{now:?}");
        }
    }
}

//! Parses home's mount table and lists its file systems and mount points. Nodes use the list to show guests
//! each file system as a separate device.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{Read, Seek};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_link::wire::{FILE_SYSTEMS_MAX, MOUNT_POINTS_MAX, MountPoint};
use afield_linux::proc::mountinfo::{MOUNTS, Mount, MountNames, parse};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{AtFlags, CWD, StatxFlags, statx};
use tracing::warn;

fn as_point(mount: &Mount<'_>, file_system: usize, device: u64) -> MountPoint {
    MountPoint {
        may_hang: mount.may_hang(),
        path: mount.point.clone(),
        file_system: file_system as u32,
        device: rustix::fs::makedev((device >> 32) as u32, device as u32),
        id: mount.id,
    }
}

/// Home's file systems, as last announced to a node.
#[derive(Debug, Default)]
pub struct MountSnapshot {
    /// The open `mountinfo` file. If it is unavailable, all file systems share one device number on the node.
    list: Option<File>,
    systems: FileSystems,
}

impl MountSnapshot {
    /// Reads the initial mount table.
    pub fn new() -> Self {
        let mut snapshot = Self {
            list: File::open(MOUNTS)
                .inspect_err(|error| warn!("{MOUNTS}: {error}"))
                .ok(),
            systems: FileSystems::default(),
        };
        snapshot.reload();
        snapshot
    }

    fn reload(&mut self) {
        let mut text = Vec::new();
        if let Some(list) = &mut self.list {
            let read = list.rewind().and_then(|()| list.read_to_end(&mut text));
            if let Err(error) = read {
                return warn!("{MOUNTS}: {error}");
            }
            self.systems = FileSystems::of(&text, &self.systems.devices, device);
        }
    }

    /// Polls the mount table. Returns true if it changed in a way that must be announced to the node.
    pub fn poll_changes(&mut self) -> bool {
        let Some(list) = &self.list else {
            return false;
        };
        let at_once = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let mut polls = [PollFd::new(list, PollFlags::PRI)];
        if !matches!(poll(&mut polls, Some(&at_once)), Ok(ready) if ready > 0) {
            return false;
        }
        let before = self.systems.clone();
        self.reload();
        before != self.systems
    }

    /// Returns the mount points of home's file systems, with that of the root file system last.
    pub fn points(&self) -> Vec<MountPoint> {
        self.systems
            .points
            .iter()
            .chain(&self.systems.root)
            .cloned()
            .collect()
    }

    /// Returns the last path components of all of home's mount points.
    pub fn names(&self) -> &MountNames {
        &self.systems.names
    }

    /// Returns the device numbers of the first `count` file systems announced to the node. `count` is how
    /// many file systems the node can show to guests as separate devices.
    pub fn separate_devices(&self, count: u32) -> Vec<u64> {
        let devices = self.systems.devices.iter();
        devices.take(count as usize).copied().collect()
    }

    /// Returns the file system's index for each mount that such a node makes before it starts a job, by mount ID. It does not wait
    /// for those that may hang.
    pub fn early_mounts(&self, count: u32) -> HashMap<u64, usize> {
        fn path(point: &MountPoint) -> &Path {
            Path::new(OsStr::from_bytes(&point.path))
        }

        let FileSystems { points, root, .. } = &self.systems;
        let late = Vec::from_iter(points.iter().filter(|point| point.may_hang).map(path));
        let is_early = |point: &&MountPoint| {
            point.file_system < count && !late.iter().any(|outer| path(point).starts_with(outer))
        };
        (points.iter().filter(is_early).chain(root))
            .map(|point| (point.id.into(), point.file_system as usize))
            .collect()
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct FileSystems {
    /// Device numbers of home's file systems, starting with the root file system.
    devices: Vec<u64>,
    points: Vec<MountPoint>,
    root: Option<MountPoint>,
    names: MountNames,
}

/// Returns the device number that `stat` reports for a mount's files. For btrfs subvolumes it differs from
/// the one in `mountinfo`.
fn device(mount: &Mount<'_>) -> Option<u64> {
    let (mut major, mut minor) = mount.device;
    if mount.kind == "btrfs" {
        let path = Path::new(OsStr::from_bytes(&mount.point));
        let found = statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW, StatxFlags::TYPE).ok()?;
        (major, minor) = (found.stx_dev_major, found.stx_dev_minor);
    }
    Some(u64::from(major) << 32 | u64::from(minor))
}

impl FileSystems {
    /// Builds the list of home's file systems from the text of `mountinfo`. `before` holds the device numbers
    /// from the previous list. A file system that is still mounted keeps its index.
    fn of(list: &[u8], before: &[u64], device: impl Fn(&Mount<'_>) -> Option<u64>) -> Self {
        let mounts: Vec<_> = parse(list).collect();
        let mut children: HashMap<u32, Vec<&Mount<'_>>> = HashMap::new();
        for mount in &mounts {
            children.entry(mount.parent).or_default().push(mount);
        }

        let on = |mount: &Mount<'_>| children.get(&mount.id).map(Vec::as_slice).unwrap_or_default();
        let top = |mount: &Mount<'_>| !on(mount).iter().any(|child| child.point == mount.point);
        let Some(root) = mounts.iter().find(|mount| mount.point == b"/" && top(mount)) else {
            return Self::default();
        };

        let mut seen = Vec::new();
        let mut search = vec![root];
        // Each mount has one parent, so none is visited twice.
        while let Some(mount) = search.pop() {
            let beside = on(mount);
            for child in beside {
                let is_hidden = beside
                    .iter()
                    .any(|other| other.id != child.id && other.is_above(&child.point));
                if !is_hidden && child.id != mount.id {
                    search.push(child);
                    // Skip autofs: accessing it would trigger the mount.
                    if top(child) && child.kind != "autofs" {
                        seen.push(*child);
                    }
                }
            }
        }
        seen.sort_by(|one, other| one.point.cmp(&other.point));
        let seen: Vec<_> = seen
            .into_iter()
            .filter_map(|mount| Some((device(mount)?, mount)))
            .collect();

        let mut systems = Self {
            devices: device(root).into_iter().collect(),
            points: Vec::new(),
            root: device(root).map(|device| as_point(root, 0, device)),
            names: MountNames::new(),
        };
        for mount in &mounts {
            if let Some(name) = mount.point.rsplit(|byte| *byte == b'/').next() {
                *systems.names.entry(name.into()).or_default() |= mount.may_hang();
            }
        }
        systems.devices.extend(before.iter().skip(1));

        let mut is_whole = true;
        for (device, mount) in &seen {
            let is_free = |known: &u64| !seen.iter().any(|(other, _)| other == known);
            // The root's index is never reused.
            let place = match systems.devices.iter().position(|known| known == device) {
                None => systems.devices.iter().skip(1).position(is_free).map(|at| at + 1),
                known => known,
            };
            let number = place.unwrap_or(systems.devices.len());
            if number >= FILE_SYSTEMS_MAX || systems.points.len() >= MOUNT_POINTS_MAX {
                // The node must learn that some file systems were omitted and appear as part of others.
                is_whole = false;
                continue;
            }
            match systems.devices.get_mut(number) {
                Some(known) => *known = *device,
                None => systems.devices.push(*device),
            }
            systems.points.push(as_point(mount, number, *device));
        }
        if !is_whole {
            systems.points.push(MountPoint::left_out());
        }
        systems
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn points(list: &str) -> Vec<(String, u32, bool)> {
        let device = |mount: &Mount<'_>| Some(u64::from(mount.device.0) << 32 | u64::from(mount.device.1));
        FileSystems::of(list.as_bytes(), &[], device)
            .points
            .into_iter()
            .map(|point| {
                let path = String::from_utf8(point.path).unwrap();
                (path, point.file_system, point.may_hang)
            })
            .collect()
    }

    fn expected(points: &[(&str, u32, bool)]) -> Vec<(String, u32, bool)> {
        points
            .iter()
            .map(|(path, system, hangs)| ((*path).to_owned(), *system, *hangs))
            .collect()
    }

    #[test]
    fn file_systems_are_told_apart_by_their_numbers() {
        let list = "\
            22 1 8:1 / / rw,relatime shared:1 - ext4 /dev/sda1 rw\n\
            23 22 0:5 / /proc rw - proc proc rw\n\
            24 22 8:1 /srv /same rw - ext4 /dev/sda1 rw\n\
            25 22 0:7 / /with\\040space rw - tmpfs tmpfs rw\n\
            26 22 0:8 / /mnt rw shared:4 master:1 - nfs4 server:/export rw\n\
            27 25 0:5 /sys /with\\040space/sys rw - proc proc rw\n";
        let there = [
            ("/mnt", 1, true),
            ("/proc", 2, false),
            ("/same", 0, false),
            ("/with space", 3, false),
            ("/with space/sys", 2, false),
        ];
        assert_eq!(points(list), expected(&there));
        let names = FileSystems::of(list.as_bytes(), &[], |_| Some(1)).names;
        assert_eq!(
            (
                names.get(&b"mnt"[..]),
                names.get(&b"sys"[..]),
                names.get(&b"srv"[..])
            ),
            (Some(&true), Some(&false), None)
        );
    }

    #[test]
    fn too_many_file_systems_are_reported() {
        let device = |mount: &Mount<'_>| Some(u64::from(mount.device.1));
        let of = |count: usize| {
            let mounts = (1..=count).map(|id| format!("{} 1 0:{id} / /m{id} rw - tmpfs x rw\n", id + 1));
            let list = format!("1 0 0:99 / / rw - ext4 x rw\n{}", mounts.collect::<String>());
            FileSystems::of(list.as_bytes(), &[], device).points
        };
        let all = of(FILE_SYSTEMS_MAX - 1);
        assert_eq!(all.len(), FILE_SYSTEMS_MAX - 1);
        assert!(!all.contains(&MountPoint::left_out()));
        let most = of(FILE_SYSTEMS_MAX + 2);
        assert_eq!(
            (most.len(), most.last()),
            (FILE_SYSTEMS_MAX, Some(&MountPoint::left_out()))
        );
    }

    #[test]
    fn surviving_mounts_keep_their_numbers() {
        let device = |mount: &Mount<'_>| Some(u64::from(mount.device.1));
        let inspect = |before: &[u64], list: &str| FileSystems::of(list.as_bytes(), before, device);
        let root = "1 0 0:1 / / rw - ext4 x rw\n";
        let first = inspect(
            &[],
            &format!("{root}2 1 0:2 / /b rw - tmpfs x rw\n3 1 0:3 / /c rw - tmpfs x rw\n"),
        );
        assert_eq!(first.devices, [1, 2, 3]);
        let second = inspect(&first.devices, &format!("{root}3 1 0:3 / /c rw - tmpfs x rw\n"));
        assert_eq!(
            (second.devices.as_slice(), second.points[0].file_system),
            ([1, 2, 3].as_slice(), 2)
        );
        let list = format!(
            "{root}4 1 0:4 / /a rw - tmpfs x rw\n3 1 0:3 / /c rw - tmpfs x rw\n5 1 0:5 / /d rw - tmpfs x rw\n"
        );
        let third = inspect(&second.devices, &list);
        assert_eq!(third.devices, [1, 4, 3, 5]);
        let numbers: Vec<_> = third.points.iter().map(|point| point.file_system).collect();
        assert_eq!(numbers, [1, 2, 3]);
    }

    #[test]
    fn covered_mounts_are_omitted() {
        let list = "\
            27 1 254:0 / / rw - ext4 /dev/vda rw\n\
            24 27 0:6 / /dev rw - devtmpfs none rw\n\
            26 24 0:24 / /dev/pts rw - devpts none rw\n\
            29 26 0:26 / /dev/pts rw - devpts none rw\n\
            30 27 0:30 / /a/b rw - tmpfs none rw\n\
            31 27 0:31 / /a rw - tmpfs none rw\n\
            32 31 0:32 / /a/c rw - autofs none rw\n\
            33 31 0:33 / /a/d rw - autofs none rw\n\
            34 33 0:34 / /a/d rw - fuse.sshfs none rw\n\
            35 30 0:35 / /a/b/e rw - tmpfs none rw\n";
        let there = [
            ("/a", 1, false),
            ("/a/d", 2, true),
            ("/dev", 3, false),
            ("/dev/pts", 4, false),
        ];
        assert_eq!(points(list), expected(&there));
        // The root, too, can be mounted over.
        let list = "1 1 0:1 / / rw - rootfs none rw\n2 1 0:2 / / rw - ext4 x rw\n3 2 0:3 / /x rw - tmpfs x rw\n\
            4 1 0:4 / /y rw - tmpfs x rw\n";
        assert_eq!(points(list), expected(&[("/x", 1, false)]));
        assert!(points("nonsense\n - \n").is_empty());
    }
}

//! The mounts of home's file systems in the sandbox, with their IDs on both machines.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_link::wire::{DeviceNumbers, MountPoint};
use afield_linux::Pid;
use afield_sync::{Mutex, rank};
use serde::{Deserialize, Serialize};

/// The IDs that the node's kernel has assigned to the mounts of home's file systems.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct MountIds {
    /// The mount IDs that home's file systems have in the node's kernel.
    pub mounts: Vec<u64>,
    /// Device numbers (`st_dev`) of the FUSE connections.
    pub devices: Vec<u64>,
}

/// The pid of the mount helper process inside the sandbox. The sandbox's init forks this helper because
/// looking up a mount point may block indefinitely.
pub const MOUNT_HELPER: Pid = Pid::new(2);

/// Tracks where home's file systems are mounted in the sandbox. Holds the mount points and the resulting
/// mount IDs.
#[derive(Debug, Default)]
pub struct MountPoints {
    /// The mount points of home's file systems, with the root mount last.
    points: Mutex<Vec<MountPoint>, rank::MountPoints>,
    made: Mutex<MountIds>,
    /// The IDs that those mounts have in the namespaces of contained jobs.
    copies: Mutex<Vec<u64>>,
    /// Whether the latest attempt to mount home's file systems has finished, successfully or not. While this
    /// flag is set, the mount IDs in `made` are current.
    is_made: AtomicBool,
    /// True once the first attempt to mount home's file systems in the sandbox has finished.
    was_made: AtomicBool,
}

impl MountPoints {
    /// Records that home's file systems are about to be mounted at `points` in the sandbox.
    pub(crate) fn begin(&self, points: &[MountPoint]) {
        self.is_made.store(false, Ordering::Release);
        *self.points.lock() = points.to_vec();
    }

    /// Records that the node has finished mounting home's file systems. `made` holds their mount IDs and
    /// device numbers, or is `None` if mounting failed.
    pub fn end(&self, made: Option<MountIds>) {
        if let Some(made) = made {
            *self.made.lock() = made;
        }
        self.is_made.store(true, Ordering::Release);
        self.was_made.store(true, Ordering::Release);
    }

    /// Returns whether each of home's file systems can have its own FUSE connection. `connections` is the
    /// number of connections available.
    pub fn have_own_connections(&self, connections: usize) -> bool {
        self.points
            .lock()
            .iter()
            .all(|point| (point.file_system as usize) < connections)
    }

    /// Returns whether home's file systems are still being mounted for the first time. During that phase, the
    /// sandbox contains only afield's setup processes.
    pub fn is_building(&self) -> bool {
        !self.was_made.load(Ordering::Acquire)
    }

    /// Returns whether a mount ID belongs to one of home's file systems.
    pub fn is_mount(&self, number: u64) -> bool {
        self.made.lock().mounts.contains(&number) || self.copies.lock().contains(&number)
    }

    /// Records the IDs of a contained job's mounts of home's file systems.
    pub fn add_copies(&self, ids: &[u64]) {
        self.copies.lock().extend(ids);
    }

    /// Undoes [`Self::add_copies`]. A newer job may already have the same IDs.
    pub fn remove_copies(&self, ids: &[u64]) {
        let mut copies = self.copies.lock();
        for id in ids {
            if let Some(index) = copies.iter().position(|other| other == id) {
                copies.swap_remove(index);
            }
        }
    }

    /// Returns pairs of a file system's `st_dev` at home and its `st_dev` on this node. Only file systems
    /// with their own FUSE connection are included.
    pub fn device_numbers(&self) -> DeviceNumbers {
        let (points, made) = (self.points.lock(), self.made.lock());
        let pair = |point: &MountPoint| Some((point.device, *made.devices.get(point.file_system as usize)?));
        points.iter().filter_map(pair).collect()
    }

    /// Returns the device number of a FUSE connection on this node.
    pub fn device_of(&self, connection: usize) -> Option<u64> {
        self.made.lock().devices.get(connection).copied()
    }

    /// Reverses [`Self::device_of`].
    pub fn connection_of(&self, device: u64) -> Option<usize> {
        self.made.lock().devices.iter().position(|other| *other == device)
    }

    /// Translates a device number of home into this node's.
    pub fn device(&self, home: u64) -> Option<u64> {
        self.device_numbers()
            .into_iter()
            .find_map(|(of_home, here)| (of_home == home).then_some(here))
    }

    /// Translates a device number of this node into home's.
    pub fn home_device(&self, device: u64) -> Option<u64> {
        let (points, made) = (self.points.lock(), self.made.lock());
        let is_it = |point: &&MountPoint| made.devices.get(point.file_system as usize) == Some(&device);
        Some(points.iter().find(is_it)?.device)
    }

    /// Returns home's number of the file system that serves the files of home's mount `id` on this node: its
    /// own if it has a FUSE connection, otherwise that of the closest mount around it that has one.
    pub fn serving_device(&self, id: u64) -> Option<u64> {
        let (points, made) = (self.points.lock(), self.made.lock());
        let mount = points
            .iter()
            .find(|point| u64::from(point.id) == id && !point.path.is_empty())?;
        let path = Path::new(OsStr::from_bytes(&mount.path));

        points
            .iter()
            .filter(|point| (point.file_system as usize) < made.devices.len())
            .filter(|point| path.starts_with(OsStr::from_bytes(&point.path)))
            .max_by_key(|point| point.path.len())
            .map(|point| point.device)
    }

    /// Returns the mount ID at home of the file system with device number `home`. If the file system is
    /// mounted more than once, picks the mount with the shortest path.
    pub fn mount_of(&self, home: u64) -> Option<u32> {
        let points = self.points.lock();
        let of_device = points.iter().filter(|point| point.device == home);
        of_device
            .min_by_key(|point| point.path.len())
            .map(|point| point.id)
    }

    /// Returns the mount ID that `path` has at home. The longest matching mount point determines the result.
    pub fn mount_at(&self, path: &Path) -> Option<u32> {
        let points = self.points.lock();
        let around = points
            .iter()
            .filter(|point| path.starts_with(OsStr::from_bytes(&point.path)));
        around.max_by_key(|point| point.path.len()).map(|point| point.id)
    }

    /// Returns whether home has a mount point at or below an absolute path.
    pub fn has_point_within(&self, path: &Path) -> bool {
        let is_within = |point: &MountPoint| Path::new(OsStr::from_bytes(&point.path)).starts_with(path);
        self.points.lock().iter().any(is_within)
    }

    /// Returns whether process `inner` takes part in mounting home's file systems. The sandbox's init always
    /// counts, and its mount helper counts while mounting is in progress. Until the initial mounts are
    /// complete, every process counts.
    ///
    /// `inner` is a pid in the sandbox's pid namespace.
    pub fn is_mounter(&self, inner: Pid) -> bool {
        inner == Pid::INIT
            || inner == MOUNT_HELPER && !self.is_made.load(Ordering::Acquire)
            || self.is_building()
    }
}

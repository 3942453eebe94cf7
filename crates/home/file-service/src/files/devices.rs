//! Classifies home's file systems, and keeps inode numbers unique when several share one FUSE mount.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::OnceLock;

use afield_link::identity::{NumberSpace, merged_inode};
use afield_linux::file_systems::{FileSystemType, Property};
use afield_sync::RwLock;
use rustix::fs::{FileType, Statx, StatxAttributes};

use super::inodes::device_of;
use crate::chain::{SEPARATE_MOUNT, TRANSLATED_MOUNT};
use crate::coherence::FileSystem;

/// Whether a file system reports reliable file sizes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SizeReliability {
    /// An ordinary file system, such as ext4, whose reported file sizes are accurate.
    Real,
    /// A pseudo file system that generates contents on read; sizes are meaningless.
    Pseudo,
    /// An unrecognized file system. A file that reports a size of zero may still have contents.
    Unknown,
}

#[derive(Debug, Clone, Copy, Default)]
struct Device {
    class: Option<SizeReliability>,
    file_system: Option<FileSystem>,
}

/// How a node shows home's file systems.
#[derive(Debug, Default)]
pub struct Separation {
    /// The device numbers of the file systems that have a FUSE connection, by its index. Guests see their inode
    /// numbers unchanged. On all others except the root file system, they are remapped to avoid collisions.
    pub devices: Vec<u64>,
    /// The connection of each mount that the node makes before it starts a job, by mount ID.
    pub mounts: HashMap<u64, usize>,
}

/// The file systems at home that the file server has encountered while serving one node.
#[derive(Debug)]
pub struct Devices {
    /// Device number of the root file system.
    root_device: u64,
    separation: RwLock<Separation>,
    /// The user whose files a layer may show in another file system than the one that stores them.
    redirected_user: Option<u32>,
    /// The device number of nsfs, once a guest has looked up a namespace file.
    namespaces: OnceLock<u64>,
    table: RwLock<HashMap<u64, Device>>,
}

impl Devices {
    /// Creates a table of home's file systems whose root has the device number `first`.
    pub fn new(first: u64, redirected_user: Option<u32>) -> Self {
        Self {
            root_device: first,
            separation: RwLock::default(),
            redirected_user,
            namespaces: OnceLock::new(),
            table: RwLock::default(),
        }
    }

    /// Sets the list of home's file systems that have their own device number on the node. Their inode
    /// numbers cannot collide with those of other file systems, so guests see them unchanged.
    pub fn set_separate(&self, separation: Separation) {
        *self.separation.write() = separation;
        // A new mount may reuse a device number.
        self.table.write().clear();
    }

    /// Lets guests see the inode numbers of the file system `device` unchanged.
    ///
    /// This is used for `/proc/PID/ns` files, because programs identify a namespace by its inode number.
    /// Those numbers cannot collide with other `/proc` files, since the kernel allocates both from one pool.
    pub fn preserve_inode_numbers(&self, device: u64) {
        self.namespaces.get_or_init(|| device);
    }

    /// Returns the inode number shown to guests.
    pub fn inode(&self, device: u64, inode: u64) -> u64 {
        let separate = &self.separation.read().devices;
        if device == self.root_device || separate.contains(&device) || self.namespaces.get() == Some(&device)
        {
            return inode;
        }
        merged_inode(libc::makedev((device >> 32) as u32, device as u32), inode)
    }

    /// Returns the file system within which the inode number that guests see for a file is unique.
    pub fn number_space(&self, stat: &Statx) -> NumberSpace {
        let (separation, device) = (self.separation.read(), device_of(stat));
        let index = match device == self.root_device {
            true => Some(0),
            false => separation.devices.iter().position(|other| *other == device),
        };

        let mount = stat.stx_mnt_id & !(SEPARATE_MOUNT | TRANSLATED_MOUNT);
        let is_mounted = index.is_some() && separation.mounts.get(&mount) == index.as_ref();
        // The node mounts only on directories and regular files.
        let is_special_root = stat.stx_attributes.contains(StatxAttributes::MOUNT_ROOT)
            && !matches!(
                FileType::from_raw_mode(stat.stx_mode.into()),
                FileType::Directory | FileType::RegularFile
            );
        NumberSpace {
            file_system: index.map_or(NumberSpace::MERGED, |index| index as u8),
            is_elsewhere: !is_mounted || is_special_root || self.redirected_user == Some(stat.stx_uid),
        }
    }

    /// Returns whether the file system that contains `file` is a regular, pseudo or unknown one. This
    /// determines whether its file sizes can be trusted.
    pub fn class(&self, device: u64, file: impl AsFd) -> SizeReliability {
        if let Some(class) = self.device(device).class {
            return class;
        }
        let class = match FileSystemType::of(file) {
            Ok(kind) if kind.has(Property::RealSizes) => SizeReliability::Real,
            Ok(kind) if kind.has(Property::Pseudo) => SizeReliability::Pseudo,
            Ok(_) => SizeReliability::Unknown,
            Err(_) => return SizeReliability::Unknown,
        };
        let mut table = self.table.write();
        if let Some(entry) = table.get_mut(&device) {
            entry.class = Some(class);
        }
        class
    }

    /// Returns how changes can be detected on the file system `device`, which contains `file`.
    pub fn file_system(&self, device: u64, file: impl AsFd) -> super::Result<FileSystem> {
        if let Some(known) = self.device(device).file_system {
            return Ok(known);
        }
        let file_system = FileSystem::of(file)?;
        let mut table = self.table.write();
        if let Some(entry) = table.get_mut(&device) {
            entry.file_system = Some(file_system);
        }
        Ok(file_system)
    }

    /// Takes the root file system for one of another kind.
    pub fn assume(&self, file_system: FileSystem) {
        let mut table = self.table.write();
        table.entry(self.root_device).or_default().file_system = Some(file_system);
    }

    fn device(&self, device: u64) -> Device {
        let table = self.table.read();
        if let Some(&found) = table.get(&device) {
            return found;
        }
        drop(table);
        let mut table = self.table.write();
        *table.entry(device).or_default()
    }
}

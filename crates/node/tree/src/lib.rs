//! The node's state of home's file tree: the file client, the mounts and the grafted devices.
//!
//! Every part of a session may query this. The crate never serves a FUSE request and never sends a file request; the FUSE
//! server does both.

mod exclusive;
pub mod mounts;
mod names;
mod path_walk;
mod snapshot_file;

use std::ffi::CString;
use std::ops::DerefMut;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use afield_abi::fuse::Statx;
use afield_context::Context;
use afield_file_client::{Client, StatCall};
use afield_fuse_device::HANDLE;
use afield_fuse_device::grafts::Grafts;
use afield_guests::sys::inodes;
use afield_guests::sys::inodes::FuseInode;
use afield_link::shortcuts::Shortcut;
use afield_linux::{Errno, Pid};
use afield_sync::{RwLock, RwLockReadGuard, rank};

use crate::exclusive::Exclusive;
use crate::mounts::MountPoints;
pub use crate::names::{UncertainName, unnamed_target};
pub use crate::path_walk::GuestPath;
use crate::snapshot_file::SnapshotFile;
pub use crate::snapshot_file::unnamed_file;

/// The node's view of home's tree.
#[derive(Debug)]
pub struct Tree {
    client: RwLock<Client, rank::FileClient>,
    pub mounts: MountPoints,
    /// Directory entries that the node adds, so that guests can reach its devices and driver files.
    pub grafts: Grafts,
    /// Whether a writable shared mapping may exist. It changes only while the client is locked.
    has_mappings: AtomicBool,
}

/// The file of a new mapping.
#[derive(Debug, Clone, Copy)]
pub enum Backing {
    /// An open file that the guest got from a process at home.
    Object(u64),
    /// An inode of home's tree.
    Inode(u64),
    /// Any file of home's tree that guests have open for reading and writing.
    Unknown,
}

impl Tree {
    pub fn new(context: &Context, has_content_cache: bool) -> Self {
        let mut client = Client::new(
            context.user(),
            context.owners().copied(),
            has_content_cache,
            Instant::now(),
        );
        client.snapshots.set_disk(Box::<SnapshotFile>::default());

        Self {
            client: RwLock::new(client),
            mounts: MountPoints::default(),
            grafts: Grafts::default(),
            has_mappings: AtomicBool::new(false),
        }
    }

    /// Locks the client for a change that sends nothing. Inputs go through the FUSE server.
    pub fn client(&self) -> impl DerefMut<Target = Client> {
        Exclusive::lock(&self.client)
    }

    /// Locks the client for a query, which other threads may make at the same time.
    pub fn cached(&self) -> RwLockReadGuard<'_, Client> {
        self.client.read()
    }

    /// Runs a shortcut outside the client unless it is switched off, and counts it if it answers.
    pub fn try_shortcut<T>(&self, shortcut: Shortcut, answer: impl FnOnce() -> Option<T>) -> Option<T> {
        let is_used = self.cached().uses(shortcut);
        is_used.then(answer)?.inspect(|_| self.cached().count(shortcut))
    }

    /// Returns whether any guest may hold a lock, in which case closes must reach home promptly.
    pub fn has_locks(&self) -> bool {
        self.cached().locks.has_any()
    }

    /// Returns the FUSE inode ID of the file at home that the link `/proc/{tid}/{what}` refers to.
    pub fn inode_of(&self, tid: Pid, what: &str) -> Option<u64> {
        let link = CString::new(format!("/proc/{tid}/{what}")).ok()?;
        let FuseInode { mount, inode } = inodes::fuse_inode(&link)?;
        self.mounts.is_mount(mount).then_some(inode)
    }

    /// Answers a `stat` call from the caches. Returns the file's attributes, and its device number on this node.
    pub fn status(&self, call: StatCall<'_>) -> Option<Result<(Statx, u64), Errno>> {
        let result = self.cached().status(call)?;
        Some(match result {
            Ok(status) => Ok((status.record, self.mounts.device_of(status.connection)?)),
            Err(errno) => Err(errno),
        })
    }

    /// Records that home's file systems are about to be mounted at `points` in the sandbox.
    pub fn begin_mounts(&self, points: &[afield_link::wire::MountPoint]) {
        self.mounts.begin(points);
        self.client().begin_mounts();
    }

    /// Returns whether a writable shared mapping may exist, whose stores must reach home before a guest's next message.
    pub fn has_mappings(&self) -> bool {
        self.has_mappings.load(Ordering::SeqCst)
    }

    /// Starts tracking stores to `file`. Returns the inodes that were not tracked before, or `None` if no file can be meant.
    pub fn begin_mapping(&self, file: Backing) -> Option<Vec<u64>> {
        let mut client = self.client();
        let inodes = match file {
            Backing::Object(handle) => vec![HANDLE | handle],
            Backing::Inode(inode) if client.is_mappable(inode) => vec![inode],
            _ => client.mappable_inodes(),
        };
        if inodes.is_empty() {
            return None;
        }
        let new = client.snapshots.begin(inodes);
        self.has_mappings.store(true, Ordering::SeqCst);
        Some(new)
    }

    /// Handles the release of an open file. If no other one of `inode` can be mapped for writing, stops tracking its pages.
    pub fn end_mappings(&self, inode: u64) {
        if !self.has_mappings() {
            return;
        }

        let mut client = self.client();
        if !client.is_mappable(inode) {
            client.snapshots.end(inode);
            let is_active = !client.snapshots.inodes().is_empty();
            self.has_mappings.store(is_active, Ordering::SeqCst);
        }
    }
}

//! Finds the file or socket at home behind a guest's descriptor.

use std::sync::Arc;

use afield_context::Context;
use afield_fuse_device::{HANDLE, RESERVED_BITS, SPECIAL};
use afield_guests::descriptors::{Descriptor, DescriptorKind, descriptor_kind, look_up};
use afield_guests::links::MagicLink;
use afield_linux::{Pid, ThreadFd};
use afield_proxies::Proxies;
use afield_tree::Tree;
use tracing::debug;

use crate::LowerParts;
use crate::installer::Installer;
use crate::node_directories::NodeDirectories;
use crate::sockets::promotion::own_handle;

/// Tells where the files behind guests' descriptors and paths are.
#[derive(Debug)]
pub struct Descriptors {
    pub(crate) context: Arc<Context>,
    pub(crate) tree: Arc<Tree>,
    pub(crate) proxies: Arc<Proxies>,
    /// Tells apart the open files of one inode.
    pub installer: Arc<Installer>,
    /// The node's own directories in the sandbox.
    pub directories: NodeDirectories,
    pub mappings: crate::lock_memory::MappingRules,
}

impl Descriptors {
    pub(crate) fn new(parts: &LowerParts, installer: Arc<Installer>) -> Self {
        Self {
            context: Arc::clone(&parts.context),
            tree: Arc::clone(&parts.tree),
            proxies: Arc::clone(&parts.proxies),
            installer,
            directories: NodeDirectories::default(),
            mappings: Default::default(),
        }
    }

    /// Returns whether a descriptor refers to a file in a directory of `--node-dir` or `--node-volume`.
    pub(crate) fn is_in_node_directory(&self, tid: Pid, number: u32) -> bool {
        self.directories
            .has(&self.tree, tid, MagicLink::Descriptor(number))
    }

    /// Returns whether a descriptor refers to a pipe, socket or other non-seekable file that is open at home.
    pub(crate) fn is_stream(&self, tid: Pid, number: u64) -> bool {
        let handle = self.home_handle(tid, number as u32);
        handle.is_some_and(|handle| !self.proxies.handles().is_seekable(handle))
    }

    /// Returns whether a guest's descriptor refers to an ordinary file at home, which `epoll_ctl` must
    /// reject. The node's kernel would accept it, because all FUSE files are pollable.
    pub(super) fn is_plain_file(&self, tid: Pid, number: u32) -> bool {
        let Some(descriptor) = look_up(tid, number) else {
            return false;
        };
        if descriptor.inode & (HANDLE | SPECIAL) != 0 {
            let handle = self.proxies.object_of(descriptor.inode);
            return handle.is_some_and(|handle| self.proxies.handles().is_seekable(handle));
        }
        self.tree.mounts.is_mount(descriptor.mount)
    }

    /// Returns the handle of the file or socket at home behind descriptor `number` of guest thread `tid`.
    pub(super) fn home_handle(&self, tid: Pid, number: u32) -> Option<u64> {
        match descriptor_kind(tid, number)? {
            DescriptorKind::Handle(handle) => Some(handle),
            DescriptorKind::Private => None,
            // This costs a fraction of reading `fdinfo`.
            DescriptorKind::File
                if self
                    .tree
                    .inode_of(tid, &format!("fd/{number}"))
                    .is_some_and(|inode| inode & RESERVED_BITS == 0) =>
            {
                None
            }
            DescriptorKind::File => self.home_object(tid, number).map(|(handle, _)| handle),
        }
    }

    /// Like [`Self::home_object`], but cheaper for descriptors that are not open at home.
    pub(super) fn open_file(&self, tid: Pid, number: u32) -> Option<(u64, Descriptor)> {
        self.home_handle(tid, number)
            .and_then(|_| self.home_object(tid, number))
    }

    /// Returns the handle of the file or socket at home behind a guest's descriptor, with the descriptor's
    /// flags and offset. Unlike [`Self::home_handle`], it tells a reopened file from the original.
    pub(super) fn home_object(&self, tid: Pid, number: u32) -> Option<(u64, Descriptor)> {
        let descriptor = look_up(tid, number)?;
        // The node's own file systems may use any inode number.
        if descriptor.inode & (HANDLE | SPECIAL) == 0 || self.is_in_node_directory(tid, number) {
            return None;
        }

        let (context, proxies) = (&self.context, &self.proxies);
        let named = proxies.object_of(descriptor.inode)?;
        if descriptor.inode & HANDLE != 0 && !proxies.handles().is_reopened(named) {
            return Some((named, descriptor));
        }

        // The open files on one inode can differ in everything, as the ends of a FIFO do.
        let pid = context
            .guests
            .process_in_sandbox(tid, context.guests.pid_of(tid)?);
        let own = own_handle(
            &self.tree,
            &self.proxies,
            &self.installer,
            ThreadFd::new(pid, number),
            named,
            &descriptor,
        );
        let own = own.inspect_err(|errno| debug!("identifying descriptor {number} of {pid}: {errno}"));
        Some((own.unwrap_or(named), descriptor))
    }
}

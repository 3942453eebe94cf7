//! The node's access to home's files.
//!
//! Owns the file service, the access rules of the session's view, and the mount table that the node has been sent. It holds no
//! request: `files` executes those.

pub(crate) mod confinement;
pub(crate) mod delegation;
mod download_names;
pub(crate) mod downloads;
pub(crate) mod loan;
mod mounts;
pub(crate) mod node_directories;
mod programs;
mod seeds;
mod tracked_files;
mod unused_volumes;
mod volume_projects;

pub(crate) use volume_projects::VolumeError;

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::mapped_files::MappedFiles;
use afield_confine::copies::{Cause, Destination};
use afield_dial::mounts::MountSnapshot;
use afield_file_service::files::FileService;
use afield_link::copies::{CopyReply, CopyRequest};
use afield_link::resources::NodeResources;
use afield_link::wire::presentable;
use afield_rpc::CallError;
use afield_sync::Mutex;
use afield_view::{Guard, View};

use self::confinement::Confinement;
use self::downloads::Downloads;
use self::mounts::Mounts;
use crate::session::error::SessionError;
use crate::session::link::NodeLink;

/// Home's files and the access rules, as they apply to one node.
#[derive(Debug)]
pub(crate) struct Export {
    /// Executes the node's FUSE requests.
    files: Arc<FileService>,
    confinement: Confinement,
    mounts: Mounts,
    downloads: Downloads,
    download_names: Mutex<BTreeSet<String>>,
    link: Arc<NodeLink>,
}

impl Export {
    /// `announced` is the mount table that the node got in the handshake.
    pub(super) fn new(
        link: &Arc<NodeLink>,
        files: FileService,
        confinement: Confinement,
        announced: MountSnapshot,
    ) -> Self {
        let files = Arc::new(files);
        Self {
            mounts: Mounts::new(announced, link.welcome().file_systems, &files),
            files,
            confinement,
            downloads: Downloads::default(),
            download_names: Mutex::default(),
            link: Arc::clone(link),
        }
    }

    /// Returns what the present jobs use of the node, with their volumes.
    pub fn resources(&self) -> Arc<NodeResources> {
        self.confinement.loan().resources()
    }

    /// Returns the settings of [all jobs](View::of_session) that the session may serve.
    pub fn view(&self) -> &View {
        self.confinement.view()
    }

    /// Returns whether jobs can write to directories of the node.
    pub fn changes_node(&self) -> bool {
        !self.resources().writable_directories().is_empty()
    }

    /// Returns the latest time that jobs can have given a file so far, at home or on the node.
    pub fn latest_time(&self) -> Duration {
        let on_node = self.link.latest_time(&self.resources());
        self.files.latest_date().max(on_node.unwrap_or_default())
    }

    pub fn guard(&self) -> &Arc<Guard> {
        &self.confinement.guard
    }

    /// Returns the settings for copies from and to the node's volumes.
    pub fn destination<'a>(&'a self, state: &'a Path, umask: u32) -> Destination<'a> {
        Destination {
            node: self.link.name(),
            guard: self.guard(),
            state,
            umask,
        }
    }

    /// Sends a request about a volume's files, and waits for the reply.
    pub fn ask_for_copy(&self, request: CopyRequest) -> Result<CopyReply, Cause> {
        let reply = self.link.node().copy(request).map_err(|error| error.to_string());
        reply.flatten().map_err(|why| Cause::Node(presentable(&why)))
    }

    /// Sends home's mount points to the node if they have changed.
    pub fn announce_mounts(&self) -> Result<(), SessionError> {
        self.mounts.announce(self.link.node())
    }

    /// Sets the rules for shared mappings, and sends them to the node if they have changed.
    pub fn set_mapped_files(&self, table: &MappedFiles) -> Result<(), CallError> {
        if self.files.open_files.lock_memory.set_table(table) {
            return self.link.node().mapped_files(table.clone());
        }
        Ok(())
    }
}

/// The components that the parts above use directly.
impl Export {
    pub fn files(&self) -> &Arc<FileService> {
        &self.files
    }

    pub fn downloads(&self) -> &Downloads {
        &self.downloads
    }

    pub fn confinement(&self) -> &Confinement {
        &self.confinement
    }
}

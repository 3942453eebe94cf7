//! The state that the FUSE server's threads share.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use afield_abi::fuse::RequestHeader;
use afield_content_cache::Store;
use afield_context::Context;
use afield_context::threads::{Queue, Task};
use afield_context::tracer::{TracerCommand, TracerQueue};
use afield_file_client::request::{data_reply, error_reply};
use afield_fuse_device::connections::ConnectionSet;
use afield_fuse_device::grafts::Creation;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_link::wire::Descriptor;
use afield_linux::{Errno, Pid};
use afield_proxies::{Outcome, Proxies};
use afield_sync::{Condvar, Mutex, rank};
use afield_tree::Tree;

use crate::{
    barrier, contents, deferred, delivery, dev, expiry, home, lanes, mapped, proc, programs, readers,
    revalidate,
};

/// Makes the node's kernel write back the dirty mapped pages on some FUSE connections. Only a process in the sandbox can.
pub trait WriteOut: fmt::Debug + Send + Sync {
    /// Waits until the writeback is complete.
    ///
    /// # Errors
    /// Fails if the kernel reports an error or no process is available to request the writeback.
    fn write_out(&self, connections: ConnectionSet) -> io::Result<()>;
}

/// Mounts the volumes that jobs make again after they have removed them.
pub trait RemovedVolumes: fmt::Debug + Send + Sync {
    /// Has a request [answered](FuseServer::answer) that creates the volume at `path`. Must not wait.
    fn create(&self, header: RequestHeader, path: PathBuf, creation: Creation) -> io::Result<()>;
}

/// The ways in which the FUSE server reaches the other parts of the session.
#[derive(Debug)]
pub struct Queues {
    pub tracer: Arc<dyn TracerQueue>,
    /// Work for the memory thread.
    pub memory: Queue<Task<FuseServer>>,
    pub init: Box<dyn WriteOut>,
}

/// The FUSE server of one sandbox.
#[derive(Debug)]
pub struct FuseServer {
    pub(crate) context: Arc<Context>,
    pub(crate) tree: Arc<Tree>,
    pub(crate) proxies: Arc<Proxies>,
    pub(crate) queues: Queues,
    pub(crate) readers: readers::Readers,
    /// Held while a request is served, unless that is [local](afield_file_client::Client::is_local).
    pub(crate) lanes: lanes::Lanes,
    /// Serves home's tree.
    pub(crate) home: home::Home,
    /// Serves the `/proc` entries that depend on the caller.
    pub(crate) proc: proc::Proc,
    /// Holds back requests until earlier stores to shared writable mappings have been sent home.
    pub(crate) mapped: mapped::MappingBarrier,
    /// The cache of file contents, if enabled on this node.
    pub(crate) contents: Option<contents::DiskCache>,
    pub(crate) terminal_directory: dev::TerminalDirectory,
    /// What the memory thread has found out about guests for postponed requests.
    pub(crate) inspections: deferred::InspectionResults,
    pub(crate) programs: programs::Programs,
    /// Held while a frame from home is handled; see [`delivery::Delivery`].
    pub(crate) delivery: Mutex<delivery::Delays, rank::Delivery>,
    pub(crate) delay_ended: Condvar,
    pub(crate) barrier: barrier::Barrier,
    pub(crate) expiry: expiry::Expiry,
    pub(crate) moved_directories: crate::moved_directories::MovedDirectories,
    pub(crate) used_directories: crate::used_directories::UsedDirectories,
    pub(crate) revalidation: revalidate::Revalidation,
    removed_volumes: OnceLock<Box<dyn RemovedVolumes>>,
}

impl FuseServer {
    /// `store` is the disk cache of file contents.
    pub fn new(
        context: Arc<Context>,
        tree: Arc<Tree>,
        proxies: Arc<Proxies>,
        queues: Queues,
        store: Option<Store>,
    ) -> Self {
        Self {
            context,
            tree,
            proxies,
            queues,
            readers: readers::Readers::default(),
            lanes: lanes::Lanes::default(),
            home: home::Home::default(),
            proc: proc::Proc::default(),
            mapped: mapped::MappingBarrier::default(),
            contents: store.map(contents::DiskCache::new),
            terminal_directory: dev::TerminalDirectory::default(),
            inspections: deferred::InspectionResults::default(),
            programs: programs::Programs::default(),
            delivery: Mutex::default(),
            delay_ended: Condvar::new(),
            barrier: barrier::Barrier::default(),
            expiry: expiry::Expiry::new(),
            moved_directories: Default::default(),
            used_directories: Default::default(),
            revalidation: revalidate::Revalidation::default(),
            removed_volumes: OnceLock::new(),
        }
    }

    /// Starts the threads that serve FUSE requests, and those that work for the file client.
    pub fn start(self: &Arc<Self>) -> io::Result<()> {
        readers::start(self)?;
        home::start(self)?;
        contents::start(self)
    }

    /// Serves a FUSE request that was postponed earlier.
    pub fn serve_again(self: &Arc<Self>, request: &mut [u8]) {
        crate::dispatch::serve_again(self, request);
    }

    /// Returns the cache of file contents, if this node has one.
    pub fn contents(&self) -> Option<&contents::DiskCache> {
        self.contents.as_ref()
    }

    /// Returns the temporary files whose data stays on the node.
    pub fn retained(&self) -> &home::retained::RetainedFiles {
        &self.home.retained
    }

    /// Switches shortcuts off. Call before the first guest starts.
    pub fn disable(&self, shortcuts: Shortcuts) {
        self.tree.client().disable(shortcuts);
        if shortcuts.contains(Shortcut::RetainedFiles) {
            self.home.retained.disable();
        }
    }

    /// Sets the memory limit that guests read from their cgroup's files.
    pub fn limit_memory(&self, bytes: u64) {
        self.home.limit_files.limit_memory(bytes);
    }

    /// Sets the guests whose record locks must survive while afield replaces their descriptors. The kernel
    /// reports a replacement as a `close`, which would release those locks.
    pub fn keep_locks_of(&self, pids: Vec<Pid>) {
        *self.home.replacing.lock() = pids;
    }

    /// Closes the shared directories that the deputy of a departing guest holds for none of its `descriptors`.
    pub fn close_unused_directories(&self, pid: Pid, descriptors: &[Descriptor]) {
        self.home.shared_directories.close_unused(self, pid, descriptors);
    }

    /// Call before the first guest starts.
    pub fn set_removed_volumes(&self, volumes: Box<dyn RemovedVolumes>) {
        self.removed_volumes.get_or_init(|| volumes);
    }

    pub(crate) fn create_volume(
        &self,
        header: RequestHeader,
        path: PathBuf,
        creation: Creation,
    ) -> Result<Outcome, Errno> {
        let volumes = self.removed_volumes.get().ok_or(Errno::EROFS)?;
        let Err(error) = volumes.create(header, path.clone(), creation) else {
            return Ok(Outcome::Later);
        };

        // No lookup may wait for a mount that nothing makes.
        for (unique, reply) in self.tree.grafts.finish_mounting(&path) {
            self.answer(unique, reply);
        }
        Err(Errno::from(&error))
    }

    /// Answers a request that [`RemovedVolumes`] has taken over.
    pub fn answer(&self, unique: u64, body: Result<Vec<u8>, Errno>) {
        self.reply(&match body {
            Ok(body) => data_reply(unique, &[&body]),
            Err(errno) => error_reply(unique, errno),
        });
    }

    /// Writes a FUSE reply, including its header, to the node's kernel.
    pub(crate) fn reply(&self, reply: &[u8]) {
        let edited = self.observe(reply);
        self.context.kernel.send_reply(edited.as_deref().unwrap_or(reply));
    }

    /// Queues a command for the tracer, which sends its reply unchanged.
    pub(crate) fn order(&self, mut command: TracerCommand) {
        if let Some(reply) = command.reply_mut()
            && let Some(edited) = self.observe(reply)
        {
            *reply = edited;
        }
        self.queues.tracer.order(command);
    }

    /// Runs `task` on the memory thread. The server's own threads must not access guest memory, which may be backed by a file
    /// that they serve.
    pub(crate) fn with_memory(&self, task: Task<Self>) {
        self.queues.memory.send(task);
    }

    /// Shows a reply to the modules that follow its request. Returns a replacement if it must mention a graft.
    fn observe(&self, reply: &[u8]) -> Option<Vec<u8>> {
        self.programs.note_reply(reply);
        self.proxies.note_file_reply(reply);
        self.tree.grafts.edit(reply)
    }
}

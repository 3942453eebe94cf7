//! Decides when jobs run: the [`JobQueue`] starts and preempts them, and the [`Freezer`] pauses them.
//!
//! Both run inside the agent, and reach nodes only through [`Cluster`].
//!
//! # Locks
//!
//! No lock is held during a call to [`Cluster`].

mod freezer;
mod queue;
mod swap_file;

use afield_link::control::Load;
use afield_link::devices::Inventory;
use afield_linux::Pid;
use afield_proto::place::NamedNode;

pub use freezer::{FreezeError, Freezer, FrozenJobs, Holder, THAWING_SIGNALS};
pub use queue::JobQueue;
pub use swap_file::SwapFile;

/// A process that runs on a node.
#[derive(Debug, Clone)]
pub struct Guest {
    pub pid: Pid,
    /// Pid of the first process of the guest's job.
    pub job: Pid,
    /// The node's name as the user gave it.
    pub node: String,
    /// True unless the guest is stopped by job control, or frozen with its memory swapped out to disk.
    pub is_running: bool,
}

/// An error of the agent, whose types this crate cannot name.
pub type ClusterError = Box<dyn std::error::Error + Send + Sync>;

/// The interface through which job scheduling accesses nodes and their processes. The agent implements it.
pub trait Cluster: Send + Sync {
    /// Queries the load of each node, and returns the results in the order of `nodes`. `environment` is
    /// passed to ssh if home must first log in to a node.
    fn loads(&self, nodes: &[NamedNode], environment: &[Vec<u8>]) -> Vec<Result<Load, String>>;
    /// Lists the devices, such as GPUs, that a node offers to jobs. Also includes each device file whose
    /// absolute path is in `names`.
    ///
    /// Call `loads` just before, so that the node is connected. This method lacks the environment that ssh
    /// may need to log in.
    fn devices(&self, node: &NamedNode, names: Vec<String>) -> Result<Inventory, ClusterError>;
    /// Lists the guests on all nodes, except those still starting or already exiting.
    fn guests(&self) -> Vec<Guest>;
    /// Pauses guests on the nodes where they run now, until `unpause` is called with this `id`.
    fn pause(&self, id: u64, pids: &[Pid]);
    /// Resumes the guests, on all nodes, that were paused by calling `pause` with this `id`.
    fn unpause(&self, id: u64);
    /// Moves a guest's memory to home's disk, unless it is there already, and returns its size.
    fn swap_out(&self, pid: Pid) -> Result<u64, ClusterError>;
    /// Gives a guest its memory back, if that is on home's disk.
    fn swap_in(&self, pid: Pid) -> Result<(), ClusterError>;
    /// Checks that system calls can safely be injected into a process at home to discard its memory.
    fn check_native(&self, pid: Pid) -> Result<(), ClusterError>;
    /// Shows a message to the user of the job whose first process is `pid`.
    fn notify(&self, pid: Pid, text: &str);
}

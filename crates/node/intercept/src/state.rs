//! State shared by the threads that handle guests' intercepted system calls.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_context::Context;
use afield_context::threads::Queue;
use afield_proxies::Proxies;
use afield_trace::Handle;
use afield_tree::Tree;

use crate::installer::Installer;
use crate::segments::Segments;
use crate::sockets::Sockets;
use crate::{Calls, Descriptors, FuseActions, MemoryTask};

/// The parts of a session that exist before the syscall supervisor, and that it uses.
#[derive(Debug)]
pub struct LowerParts {
    pub context: Arc<Context>,
    pub tree: Arc<Tree>,
    pub proxies: Arc<Proxies>,
    pub fuse: Arc<dyn FuseActions>,
    pub tracer: Arc<Handle>,
}

/// The parts that handle the intercepted system calls of one sandbox's guests. Only dispatchers take all of them.
#[derive(Debug)]
pub struct SupervisorState {
    pub context: Arc<Context>,
    pub tree: Arc<Tree>,
    pub proxies: Arc<Proxies>,
    pub(crate) fuse: Arc<dyn FuseActions>,
    pub tracer: Arc<Handle>,
    pub calls: Arc<Calls>,
    pub descriptors: Arc<Descriptors>,
    pub sockets: Arc<Sockets>,
    /// Allocates ids for guests' System V shared memory segments.
    pub(crate) segments: Arc<Segments>,
    /// The directory of the guests' POSIX message queues, if the kernel has such queues.
    pub(crate) queues: Option<OwnedFd>,
    /// Whether guests are restricted to a subset of the node's CPUs.
    pub(crate) has_cpu_limit: bool,
}

impl SupervisorState {
    /// `memory` is the queue of the thread that accesses guest memory.
    pub fn new(
        parts: LowerParts,
        installer: Arc<Installer>,
        segments: Segments,
        queues: Option<OwnedFd>,
        has_cpu_limit: bool,
        memory: Queue<MemoryTask>,
    ) -> Self {
        let calls = Arc::new(Calls::new(&parts, &installer, memory));
        let descriptors = Arc::new(Descriptors::new(&parts, installer));

        Self {
            context: parts.context,
            tree: parts.tree,
            proxies: parts.proxies,
            fuse: parts.fuse,
            tracer: parts.tracer,
            calls,
            descriptors,
            sockets: Arc::default(),
            segments: Arc::new(segments),
            queues,
            has_cpu_limit,
        }
    }
}

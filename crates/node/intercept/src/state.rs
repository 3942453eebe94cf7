//! State shared by the threads that handle guests' intercepted system calls.

use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Weak};

use afield_fuse_server::session::{Session, Shared};
use afield_trace::{Handle, Orders};

use crate::mounted::SessionRef;
use crate::segments::Segments;
use crate::sockets::Sockets;
use crate::{Calls, Descriptors, MemoryTask};

/// The parts that handle the intercepted system calls of one sandbox's guests. Only dispatchers take all of them.
#[derive(Debug)]
pub struct SupervisorState {
    /// The connection to home, the guest registry and the FUSE server.
    pub mount: Arc<Shared>,
    /// Handle to the tracer thread.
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
    /// Creates the shared state for handling guests' intercepted system calls.
    ///
    /// `mount` builds the FUSE server's state. It is a callback because the two states refer to each other.
    /// `memory` sends tasks to the thread that accesses guest memory.
    pub fn new(
        mount: impl FnOnce(Box<dyn Session>) -> Shared,
        orders: Orders,
        segments: Segments,
        queues: Option<OwnedFd>,
        has_cpu_limit: bool,
        memory: Sender<MemoryTask>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|supervisor| {
            let mount = Arc::new(mount(Box::new(SessionRef(Weak::clone(supervisor)))));
            let tracer = Arc::new(Handle::new(Arc::clone(&mount), orders));
            let descriptors = Arc::new(Descriptors::new(&mount));
            Self {
                calls: Arc::new(Calls::new(&mount, &tracer, &descriptors.installer, memory)),
                mount,
                tracer,
                descriptors,
                sockets: Arc::default(),
                segments: Arc::new(segments),
                queues,
                has_cpu_limit,
            }
        })
    }
}

//! What the threads that answer guests' notified calls share.

use std::os::fd::OwnedFd;
use std::sync::mpsc::Sender;
use std::sync::{Arc, Mutex, PoisonError, Weak};

use afield_mount::session::{Session, Shared};

use crate::circuits::Circuits;
use crate::families::Families;
use crate::forwarded::Forwarded;
use crate::in_flight::DescriptorsInFlight;
use crate::installer::Installer;
use crate::mounted::Around;
use crate::segments::Segments;
use crate::sockets::promotion::Promotions;
use crate::trace::{Handle, Orders};

/// Work that touches guest memory.
pub type MemoryTask = Box<dyn FnOnce(&Arc<Doors>) + Send>;

/// A session's state for notified calls, and for the file door and the tracer where they meet it.
#[derive(Debug)]
pub struct Doors {
    /// The link, the register of guests, and the file door.
    pub mount: Arc<Shared>,
    /// The tracer.
    pub tracer: Arc<Handle>,
    /// Who is whose child.
    pub families: Families,
    /// Gives guests descriptors.
    pub installer: Installer,
    /// What guests wait for at home.
    pub(crate) forwarded: Forwarded,
    /// What guests pass to each other over home's sockets.
    pub(crate) in_flight: DescriptorsInFlight,
    /// What becomes home's because they pass it to others there.
    pub(crate) promotions: Promotions,
    /// Messages of theirs that do not pass home.
    pub circuits: Circuits,
    /// Numbers of their shared memory.
    pub(crate) segments: Segments,
    /// The directory of their POSIX message queues, if the kernel has such queues.
    pub(crate) queues: Option<OwnedFd>,
    /// They may compute on some of the node's CPUs only.
    pub(crate) has_cpu_limit: bool,
    /// To the memory thread.
    memory: Mutex<Sender<MemoryTask>>,
}

impl Doors {
    /// Those of a session. `mount` makes what they share with the file door, which has to know them; `memory` leads to a thread that executes
    /// what comes.
    pub fn new(
        mount: impl FnOnce(Box<dyn Session>) -> Shared,
        orders: Orders,
        segments: Segments,
        queues: Option<OwnedFd>,
        has_cpu_limit: bool,
        memory: Sender<MemoryTask>,
    ) -> Arc<Self> {
        Arc::new_cyclic(|doors| {
            let mount = Arc::new(mount(Box::new(Around(Weak::clone(doors)))));
            Self {
                tracer: Arc::new(Handle::new(Arc::clone(&mount), orders)),
                mount,
                families: Families::default(),
                installer: Installer::default(),
                forwarded: Forwarded::default(),
                in_flight: DescriptorsInFlight::default(),
                promotions: Promotions::default(),
                circuits: Circuits::default(),
                segments,
                queues,
                has_cpu_limit,
                memory: Mutex::new(memory),
            }
        })
    }

    /// Has the memory thread do something.
    pub fn with_memory(&self, task: MemoryTask) {
        // The thread lives as long as the session.
        let _ = self
            .memory
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .send(task);
    }
}

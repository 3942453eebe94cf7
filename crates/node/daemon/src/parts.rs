//! Creates the parts of a session, from the bottom up, and connects them.
//!
//! Each part gets the earlier ones that it uses. It reaches later ones through the queues of the memory thread and the tracer, or
//! through a trait of its own.

use std::io;
use std::sync::Arc;

use afield_content_cache::Store;
use afield_context::Context;
use afield_context::threads::{Callback, Queue, Task};
use afield_fuse_device::connections::{ConnectionSet, Connections};
use afield_fuse_server::{FuseServer, WriteOut, home, mapped};
use afield_guests::Guests;
use afield_intercept::installer::Installer;
use afield_intercept::{Calls, FuseActions, LowerParts, SupervisorState};
use afield_link::control::HomeClient;
use afield_link::stream::Writer;
use afield_link::wire::Hello;
use afield_linux::Pid;
use afield_proxies::{Proxies, RetriedRequest};
use afield_rpc::endpoint::Remote;
use afield_sync::mpsc::{Receiver, Sender, channel};
use afield_trace::{Handle, Orders};
use afield_tree::{Backing, Tree};

use crate::sandbox::{Sandbox, SandboxError};
use crate::session::SessionError;

/// Work for the memory thread, by the part that it needs.
enum MemoryWork {
    Plain(Callback),
    Proxies(Task<Proxies>),
    Retry(RetriedRequest),
    Files(Task<FuseServer>),
    Calls(Task<Calls>),
}

/// The top parts of a session. The supervisor has the lower ones.
pub(crate) struct Parts {
    pub supervisor: Arc<SupervisorState>,
    pub files: Arc<FuseServer>,
    pub memory: MemoryThread,
}

impl Parts {
    /// Takes the FUSE devices and the IPC objects from `sandbox`. `store` is the disk cache of file contents.
    pub fn new(
        hello: &Hello,
        writer: Writer,
        home: HomeClient<Remote<Writer>>,
        sandbox: &mut Sandbox,
        store: Option<Store>,
        has_cpu_limit: bool,
    ) -> Result<Self, SessionError> {
        let (memory, work) = channel();
        let installer = Arc::<Installer>::default();

        let context = Arc::new(Context::new(
            writer,
            home,
            Guests::new(hello.resources.is_contained),
            Connections::new(std::mem::take(&mut sandbox.devices))?,
            sandbox.ids,
            (hello.uid, hello.gid),
            queue(&memory, MemoryWork::Plain),
        ));
        let tree = Arc::new(Tree::new(&context, store.is_some()));
        let tracer = Arc::new(Handle::new(context.clone(), tree.clone(), Orders::new()?));

        let queues = afield_proxies::Queues {
            tracer: tracer.clone(),
            memory: queue(&memory, MemoryWork::Proxies),
            retries: queue(&memory, MemoryWork::Retry),
        };
        let proxies = Arc::new(Proxies::new(context.clone(), tree.clone(), queues));

        let queues = afield_fuse_server::Queues {
            tracer: tracer.clone(),
            memory: queue(&memory, MemoryWork::Files),
            init: Box::new(Init(installer.clone())),
        };
        let files = Arc::new(FuseServer::new(
            context.clone(),
            tree.clone(),
            proxies.clone(),
            queues,
            store,
        ));

        let supervisor = Arc::new(SupervisorState::new(
            LowerParts {
                context,
                tree,
                proxies,
                fuse: Arc::new(Actions(files.clone())),
                tracer,
            },
            installer,
            sandbox.segments.take().ok_or(SandboxError::Died)?,
            sandbox.queues.take(),
            has_cpu_limit,
            queue(&memory, MemoryWork::Calls),
        ));

        let memory = MemoryThread {
            work,
            proxies: supervisor.proxies.clone(),
            files: files.clone(),
            calls: supervisor.calls.clone(),
        };
        Ok(Self {
            supervisor,
            files,
            memory,
        })
    }
}

/// Returns one part's end of the memory thread's queue. Each item stems from a guest's pending call, which bounds the queue.
fn queue<T: 'static>(memory: &Sender<MemoryWork>, wrap: fn(T) -> MemoryWork) -> Queue<T> {
    let memory = memory.clone();
    Queue::new(move |item| {
        if memory.send(wrap(item)).is_err() {
            tracing::debug!("the memory thread has not started");
        }
    })
}

/// The thread that may access guest memory. It executes the work of all parts in one order.
pub(crate) struct MemoryThread {
    work: Receiver<MemoryWork>,
    proxies: Arc<Proxies>,
    files: Arc<FuseServer>,
    calls: Arc<Calls>,
}

impl MemoryThread {
    pub fn run(self) {
        for work in self.work {
            match work {
                MemoryWork::Plain(task) => task(),
                MemoryWork::Proxies(task) => task(&self.proxies),
                MemoryWork::Retry(prepare) => {
                    if let Some(mut request) = prepare(&self.proxies) {
                        self.files.serve_again(&mut request);
                    }
                }
                MemoryWork::Files(task) => task(&self.files),
                MemoryWork::Calls(task) => task(&self.calls),
            }
        }
    }
}

/// The sandbox's init, as the FUSE server sees it.
#[derive(Debug)]
struct Init(Arc<Installer>);

impl WriteOut for Init {
    fn write_out(&self, connections: ConnectionSet) -> io::Result<()> {
        self.0.write_out(connections)
    }
}

/// The FUSE server, as the syscall supervisor sees it.
#[derive(Debug)]
struct Actions(Arc<FuseServer>);

impl FuseActions for Actions {
    fn drain_requests(&self) -> io::Result<()> {
        Ok(afield_fuse_server::drain_requests(&self.0)?)
    }

    fn note_mapping(&self, pid: Pid, file: Backing) -> io::Result<()> {
        mapped::note(&self.0, pid, file)
    }

    fn flush_mappings(&self, pid: Pid) {
        mapped::flush(&self.0, Some(pid));
    }

    fn note_receive(&self) {
        home::note_receive(&self.0);
    }

    fn override_append(&self, tid: Pid) {
        home::override_append(&self.0, tid);
    }

    fn set_acl(&self, pid: Pid, inode: u64, acl: &[u8]) -> Option<()> {
        home::set_acl(&self.0, pid, inode, acl)
    }

    fn keep_locks_of(&self, pids: Vec<Pid>) {
        self.0.keep_locks_of(pids);
    }

    fn spill(&self, inode: u64) -> io::Result<()> {
        // If home cannot store the data, it fails the deputy's `open`, so the result need not be awaited.
        self.0.retained().spill(&self.0, inode).map(drop)
    }

    fn return_leases(&self, pid: Pid) {
        home::return_leases(&self.0, pid);
    }

    fn report_opens(&self) {
        home::report_opened(&self.0);
        home::cached_opens::note_exit(&self.0);
    }
}

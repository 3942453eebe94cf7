//! Decides when the node may predict a job's changes to files ([`afield_link::deferred`]).
//!
//! Home answers a wrong prediction by running the job again, so a prediction must reach home before any effect
//! that a rerun would repeat. Only home knows which requests have such an effect, and it revokes its permission
//! before it replies to one. A job therefore makes no prediction while it awaits a reply. Requests without a
//! reply end its speculation here.

use std::collections::{HashMap, HashSet};
use std::os::fd::OwnedFd;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::sync::{Arc, Mutex, MutexGuard};

use afield_link::wire::{HandleOp, Inherited, Spawn};
use afield_linux::arch::nr;
use afield_linux::{Pid, lock};

use crate::Guests;

/// The lists of System V semaphore sets and message queues. Each shows the IPC namespace of the process that has
/// opened it.
pub const IPC_TABLES: [&str; 2] = ["/proc/sysvipc/sem", "/proc/sysvipc/msg"];

/// What a job has done to files so far.
#[derive(Debug, Default)]
pub struct History {
    /// The number of requests that have changed a file or a name, other than writes.
    pub changes: u32,
    /// Whether others are likely to notice a second run: the job has printed a message, removed or renamed
    /// anything, or opened a file for writing that might have existed.
    pub is_conspicuous: bool,
    /// Whether one of the job's predictions may yet turn out wrong.
    pub is_unconfirmed: bool,
}

/// One job's permission to predict, shared by its guests.
#[derive(Debug)]
pub struct Speculation {
    /// The job's first process.
    root: Pid,
    /// The handles that `root` has inherited.
    inherited: Vec<u64>,
    is_granted: AtomicBool,
    is_over: AtomicBool,
    /// The number of requests to deputies that await a reply.
    unanswered: AtomicUsize,
    /// Held until a prediction is sent, so that no effect overtakes it. The thread that reads the link must not
    /// wait for it.
    history: Mutex<History>,
}

impl Speculation {
    /// Locks the job's history. Hold the guard from [`Self::may_predict`] until the request is sent.
    pub fn history(&self) -> MutexGuard<'_, History> {
        lock(&self.history)
    }

    /// Returns whether home could run the job again if it received a wrong prediction next.
    pub fn may_predict(&self) -> bool {
        // A revocation precedes the reply that lowers the count, so the count is read first.
        self.unanswered.load(SeqCst) == 0 && self.is_granted.load(SeqCst) && !self.is_over()
    }

    /// Returns whether the job will never predict again.
    pub fn is_over(&self) -> bool {
        self.is_over.load(SeqCst)
    }

    /// Allows no further predictions. One that is being sent is not awaited.
    pub fn end(&self) {
        self.is_over.store(true, SeqCst);
    }

    fn end_in_order(&self) {
        let _order = self.history();
        self.end();
    }
}

/// The speculations of one sandbox's jobs.
#[derive(Debug, Default)]
pub struct Speculations {
    /// By the pid of each job's first process.
    jobs: Mutex<HashMap<Pid, Arc<Speculation>>>,
    /// By the frame ID of each request that awaits a deputy's reply.
    requests: Mutex<HashMap<u64, Arc<Speculation>>>,
    ipc: Mutex<SystemV>,
}

/// The signs that the sandbox has System V semaphore sets or message queues.
#[derive(Debug, Default)]
struct SystemV {
    /// The [`IPC_TABLES`].
    tables: Vec<OwnedFd>,
    /// The live guests that have asked for such an object. The tables may not list it yet.
    users: HashSet<Pid>,
}

impl SystemV {
    fn is_in_use(&self) -> bool {
        let is_empty = |table| {
            let mut text = [0; 1024];
            let read = rustix::io::pread(table, &mut text, 0);
            // The first line is a heading.
            read.is_ok_and(|count| !text[..count].trim_ascii_end().contains(&b'\n'))
        };
        !self.users.is_empty() || !self.tables.iter().all(is_empty)
    }
}

impl Speculations {
    /// Sets the sandbox's [`IPC_TABLES`], as far as the kernel has them.
    pub fn set_ipc_tables(&self, tables: Vec<OwnedFd>) {
        lock(&self.ipc).tables = tables;
    }

    /// Registers a job that is about to start. It predicts nothing until home allows it.
    pub fn begin(&self, spawn: &Spawn) {
        let handles = spawn.descriptors.iter().filter_map(|one| match one.object {
            Inherited::Handle { handle, .. } => Some(handle),
            _ => None,
        });
        let ipc = lock(&self.ipc);
        let job = Speculation {
            root: spawn.pid,
            inherited: handles.collect(),
            is_granted: AtomicBool::new(false),
            is_over: AtomicBool::new(ipc.is_in_use()),
            unanswered: AtomicUsize::new(0),
            history: Mutex::default(),
        };
        if let Some(former) = lock(&self.jobs).insert(spawn.pid, Arc::new(job)) {
            former.end();
        }
    }

    /// Call before guest `pid` creates or looks up a System V semaphore set or message queue. Any guest can use
    /// these by id, in calls that are not intercepted, so no job predicts while one exists.
    pub fn note_ipc_user(&self, pid: Pid) {
        lock(&self.ipc).users.insert(pid);
        lock(&self.jobs).values().for_each(|job| job.end());
    }

    /// Returns the speculation of the job whose first process is `root`.
    pub fn of_job(&self, root: Pid) -> Option<Arc<Speculation>> {
        lock(&self.jobs).get(&root).cloned()
    }

    /// Applies home's decision about the job whose first process is `root`.
    pub fn decide(&self, root: Pid, is_allowed: bool) {
        match self.of_job(root) {
            Some(job) if is_allowed => job.is_granted.store(true, SeqCst),
            Some(job) => job.end(),
            None => {}
        }
    }

    /// Call before home learns that process `pid` is gone. A job cannot run again without its first process.
    pub fn exited(&self, pid: Pid) {
        lock(&self.ipc).users.remove(&pid);
        let job = lock(&self.jobs).remove(&pid);
        if let Some(job) = job {
            job.end_in_order();
        }
    }

    /// Call when a deputy's reply to request `id` arrives.
    pub fn answered(&self, id: u64) {
        if let Some(job) = lock(&self.requests).remove(&id) {
            job.unanswered.fetch_sub(1, SeqCst);
        }
    }

    fn suspend(&self, job: Arc<Speculation>, id: u64) {
        let _order = job.history();
        job.unanswered.fetch_add(1, SeqCst);
        if let Some(former) = lock(&self.requests).insert(id, Arc::clone(&job)) {
            former.unanswered.fetch_sub(1, SeqCst);
        }
    }
}

impl Guests {
    /// Returns the speculation of a guest's job, unless it is over.
    pub fn speculation_of(&self, pid: Pid) -> Option<Arc<Speculation>> {
        let job = self.lock().process(pid)?.speculation.clone();
        job.filter(|job| !job.is_over())
    }

    /// Call before guest `pid` has an effect on the node that a rerun would not undo. Returns its job's speculation
    /// if the effect must wait for a reply from home.
    pub fn end_speculation(&self, pid: Pid) -> Option<Arc<Speculation>> {
        let job = self.lock().process(pid)?.speculation.clone()?;
        job.end_in_order();
        Some(job).filter(|job| job.history().is_unconfirmed)
    }

    /// Call before forwarding system call `number` of guest `pid` as request `id`.
    pub fn note_call(&self, pid: Pid, id: u64, number: u32) {
        // A parent waits for as long as its child works.
        if !matches!(number, nr::WAIT4 | nr::WAITID)
            && let Some(job) = self.speculation_of(pid)
        {
            self.speculations.suspend(job, id);
        }
    }

    /// Call before sending operation `op` of guest `pid` on a deputy's open file as request `id`.
    pub fn note_operation(&self, pid: Pid, id: u64, op: HandleOp, handle: u64) {
        let Some(job) = self.speculation_of(pid) else {
            return;
        };

        if op == HandleOp::Write {
            job.history().is_conspicuous = true;
        }
        match op {
            HandleOp::Poll => {}
            // The other end of a FIFO would see it closed and opened again.
            HandleOp::Open => job.end_in_order(),
            HandleOp::Close if pid != job.root || !job.inherited.contains(&handle) => {}
            _ if op.is_answered() && id != 0 => self.speculations.suspend(job, id),
            _ => job.end_in_order(),
        }
    }
}

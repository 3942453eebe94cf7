//! Pauses a process and its descendants, wherever they run, without a job-control stop.
//!
//! Nodes pause the guests. Processes at home are held with ptrace, which ties them to one thread, so each
//! frozen job has a thread of its own (`job`).
//!
//! `SIGKILL` of the named process thaws its descendants. A frozen guest that moves runs for a moment, and is
//! frozen again.

mod error;
mod job;
mod native;

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_home_sys::thread::spawn;
use afield_linux::Pid;
use afield_proto::freeze::Frozen;
use afield_sync::Mutex;
use afield_sync::mpsc::{SyncSender, sync_channel};

pub use self::error::FreezeError;
use crate::Cluster;

/// Signals that thaw a frozen job, so that Ctrl-C and `kill` work. Other signals stay pending.
pub const THAWING_SIGNALS: [i32; 3] = [libc::SIGINT, libc::SIGQUIT, libc::SIGTERM];

/// Maximum number of commands queued for the thread that keeps a job frozen.
const COMMANDS_MAX: usize = 64;

/// Who has asked to freeze a job: the user or the job queue. The job stays frozen until every such request is
/// withdrawn.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Holder {
    /// The user has frozen the job with `afield freeze`.
    User,
    /// The job queue has frozen the job to preempt it.
    Queue,
}

type Reply = SyncSender<Result<Frozen, FreezeError>>;

/// A message to the thread that keeps a job frozen.
enum Command {
    Freeze {
        holder: Holder,
        to_disk: bool,
        reply: Reply,
    },
    /// Withdraw the user's or the job queue's request to keep the job frozen. `None` withdraws all such
    /// requests.
    Thaw(Option<Holder>, Reply),
    /// Freeze any of the job's processes that are running. Sent after a migration, which may have resumed a
    /// frozen process.
    Refresh,
}

/// The state of a frozen job that other threads can query.
struct Entry {
    commands: SyncSender<Command>,
    holders: HashSet<Holder>,
    members: HashSet<Pid>,
}

/// The frozen jobs, each identified by the pid of its topmost process. Migrations consult this table, while the
/// [`Freezer`] that fills it uses migrations.
#[derive(Default)]
pub struct FrozenJobs {
    jobs: Mutex<HashMap<Pid, Entry>>,
}

/// Starts the threads that keep jobs frozen.
pub struct Freezer {
    cluster: Arc<dyn Cluster>,
    /// The directory for the files that hold the swapped-out memory of frozen processes at home.
    directory: PathBuf,
    pub(crate) frozen: Arc<FrozenJobs>,
    next_id: AtomicU64,
}

impl Freezer {
    /// Creates a freezer that enters its jobs in `frozen`. When a process at home is frozen to disk, its
    /// memory goes into a file in `directory`.
    pub fn new(cluster: Arc<dyn Cluster>, frozen: Arc<FrozenJobs>, directory: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            cluster,
            directory,
            frozen,
            next_id: AtomicU64::new(1),
        })
    }

    /// Freezes a process and its descendants. With `to_disk`, also releases their memory. If a process cannot
    /// be stopped, all of them continue.
    pub fn freeze(self: &Arc<Self>, pid: Pid, holder: Holder, to_disk: bool) -> Result<Frozen, FreezeError> {
        self.frozen.refuse_part(pid)?;
        let mut jobs = self.frozen.jobs.lock();
        if let std::collections::hash_map::Entry::Vacant(vacant) = jobs.entry(pid) {
            let (freezer, (commands, received)) = (Arc::clone(self), sync_channel(COMMANDS_MAX));
            let id = self.next_id.fetch_add(1, Ordering::Relaxed);
            spawn("freezer", move || job::serve(&freezer, pid, id, &received))?;
            vacant.insert(Entry {
                commands,
                holders: HashSet::new(),
                members: HashSet::new(),
            });
        }

        drop(jobs);
        self.frozen.ask(pid, |reply| Command::Freeze {
            holder,
            to_disk,
            reply,
        })
    }
}

impl FrozenJobs {
    /// Withdraws the request of `holder` (the user or the job queue) to keep the process tree under `pid`
    /// frozen. The processes continue once no such request is left.
    pub fn thaw(&self, pid: Pid, holder: Holder) -> Result<Frozen, FreezeError> {
        self.refuse_part(pid)?;
        if !self.holds(pid, holder) && self.holds(pid, Holder::Queue) {
            return Err(FreezeError::Preempted);
        }
        self.ask(pid, |reply| Command::Thaw(Some(holder), reply))
    }

    /// Thaws every job. The agent calls this before exiting, because its exit would kill any process at home
    /// that is still frozen to disk.
    pub fn thaw_all(&self) {
        let pids: Vec<Pid> = self.jobs.lock().keys().copied().collect();
        for pid in pids {
            if let Err(error) = self.ask(pid, |reply| Command::Thaw(None, reply)) {
                tracing::warn!("thawing job {pid}: {error}");
            }
        }
    }

    /// Thaws the job of a guest that has received one of the [`THAWING_SIGNALS`]. Does not block.
    pub fn interrupt(&self, pid: Pid) {
        self.tell(pid, Command::Thaw(None, sync_channel(1).0));
    }

    /// Freezes a process again after a migration, if it belongs to a frozen job. Does not block.
    pub fn moved(&self, pid: Pid) {
        self.tell(pid, Command::Refresh);
    }

    /// Returns whether `holder` (the user or the job queue) is keeping the process tree under `pid` frozen.
    pub fn holds(&self, pid: Pid, holder: Holder) -> bool {
        self.jobs
            .lock()
            .get(&pid)
            .is_some_and(|job| job.holders.contains(&holder))
    }

    /// Returns the topmost process of the frozen job that contains `pid`.
    pub fn job_of(&self, pid: Pid) -> Option<Pid> {
        self.jobs
            .lock()
            .iter()
            .find(|(_, job)| job.members.contains(&pid))
            .map(|(root, _)| *root)
    }

    /// Returns whether no job is frozen.
    pub fn is_empty(&self) -> bool {
        self.jobs.lock().is_empty()
    }

    fn refuse_part(&self, pid: Pid) -> Result<(), FreezeError> {
        match self.job_of(pid) {
            Some(root) if root != pid => Err(FreezeError::PartOf(root)),
            _ => Ok(()),
        }
    }

    fn tell(&self, member: Pid, command: Command) {
        if let Some(job) = self
            .jobs
            .lock()
            .values()
            .find(|job| job.members.contains(&member))
        {
            let _ = job.commands.try_send(command);
        }
    }

    fn ask(&self, pid: Pid, command: impl FnOnce(Reply) -> Command) -> Result<Frozen, FreezeError> {
        let commands = self.jobs.lock().get(&pid).map(|job| job.commands.clone());
        let (reply, replied) = sync_channel(1);
        // If the job's thread has exited, the reply is dropped.
        let _ = commands.ok_or(FreezeError::NotFrozen)?.send(command(reply));
        replied.recv().map_err(|_| FreezeError::Over)?
    }
}

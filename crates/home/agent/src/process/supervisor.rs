//! The agent's connections to supervisors, which choose a machine for each program of a `--spread` job.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::time::{Duration, Instant};

use afield_home_sys::proc;
use afield_link::frame::Kind;
use afield_link::wire::{self, Usage};
use afield_linux::Pid;
use afield_linux::proc::parent;
use afield_proto::channel::{ChannelError, Outgoing};
use afield_proto::messages::{Capacity, RemoteUsage, ToSupervisor};
use afield_proto::place::Place;
use afield_proto::trips::Count;
use afield_sync::{Mutex, rank};
use afield_view::{ShownDenials, View};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::deputies::{DeputyEntry, has_gone};
use super::jailed::JailedJob;

/// Maximum number of ancestors to search for the supervisor of a `--spread` job.
pub(crate) const ANCESTORS_MAX: usize = 256;

/// Maximum number of bytes queued for the supervisor of a `--spread` job. That process may be stopped and not
/// reading. Messages beyond the limit are dropped.
const PENDING_MAX: usize = 256 << 10;

/// The settings with which a supervisor has introduced itself.
pub(crate) struct SupervisorOptions {
    pub verbose: bool,
    pub python_module: Option<Vec<u8>>,
}

/// A connection to the supervisor of a `--spread` job, the process that decides where each of the job's
/// programs runs.
#[derive(Debug)]
pub struct Supervisor {
    pub(crate) socket: UnixStream,
    outgoing: Mutex<Outgoing>,
    /// The isolation settings, such as `--hide`, of this `--spread` job's guests, by node. Each entry
    /// includes the access limits configured for its node.
    pub(crate) views: HashMap<Place, View>,
    pub(crate) denials: ShownDenials,
    pub(crate) notices: Mutex<super::status::Notices>,
    pub(crate) verbose: bool,
    /// The directory of the module that the job's Python interpreters load on nodes.
    pub(crate) python_module: Option<Vec<u8>>,
    pub(crate) began: Instant,
    /// The number of the job's programs that wait for a CPU.
    pub(crate) waiting: AtomicU32,
    pub(crate) sharers: Mutex<Sharers, rank::Sharers>,
    /// The index of each node by the name of its session, which another job may have opened under another name.
    pub(crate) indexes: Mutex<HashMap<String, usize>>,
    /// The sandbox settings for the job's processes at home, or `None` if those processes are not sandboxed.
    pub(crate) jailed: Option<JailedJob>,
}

/// The reason why a spread job cannot use a node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeUnusable {
    #[error(
        "it is restricted in the agent's configuration, but was not in this job's; use the same file, or run `afield agent stop`"
    )]
    Unconfined,
    #[error(transparent)]
    Connect(#[from] afield_dial::nodes::NodeError),
}

impl Supervisor {
    pub(crate) fn new(
        socket: UnixStream,
        views: HashMap<Place, View>,
        jailed: Option<JailedJob>,
        SupervisorOptions {
            verbose,
            python_module,
        }: SupervisorOptions,
    ) -> Self {
        Self {
            // Only the module restores `PYTHONPATH`, and a layer may hide it.
            python_module: python_module.filter(|_| views.values().all(View::is_plain)),
            socket,
            outgoing: Mutex::default(),
            views,
            denials: ShownDenials::default(),
            notices: Mutex::default(),
            verbose,
            began: Instant::now(),
            waiting: AtomicU32::new(0),
            sharers: Mutex::default(),
            indexes: Mutex::default(),
            jailed,
        }
    }

    /// Returns the access rules for this job's guests on the node `place`.
    ///
    /// Fails if the node is untrusted (`restrict = true`) and the job's processes at home lack a matching
    /// sandbox.
    pub(crate) fn view_on(&self, place: &Place) -> Result<&View, NodeUnusable> {
        let at_home = self
            .jailed
            .as_ref()
            .map_or(0, |job| job.jail.view.restrictions.len());
        let view = self
            .views
            .get(place)
            .filter(|view| view.restrictions.len() == at_home);
        view.ok_or(NodeUnusable::Unconfined)
    }

    /// Sends `message` without blocking. If it is lost, the supervisor only plans with older data.
    pub(crate) fn send(&self, message: &ToSupervisor) {
        self.queue(message);
        self.flush();
    }

    /// Sends the queued messages.
    pub(crate) fn flush(&self) {
        match self.outgoing.lock().flush(self.socket.as_fd()) {
            Ok(_) | Err(ChannelError::Closed) => {}
            Err(error) => tracing::warn!("a supervisor misses a message: {error}"),
        }
    }

    /// Sends `message` with the next one, or when the nodes are next sampled.
    pub(crate) fn queue(&self, message: &ToSupervisor) {
        let mut outgoing = self.outgoing.lock();
        if outgoing.pending_bytes() > PENDING_MAX {
            return tracing::debug!("a supervisor is not reading, and misses a message");
        }

        let payload = wire::encode(message).map_err(ChannelError::from);
        if let Err(error) = payload.and_then(|payload| Ok(outgoing.push(Kind::Control, 0, &payload, None)?)) {
            tracing::warn!("a supervisor misses a message: {error}");
        }
    }

    /// Queues an exiting program's resource usage for the supervisor of its `--spread` job.
    pub fn report_usage(&self, deputy: &DeputyEntry, usage: &Usage, children: &Usage) {
        let job = &deputy.job_record;
        let (of_descendants, _) = job.exited_totals();
        let home = deputy
            .tally
            .lock()
            .by_cause()
            .into_iter()
            .chain(of_descendants)
            .fold(Count::default(), Count::and);
        let used = RemoteUsage {
            pid: deputy.pid,
            cpu: Duration::from_micros(usage.user_us.saturating_add(usage.system_us)),
            memory_bytes: usage.resident_kib_max << 10,
            home_calls: home.trips,
            home_bytes: home.bytes,
            executes: job.executes(),
            descendants: job.exited_count(),
            descendants_cpu: Duration::from_micros(children.user_us.saturating_add(children.system_us)),
            descendants_memory_bytes: children.resident_kib_max << 10,
            can_rerun: job.is_repeatable_step(),
        };
        self.queue(&ToSupervisor::Used(used));
    }

    /// Reports a guest's resource usage to the supervisor of its `--spread` job. Called when the guest exits
    /// or migrates home. The report includes `children`, the usage of the guest's children.
    ///
    /// Home's kernel does not see usage on a node, so the scheduler adds it to the ancestors'
    /// `RUSAGE_CHILDREN` totals.
    pub fn charge(&self, pid: Pid, mut usage: Usage, children: &Usage) {
        usage.add(children);
        // Processes above the supervisor are outside the job, and their usage is not corrected.
        let top = afield_home_sys::process::peer_of(self.socket.as_fd()).map_or(Pid::NONE, |(pid, _)| pid);
        let read = |pid: Pid| {
            let stat = proc::Stat::of(pid).ok()?;
            Some(((pid, stat.field(22)?), stat.field::<Pid>(4)?))
        };
        let lineage = std::iter::successors(read(pid), |&((pid, _), parent)| {
            (pid != top).then(|| read(parent))?
        })
        .take(ANCESTORS_MAX)
        .map(|(process, _)| process)
        .collect();
        self.send(&ToSupervisor::Charge { lineage, usage });
    }

    pub(crate) fn report_node(&self, index: usize, state: Result<Capacity, String>) {
        let index = index as u32;
        self.send(&ToSupervisor::Node { index, state });
    }

    pub(crate) fn has_gone(&self) -> bool {
        has_gone(&self.socket)
    }

    /// Sends queued messages to the supervisor of this `--spread` job, then sleeps for `time`. Returns
    /// `false` if that process disconnects.
    pub(crate) fn wait(&self, time: Duration) -> bool {
        self.flush();
        let mut polls = [PollFd::new(&self.socket, PollFlags::RDHUP)];
        matches!(
            poll(&mut polls, Timespec::try_from(time).ok().as_ref()),
            Ok(0) | Err(rustix::io::Errno::INTR)
        )
    }
}

/// The connected supervisors.
#[derive(Debug, Default)]
pub(crate) struct Supervisors {
    by_pid: Mutex<HashMap<Pid, Arc<Supervisor>>, rank::DeputyRecord>,
    /// The supervisor of each orphan, by the orphan's pid and start time.
    adopted: Mutex<HashMap<(Pid, u64), Pid>>,
}

impl Supervisors {
    pub(crate) fn insert(&self, pid: Pid, supervisor: &Arc<Supervisor>) {
        self.by_pid.lock().insert(pid, Arc::clone(supervisor));
    }

    /// Removes `supervisor`, unless a newer connection from `pid` has replaced it.
    pub(crate) fn remove(&self, pid: Pid, supervisor: &Arc<Supervisor>) {
        let mut by_pid = self.by_pid.lock();
        if by_pid
            .get(&pid)
            .is_some_and(|other| Arc::ptr_eq(other, supervisor))
        {
            by_pid.remove(&pid);
            self.adopted.lock().retain(|_, supervisor| *supervisor != pid);
        }
    }

    pub(crate) fn get(&self, pid: Pid) -> Option<Arc<Supervisor>> {
        self.by_pid.lock().get(&pid).cloned()
    }

    pub(crate) fn all(&self) -> HashMap<Pid, Arc<Supervisor>> {
        self.by_pid.lock().clone()
    }

    /// Assigns process `pid` and its descendants to `supervisor`.
    fn adopt(&self, pid: Pid, supervisor: Pid) {
        let mut adopted = self.adopted.lock();
        adopted.retain(|(pid, started), _| proc::start_time(*pid) == Some(*started));
        if let Some(started) = proc::start_time(pid) {
            adopted.insert((pid, started), supervisor);
        }
    }

    /// Assigns `pid` to `client` if that is a supervisor, and the process has none. Only the supervisor knows the orphans
    /// of its job, such as the workers of a cluster in R.
    pub(crate) fn adopt_orphan(&self, pid: Pid, client: Pid) {
        if self
            .get(client)
            .is_some_and(|supervisor| supervisor.jailed.is_none())
            && self.above(pid).is_none()
        {
            self.adopt(pid, client);
        }
    }

    /// Returns the supervisor of process `pid` at home, if it has one. The supervisor is the process that
    /// chooses a machine for each program that `pid` executes.
    pub(crate) fn above(&self, pid: Pid) -> Option<Arc<Supervisor>> {
        let supervisors = self.all();
        let adopted = self.adopted.lock().clone();

        let mut above = pid;
        for _ in 0..ANCESTORS_MAX {
            if supervisors.is_empty() || above <= Pid::INIT {
                break;
            }
            if !adopted.is_empty()
                && let Some(started) = proc::start_time(above)
                && let Some(spread_supervisor) = adopted.get(&(above, started))
                && let Some(supervisor) = supervisors.get(spread_supervisor)
            {
                return Some(Arc::clone(supervisor));
            }
            above = parent(above)?;
            if let Some(supervisor) = supervisors.get(&above) {
                return Some(Arc::clone(supervisor));
            }
        }
        None
    }
}

/// Tracks the processes of a `--spread` job that take shared memory to a node, as on `afield move`. They have to
/// return when another process comes home to share memory, since it may be theirs.
#[derive(Debug, Default)]
pub(crate) struct Sharers {
    /// The pid and start time of each such process.
    pub departed: BTreeSet<(Pid, u64)>,
    /// The processes that are on their way home to share memory, with their further calls. Each attempt to
    /// migrate restarts the call, so one thread per call would multiply the attempts.
    pub arriving: BTreeMap<Pid, Vec<SharingCall>>,
}

impl Sharers {
    /// Queues `request` if a thread is already bringing its process home. Otherwise returns it, and the caller
    /// must handle it and all that [`Self::next_request`] returns.
    pub fn arrive(
        &mut self,
        request: SharingCall,
        is_pending: impl Fn(&SharingCall) -> bool,
    ) -> Option<SharingCall> {
        let Some(queue) = self.arriving.get_mut(&request.pid) else {
            self.arriving.insert(request.pid, Vec::new());
            return Some(request);
        };
        queue.retain(is_pending);
        queue.push(request);
        None
    }

    pub fn next_request(
        &mut self,
        pid: Pid,
        is_pending: impl Fn(&SharingCall) -> bool,
    ) -> Option<SharingCall> {
        let mut queue = self.arriving.remove(&pid)?;
        queue.retain(is_pending);
        let request = queue.pop()?;
        self.arriving.insert(pid, queue);
        Some(request)
    }
}

/// A guest's system call that would start sharing.
#[derive(Debug)]
pub(crate) struct SharingCall {
    /// The number of the session that received the call.
    pub session: u64,
    pub id: u64,
    pub pid: Pid,
    /// The call's name in messages.
    pub name: &'static str,
    /// Whether the call may run on the node if the guest cannot come home. Most mapped files have a single user.
    pub is_file: bool,
}

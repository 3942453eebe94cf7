//! Gives the job queue (`afield run --queue`) and `afield freeze` access to this daemon's nodes and guests.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::thread::lock;
use afield_jobs::{Cluster, Freezer, Guest, Holder, JobQueue, THAWING_SIGNALS};
use afield_link::control::Load;
use afield_link::devices::Inventory;
use afield_proto::freeze::{Freeze, Frozen};
use afield_proto::place::Place;
use afield_proto::reports::{Process, State};

use crate::Agent;
use crate::connect::reachability;
use crate::migration::swap;
use crate::process::deputies::DeputyEntry;
use crate::session::Session;

/// Maximum time to wait for the nodes' replies in one load poll.
const NODES_TIME_MAX: Duration = Duration::from_secs(2);

pub(crate) struct Jobs {
    pub(crate) queue: Arc<JobQueue>,
    pub(crate) freezer: Arc<Freezer>,
}

impl Jobs {
    pub(crate) fn start(agent: &Arc<Agent>) -> io::Result<Self> {
        let cluster: Arc<dyn Cluster> = Arc::new(Sessions(Arc::clone(agent)));
        let freezer = Freezer::new(Arc::clone(&cluster), agent.options.state.clone());
        Ok(Self {
            queue: JobQueue::start(cluster, Arc::clone(&freezer))?,
            freezer,
        })
    }

    /// Marks the processes of frozen jobs as frozen in an `afield ps` listing. Only entries in the running
    /// state are changed.
    pub(crate) fn mark_frozen(&self, processes: &mut [Process]) {
        for process in processes {
            if process.state == State::Running && self.freezer.job_of(process.pid).is_some() {
                process.state = State::Frozen;
            }
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.queue.is_busy() || !self.freezer.is_empty()
    }
}

impl Agent {
    /// Returns the state of queued and frozen jobs. It is initialized before the first client is accepted.
    pub(crate) fn jobs(&self) -> &Jobs {
        self.jobs.wait()
    }

    /// Serves `afield freeze` and `afield thaw`.
    pub(crate) fn freeze(self: &Arc<Self>, pid: u32, how: Freeze) -> Result<Frozen, String> {
        let freezer = &self.jobs().freezer;
        if how != Freeze::Thaw {
            return freezer.freeze(pid, Holder::User, how == Freeze::ToDisk);
        }
        // Memory pressure freezes single guests, without the freezer.
        let mut evicted: Vec<_> = self
            .sessions()
            .iter()
            .flat_map(|session| session.all_deputies())
            .collect();
        evicted.retain(|deputy| [deputy.pid, deputy.job].contains(&pid) && swap::file_of(deputy).is_some());
        if evicted.is_empty() || freezer.job_of(pid).is_some() {
            return freezer.thaw(pid, Holder::User);
        }
        evicted
            .iter()
            .try_for_each(|deputy| swap::resume(self, deputy.pid, true).map(drop))?;
        Ok(Frozen {
            processes: evicted.len(),
            ..Frozen::default()
        })
    }
}

/// Thaws a frozen guest when it is sent a termination signal. `info` is the signal's raw `siginfo`.
pub(crate) fn note_signal(session: &Session, deputy: &DeputyEntry, info: &[u8]) {
    if info
        .first_chunk()
        .is_some_and(|number| THAWING_SIGNALS.contains(&i32::from_ne_bytes(*number)))
        && let Some(agent) = session.agent.get().and_then(std::sync::Weak::upgrade)
    {
        lock(&deputy.status).swap.is_interrupted = true;
        agent.jobs().freezer.interrupt(deputy.pid);
    }
}

struct Sessions(Arc<Agent>);

// A call to a node fails only if its link is gone. The session then ends and reports that.
impl Cluster for Sessions {
    fn loads(&self, nodes: &[(Place, String)], environment: &[Vec<u8>]) -> Vec<Result<Load, String>> {
        let states = self
            .0
            .ask_nodes(nodes.to_vec(), environment.to_vec(), NODES_TIME_MAX);
        states.into_iter().map(|state| state.load).collect()
    }

    fn devices(&self, node: &(Place, String), names: Vec<String>) -> Result<Inventory, String> {
        super::devices::inventory(&self.0, node, names)
    }

    fn guests(&self) -> Vec<Guest> {
        let mut guests = Vec::new();
        for session in self.0.sessions() {
            guests.extend(session.all_deputies().iter().filter_map(|deputy| {
                let status = lock(&deputy.status);
                (status.started && !status.hidden && !status.ending).then(|| Guest {
                    pid: deputy.pid,
                    job: deputy.job,
                    node: session.name.clone(),
                    is_running: status.state() == State::Running,
                })
            }));
        }
        guests
    }

    fn pause(&self, id: u64, pids: &[u32]) {
        for session in self.0.sessions() {
            let there: Vec<u32> = pids
                .iter()
                .copied()
                .filter(|&pid| session.deputy(pid).is_some())
                .collect();
            if !there.is_empty()
                && session.node.pause(id, there).is_ok()
                && reachability::is_connected(&session)
            {
                // The node's tracer answers this after it has interrupted the guests.
                let _ = session.node.guests();
            }
        }
    }

    fn unpause(&self, id: u64) {
        for session in self.0.sessions() {
            let _ = session.node.unpause(id);
        }
    }

    fn swap_out(&self, pid: u32) -> Result<u64, String> {
        swap::swap_out(&self.0, pid)
    }

    fn swap_in(&self, pid: u32) -> Result<(), String> {
        swap::resume(&self.0, pid, true).map(drop)
    }

    fn check_native(&self, pid: u32) -> Result<(), String> {
        swap::check_native(&self.0, pid)
    }

    fn notify(&self, pid: u32, text: &str) {
        self.0.notify_job(pid, text);
    }
}

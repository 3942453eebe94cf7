//! Follows the jobs of a node that drains: keeps them frozen if home must not compute, and sends them on to a
//! launcher's next node.
//!
//! A node's notice does not say how much time is left, so its guests never wait there: they leave as from any other
//! node. A spread job's supervisor looks after its processes by itself.
//!
//! `srun` runs again when its node begins to drain. Any other command waits until the node has ended, because
//! it might lead back to the same machine.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::thread::ScopedJoinHandle;
use std::time::{Duration, Instant};

use afield_dial::login::waiters::Requester;
use afield_dial::nodes::NodeError;
use afield_home_sys::proc::{self, ProcessTree};
use afield_home_sys::thread::spawn;
use afield_jobs::{Freezer, Holder};
use afield_linux::Pid;
use afield_proto::place::Place;
use tracing::{debug, warn};

use crate::migration::{Destination, Migrator, Purpose, RetryPolicy};
use crate::session::Session;
use crate::session::peers::Located;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time between a node's end and the request for its successor. A pod or a machine that has only been waiting for
/// the node must be gone by then, or the launcher would lead back into it.
const SETTLE_TIME: Duration = Duration::from_secs(3);

/// How long the processes that have come home wait for the node's other guests before they are frozen. A freeze would
/// also pause their descendants there, which may have to run before they can move.
const EVACUATION_TIME_MAX: Duration = Duration::from_secs(20);

/// Maximum number of processes that move to a successor.
const PROCESSES_MAX: usize = 4096;

/// A guest of the node that drains.
struct Process {
    pid: Pid,
    job: Pid,
    start_time: u64,
}

struct Succession {
    migrator: Arc<Migrator>,
    place: Place,
    old: Arc<Session>,
    processes: Vec<Process>,
}

/// Follows the guests of `session`, whose node at `place` begins to drain.
pub(crate) fn begin(migrator: &Arc<Migrator>, freezer: &Arc<Freezer>, place: &Place, session: &Arc<Session>) {
    if !matches!(place, Place::Shell(_)) && migrator.connections.configuration.current().computes_at_home {
        return;
    }

    let deputies = session.guests.all_deputies();
    let unsupervised = deputies
        .iter()
        .filter(|deputy| deputy.job_record.supervisor.is_none());
    let processes = unsupervised.filter_map(|deputy| {
        Some(Process {
            pid: deputy.pid,
            job: deputy.job,
            start_time: proc::start_time(deputy.pid)?,
        })
    });

    let succession = Arc::new(Succession {
        migrator: Arc::clone(migrator),
        place: place.clone(),
        old: Arc::clone(session),
        processes: processes.collect(),
    });
    let freezer = Arc::clone(freezer);
    if let Err(error) = spawn("successor", move || succession.run(&freezer)) {
        warn!("the jobs of a node that drains will stay at home: {error}");
    }
}

impl Succession {
    fn run(self: Arc<Self>, freezer: &Arc<Freezer>) {
        let connections = &self.migrator.connections;
        let _busy = connections.activity.begin();
        let Place::Shell(shell) = &self.place else {
            if let Some(pid) = self.receive(freezer).first() {
                self.show(format!(
                    "this job is frozen, because `scheduling.compute_at_home` is false: `afield thaw {pid}`, then \
                     `afield move {pid} NODE`"
                ));
            }
            return;
        };

        let (granted, frozen) = std::thread::scope(|scope| {
            let request = || self.request(shell.is_request());
            let early = shell
                .is_request()
                .then(|| std::thread::Builder::new().spawn_scoped(scope, request));
            let frozen = self.receive(freezer);
            let meanwhile = if frozen.is_empty() { "runs" } else { "is frozen" };
            self.show(format!(
                "requesting node {} again; this job {meanwhile} at home meanwhile",
                self.old.link.name()
            ));

            match early.map(|thread| thread.map(ScopedJoinHandle::join)) {
                Some(Ok(Ok(granted))) => (granted, frozen),
                _ => (request(), frozen),
            }
        });
        if let Err(error) = granted {
            let remedy = match frozen.first() {
                Some(pid) => format!("`afield thaw {pid}` continues this job at home"),
                None => "this job stays at home".to_owned(),
            };
            return self.show(format!("{error}; {remedy}"));
        }

        let _held = connections.instances.hold(&self.place);
        for pid in frozen {
            if let Err(why) = self.migrator.frozen.thaw(pid, Holder::User) {
                debug!(%pid, "not thawed: {why}");
            }
        }
        self.move_all(&connections.instances.environment(&self.place));
    }

    /// Runs the launcher until it provides a node, unless no process needs one any more. If `is_early`, the first
    /// attempt is made at once.
    fn request(self: &Arc<Self>, is_early: bool) -> Result<(), NodeError> {
        let attempt = || match self.is_waiting() {
            true => (self.migrator.connections)
                .successor(&self.place, &self.old, Arc::clone(self) as _)
                .map(drop),
            false => Ok(()),
        };
        // A batch system may refuse a user's second job.
        if is_early && attempt().inspect_err(|error| debug!("{error}")).is_ok() {
            return Ok(());
        }

        while !self.old.guests.is_over() && self.is_waiting() {
            std::thread::sleep(POLL_INTERVAL);
        }
        std::thread::sleep(SETTLE_TIME);
        attempt()
    }

    /// Waits until the processes have left the node. Freezes those at home if required, and returns the ones to thaw.
    fn receive(&self, freezer: &Arc<Freezer>) -> Vec<Pid> {
        let began = Instant::now();
        while self.is_leaving() && began.elapsed() < EVACUATION_TIME_MAX {
            std::thread::sleep(POLL_INTERVAL);
        }

        // Large processes take longer, and immovable ones stay until the node ends.
        let mut frozen = Vec::new();
        loop {
            let is_complete = !self.is_leaving();
            if !self.migrator.connections.configuration.current().computes_at_home {
                frozen.extend(self.freeze(freezer));
            }
            if is_complete {
                return frozen;
            }
            std::thread::sleep(SETTLE_TIME);
        }
    }

    /// Returns whether any process is still on the node that drains.
    fn is_leaving(&self) -> bool {
        let is_there = |process: &Process| self.old.guests.deputy(process.pid).is_some();
        !self.old.guests.is_over() && self.processes.iter().any(is_there)
    }

    /// Returns the processes that compute at home, natively or on the embedded node.
    fn stranded(&self) -> impl Iterator<Item = &Process> {
        let existing = self.processes.iter().filter(|process| process.exists());
        existing.filter(|process| self.is_at_home(process.pid))
    }

    fn is_at_home(&self, pid: Pid) -> bool {
        let guest = self.migrator.sessions.find_guest(pid);
        guest.is_none_or(|Located { session, .. }| session.link.embedded_pid().is_some())
    }

    /// Freezes the stranded processes with their descendants. Returns those to thaw, which excludes any that were
    /// frozen already.
    fn freeze(&self, freezer: &Arc<Freezer>) -> Vec<Pid> {
        let mut stranded: Vec<_> = self.stranded().collect();
        stranded.sort_by_key(|process| (process.start_time, process.pid != process.job));

        let mut frozen = Vec::new();
        for Process { pid, job, .. } in stranded {
            if self.migrator.frozen.job_of(*pid).is_none() {
                match freezer.freeze(*pid, Holder::User, false) {
                    Ok(_) => frozen.push(*pid),
                    Err(why) => {
                        (self.migrator).notify_job(*job, &format!("process {pid} is not frozen: {why}"))
                    }
                }
            }
        }
        frozen
    }

    /// Moves the stranded processes, and the children that they have had at home.
    fn move_all(&self, environment: &[Vec<u8>]) {
        let (roots, jobs): (Vec<Pid>, Vec<Pid>) =
            self.stranded().map(|process| (process.pid, process.job)).unzip();
        let mut jobs: HashMap<Pid, Pid> = roots.iter().copied().zip(jobs).collect();
        let mut visits = 0;

        ProcessTree::LIVE.walk(&roots, |pid, parent| {
            let job = jobs.get(&parent.unwrap_or(pid)).copied();
            let Some(job) =
                job.filter(|_| visits < PROCESSES_MAX && (parent.is_none() || self.is_at_home(pid)))
            else {
                return false;
            };
            jobs.insert(pid, job);
            visits += 1;

            let to = Destination::Node(&self.place, self.old.link.name(), environment, Purpose::Required);
            if self.is_at_home(pid)
                && let Err(why) =
                    (self.migrator).migrate(pid, to, false, RetryPolicy::for_each(), &mut |_| Ok(()))
                && is_running(pid)
            {
                (self.migrator).notify_job(job, &format!("process {pid} stays at home: {why}"));
            }
            true
        });
    }
}

impl Requester for Succession {
    fn is_waiting(&self) -> bool {
        self.is_leaving() || self.stranded().next().is_some()
    }

    fn show(&self, text: String) {
        let jobs: BTreeSet<Pid> = self.stranded().map(|process| process.job).collect();
        jobs.into_iter()
            .for_each(|job| self.migrator.notify_job(job, &text));
    }
}

impl Process {
    fn exists(&self) -> bool {
        proc::start_time(self.pid) == Some(self.start_time) && is_running(self.pid)
    }
}

/// Returns false for a process that has ended, even if it has not been reaped.
fn is_running(pid: Pid) -> bool {
    proc::stat_field(pid, 3).is_some_and(|state| state != "Z")
}

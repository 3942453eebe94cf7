//! Replaces a launcher's node that drains, as at its time limit, and sends its jobs there.
//!
//! A node's notice does not say how much time is left, so its guests never wait there: they leave as from any other
//! node. Those that have had to come home go on to the successor. A spread job's supervisor does that by itself.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use afield_dial::login::waiters::Requester;
use afield_home_sys::proc;
use afield_home_sys::thread::{lock, spawn};
use afield_jobs::{Freezer, Holder};
use afield_linux::Pid;
use afield_proto::place::Place;
use tracing::{debug, warn};

use crate::migration::{Destination, Migrator, Purpose, RetryPolicy};
use crate::session::Session;

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Time between a node's end and the request for its successor. A pod or a machine that has only been waiting for
/// the node must be gone by then, or the launcher would lead back into it.
const SETTLE_TIME: Duration = Duration::from_secs(3);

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
    name: String,
    processes: Vec<Process>,
}

/// Follows the guests of `session`, whose node begins to drain, if a launcher provides that node.
pub(crate) fn begin(migrator: &Arc<Migrator>, freezer: &Arc<Freezer>, session: &Arc<Session>) {
    let mut sessions = migrator.sessions.connected().into_iter();
    let Some((place @ Place::Shell(_), _)) = sessions.find(|(_, other)| Arc::ptr_eq(other, session)) else {
        return;
    };
    let deputies = session.all_deputies();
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
        place,
        name: session.name.clone(),
        processes: processes.collect(),
    });
    let (freezer, session) = (Arc::clone(freezer), Arc::clone(session));
    if let Err(error) = spawn("successor", move || succession.run(&freezer, &session)) {
        warn!("the jobs of a node that drains will stay at home: {error}");
    }
}

impl Succession {
    fn run(self: Arc<Self>, freezer: &Arc<Freezer>, old: &Session) {
        let connections = &self.migrator.connections;
        let _busy = connections.activity.begin();
        // Both nodes have the same place, so the old one must end first.
        while !old.is_over() {
            if self.processes.iter().all(|process| !process.exists()) {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        if !self.is_waiting() {
            return;
        }

        let freezes = connections.configuration.current().awaits_successor;
        let frozen = if freezes { self.freeze(freezer) } else { Vec::new() };
        let meanwhile = if frozen.is_empty() { "runs" } else { "is frozen" };
        self.show(format!(
            "requesting node {} again; this job {meanwhile} at home meanwhile",
            self.name
        ));

        std::thread::sleep(SETTLE_TIME);
        if !self.is_waiting() {
            return;
        }

        let environment = lock(&connections.instances.environments)
            .get(&self.place)
            .cloned();
        let environment = environment.unwrap_or_default();
        let _held = connections.instances.hold(&self.place);
        let (view, requester) = (
            old.confinement.view(),
            Some(Arc::clone(&self) as Arc<dyn Requester>),
        );
        if let Err(error) =
            connections.session_with(view, &self.place, 0, &self.name, &environment, requester)
        {
            let remedy = match frozen.first() {
                Some(pid) => format!("`afield thaw {pid}` continues this job at home"),
                None => "this job stays at home".to_owned(),
            };
            return self.show(format!("{error}; {remedy}"));
        }

        for pid in frozen {
            if let Err(why) = self.migrator.frozen.thaw(pid, Holder::User) {
                debug!(%pid, "not thawed: {why}");
            }
        }
        self.move_all(&environment);
    }

    /// Returns the processes that compute at home, natively or on the embedded node.
    fn stranded(&self) -> impl Iterator<Item = &Process> {
        let existing = self.processes.iter().filter(|process| process.exists());
        existing.filter(|process| self.is_at_home(process.pid))
    }

    fn is_at_home(&self, pid: Pid) -> bool {
        let guest = self.migrator.sessions.find_guest(pid);
        guest.is_none_or(|(_, session)| session.embedded_pid.is_some())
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
        let mut queue: Vec<(Pid, Pid)> = self
            .stranded()
            .map(|process| (process.pid, process.job))
            .collect();
        let mut next = 0;
        while let Some(&(pid, job)) = queue.get(next).filter(|_| next < PROCESSES_MAX) {
            next += 1;
            let to = Destination::Node(&self.place, &self.name, environment, Purpose::Required);
            if self.is_at_home(pid)
                && let Err(why) =
                    (self.migrator).migrate(pid, to, false, (RetryPolicy::for_each(), &mut |_| Ok(())))
                && is_running(pid)
            {
                (self.migrator).notify_job(job, &format!("process {pid} stays at home: {why}"));
            }

            for child in proc::children(pid) {
                if self.is_at_home(child) && !queue.contains(&(child, job)) {
                    queue.push((child, job));
                }
            }
        }
    }
}

impl Requester for Succession {
    fn is_waiting(&self) -> bool {
        self.stranded().next().is_some()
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

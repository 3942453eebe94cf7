//! The state that all processes of a job share.

use std::collections::HashSet;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use afield_link::wire::Usage;
use afield_linux::Pid;
use afield_proto::messages::Holdings;
use afield_proto::reports::Moved;
use afield_proto::trips::{Cause, Count, Operation, Paths, Tally};
use afield_rerun::EffectJournal;
use afield_rerun::files::DeputyFiles;
use afield_rerun::outputs::Tracker;
use afield_streams::table::Exit;
use afield_sync::{Mutex, rank};
use afield_view::ShownDenials;

use super::advice::Adviser;
use super::copies::Copies;
use super::refusals::Refusals;
use super::servers::ServerUse;
use super::supervisor::Supervisor;
use super::tenant::Tenant;
use crate::stats::now_ms;

/// State shared by all processes of a job.
#[derive(Debug)]
pub struct Job {
    /// Pid of the job's first process.
    pub pid: Pid,
    /// The connection to the scheduler, if this program is part of a `--spread` job. The program's resource
    /// usage is reported there.
    pub supervisor: Option<Arc<Supervisor>>,
    pub(crate) recovery: JobRecovery,
    pub(crate) denials: ShownDenials,
    pub(crate) refusals: Mutex<Refusals>,
    pub(crate) started_ms: u64,
    pub(crate) exited: Mutex<ExitedTotals, rank::JobTotals>,
    pub(crate) paths: Mutex<Paths>,
    /// Set if the job may get hints.
    pub(crate) adviser: OnceLock<Adviser>,
    /// Whether to notify the user when a process next has to come home.
    pub(crate) announces_move: AtomicBool,
    /// Whether any process of the job, other than its first, has called `execve`.
    executes: AtomicBool,
    /// Whether each of its processes is known to get `SIGCHLD` when a child stops.
    reports_stops: AtomicBool,
    /// The node with which a descendant of the first process was lost, unless the job may succeed without it.
    pub(crate) lost_with: OnceLock<String>,
    /// Set if the agent's exit ends the job, which must then fail whatever its processes report. It has the message.
    pub(crate) cut_short: OnceLock<String>,
    /// See [`afield_link::contain::Containment::started_in`].
    pub(crate) started_in: OnceLock<afield_link::contain::ProjectRoot>,
    /// Set if it is `afield shell`.
    pub(crate) shell: OnceLock<super::shell::Shell>,
    /// Set if it shares its container with the project's other jobs.
    pub(crate) project: OnceLock<afield_link::contain::Project>,
    /// Set if it is contained or has volumes.
    pub(crate) tenant: OnceLock<Arc<Tenant>>,
    /// Set if the job can hold the trees that the user names.
    pub(crate) holdings: OnceLock<Holdings>,
    /// Whether it has stopped holding them, because one of its processes has moved home.
    pub(crate) has_returned_trees: AtomicBool,
    /// The processes that have moved away from its other guests.
    pub(crate) departed: Mutex<Vec<Pid>>,
    /// The number of its moves home that are in progress.
    pub(crate) homecomings: AtomicUsize,
    /// Set before its first process can be at home.
    pub(crate) native_first: OnceLock<NativeFirst>,
    /// Whether the user knows that it maps a file together with another machine.
    pub(crate) has_mapping_warning: AtomicBool,
    /// Set once a job with directories of the node has connected to a server at home.
    pub(crate) server_use: OnceLock<ServerUse>,
    /// Set if files of its volumes are copied home when it ends.
    pub(crate) copies: OnceLock<Copies>,
    /// Set if git must find its tracked files in the job's volumes.
    pub(crate) tracked: OnceLock<super::tracked::TrackedFiles>,
}

/// Shows a message for a job whose first process has moved home, and keeps that process from exiting with 0. Returns false
/// if it has exited already.
pub(crate) struct NativeFirst(pub Box<dyn Fn(&str) -> bool + Send + Sync>);

impl std::fmt::Debug for NativeFirst {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("NativeFirst")
    }
}

/// Accumulated statistics of a job's exited processes.
#[derive(Debug, Default)]
pub(crate) struct ExitedTotals {
    /// Includes the waits of other jobs' daemons while this one runs.
    pub(crate) tally: Tally,
    /// Number of exited processes.
    pub(crate) processes: u32,
    /// Command line of the job's first process, once it has exited.
    pub(crate) command: String,
    /// Total CPU time of the exited processes.
    pub(crate) cpu: Duration,
    /// How often the job's first process has migrated, and its most recent migrations.
    pub(crate) moves: (u32, Vec<Moved>),
}

impl Job {
    /// Creates the record of a job that starts now.
    pub fn new(pid: Pid, supervisor: Option<Arc<Supervisor>>) -> Arc<Self> {
        Arc::new(Self {
            pid,
            supervisor,
            recovery: JobRecovery::default(),
            started_ms: now_ms(),
            exited: Mutex::default(),
            paths: Mutex::default(),
            adviser: OnceLock::new(),
            denials: ShownDenials::default(),
            refusals: Mutex::default(),
            announces_move: AtomicBool::new(false),
            executes: AtomicBool::new(false),
            reports_stops: AtomicBool::new(false),
            lost_with: OnceLock::new(),
            cut_short: OnceLock::new(),
            started_in: OnceLock::new(),
            shell: OnceLock::new(),
            project: OnceLock::new(),
            tenant: OnceLock::new(),
            holdings: OnceLock::new(),
            has_returned_trees: AtomicBool::new(false),
            departed: Mutex::default(),
            homecomings: AtomicUsize::new(0),
            native_first: OnceLock::new(),
            has_mapping_warning: AtomicBool::new(false),
            server_use: OnceLock::new(),
            copies: OnceLock::new(),
            tracked: OnceLock::new(),
        })
    }

    /// Returns the warnings and the hint for the job's end. This walks those of home's directories that `may_have_outputs`.
    pub(crate) fn closing_notices(&self, may_have_outputs: impl Fn(&Path) -> bool) -> Vec<String> {
        let mut notices = self.server_warnings(may_have_outputs);
        notices.extend(self.adviser.get().and_then(|adviser| adviser.hint(self)));
        notices
    }

    /// Returns whether the job may be on two machines without being spread.
    pub(crate) fn is_split(&self) -> bool {
        self.homecomings.load(Ordering::SeqCst) > 0 || !self.departed.lock().is_empty()
    }

    pub(crate) fn reports_stops(&self) -> bool {
        self.reports_stops.load(Ordering::Acquire)
    }

    pub(crate) fn set_reports_stops(&self, reports: bool) {
        self.reports_stops.store(reports, Ordering::Release);
    }

    /// Records that a process of the job has executed a program on a node.
    pub(crate) fn executed(&self, pid: Pid) {
        self.executes.fetch_or(pid != self.pid, Ordering::AcqRel);
    }

    /// Whether the job executes other programs, as build tools do.
    pub(crate) fn executes(&self) -> bool {
        self.executes.load(Ordering::Acquire)
    }

    /// Adds the CPU time of an exiting process to the job's total.
    pub(crate) fn add_usage(&self, usage: &Usage) {
        let used = Duration::from_micros(usage.user_us.saturating_add(usage.system_us));
        let cpu = &mut self.exited.lock().cpu;
        *cpu = cpu.saturating_add(used);
    }

    /// Tells the job's adviser and its shell of a round trip, which is for a file if it has a `path`.
    pub(crate) fn note_wait(&self, kind: (Cause, Operation), path: Option<&std::path::Path>, bytes: usize) {
        if let Some(adviser) = self.adviser.get() {
            adviser.count(kind.0, kind.1, path);
        }
        if let Some(shell) = self.shell.get() {
            shell
                .commands
                .lock()
                .count(kind, path, bytes, std::time::Instant::now());
        }
    }

    /// Returns the total round trips and CPU time of the job's exited processes. Round trips to home are
    /// counted separately for each cause.
    pub(crate) fn exited_totals(&self) -> ([Count; 4], Duration) {
        let left = self.exited.lock();
        (left.tally.by_cause(), left.cpu)
    }

    /// Returns the number of the job's processes that have exited.
    pub(crate) fn exited_count(&self) -> u32 {
        self.exited.lock().processes
    }

    /// Returns whether the job is a build step that could start again now.
    pub(crate) fn is_repeatable_step(&self) -> bool {
        self.recovery
            .journal()
            .is_some_and(|journal| journal.is_repeatable_step())
    }
}

/// The state needed to restart a job if its node fails.
#[derive(Debug, Default)]
pub struct JobRecovery {
    pub(crate) tracker: OnceLock<Arc<Tracker>>,
    /// `Some` if the job's changes are logged for periodic checkpoints.
    pub checkpointed: OnceLock<Option<Arc<DeputyFiles>>>,
    /// The id by which the node refers to the job's inherited standard error.
    ///
    /// Home needs the id to let error messages through while it blocks a guest's other writes, as it does
    /// after the guest's distributed lock expires.
    pub stderr: OnceLock<u64>,
    /// The pids of the job's processes, used to block their file changes before a restart. Exited processes
    /// are included, because a file that one of them opened may still be open in a descendant.
    pub(crate) pids: Mutex<HashSet<Pid>>,
    /// The time when home noticed that the job's first process had closed inherited descriptors. The deputy
    /// keeps them open for now, in case the job must be restarted.
    pub(crate) closed: Mutex<Option<Instant>>,
    /// The unreported exit status of the job's first process, if it died of `SIGKILL`. The signal may mean
    /// that the node is shutting down, in which case the job should restart instead of ending. Home therefore
    /// reports the status only after checking that the node still answers. The `Instant` is the time of the
    /// next check.
    pub(crate) killed: Mutex<Option<(Exit, Instant)>>,
}

impl JobRecovery {
    /// Starts logging the job's file changes, which decide whether it can be restarted. `journal` is the
    /// log shared with the job's deputy; with `None`, nothing is logged.
    pub fn record_in(&self, journal: Option<EffectJournal>) {
        if let Some(journal) = journal {
            let _ = self.tracker.set(Arc::new(Tracker::new(journal)));
        }
    }

    /// Returns the log of the job's side effects, such as file changes, if one is kept. The log shows whether
    /// the job can still be restarted after a node failure.
    pub fn journal(&self) -> Option<&Arc<EffectJournal>> {
        self.tracker.get().map(|tracker| tracker.journal())
    }

    /// Call before home closes the files of the job's lost guests.
    pub(crate) fn note_loss(&self) {
        self.tracker.get().inspect(|tracker| tracker.note_loss());
    }
}

//! Reports guests' starts, `execve` calls, migrations and exits to the event log and, with `--spread`, to the
//! supervisor of the job's programs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use afield_coordination::events::Kind;
use afield_hub::EventQueue;
use afield_life::home::Phase;
use afield_link::stream::Writer;
use afield_link::wire::Usage;
use afield_proto::activity::{GuestEvent, Traffic, outcome};
use afield_proto::messages::{RunRequest, ToSupervisor};
use afield_proto::reports::Moved;
use afield_proto::trips::Count;

use crate::process::deputies::DeputyEntry;
use crate::process::supervisor::Supervisor;

/// Reports the events of one session's guests.
#[derive(Debug)]
pub(crate) struct EventLog {
    name: String,
    number: u64,
    writer: Writer,
    journal: Arc<EventQueue>,
}

impl EventLog {
    pub(crate) fn new(name: &str, number: u64, writer: &Writer, journal: &Arc<EventQueue>) -> Self {
        Self {
            name: name.to_owned(),
            number,
            writer: writer.clone(),
            journal: Arc::clone(journal),
        }
    }

    /// Logs why this node was chosen for a job. Does nothing for a program placed by the supervisor, which logs
    /// its own reason.
    pub(crate) fn placed(&self, deputy: &DeputyEntry, request: &RunRequest) {
        let reason = match request.is_named {
            _ if request.supervisor.is_some() => return,
            _ if request.instances > 1 => "the least loaded instance of the node",
            true => "selected by --on, AFIELD_ON, --queue or a volume",
            false => "the default node",
        };
        let text = format!("{reason}: {}", deputy.status.lock().program.command);
        self.log(Kind::Place, deputy, &text);
    }

    /// Logs the start of a new guest, and reports a fork to any supervisor. Does nothing for a guest that arrives
    /// by migration.
    pub(crate) fn registered(&self, deputy: &DeputyEntry) {
        if let Some(parent) = deputy.forked_by {
            self.log(Kind::Start, deputy, &format!("forked by {parent}"));
            return notify(deputy, GuestEvent::Forked(parent));
        }
        let mut status = deputy.status.lock();
        // A process that is already running arrives by a move, which is logged as such.
        if !deputy.phase().has_started() {
            status.program.awaits_first_exec = true;
            let command = status.program.command.clone();
            drop(status);
            self.log(Kind::Start, deputy, &command);
        }
    }

    /// Reports a guest's `execve` to the event log, and to the job's supervisor if the job has one. The `execve`
    /// that starts a job is not reported. `deputy` must already hold the new command line.
    pub(crate) fn executed(&self, deputy: &DeputyEntry) {
        let mut status = deputy.status.lock();
        if !std::mem::take(&mut status.program.awaits_first_exec) {
            let command = status.program.command.clone();
            drop(status);
            self.log(Kind::Exec, deputy, &command);
            notify(deputy, GuestEvent::Executed(command.chars().take(1024).collect()));
        }
    }

    /// Logs that a process has migrated from home to a node.
    pub(crate) fn left_home(&self, deputy: &DeputyEntry) {
        let text = format!("to {} from home", self.name);
        self.journal.record(Kind::Move, deputy.pid, text);
    }

    /// Logs that a guest has been restored from a checkpoint onto a node.
    pub(crate) fn restored(&self, deputy: &DeputyEntry) {
        let text = format!("from a checkpoint: {}", deputy.status.lock().program.command);
        self.log(Kind::Start, deputy, &text);
    }

    /// Reports a guest's exit status and resource usage to its supervisor, if it has one.
    pub(crate) fn exited(&self, deputy: &DeputyEntry, status: i32, usage: &Usage) {
        if let Some(supervisor) = &deputy.job_record.supervisor {
            let cpu = Duration::from_micros(usage.user_us.saturating_add(usage.system_us));
            let causes = deputy.tally.lock().by_cause();
            let trips = causes.into_iter().fold(Count::default(), Count::and);
            notify(deputy, GuestEvent::Exited { status, cpu, trips });
            self.report_traffic(supervisor);

            // The supervisor may be watching such a descendant, and closes its record as soon as the deputy exits.
            if deputy.pid != deputy.job && cpu >= afield_sched::WORKER_CPU_MIN {
                supervisor.flush();
            }
        }
    }

    /// Logs how a guest ended, once its deputy is unregistered. In a `--spread` job, also notifies the job's
    /// supervisor if a forked guest has disappeared without an exit status.
    pub(crate) fn removed(&self, deputy: &DeputyEntry, is_node_lost: bool) {
        let phase = deputy.phase();
        let is_lost = !matches!(phase, Phase::Exited(_)) && is_node_lost;
        let how = match phase {
            Phase::Home => return,
            Phase::Exited(status) => outcome(status),
            Phase::ForkCancelled => "fork cancelled".to_owned(),
            _ if phase == Phase::NotStarted || !phase.has_started() => "not started".to_owned(),
            // Home removes the deputy of a lost guest before it tells it to exit.
            _ if is_lost && (phase.is_ending() || !deputy.is_dead()) => "node lost".to_owned(),
            // While the node is reachable, a deputy forwards every other fatal signal to its guest.
            _ => outcome(deputy.status.lock().sent.fatal_signal.unwrap_or(libc::SIGKILL)),
        };

        let text = format!("{how}: {}", deputy.command());
        // The supervisor itself watches the processes that it dispatched.
        let has_vanished = !matches!(phase, Phase::Exited(_)) && deputy.forked_by.is_some();
        self.log(Kind::End, deputy, &text);

        let journal = deputy.job_record.recovery.journal();
        if is_lost && journal.is_none_or(|journal| journal.obstacle().is_some()) {
            notify(deputy, GuestEvent::Lost);
        }
        if has_vanished {
            notify(deputy, GuestEvent::Vanished);
        }
    }

    /// Tells a `--spread` job's supervisor how many bytes home has exchanged with a node. Does nothing for a node
    /// on the home machine, whose traffic is not counted.
    pub(crate) fn report_traffic(&self, supervisor: &Supervisor) {
        if let Some(status) = self.writer.status() {
            supervisor.queue(&ToSupervisor::Traffic(Traffic {
                session: self.number,
                sent_bytes: status.traffic.bytes_out,
                received_bytes: status.traffic.bytes_in,
            }));
        }
    }

    fn log(&self, kind: Kind, deputy: &DeputyEntry, text: &str) {
        let text = format!("on {}: {text}", self.name);
        self.journal.record(kind, deputy.pid, text);
    }
}

/// Reports a guest's migration to the job's supervisor, if the job has one (`--spread`). The report gives the
/// destination and the downtime.
pub(crate) fn moved(deputy: &DeputyEntry, moved: &Moved) {
    let supervisor = deputy.job_record.supervisor.as_ref();
    let event = GuestEvent::Moved {
        to: moved.to.clone(),
        pause: moved.pause,
        node: supervisor.and_then(|supervisor| supervisor.indexes.lock().get(&moved.to).copied()),
    };
    notify(deputy, event);
}

/// Sends an event about a guest to its job's supervisor, if there is one.
pub(crate) fn notify(deputy: &DeputyEntry, event: GuestEvent) {
    if let Some(supervisor) = &deputy.job_record.supervisor {
        // The others only go into the job's report, which is not worth a wake-up each.
        let is_urgent = matches!(
            event,
            GuestEvent::Moved { .. } | GuestEvent::Lost | GuestEvent::Vanished
        );
        supervisor.queue(&ToSupervisor::Guest(deputy.pid, event, SystemTime::now()));
        if is_urgent {
            supervisor.flush();
        }
    }
}

//! Reports guests' starts, `execve` calls, migrations and exits to the event log and, with `--spread`, to the
//! process that schedules the job's programs.

use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use afield_coordination::events::Kind;
use afield_home_sys::thread::lock;
use afield_link::wire::{self, Usage};
use afield_proto::activity::{GuestEvent, LogEntry, Traffic, outcome};
use afield_proto::channel::Incoming;
use afield_proto::messages::{RunRequest, ToSupervisor};
use afield_proto::reports::Moved;
use afield_proto::trips::Count;

use crate::Agent;
use crate::placement::spread::Supervisor;
use crate::process::deputies::DeputyEntry;
use crate::session::Session;

/// Why a guest is no longer running on its node. It is recorded just before home's daemon unregisters the
/// guest's deputy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    /// The guest has exited with this `waitpid` status.
    Exited(i32),
    /// The node could not execute the job's program.
    NotStarted,
    /// The guest has migrated home, where it continues as a native process.
    Home,
}

/// Logs why this node was chosen for a job. Does nothing for a program placed by the `--spread` scheduler,
/// which logs its own reason.
pub(crate) fn placed(session: &Session, deputy: &DeputyEntry, request: &RunRequest) {
    let reason = match request.is_named {
        _ if request.supervisor.is_some() => return,
        _ if request.instances > 1 => "the least loaded instance of the node",
        true => "selected by --on, AFIELD_ON or --queue",
        false => "the default node",
    };
    let text = format!("{reason}: {}", lock(&deputy.status).command);
    log(session, Kind::Place, deputy, &text);
}

/// Logs the start of a new guest, and reports a fork to any `--spread` scheduler. Does nothing for a guest
/// that arrives by migration.
pub(crate) fn registered(session: &Session, deputy: &DeputyEntry) {
    if let Some(parent) = deputy.forked_by {
        log(session, Kind::Start, deputy, &format!("forked by {parent}"));
        return notify(deputy, GuestEvent::Forked(parent));
    }
    let mut status = lock(&deputy.status);
    // A process that is already running arrives by a move, which is logged as such.
    if !status.started {
        status.awaits_first_exec = true;
        let command = status.command.clone();
        drop(status);
        log(session, Kind::Start, deputy, &command);
    }
}

/// Records whether a job's program has started on a node. Success is reported to the job's scheduler, if it
/// has one (`--spread`). A failure is saved for the event log.
pub(crate) fn spawned(deputy: &DeputyEntry, is_running: bool) {
    match is_running {
        true => notify(deputy, GuestEvent::Started),
        false => lock(&deputy.status).departure = Some(Departure::NotStarted),
    }
}

/// Reports a guest's `execve` to the event log, and to the job's scheduler if the job has one. The `execve`
/// that starts a job is not reported. `deputy` must already hold the new command line.
pub(crate) fn executed(session: &Session, deputy: &DeputyEntry) {
    let mut status = lock(&deputy.status);
    if !std::mem::take(&mut status.awaits_first_exec) {
        let command = status.command.clone();
        drop(status);
        log(session, Kind::Exec, deputy, &command);
        notify(deputy, GuestEvent::Executed(command.chars().take(1024).collect()));
    }
}

/// Logs that a process has migrated from home to a node.
pub(crate) fn left_home(session: &Session, deputy: &DeputyEntry) {
    let text = format!("to {} from home", session.name);
    session.journal.record(Kind::Move, deputy.pid, text);
}

/// Logs that a guest has been restored from a checkpoint onto a node.
pub(crate) fn restored(session: &Session, deputy: &DeputyEntry) {
    let text = format!("from a checkpoint: {}", lock(&deputy.status).command);
    log(session, Kind::Start, deputy, &text);
}

/// Logs that a guest is about to be evicted to the node `to`. Its current node has asked for this, because
/// that node is draining or short of memory.
pub(crate) fn evicts(agent: &Agent, pid: u32, to: &str) {
    let text = format!("its node is draining or short of memory, and {to} has capacity");
    agent.journal.record(Kind::Place, pid, text);
}

/// Reports a guest's migration to the job's scheduler, if the job has one (`--spread`). The report gives the
/// destination and the downtime.
pub(crate) fn moved(deputy: &DeputyEntry, moved: &Moved) {
    let supervisor = deputy.job_record.supervisor.as_ref();
    let event = GuestEvent::Moved {
        to: moved.to.clone(),
        pause: moved.pause,
        node: supervisor.and_then(|supervisor| lock(&supervisor.indexes).get(&moved.to).copied()),
        was_waiting: moved.loss.is_some(),
    };
    notify(deputy, event);
}

/// Records a guest's exit status, to be logged once its deputy has exited too. In a `--spread` job, also
/// sends the status and resource usage to the job's scheduler.
pub(crate) fn exited(session: &Session, deputy: &DeputyEntry, status: i32, usage: &Usage) {
    lock(&deputy.status).departure = Some(Departure::Exited(status));
    if let Some(supervisor) = &deputy.job_record.supervisor {
        let cpu = Duration::from_micros(usage.user_us.saturating_add(usage.system_us));
        let causes = lock(&deputy.tally).by_cause();
        let trips = causes.into_iter().fold(Count::default(), Count::and);
        notify(deputy, GuestEvent::Exited { status, cpu, trips });
        report_traffic(session, supervisor);
    }
}

/// Logs how a guest ended, once its deputy is unregistered. In a `--spread` job, also notifies the job's
/// scheduler if a forked guest has disappeared without an exit status.
pub(crate) fn removed(session: &Session, deputy: &DeputyEntry) {
    let status = lock(&deputy.status);
    let how = match status.departure {
        Some(Departure::Home) => return,
        Some(Departure::Exited(status)) => outcome(status),
        Some(Departure::NotStarted) => "not started".to_owned(),
        None if status.hidden => "fork cancelled".to_owned(),
        None if !status.started => "not started".to_owned(),
        None if session.is_over() || session.contact.is_lost() => "node lost".to_owned(),
        // A deputy forwards every other fatal signal to its guest.
        None => outcome(libc::SIGKILL),
    };
    let text = format!("{how}: {}", status.command);
    // The supervisor itself watches the processes that it dispatched.
    let has_vanished = status.departure.is_none() && deputy.forked_by.is_some();
    drop(status);
    log(session, Kind::End, deputy, &text);
    if has_vanished {
        notify(deputy, GuestEvent::Vanished);
    }
}

/// Sends an event about a guest to its job's `--spread` scheduler, if there is one.
fn notify(deputy: &DeputyEntry, event: GuestEvent) {
    if let Some(supervisor) = &deputy.job_record.supervisor {
        // An error means that the supervisor has exited.
        let _ = supervisor.send(&ToSupervisor::Guest(deputy.pid, event));
    }
}

/// Tells a `--spread` job's scheduler how many bytes home has exchanged with a node. Does nothing for a node
/// on the home machine, whose traffic is not counted.
pub(crate) fn report_traffic(session: &Session, supervisor: &Supervisor) {
    if let Some(status) = session.writer.status() {
        let _ = supervisor.send(&ToSupervisor::Traffic(Traffic {
            session: session.number,
            sent_bytes: status.traffic.bytes_out,
            received_bytes: status.traffic.bytes_in,
        }));
    }
}

/// Copies log entries from a job's scheduler (`--spread`) into the event log of home's daemon. Returns when
/// the scheduler closes `socket`.
pub(crate) fn copy_to_log(agent: &Agent, socket: &UnixStream, mut incoming: Incoming) {
    let _ = socket.set_read_timeout(None);
    while let Ok(frame) = incoming.wait_frame(socket.as_fd()) {
        for entry in wire::decode::<Vec<LogEntry>>(&frame.payload).unwrap_or_default() {
            match entry {
                LogEntry::Place(pid, text) => agent.journal.record(Kind::Place, pid, text),
                LogEntry::End(pid, text) => agent.journal.record(Kind::End, pid, text),
            }
        }
    }
}

fn log(session: &Session, kind: Kind, deputy: &DeputyEntry, text: &str) {
    let text = format!("on {}: {text}", session.name);
    session.journal.record(kind, deputy.pid, text);
}

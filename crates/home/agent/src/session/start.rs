//! Starts the first guest of a job.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_file_service::files::DescriptorUsage;
use afield_link::wire::{DESCRIPTORS_MAX, Inherited, SpawnError, plain_error};
use afield_linux::Errno;
use afield_pause_points::PausePoint;
use afield_proto::activity::GuestEvent;
use afield_proto::channel::Incoming;
use afield_proto::messages::{LossCause, RunRequest, ToDeputy};
use afield_rpc::CallError;

use super::export::Export;
use super::guests::descriptors;
use super::guests::handles::new_handles;
use super::parts::PartRef;
use super::reports::event_log;
use super::{Session, SessionError};
use crate::process::deputies::DeputyEntry;
use crate::process::jailed::jail_of;
use crate::process::job::Job;
use crate::process::lives::LifeEvent;
use crate::process::status::join_arguments;

/// Handles the node's reply to a request to start a guest.
pub(crate) fn started(
    session: &Session,
    deputy: &Arc<DeputyEntry>,
    result: Result<Result<(), SpawnError>, CallError>,
) -> Result<(), SessionError> {
    let result = match result {
        Ok(result) => result,
        // The session's shutdown reports the reason to the deputy.
        Err(_) if session.guests.is_over() => return Ok(()),
        Err(error) => Err(SpawnError {
            step: error.to_string().into(),
            errno: Errno::EIO,
        }),
    };

    let pid = deputy.pid;
    if !session
        .guests
        .deputy(pid)
        .is_some_and(|other| Arc::ptr_eq(&other, deputy))
    {
        return Ok(());
    }
    {
        let way = session.export.files().names.starts.end_start(pid);
        let mut status = deputy.status.lock();
        status.directory.pins.extend(way);
        match result {
            Ok(()) => deputy.life.record(LifeEvent::Started),
            Err(_) => deputy.life.record(LifeEvent::StartFailed),
        }
    }

    session.reports.transfers().end_start(pid);
    let has_started = result.is_ok();
    if has_started {
        event_log::notify(deputy, GuestEvent::Started);
    }
    session
        .guests
        .channels()
        .queue_message(deputy, 0, &ToDeputy::Spawned(result))?;
    if has_started {
        session.calls.admission().confine(deputy)?;
    }
    Ok(())
}

/// Starts a job on the node. `channel` leads to the deputy of the job's first process.
///
/// `reservations` stand in for the job until it is among the session's processes. They end before the node can start it, since this
/// thread may not run again before the job is over.
pub fn start_job(
    session: &Arc<Session>,
    job: Arc<Job>,
    mut request: RunRequest,
    directory: Option<OwnedFd>,
    channel: OwnedFd,
    incoming: Incoming,
    reservations: impl Sized,
) -> Result<(), SessionError> {
    let pid = job.pid;
    job.set_reports_stops(request.spawn.ignored & afield_home_sys::signals::only(libc::SIGCHLD) == 0);
    let mut entry = DeputyEntry::new(pid, job, None, channel, incoming);
    entry.verbose = request.verbose;
    session.reports.transfers().begin(&entry, &request);
    entry.status.lock().mobility.stays = request.stay;
    entry.status.lock().program.command = join_arguments(&request.spawn.arguments.join(&b' '));
    session.reports.log().placed(&entry, &request);

    let entry = Arc::new(entry);
    // A program of a spread job can run at home instead.
    let is_full = session.guests.reclaim_descriptors()
        >= match entry.job_record.supervisor {
            Some(_) => DescriptorUsage::High,
            None => DescriptorUsage::NoFiles,
        };
    if let Some(why) = session
        .deaths
        .fencing()
        .refusal(session.link.name(), session.guests.ending(), pid)
        .or_else(|| is_full.then(descriptors::limit_message))
    {
        entry.turn_away(&ToDeputy::Refused(why));
        return Ok(());
    }

    // A jail leaves root its capabilities for files, so its guests can share cached lookups.
    if jail_of(&entry).is_none() && session.export.files().callers.job_begins(pid) {
        session.link.node().rights_differ()?;
    }
    if request.view.resources.is_contained {
        session.export.files().open_files.owner_locks.enable();
    }
    request.spawn.pid = pid;

    let handle_first = new_handles(DESCRIPTORS_MAX as u64);
    if request.spawn.descriptors.len() > DESCRIPTORS_MAX {
        entry.turn_away(&ToDeputy::Refused("too many descriptors".to_owned()));
        return Ok(());
    }

    for descriptor in &mut request.spawn.descriptors {
        descriptor.object.assign_handle(handle_first);
        if let (2, &Inherited::Handle { handle, .. }) = (descriptor.number, &descriptor.object) {
            let _ = entry.job_record.recovery.stderr.set(handle);
        }
    }

    if let Some(directory) = directory
        && let Err(errno) =
            session
                .export
                .files()
                .names
                .starts
                .begin_start(pid, directory, &request.spawn.directory)
    {
        let why = format!("working directory: {}", plain_error(errno));
        entry.turn_away(&ToDeputy::Refused(why));
        return Ok(());
    }

    adapt_to_view(&session.export, &mut request);

    match session.files.prefetch().for_spawn(&request.spawn) {
        Ok(program) => entry.status.lock().program.tracker = program,
        // The job learns the reason like any other, during or after its registration.
        Err(error) => session.guests.ending().end(&error),
    }
    entry.send_message(0, &ToDeputy::Accepted { handle_first }, None)?;
    session.writes.note_inherited(&request.spawn);
    // A program's standard error in a spread job may go to its parent.
    if request.supervisor.is_none() {
        for text in session.outages.leftover_notices(&PartRef::new(session)) {
            entry.send_message(0, &ToDeputy::Notice(text), None)?;
        }
    }
    if let Some(why) = session.register(&entry)? {
        session.export.files().names.starts.end_start(pid);
        entry.turn_away(&ToDeputy::SessionEnded(
            LossCause::Node.with(session.outages.gone(&why)),
        ));
        return Ok(());
    }
    drop(reservations);

    // A job that home has ended reports no exit.
    session.outages.renew_for(pid);
    session.outages.settle_unreported_reads()?;

    PausePoint::AgentStart.reach();
    send_start(session, &entry, request)
}

/// Adapts the environment and the program of a job to its view.
fn adapt_to_view(export: &Export, request: &mut RunRequest) {
    // A spread job has these already. The command that has started the node must not have them.
    for (name, value) in request
        .view
        .cache_variables()
        .filter(|_| request.supervisor.is_none())
    {
        let prefix = format!("{name}=").into_bytes();
        request.spawn.environment.retain(|old| !old.starts_with(&prefix));
        request
            .spawn
            .environment
            .push([&prefix, value.as_encoded_bytes()].concat());
    }

    if request.view.has_own_files() {
        let spawn = &mut request.spawn;
        spawn.program = afield_confine::program::find(
            export.files(),
            &spawn.program,
            &spawn.environment,
            &spawn.directory,
        );
    }
}

/// Asks the node to start the guest of a registered deputy.
fn send_start(
    session: &Arc<Session>,
    entry: &Arc<DeputyEntry>,
    mut request: RunRequest,
) -> Result<(), SessionError> {
    let pid = entry.pid;
    session.export.announce_mounts()?;
    let (weak, deputy) = (Arc::downgrade(session), Arc::clone(entry));
    request.spawn.clocks_ns = afield_image::Clocks::of(pid).0;
    request.spawn.clock_use = session.link.clock_use(&request.view.resources);
    request.spawn.cpus = afield_image::affinity::restriction(pid);
    request.spawn.is_spread = entry.job_record.supervisor.is_some();
    request.spawn.deferral = session.export.deferral_scope(&entry.job_record, &request);
    session.export.add_downloadable_names(&request.download);
    let supervisor = entry.job_record.supervisor.as_ref();
    request.spawn.python_module = supervisor.and_then(|supervisor| supervisor.python_module.clone());

    if let Some(copies) = entry.copies().filter(|it| !it.selections().is_empty()) {
        session.link.node().list_at_exit(pid, copies.selections())?;
    }

    let began = session
        .link
        .node()
        .start_then(request.spawn, request.states, move |result| {
            if let Some(session) = weak.upgrade() {
                session.guests.end_on_error(started(&session, &deputy, result));
            }
        });
    match began {
        Err(error @ CallError::TooLarge(_)) => {
            session.deaths.unregister(pid);
            entry.turn_away(&ToDeputy::Refused(format!("the job is too large: {error}")));
            Ok(())
        }
        other => {
            other?;
            // The deputy may have died since it was registered, and that kill may have reached the node
            // before the guest existed.
            if !session.guests.deputies().contains(entry) {
                session.link.node().kill(pid)?;
            }
            session.outages.contact().notify_if_unreachable(entry)
        }
    }
}

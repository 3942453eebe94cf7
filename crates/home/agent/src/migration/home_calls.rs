//! Migrates a guest home when it makes a system call that only works there.
//!
//! The node forwards such a call like any other. The guest is then [brought home](super), where the call
//! restarts natively. If the guest cannot migrate, such calls fail with a fixed errno, for example `EPERM`
//! for `ptrace`.
//!
//! A debugger and its tracee migrate together. A debugger is usually blocked in `vfork` when its child calls
//! `PTRACE_TRACEME`. The child therefore migrates first, with a copy of the shared memory, and this unblocks
//! the debugger. The child resumes once the debugger is at home too.
//!
//! A guest that crashes also migrates home, so that its core is dumped according to home's `core_pattern`.

use std::sync::Arc;

use afield_abi::syscalls;
use afield_image::ThreadId;
use afield_linux::Pid;
use afield_linux::arch::page_bytes;

use super::{FailedCall, Migrator, debugging};
use crate::process::refusals::Obstacle;
use crate::session::guests::events::{HomeCall, PtracePeer};
use crate::session::peers::Located;
use crate::session::reports::refusals::record_refusal;
use crate::session::{Session, SessionError};
use crate::threads::small_thread;

/// Returns whether home's kernel dumps core for a process with this `RLIMIT_CORE`.
fn is_dumped(limit: u64) -> bool {
    let pattern = afield_home_sys::proc::read("sys/kernel/core_pattern").unwrap_or_default();
    match pattern.starts_with('|') {
        // The kernel uses a limit of 1 to recognize the core dump handler itself.
        true => limit != 1,
        false => limit >= page_bytes(),
    }
}

/// Makes the debugger thread `tracer` attach with ptrace to `traced`, a program that the debugger started.
/// Kills the program on failure.
fn attach_tracer(pid: Pid, tracer: Option<&ThreadId>, traced: Option<&ThreadId>) {
    let (Some(tracer), Some(traced)) = (tracer, traced) else {
        return;
    };
    if let Err(error) = debugging::attach_tracer(tracer.outer, traced.outer) {
        tracing::info!(%pid, "it cannot trace process {}: {error}", traced.outer);
    }
}

/// Starts a thread that migrates a guest home for `call`, or fails the call.
pub(crate) fn call_home(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    call: HomeCall,
) -> Result<(), SessionError> {
    let (pid, id, number, errno) = (call.guest.pid, call.id, call.number, call.errno);
    let (migrator, source) = (Arc::clone(migrator), Arc::clone(session));

    let started = small_thread("home call").spawn(move || bring(&source, &migrator, &call));
    if started.is_err() && session.guests.pending().remove(id).is_some() {
        return session.calls.refuse(pid, id, number, errno);
    }
    Ok(())
}

fn bring(session: &Session, migrator: &Migrator, call: &HomeCall) {
    let (guest, id, number, errno) = (&call.guest, call.id, call.number, call.errno);
    let name = syscalls::row(number).map_or("", |row| row.name);
    let is_afield = |pid: Pid| pid != guest.pid && migrator.sessions.find_guest(pid).is_some();
    let bring = |pid| migrator.bring_for(pid, name, false, None);

    let brought = match call.peer.filter(|peer| is_afield(peer.pid())) {
        Some(PtracePeer::Traced(pid)) => bring(pid).and_then(|_| bring(guest.pid)),
        Some(PtracePeer::Tracer(pid, thread)) => {
            let mut bring_tracer = |group: &[ThreadId]| {
                let traced = group.first();
                let mut trace = |tracer: &[ThreadId]| {
                    if let Some(thread) = thread {
                        attach_tracer(pid, tracer.iter().find(|other| other.inner == thread), traced);
                    }
                    Ok(())
                };
                if !is_afield(pid) {
                    // The two share memory, and have come together.
                    return trace(group);
                }
                let brought = migrator.bring_for(pid, name, false, Some(&mut trace));
                brought.map(drop).map_err(|why| {
                    tracing::info!(%pid, "it cannot trace process {}: {why}", guest.pid);
                    record_refusal(guest, number, errno, Obstacle::Move(why.to_string()));
                    session
                        .guests
                        .end_on_error(session.guests.notices().unsupported(pid, number, errno));
                    FailedCall { call: number, errno }
                })
            };
            migrator.bring_for(guest.pid, name, false, Some(&mut bring_tracer))
        }
        None => bring(guest.pid),
    };
    let Err(why) = brought else {
        return;
    };

    if !session.guests.deputies().contains(guest) {
        // It has left with its group, and makes the call again.
        return;
    }

    if !guest.stays() {
        session.guests.end_on_error(
            session
                .guests
                .notices()
                .explain_stay(guest.pid, name, &why.to_string()),
        );
    }
    tracing::info!(
        pid = %guest.pid,
        "{name} is possible only at home, and it stays on {}: {why}",
        session.link.name()
    );
    if session.guests.pending().remove(id).is_some() {
        record_refusal(guest, number, errno, Obstacle::Move(why.to_string()));
        session
            .guests
            .end_on_error(session.calls.refuse(guest.pid, id, number, errno));
    }
}

/// Handles a guest that is about to dump core, migrating it home if possible. `core` is its dump size
/// limit in bytes.
pub(crate) fn handle_crash(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    pid: Pid,
    core: u64,
) -> Result<(), SessionError> {
    let migrator = Arc::clone(migrator);
    let guest = session.guests.deputy(pid).filter(|guest| !guest.stays());
    let Some(guest) = guest.filter(|_| is_dumped(core) && session.export.view().is_plain()) else {
        return Ok(session.link.node().dies(pid)?);
    };
    if std::mem::replace(&mut guest.status.lock().mobility.crashes, true) {
        return Ok(());
    }

    let work = move || {
        if let Err(why) = migrator.bring_for(pid, "a core dump", true, None) {
            tracing::info!(%pid, "its memory is dumped on its node: {why}");
            guest.status.lock().mobility.crashes = false;
            // The guest may have migrated to another node meanwhile.
            if let Some(Located { session, .. }) = migrator.sessions.find_guest(pid) {
                session.guests.end_on_error(session.link.node().dies(pid));
            }
        }
    };
    let started = small_thread("core dump").spawn(work);
    match started {
        Ok(_) => Ok(()),
        Err(_) => Ok(session.link.node().dies(pid)?),
    }
}

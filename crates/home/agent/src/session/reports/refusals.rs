//! Remembers the calls that a job was refused, and names them if it fails.

use afield_abi::syscalls::nr;
use afield_link::wire::presentable;
use afield_linux::Errno;

use crate::process::deputies::DeputyEntry;
use crate::process::refusals::{Obstacle, Refusal, is_failure};
use crate::session::error::SessionError;
use crate::session::guests::notices::Notices;

/// Remembers a refused call, in case the job fails.
pub(crate) fn record_refusal(guest: &DeputyEntry, call: u32, errno: Errno, obstacle: Obstacle) {
    // These are reported as soon as they are refused.
    if matches!(call, nr::EXECVE | nr::EXECVEAT | nr::PRCTL) {
        return;
    }

    let command = guest.command();
    let refusal = Refusal {
        pid: guest.pid,
        program: presentable(command.split(' ').next().unwrap_or_default()),
        call,
        errno,
        obstacle,
    };
    guest.job_record.refusals.lock().record(refusal);
}

/// Names the job's refused calls if the exit of `guest`, with the wait status `status`, is the job's failure.
pub(crate) fn name_refusals(notices: &Notices, guest: &DeputyEntry, status: i32) -> Result<(), SessionError> {
    let refusals = &guest.job_record.refusals;
    if !is_failure(status) {
        refusals.lock().forget_probes_of(guest.pid);
        return Ok(());
    }
    if guest.pid != guest.job {
        return Ok(());
    }

    let refusals = refusals.lock().take();
    refusals
        .iter()
        .try_for_each(|refusal| notices.notice_once(guest.pid, refusal.to_string()))
}

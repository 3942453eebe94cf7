//! Migrates a `--spread` job's guest home before it uses shared memory or IPC objects.
//!
//! The node forwards the system call that would start the sharing. The migration interrupts that call, and
//! the process restarts it at home.

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;

use afield_home_sys::thread::spawn;
use afield_linux::{Errno, Pid};

use crate::migration::native::sharing::with_forks;
use crate::migration::{Migrator, MoveError, RetryPolicy, ReturnReason};
use crate::process::supervisor::{SharingCall, Supervisor};
use crate::session::calls::home_calls::{SEE_VERBOSE, refuse_sharing, waiting_session};
use crate::session::guests::Guests;
use crate::session::parts::PartRef;
use crate::session::{Session, SessionError};

/// Migrates guest `pid` home, after the processes that may have taken its shared memory to a
/// node. Fails unless the guest was migrated on its own.
pub(super) fn gather(
    migrator: &Arc<Migrator>,
    supervisor: &Supervisor,
    guests: &Guests,
    pid: Pid,
    reason: ReturnReason<'_>,
) -> Result<(), MoveError> {
    let departed = supervisor.sharers.lock().departed.clone();
    // One deadline covers all, since each member of a group meets the same obstacle.
    let retry = RetryPolicy::for_one();
    let mut tried = BTreeSet::from([pid]);
    // The second pass finds the children of a process that forked and exited during the first.
    let others = departed
        .iter()
        .chain(&departed)
        .flat_map(|&process| with_forks(migrator, process));
    for other in others.filter(|&other| tried.insert(other)) {
        if let Err(why) = migrator.bring_home(other, ReturnReason::Sharing, retry.clone())
            && migrator.sessions.find_guest(other).is_some()
        {
            let text = format!(
                "process {other} cannot come home, so its shared memory is not atomic with that of process {pid}: {why}"
            );
            guests.end_on_error(guests.notices().notice_once(pid, text));
        }
    }

    let result = migrator.bring_home(pid, reason, RetryPolicy::for_one()).map(drop);
    let is_guest = |pid| migrator.sessions.find_guest(pid).is_some();
    supervisor
        .sharers
        .lock()
        .departed
        .retain(|&process| with_forks(migrator, process).into_iter().any(is_guest));
    result
}

/// Brings a guest home for the call `first`, and for those that it makes meanwhile.
pub(crate) fn share_at_home(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    supervisor: &Arc<Supervisor>,
    first: SharingCall,
) -> Result<(), SessionError> {
    let (pid, id) = (first.pid, first.id);
    let (migrator, origin, owner) = (
        Arc::clone(migrator),
        PartRef::<Guests>::new(session),
        Arc::clone(supervisor),
    );
    let work = move || {
        let is_pending = |call: &SharingCall| waiting_session(&origin, call).is_some();
        let later = iter::from_fn(|| owner.sharers.lock().next_request(pid, is_pending));
        let later = later.filter_map(|call| Some((waiting_session(&origin, &call)?, call)));

        for (guests, call) in iter::once((origin.clone(), first)).chain(later) {
            if gather(&migrator, &owner, &guests, pid, ReturnReason::Call(call.name)).is_err()
                && guests.pending().remove(call.id).is_some()
            {
                guests.end_on_error(refuse_sharing(&guests, &call, SEE_VERBOSE));
            }
        }
    };

    if spawn("rendezvous", work).is_err() {
        supervisor.sharers.lock().arriving.remove(&pid);
        if session.guests.pending().remove(id).is_some() {
            return session.guests.replies().fail_call(id, Errno::ENOMEM);
        }
    }
    Ok(())
}

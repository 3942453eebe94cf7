//! Migrates a `--spread` job's guest home when a file that it maps read-only gets a writer.
//!
//! Neither side need make a system call that afield intercepts, so this polls. Bringing every such reader home
//! in advance would keep programs that map their input files off the nodes.
//!
//! Files in `/usr` are not checked. Writers of another user's file, or on NFS or SMB, are invisible, so such
//! a file counts once it has been modified.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::Duration;

use afield_link::sharing::ReadMapping;
use afield_linux::{Pid, Timer};
use afield_sync::mpsc::{Receiver, RecvTimeoutError};

use super::rendezvous::gather;
use crate::migration::removed::mapped_file;
use crate::migration::{Migrator, MoveError, ReturnReason};
use crate::process::supervisor::Supervisor;
use crate::session::Session;

const PERIOD: Timer = Timer::new(
    "search-for-writers",
    Duration::from_secs(1),
    Duration::from_millis(100),
);

/// Minimum number of periods between attempts to bring one guest home. An attempt may fail, or an instruction that
/// home lacks may send the process straight back.
const BACKOFF_PERIODS: u32 = 30;

/// Checks the job's guests periodically until `end` is disconnected.
pub(super) fn watch(migrator: &Arc<Migrator>, supervisor: &Supervisor, end: &Receiver<()>) {
    // The number of periods until each guest's next check. Most programs of a build exit before their first.
    let mut delays = HashMap::<Pid, u32>::new();
    while end.recv_timeout(PERIOD.get()) == Err(RecvTimeoutError::Timeout) {
        let before = std::mem::take(&mut delays);
        let delay = |pid| before.get(&pid).map_or(1, |delay| delay.saturating_sub(1));
        delays.extend(before.keys().map(|&pid| (pid, delay(pid))));
        delays.retain(|_, left| *left > 0);
        for session in migrator
            .sessions
            .all()
            .iter()
            .filter(|session| session.outages.contact().is_connected())
        {
            let guests = session.guests.deputies().guests_of(supervisor);
            let pids = guests.iter().map(|guest| guest.pid);
            delays.extend(pids.clone().map(|pid| (pid, delay(pid))));
            for (pid, path) in with_writers(session, pids.filter(|&pid| delay(pid) == 0).collect()) {
                delays.insert(pid, BACKOFF_PERIODS);
                let result = match session.guests.deputy(pid).map(|guest| guest.stays()) {
                    None => continue,
                    _ if session.export.view().is_restricted() => Err(MoveError::RestrictedSource),
                    Some(true) => Err(MoveError::FailedBefore),
                    Some(false) => gather(migrator, supervisor, &session.guests, pid, ReturnReason::Sharing),
                };
                if let Err(why) = result {
                    let text = format!(
                        "process {pid} cannot come home, so it may see stores to {path} late ({why}); name the program in `stay`"
                    );
                    session
                        .guests
                        .end_on_error(session.guests.notices().notice_once(pid, text));
                }
            }
        }
    }
}

/// Returns those of the guests `pids` that map a file with a writer, each with the file's path.
fn with_writers(session: &Session, mut pids: Vec<Pid>) -> Vec<(Pid, String)> {
    let mut found = Vec::new();
    if pids.is_empty() {
        return found;
    }

    // If the query fails, the next check repeats it.
    let mappings = session
        .link
        .node()
        .read_mappings(pids.clone())
        .unwrap_or_default();
    for mapping in mappings.iter().take(ReadMapping::COUNT_MAX) {
        if let Some(file) = mapped_file(&session.export, &mapping.path, mapping.inode) {
            let is_affected = |pid: &mut Pid| {
                mapping.pids.contains(pid) && session.export.files().cache.may_have_writer(file.as_fd(), *pid)
            };
            found.extend(pids.extract_if(.., is_affected).map(|pid| (pid, mapping.name())));
        }
    }
    found
}

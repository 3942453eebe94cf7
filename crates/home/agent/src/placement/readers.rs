//! Migrates a `--spread` job's guest home when a file that it maps read-only gets a writer.
//!
//! Neither side need make a system call that afield intercepts, so this polls. Bringing every such reader home
//! in advance would keep programs that map their input files off the nodes.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::time::Duration;

use afield_home_sys::thread::lock;
use afield_link::sharing::ReadMapping;
use afield_sharing::Process;

use super::rendezvous::gather;
use super::spread::Supervisor;
use crate::Agent;
use crate::connect::reachability::is_connected;
use crate::migration::ReturnReason;
use crate::migration::removed::{as_path, mapped_file, open_path};
use crate::session::Session;

const PERIOD: Duration = Duration::from_secs(1);

/// Minimum number of periods between attempts to bring one guest home. An attempt may fail, or an instruction that
/// home lacks may send the process straight back.
const BACKOFF_PERIODS: u32 = 30;

/// Checks the job's guests periodically until `end` is disconnected.
pub(super) fn watch(agent: &Arc<Agent>, supervisor: &Supervisor, end: &Receiver<()>) {
    // The number of periods until each guest's next check. Most programs of a build exit before their first.
    let mut delays = HashMap::<u32, u32>::new();
    while end.recv_timeout(PERIOD) == Err(RecvTimeoutError::Timeout) {
        let before = std::mem::take(&mut delays);
        let delay = |pid| before.get(&pid).map_or(1, |delay| delay.saturating_sub(1));
        delays.extend(before.keys().map(|&pid| (pid, delay(pid))));
        delays.retain(|_, left| *left > 0);
        for session in agent.sessions().iter().filter(|session| is_connected(session)) {
            let guests = supervisor.guests_on(session);
            let pids = guests.iter().map(|guest| guest.pid);
            delays.extend(pids.clone().map(|pid| (pid, delay(pid))));
            for (pid, path) in with_writers(session, pids.filter(|&pid| delay(pid) == 0).collect()) {
                delays.insert(pid, BACKOFF_PERIODS);
                let result = match session.deputy(pid).map(|guest| lock(&guest.status).stays) {
                    None => continue,
                    _ if session.confinement.view().is_restricted() => {
                        Err("its node is restricted".to_owned())
                    }
                    Some(true) => Err("an earlier attempt failed".to_owned()),
                    Some(false) => gather(agent, supervisor, (session, pid), ReturnReason::Sharing),
                };
                if let Err(why) = result {
                    let text = format!(
                        "process {pid} cannot come home, so it may see stores to {path} late ({why}); name the program in `stay`"
                    );
                    // Nothing is shown if the guest has exited or its link is gone.
                    let _ = session.notice_once(pid, text);
                }
            }
        }
    }
}

/// Returns those of the guests `pids` that map a file with a writer, each with the file's path.
fn with_writers(session: &Session, mut pids: Vec<u32>) -> Vec<(u32, String)> {
    let mut found = Vec::new();
    if pids.is_empty() {
        return found;
    }
    // If the query fails, the next check repeats it.
    let mappings = session.node.read_mappings(pids.clone()).unwrap_or_default();
    for mapping in mappings.iter().take(ReadMapping::COUNT_MAX) {
        if let Some(file) = mapped_file(session, &mapping.path, mapping.inode) {
            let is_affected = |pid: &mut u32| {
                mapping.pids.contains(pid) && session.files.may_have_writer(file.as_fd(), *pid)
            };
            found.extend(pids.extract_if(.., is_affected).map(|pid| (pid, mapping.name())));
        }
    }
    found
}

/// Returns the path of a file that would bring the processes `pids` back home if they moved to `target`.
pub(crate) fn changing_path(target: &Session, pids: &[u32]) -> Option<String> {
    let all: Vec<_> = pids
        .iter()
        .map(|&pid| Process {
            pid,
            tid: pid as i32,
            may_join: true,
        })
        .collect();
    afield_sharing::read_mappings(&all, pids)
        .iter()
        .find_map(|mapping| {
            let (file, &reader) = (open_path(as_path(&mapping.path))?, mapping.pids.first()?);
            target
                .files
                .may_have_writer(file.as_fd(), reader)
                .then(|| mapping.name())
        })
}

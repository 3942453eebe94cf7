//! Gives the job queue (`afield run --queue`) and `afield freeze` access to the agent's nodes and guests.

use std::sync::Arc;
use std::time::Duration;

use afield_jobs::{Cluster, ClusterError, FreezeError, Freezer, FrozenJobs, Guest, Holder};
use afield_life::home::Phase;
use afield_link::control::Load;
use afield_link::devices::Inventory;
use afield_linux::Pid;
use afield_proto::freeze::{Freeze, Frozen};
use afield_proto::place::NamedNode;
use afield_proto::reports::{Process, State};

use crate::migration::{Migrator, swap};

/// Maximum time to wait for the nodes' replies in one load poll.
const NODES_TIME_MAX: Duration = Duration::from_secs(2);

/// Marks the processes of frozen jobs as frozen in an `afield ps` listing. Only entries in the running
/// state are changed.
pub(crate) fn mark_frozen(frozen: &FrozenJobs, processes: &mut [Process]) {
    for process in processes {
        if process.state == State::Running && frozen.job_of(process.pid).is_some() {
            process.state = State::Frozen;
        }
    }
}

/// Serves `afield freeze` and `afield thaw`.
pub(crate) fn freeze(
    migrator: &Migrator,
    freezer: &Arc<Freezer>,
    pid: Pid,
    how: Freeze,
) -> Result<Frozen, FreezeError> {
    if how != Freeze::Thaw {
        return freezer.freeze(pid, Holder::User, how == Freeze::ToDisk);
    }

    // Memory pressure freezes single guests, without the freezer.
    let mut evicted = migrator.sessions.deputies();
    evicted.retain(|deputy| [deputy.pid, deputy.job].contains(&pid) && swap::file_of(deputy).is_some());
    if evicted.is_empty() || migrator.frozen.job_of(pid).is_some() {
        return migrator.frozen.thaw(pid, Holder::User);
    }

    evicted
        .iter()
        .try_for_each(|deputy| swap::resume(migrator, deputy.pid, true).map(drop))
        .map_err(|error| FreezeError::Cluster(error.into()))?;
    Ok(Frozen {
        processes: evicted.len(),
        ..Frozen::default()
    })
}

impl Cluster for Migrator {
    fn loads(&self, nodes: &[NamedNode], environment: &[Vec<u8>]) -> Vec<Result<Load, String>> {
        // The queue asks again and again.
        let check = |node: &NamedNode| self.connections.rejections.check(&node.place, &node.name);
        let checks: Vec<_> = nodes.iter().map(check).collect();
        let asked = nodes.iter().zip(&checks).filter(|(_, check)| check.is_ok());
        let asked = asked.map(|(node, _)| node.clone()).collect();

        let mut states = self
            .connections
            .ask_nodes(asked, environment.to_vec(), NODES_TIME_MAX)
            .into_iter();
        let loads = checks.into_iter().filter_map(|check| match check {
            Ok(()) => states.next().map(|state| state.load),
            Err(error) => Some(Err(error.to_string())),
        });
        loads.collect()
    }

    fn devices(&self, node: &NamedNode, names: Vec<String>) -> Result<Inventory, ClusterError> {
        Ok(self.connections.inventory(node, names)?)
    }

    fn guests(&self) -> Vec<Guest> {
        let mut guests = Vec::new();
        for session in self.sessions.all() {
            guests.extend(
                session
                    .guests
                    .all_deputies()
                    .iter()
                    .filter(|deputy| deputy.phase() == Phase::Running)
                    .map(|deputy| Guest {
                        pid: deputy.pid,
                        job: deputy.job,
                        node: session.link.name().to_owned(),
                        // The work of a project's daemon counts as that of the job that waits for it.
                        is_running: deputy.state() == State::Running
                            && (deputy.pid == deputy.job || deputy.job_record.project.get().is_none()),
                    }),
            );
        }
        guests
    }

    fn pause(&self, id: u64, pids: &[Pid]) {
        for session in self.sessions.all() {
            let there: Vec<Pid> = pids
                .iter()
                .copied()
                .filter(|&pid| session.guests.deputy(pid).is_some())
                .collect();
            if !there.is_empty()
                && session.link.node().pause(id, there).is_ok()
                && session.outages.contact().is_connected()
            {
                // The node's tracer answers this after it has interrupted the guests.
                let _ = session.link.node().guests();
            }
        }
    }

    fn unpause(&self, id: u64) {
        for session in self.sessions.all() {
            session.guests.end_on_error(session.link.node().unpause(id));
        }
    }

    fn swap_out(&self, pid: Pid) -> Result<u64, ClusterError> {
        Ok(swap::swap_out(self, pid)?)
    }

    fn swap_in(&self, pid: Pid) -> Result<(), ClusterError> {
        swap::resume(self, pid, true)?;
        Ok(())
    }

    fn check_native(&self, pid: Pid) -> Result<(), ClusterError> {
        Ok(swap::check_native(self, pid)?)
    }

    fn notify(&self, pid: Pid, text: &str) {
        self.notify_job(pid, text);
    }
}

//! Answers the requests that only report on the agent, its sessions and their processes.

use afield_linux::Pid;
use afield_proto::messages::Answer;
use afield_proto::place::Place;
use afield_proto::reports::{NodeStatus, Process, Status};

use super::{Listener, as_text};
use crate::freezing;
use crate::session::Session;
use crate::stats::measure;

/// Maximum number of null RPCs in one latency measurement, so that the results fit in one frame.
const MEASURED_MAX: u32 = 30_000;

impl Listener {
    /// Lists the processes that `of_session` selects in each session.
    pub(super) fn processes(&self, of_session: fn(&Session) -> Vec<Process>) -> Answer {
        let sessions = self.sessions();
        let mut processes: Vec<_> = sessions.iter().flat_map(|session| of_session(session)).collect();
        freezing::mark_frozen(&self.migrator.frozen, &mut processes);
        processes.sort_unstable_by_key(|process| process.pid);
        Answer::Processes(processes)
    }

    pub(super) fn explain(&self, pid: Pid) -> Answer {
        let pid = self.migrator.resolve_pid(pid);

        // A process may have run on several nodes. Use its current or most recent one.
        let of_session = || {
            let sessions = self.sessions();
            let known = sessions.iter().filter_map(|session| session.reports.explain(pid));
            known.max_by_key(|explained| (!explained.ended, explained.moves.0))
        };
        let explained = self.migrator.returned.explain(pid).or_else(of_session);
        Answer::Explained(explained.map(Box::new))
    }

    pub(super) fn shortcut_hits(&self) -> Answer {
        let sessions = self.sessions();
        let hits = sessions.iter().filter_map(|session| {
            let hits = session.link.node().shortcut_hits();
            let hits = hits
                .inspect_err(|error| tracing::warn!("{}: counting shortcuts: {error}", session.link.name()));
            Some((session.link.name().to_owned(), hits.ok()?))
        });
        Answer::ShortcutHits(hits.collect())
    }

    pub(super) fn home_jobs(&self) -> Answer {
        let mut pids = self.migrator.returned.pids();
        pids.extend(self.migrator.supervisors.all().keys());
        Answer::HomeJobs(pids)
    }

    pub(super) fn links(&self) -> Answer {
        let sessions = self.sessions();
        Answer::Links(sessions.iter().map(|session| session.link_report()).collect())
    }

    /// Measures the latency of a node's link with `calls` null RPCs.
    pub(super) fn measure(&self, place: &Place, name: &str, calls: u32) -> Answer {
        let measured = as_text(self.connections.session(place, name, &[], None))
            .and_then(|session| as_text(measure::null_calls(session.link.node(), calls.min(MEASURED_MAX))));
        Answer::Measured(measured)
    }

    pub(super) fn status(&self) -> Answer {
        Answer::Status(Status {
            pid: Pid::current(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            started_ms: self.started_ms,
            processes: self.connections.sessions.deputies().len() as u32,
            nodes: self
                .sessions()
                .iter()
                .map(|session| NodeStatus {
                    name: session.link.name().to_owned(),
                    own_name: session.link.welcome().name.clone(),
                    cpus: session.link.welcome().cpus,
                    without_contact: session.outages.contact().silence(),
                })
                .collect(),
        })
    }
}

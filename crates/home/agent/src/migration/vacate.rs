//! Evacuates a node that its owner reclaims, migrating this home's guests to other nodes or home.
//!
//! The node may have only seconds left. Its guests are therefore paused, so that they do not compete with
//! their own moves for the CPU, and are moved in parallel, the smallest first.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread::Scope;
use std::time::{Duration, Instant};

use afield_deputy::terminal;
use afield_home_sys::proc;
use afield_home_sys::thread::spawn;
use afield_linux::Pid;
use afield_proto::messages::ToDeputy;
use afield_proto::place::{NamedNode, Place};
use afield_rpc::Answer;
use afield_sync::mpsc::{Sender, channel};
use afield_text::counted;
use tracing::debug;

use super::refuges::Refuges;
use super::{HOME, Migrator, MoveError, RetryPolicy};
use crate::session::Session;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::peers::Located;

/// Maximum number of guests that leave a node at the same time.
const PARALLEL_MAX: usize = 8;

/// Maximum time for which a process stays paused after being evacuated from a node to home. The pause leaves
/// home's CPUs free for migrating the node's other guests.
const YIELD_TIME_MAX: Duration = Duration::from_secs(20);

/// Maximum time to wait for moves to the node. One that takes longer waits for its source, and will be refused.
const ARRIVAL_TIME_MAX: Duration = Duration::from_secs(2);

/// The id in home's requests to pause and resume guests while it evacuates their node. It cannot collide with
/// the ids that `afield freeze` uses, which start at 1.
const PAUSE_ID: u64 = 0;

/// Maximum number of passes over a node's guests when evacuating the node. The first pass skips any guest
/// that cannot migrate yet, so that the others leave at once.
const ROUNDS_MAX: usize = 3;

/// The result of evacuating one job's processes.
#[derive(Debug, Default)]
struct Outcome {
    /// Number of migrated processes, by destination.
    moved: BTreeMap<String, u32>,
    /// The pid of each process that could not migrate off the node, with the reason for the failure.
    stay: Vec<(Pid, String)>,
}

impl Outcome {
    /// Formats a message for the job's user: `node` is shutting down, where the job's processes moved, and
    /// why any stayed.
    fn text(&self, node: &str) -> String {
        let mut text = format!("node {node} is shutting down:");
        for (to, count) in &self.moved {
            let processes = counted(*count, "process has", "processes have");
            text.push_str(&match to.as_str() {
                HOME => format!(" {processes} come home;"),
                to => format!(" {processes} moved to {to};"),
            });
        }

        for (pid, why) in &self.stay {
            text.push_str(&format!(" process {pid} stays there: {why};"));
        }
        text.pop();
        text
    }
}

/// Starts migrating all guests off a node in the background. When done, sends the node the number of guests
/// that remain there, through `answer`.
pub(crate) fn begin(migrator: &Arc<Migrator>, session: &Arc<Session>, answer: Answer<u32>) {
    let migrator = Arc::clone(migrator);
    let work = {
        let session = Arc::clone(session);
        move || {
            let reply = || {
                if let Err(error) = answer.send(&(session.guests.deputies().count() as u32)) {
                    debug!("node {}: {error}", session.link.name());
                }
            };
            end_arrivals(session.guests.deputies());
            if session.guests.deputies().count() == 0 {
                return reply();
            }

            let pids = session
                .guests
                .all_deputies()
                .iter()
                .map(|deputy| deputy.pid)
                .collect();
            session
                .guests
                .end_on_error(session.link.node().pause(PAUSE_ID, pids));
            let jobs: BTreeSet<Pid> = session
                .guests
                .all_deputies()
                .iter()
                .map(|deputy| deputy.job)
                .collect();
            for job in jobs {
                migrator.notify_stderr(
                    job,
                    &format!(
                        "node {} is shutting down; moving this job off it",
                        session.link.name()
                    ),
                );
            }

            let refuges = Refuges::find(&migrator, &session);
            // The scope lasts until all processes run, which may take hours if home's clocks are behind.
            std::thread::scope(|scope| {
                migrator.vacate(scope, &session, &refuges);
                reply();
            });
        }
    };

    if let Err(error) = spawn("vacate", work) {
        // The node's wait for the reply times out.
        debug!("node {}: {error}", session.link.name());
    }
}

/// Refuses further moves to the node, and waits for those that are being committed. Their guests must leave too.
fn end_arrivals(deputies: &DeputyTable) {
    deputies.begin_drain();

    let deadline = Instant::now() + ARRIVAL_TIME_MAX;
    while deputies.has_arrivals() && Instant::now() < deadline {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// The outcome of trying to migrate one guest: its pid, and either the destination's name or the reason for
/// the failure.
type Attempt = (Pid, Result<String, Arc<MoveError>>);

/// Makes one pass over the guests of a node being evacuated, and tries to migrate each. Guests that share
/// memory migrate together.
fn move_all<'a>(
    scope: &'a Scope<'a, '_>,
    session: &Session,
    refuges: &'a Refuges<'_>,
    retry: fn() -> RetryPolicy,
) -> Vec<Attempt> {
    let uses = session.link.node().uses().unwrap_or_default();
    let sizes: HashMap<Pid, u64> = uses.iter().map(|usage| (usage.pid, usage.resident)).collect();
    let size = |pid: &Pid| {
        let file = session
            .guests
            .deputy(*pid)
            .and_then(|deputy| super::swap::file_of(&deputy));
        file.map(|file| file.bytes)
            .or(sizes.get(pid).copied())
            .unwrap_or(0)
    };
    let mut pids: Vec<Pid> = session
        .guests
        .all_deputies()
        .iter()
        .map(|deputy| deputy.pid)
        .collect();
    pids.sort_by_key(|pid| std::cmp::Reverse(size(pid)));
    let ((sender, finished), mut attempts) = (channel::<Vec<Attempt>>(), Vec::new());
    // Dropping these resumes the processes that have come home.
    let mut gates: Vec<Sender<()>> = Vec::new();
    while let Some(pid) = pids.pop() {
        let mut group = session
            .link
            .node()
            .sharers(vec![pid])
            .map(|sharers| sharers.pids)
            .unwrap_or_default();
        group.retain(|other| pids.contains(other));
        group.push(pid);
        pids.retain(|other| !group.contains(other));

        let bytes = group.iter().map(size).fold(0, u64::saturating_add);
        if gates.len() >= attempts.len() + PARALLEL_MAX {
            attempts.extend(finished.recv());
        }

        let (mut reporter, (gate, opened)) = (Some(sender.clone()), channel());
        gates.push(gate);
        let work = move || {
            let mut report = |result: Result<String, MoveError>| {
                if let Some(reporter) = reporter.take() {
                    let result = result.map_err(Arc::new);
                    let _ = reporter.send(group.iter().map(|&pid| (pid, result.clone())).collect());
                }
            };
            let result = match refuges.move_to_node(pid, bytes, retry) {
                Some(node) => Ok(node),
                None => refuges.move_home(pid, retry(), || {
                    report(Ok(HOME.to_owned()));
                    let _ = opened.recv_timeout(YIELD_TIME_MAX);
                }),
            };
            report(result);
        };

        if let Err(error) = std::thread::Builder::new()
            .name("vacate".to_owned())
            .spawn_scoped(scope, work)
        {
            attempts.push(vec![(pid, Err(Arc::new(error.into())))]);
        }
    }

    drop(sender);
    attempts.extend(finished);
    attempts.concat()
}

impl Migrator {
    fn vacate<'a>(&self, scope: &'a Scope<'a, '_>, session: &Session, refuges: &'a Refuges<'_>) {
        let mut outcomes: BTreeMap<Pid, Outcome> = BTreeMap::new();
        for round in 0..ROUNDS_MAX {
            let deputies = session.guests.all_deputies();
            let retry = if round == 0 {
                RetryPolicy::none
            } else {
                RetryPolicy::for_each
            };
            let attempts = move_all(scope, session, refuges, retry);

            // The rest may have to run before they can move.
            session.guests.end_on_error(session.link.node().unpause(PAUSE_ID));
            outcomes.values_mut().for_each(|outcome| outcome.stay.clear());
            for (pid, result) in &attempts {
                let Some(deputy) = deputies.iter().find(|deputy| deputy.pid == *pid) else {
                    continue;
                };
                let outcome = outcomes.entry(deputy.job);
                match result {
                    Ok(to) => *outcome.or_default().moved.entry(to.clone()).or_default() += 1,
                    Err(_) if session.guests.deputy(*pid).is_none() => {}
                    Err(why) => outcome.or_default().stay.push((*pid, why.to_string())),
                }
            }

            if round > 0 && attempts.iter().all(|(_, result)| result.is_err())
                || session.guests.deputies().count() == 0
            {
                break;
            }
        }

        for (job, outcome) in outcomes {
            self.notify_job(job, &outcome.text(session.link.name()));
        }
    }

    /// Returns the candidate destinations for evacuating a node's guests. `session` is the connection to that
    /// node. The candidates are the other connected remote nodes, and those configured with a TCP address.
    pub(super) fn other_nodes(&self, session: &Arc<Session>) -> Vec<NamedNode> {
        let (mut nodes, mut seen) = (Vec::new(), HashSet::from([Place::Embedded]));
        for (place, other) in self.sessions.connected() {
            match Arc::ptr_eq(&other, session) {
                true => _ = seen.insert(place),
                false => nodes.push(NamedNode {
                    place,
                    name: other.link.name().to_owned(),
                }),
            }
        }

        let known = (self.connections.options.nodes.0)().into_iter();
        nodes.extend(known.filter(|node| matches!(node.place, Place::Tcp { .. })));
        nodes.retain(|node| seen.insert(node.place.clone()));
        nodes
    }

    /// Asks the deputy of a job's first process to print `text` on standard error. Call this before the job
    /// can migrate home, where it has no deputy.
    ///
    /// Nothing is printed if standard error is the job's terminal. `--spread` jobs are skipped too: they may
    /// run configure scripts, which treat output on standard error as a failure.
    pub(super) fn notify_stderr(&self, job: Pid, text: &str) {
        if let Some(Located {
            deputy: root,
            session,
        }) = self.sessions.find_guest(job)
            && root.job_record.supervisor.is_none()
        {
            session.guests.end_on_error(
                session
                    .guests
                    .channels()
                    .tell(&root, &ToDeputy::Outage(text.to_owned())),
            );
        }
    }

    /// Prints `text` on a job's terminal. Also prints it on the job's standard error, unless the job has
    /// migrated home.
    pub(crate) fn notify_job(&self, job: Pid, text: &str) {
        self.notify_stderr(job, text);
        match self.sessions.find_guest(job) {
            Some(Located {
                deputy: root,
                session,
            }) => {
                session.guests.end_on_error(
                    session
                        .guests
                        .channels()
                        .tell(&root, &ToDeputy::TerminalNotice(text.to_owned())),
                );
            }
            // The job has migrated home, so it has no deputy to print the message.
            None => {
                if let Some(path) = terminal_of(job) {
                    terminal::print_to(&path, text);
                }
            }
        }
    }
}

/// Returns the path of the controlling terminal of a process at home.
pub(super) fn terminal_of(pid: Pid) -> Option<PathBuf> {
    terminal::path_of_terminal(proc::stat_field(pid, 7)?.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terminals_are_found_by_their_numbers() {
        let path = |major, minor| terminal::path_of_terminal(rustix::fs::makedev(major, minor));
        assert_eq!(path(136, 7), Some("/dev/pts/7".into()));
        assert_eq!(path(136, 257), Some("/dev/pts/257".into()));
        assert_eq!(path(4, 1), Some("/dev/tty1".into()));
        assert_eq!(path(0, 0), None);
    }

    #[test]
    fn summary_lists_each_process_outcome() {
        let outcome = Outcome {
            moved: BTreeMap::from([("b".to_owned(), 2), (HOME.to_owned(), 1)]),
            stay: vec![(Pid::new(7), "it has locked a file".to_owned())],
        };
        assert_eq!(
            outcome.text("a"),
            "node a is shutting down: 2 processes have moved to b; 1 process has come home; process 7 stays there: it has locked a file"
        );
    }
}

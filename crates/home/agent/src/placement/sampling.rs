//! Polls the load of a `--spread` job's nodes, and reports it to the supervisor of the job. [`Sampler`]
//! decides when each node is polled, and [`Pool`] which nodes the job holds.
//!
//! Each poll runs in its own short-lived thread, so that a slow node does not delay the others.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_dial::login::waiters::Requester;
use afield_link::stream::Writer;
use afield_link::wire::Welcome;
use afield_linux::machine;
use afield_proto::messages::{Capacity, RemoteProgress, ToSupervisor};
use afield_proto::place::{NamedNode, Place};
use afield_proto::trips::{Cause, Count};
use afield_sched::Sampler;
use afield_sync::mpsc;
use afield_sync::{Mutex, rank};

use super::pool::{Pool, State};
use crate::connect::Reservation;
use crate::migration::Migrator;
use crate::process::supervisor::{NodeUnusable, Supervisor};
use crate::session::Session;
use crate::stats::now_ms;
use crate::threads::small_thread;

/// A time of an answer after which the [`Sampler`] does not choose that node again.
const NEVER: Duration = Duration::from_secs(u32::MAX as u64);

/// A pending attempt by the agent to connect to a node on behalf of a `--spread` job.
struct NodeRequest {
    supervisor: Arc<Supervisor>,
    pool: Arc<Mutex<Pool, rank::NodePool>>,
    index: usize,
}

impl Requester for NodeRequest {
    fn is_waiting(&self) -> bool {
        !self.supervisor.has_gone() && self.pool.lock().state(self.index) != State::Withdrawn
    }

    fn show(&self, text: String) {
        self.supervisor.report_node(self.index, Err(text));
        report_unallocated(&self.supervisor, &self.pool.lock(), self.index);
    }
}

/// Tells the supervisor what to expect of a launcher's node, unless that is granted or has failed.
fn report_unallocated(supervisor: &Supervisor, pool: &Pool, index: usize) {
    let is_pending = match pool.state(index) {
        State::Wanted | State::Pending => true,
        State::Unrequested | State::Withdrawn => false,
        State::Granted | State::Failed => return,
    };
    let cpus = pool.cpus(index);
    supervisor.send(&ToSupervisor::Unallocated {
        index,
        cpus,
        is_pending,
    });
}

/// Connects to `nodes` and keeps reporting their load to `supervisor`, the supervisor of a `--spread` job.
/// Returns when that process disconnects.
pub(crate) fn run(
    migrator: &Arc<Migrator>,
    supervisor: &Arc<Supervisor>,
    nodes: &[NamedNode],
    environment: &[Vec<u8>],
) {
    let pool = &Arc::new(Mutex::new(Pool::new(nodes.iter().map(|node| &node.place))));
    let is_launched = |index: &usize| matches!(nodes[*index].place, Place::Shell(_));
    let report_all = |pool: &Pool| {
        let launched = (0..nodes.len()).filter(is_launched);
        // A pending node's own thread may just have reported it as usable.
        launched
            .filter(|index| pool.state(*index) != State::Pending)
            .for_each(|index| report_unallocated(supervisor, pool, index));
    };
    let tried = <Mutex<_>>::new(vec![false; nodes.len()]);
    let connect = &|index: usize| {
        let NamedNode { place, name } = &nodes[index];
        if std::mem::replace(&mut tried.lock()[index], true) {
            migrator.connections.rejections.check(place, name)?;
        }

        let request = Arc::new(NodeRequest {
            supervisor: Arc::clone(supervisor),
            pool: Arc::clone(pool),
            index,
        });
        let session = migrator.connections.session_with(
            supervisor.view_on(place)?,
            place,
            0,
            name,
            environment,
            Some(request),
        )?;

        supervisor
            .indexes
            .lock()
            .insert(session.link.name().to_owned(), index);
        session.reports.log().report_traffic(supervisor);
        // The node can take programs at once, while its load takes a moment to measure.
        let mut first = capacity(session.link.welcome(), session.link.writer());
        // A new session's first round trips include the start of its sandbox.
        if session
            .link
            .writer()
            .status()
            .is_some_and(|status| status.round_trip_count < 3)
        {
            first.round_trip = None;
        }
        supervisor.report_node(index, Ok(first));
        Ok::<_, NodeUnusable>(session)
    };

    let (began, mut sampler) = (Instant::now(), Sampler::new(nodes.len(), now_ms()));
    let mut sessions: Vec<Option<Arc<Session>>> = vec![None; nodes.len()];
    // These prevent the nodes' idle shutdown while the job needs them.
    let mut held: Vec<Option<Reservation<'_>>> = nodes.iter().map(|_| None).collect();
    (0..nodes.len())
        .filter(|index| pool.lock().state(*index) == State::Unrequested)
        .for_each(|index| sampler.answered(index, NEVER));
    report_all(&pool.lock());

    let (sender, results) = mpsc::sync_channel::<(usize, Result<Arc<Session>, ()>)>(nodes.len());
    std::thread::scope(|scope| {
        let (_running, end) = mpsc::sync_channel(0);
        let watch = move || super::readers::watch(migrator, supervisor, &end);
        if let Err(error) = small_thread("sampling").spawn_scoped(scope, watch) {
            tracing::warn!("read-only mappings are not checked for writers: {error}");
        }
        if supervisor.jailed.is_none()
            && nodes.iter().all(|node| node.place != Place::Embedded)
            && let Err(error) =
                small_thread("sampling").spawn_scoped(scope, || sample_embedded(migrator, supervisor))
        {
            tracing::warn!("processes on the embedded node stay there: {error}");
        }

        loop {
            let now = began.elapsed();
            let mut failures = Vec::new();
            for (index, result) in results.try_iter() {
                match result {
                    Ok(session) => {
                        sampler.answered(index, now);
                        let mut pool = pool.lock();
                        let expected = pool.cpus(index);
                        if pool.granted(index, session.link.welcome().cpus, now)
                            && pool.cpus(index) != expected
                        {
                            report_all(&pool);
                        }
                        sessions[index] = Some(session);
                    }
                    Err(()) => failures.push(index),
                }
            }

            for (index, session) in sessions.iter_mut().enumerate() {
                if let Some(old) = session.as_mut().filter(|_| is_launched(&index))
                    && let Some(successor) = migrator.connections.replacement(&nodes[index].place, old)
                {
                    *old = successor;
                }
                if let Some(session) = session.take_if(|session| session.guests.is_over()) {
                    supervisor.report_node(index, Err(session.outages.close_message()));
                    failures.push(index);
                }
            }

            let mut state = pool.lock();
            for &index in &failures {
                sampler.failed(index, now);
                state.failed(index);
            }

            let has_guests = |index: usize| Some(sessions[index].as_ref()?.guests.deputies().count() > 0);
            let changed = state.step(now, supervisor.waiting.load(Ordering::Relaxed), has_guests);
            for index in failures.into_iter().chain(changed) {
                report_unallocated(supervisor, &state, index);
                match state.state(index) {
                    State::Wanted => sampler.answered(index, Duration::ZERO),
                    State::Unrequested => {
                        sampler.answered(index, NEVER);
                        sessions[index] = None;
                        held[index].take().into_iter().for_each(Reservation::expire);
                    }
                    State::Pending | State::Withdrawn | State::Failed | State::Granted => {}
                }
            }

            for index in sampler.round(now) {
                let (known, sender) = (sessions[index].take(), &sender);
                if known.is_none() && is_launched(&index) {
                    held[index] = migrator.connections.instances.hold(&nodes[index].place);
                    state.connecting(index);
                    report_unallocated(supervisor, &state, index);
                }
                let query = move || {
                    let session = known
                        .map_or_else(|| connect(index), Ok)
                        .inspect(|session| report(supervisor, index, session));
                    let complain = |why: NodeUnusable| {
                        if pool.lock().state(index) != State::Withdrawn {
                            supervisor.report_node(index, Err(why.to_string()));
                        }
                    };
                    // The receiver outlives the scope.
                    let _ = sender.send((index, session.map_err(complain)));
                };
                if small_thread("sampling").spawn_scoped(scope, query).is_err() {
                    sampler.failed(index, now);
                    state.failed(index);
                }
            }
            drop(state);

            if !supervisor.wait(Sampler::INTERVAL) {
                return;
            }
        }
    });
}

/// Samples the job's processes for which the embedded node has taken home's place, until the job ends.
fn sample_embedded(migrator: &Migrator, supervisor: &Supervisor) {
    while supervisor.wait(2 * Sampler::INTERVAL) {
        for session in migrator.sessions.all() {
            if session.link.embedded_pid().is_some() {
                report_progress(supervisor, None, &session);
            }
        }
    }
}

fn capacity(welcome: &Welcome, writer: &Writer) -> Capacity {
    let round_trip = writer.status().and_then(|status| status.round_trip);
    Capacity {
        cpus: welcome.cpus,
        page_bytes: welcome.platform.page_bytes,
        cpu: crate::migration::cpu::compare(&welcome.cpu),
        round_trip: round_trip.map(|(_, least)| least),
        load: None,
        home_speed: machine::speed(),
    }
}

/// Polls a node and sends the results to a `--spread` job's supervisor. The results are the node's load and
/// the CPU time of the job's programs there.
fn report(supervisor: &Supervisor, index: usize, session: &Session) {
    // Without an answer, the planner's last report simply ages.
    if let Ok(mut load) = session.link.load() {
        // A cached report may count the guests of a job that has ended.
        load.guests = load.guests.min(session.guests.deputies().count() as u32);
        supervisor.report_node(
            index,
            Ok(Capacity {
                load: Some(load),
                ..capacity(session.link.welcome(), session.link.writer())
            }),
        );
        report_progress(supervisor, Some(index), session);
    } else if !session.guests.is_over() && !session.outages.contact().is_connected() {
        supervisor.report_node(index, Err(format!("node {}: no contact", session.link.name())));
    }
}

/// Sends the supervisor a sample of each of its job's guests in `session`.
fn report_progress(supervisor: &Supervisor, node: Option<usize>, session: &Session) {
    session.reports.log().report_traffic(supervisor);
    let its = session.guests.deputies().guests_of(supervisor);
    if its.is_empty() {
        return;
    }

    // If the query fails, the next poll retries it.
    let uses = session.link.node().uses().unwrap_or_default().into_iter();
    let uses: HashMap<_, _> = uses.map(|guest| (guest.pid, guest)).collect();

    let mut children = HashMap::<_, u32>::new();
    for deputy in &its {
        if uses.contains_key(&deputy.pid) {
            *children.entry(deputy.forked_by).or_default() += 1;
        }
    }

    let recurring =
        |trips: [Count; 4]| trips[Cause::Change as usize].trips + trips[Cause::HomeCall as usize].trips;
    let guests = its.iter().filter_map(|deputy| {
        let used = uses.get(&deputy.pid)?;
        let trips = deputy.tally.lock().by_cause();
        let (exited_trips, exited_cpu) = deputy.job_record.exited_totals();
        Some(RemoteProgress {
            pid: deputy.pid,
            cpu: Duration::from_nanos(used.cpu_ns),
            job: deputy.job,
            memory_bytes: used.resident,
            is_runnable: used.is_runnable,
            trips: recurring(trips),
            exited: (recurring(exited_trips), exited_cpu),
            file_trips: trips[Cause::Change as usize].trips,
            forks: deputy.status.lock().program.fork_count,
            children: children.get(&Some(deputy.pid)).copied().unwrap_or(0),
        })
    });
    let guests = guests.collect();
    supervisor.send(&ToSupervisor::Progress { node, guests });
}

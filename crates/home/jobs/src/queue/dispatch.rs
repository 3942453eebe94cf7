//! The two threads that measure free CPUs and hand them to queued jobs: one for the nodes, one for home.
//!
//! A job is offered to the nodes first, then to home, and only then may it preempt another.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use afield_link::control::Availability;
use afield_linux::machine::CpuTimes;
use afield_proto::place::{NamedNode, Place};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::machine::Machine;
use super::sampling::FullNodes;
use super::{Dispatcher, JobQueue};

/// Interval between scheduling passes while the queue has jobs. A job's arrival or exit starts a pass at
/// once.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Extra delay between scheduling passes, multiplied by the number of waiting jobs. Each pass visits every
/// waiting job, so the delay limits the CPU cost of a long queue.
const REST_PER_JOB: Duration = Duration::from_micros(20);

/// The permitted interval between the two CPU-time samples used to compute home's load.
const HOME_SAMPLE_SPAN: std::ops::Range<Duration> = Duration::from_millis(125)..Duration::from_secs(3);

/// Waiting time after which home starts a queued job even without an idle CPU. Home runs only one job at a
/// time in this way.
const STARVATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum time that preempted jobs stay frozen after their node stops accepting jobs. The delay gives them
/// time to migrate elsewhere. Jobs that remain are then thawed, even if no CPU is free.
const CLOSED_TIME_MAX: Duration = Duration::from_secs(10);

/// Dispatches jobs to nodes, for the life of the process.
pub(super) fn fill_nodes(queue: &JobQueue) {
    let mut machines: Vec<Machine<'_>> = Vec::new();
    let mut full = FullNodes::default();
    let mut assignments = super::devices::Assignments::default();
    let mut closed_since: HashMap<Place, Instant> = HashMap::new();
    loop {
        wait(queue, &queue.nodes, &machines);
        machines.iter_mut().for_each(Machine::observe);
        machines.retain(Machine::has_jobs);
        let ticket = queue.next_ticket.load(Ordering::SeqCst);
        let wanting = machines.iter().filter(|machine| machine.has_continued_jobs());
        let continued = wanting.filter_map(|machine| machine.node.clone());
        let mut wanted: HashMap<Place, String> = continued.map(|node| (node.place, node.name)).collect();
        let mut environment = Vec::new();
        let mut lists = HashSet::new();
        for job in queue.waiting().filter(|job| lists.insert(job.nodes.as_ptr())) {
            for NamedNode { place, name } in job.nodes.iter() {
                if !wanted.contains_key(place) {
                    wanted.insert(place.clone(), name.clone());
                    environment.clone_from(&job.request.environment);
                }
            }
        }

        let nodes = full.select(&wanted, |place| {
            match machines.iter().find(|machine| machine.place() == Some(place)) {
                Some(machine) => (!machine.has_continued_jobs()).then(|| machine.running()),
                None => Some(0),
            }
        });
        let loads = queue.cluster.loads(&nodes, &environment);
        let (mut open, mut closed) = (Vec::new(), queue.closed.lock().clone());
        closed.retain(|place, _| wanted.contains_key(place));

        for (NamedNode { place, name }, load) in nodes.into_iter().zip(loads) {
            let known = machines
                .iter()
                .position(|machine| machine.place() == Some(&place));
            let index = known.unwrap_or_else(|| {
                machines.push(Machine::new(
                    queue,
                    Some(NamedNode {
                        place: place.clone(),
                        name: name.clone(),
                    }),
                ));
                machines.len() - 1
            });
            closed.remove(&place);
            if !load
                .as_ref()
                .is_ok_and(|load| load.openness == Availability::Open)
            {
                full.insert(place.clone(), machines[index].running());
            }

            let why = match load {
                Ok(load) if load.openness == Availability::Draining => {
                    format!("node {name} is shutting down")
                }
                Ok(load) => {
                    open.extend((load.openness == Availability::Open).then_some((index, name, load)));
                    continue;
                }
                Err(why) if why.contains(&name) => why,
                Err(why) => format!("node {name}: {why}"),
            };

            if closed_since
                .entry(place.clone())
                .or_insert_with(Instant::now)
                .elapsed()
                >= CLOSED_TIME_MAX
            {
                machines[index].thaw_all();
            }
            closed.insert(place, why);
        }

        closed_since.retain(|place, _| closed.contains_key(place));
        *queue.closed.lock() = closed;
        // Fill the fastest nodes first, but never hold a job back for them while others have capacity.
        open.sort_by(|(.., one), (.., other)| other.speed.total_cmp(&one.speed));
        let mut guests = queue.cluster.guests();
        guests.retain(|guest| guest.is_running && queue.freezer.frozen.job_of(guest.pid).is_none());

        let mut with_devices: Vec<_> = queue
            .waiting()
            .filter(|job| !job.request.devices.is_empty())
            .collect();
        for (index, name, load) in &open {
            let machine = &mut machines[*index];
            machine
                .node
                .iter()
                .for_each(|node| assignments.fill(queue, &mut with_devices, node));
            let guests = guests
                .iter()
                .filter(|guest| guest.node == *name && !machine.has_given_way(guest.job));
            let ours = guests.count().max(machine.running());
            let free = f64::from(load.cpus) - load.taken_by_others() - ours as f64;
            if machine.fill(free, u64::MAX)
                && let Some(place) = machine.place()
            {
                full.insert(place.clone(), machine.running());
            }
        }

        open.sort_by_key(|(index, ..)| machines[*index].lowest_priority());
        for (index, ..) in open {
            machines[index].preempt(queue.home.passed.load(Ordering::SeqCst));
        }
        if queue.nodes.passed.swap(ticket, Ordering::SeqCst) != ticket {
            queue.home.wake();
        }
    }
}

/// Runs the thread that starts queued jobs on home's idle CPUs and sends waiting jobs their queue positions.
/// Never returns.
pub(super) fn fill_home(queue: &JobQueue) {
    let cpus = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    let (mut home, mut sample, mut others) = (Machine::new(queue, None), None::<CpuTimes>, None);
    let mut running_max = 0;
    loop {
        running_max = home.running().max(running_max);
        wait(queue, &queue.home, std::slice::from_ref(&home));
        if sample.is_none_or(|before| before.at.elapsed() >= HOME_SAMPLE_SPAN.start) {
            let before = std::mem::replace(&mut sample, CpuTimes::now());
            let ours = std::mem::take(&mut running_max) as f64;
            others = match (before, sample) {
                (_, None) => Some(0.0),
                (Some(before), Some(now)) if HOME_SAMPLE_SPAN.contains(&(now.at - before.at)) => {
                    let busy = now.busy_without_nice.saturating_sub(before.busy_without_nice);
                    Some((busy.div_duration_f64(now.at - before.at) - ours).max(0.0))
                }
                _ => None,
            };
        }

        home.observe();
        let Some(others) = others else { continue };
        let mut free = cpus - others - home.running() as f64;
        let longest_wait = || {
            queue
                .waiting()
                .find(|job| job.may_run_on(None))?
                .since
                .elapsed()
                .ok()
        };
        if home.running() == 0 && longest_wait() >= Some(STARVATION_TIMEOUT) {
            free = free.max(1.0);
        }

        let ticket = queue.nodes.passed.load(Ordering::SeqCst);
        home.fill(free, ticket);
        home.preempt(ticket);
        if queue.home.passed.swap(ticket, Ordering::SeqCst) != ticket {
            queue.nodes.wake();
        }
        queue.report();
    }
}

/// Blocks a scheduling thread of the job queue until its eventfd is signalled, a job that it started exits,
/// or the next scheduling pass is due.
fn wait(queue: &JobQueue, dispatcher: &Dispatcher, machines: &[Machine<'_>]) {
    dispatcher
        .has_jobs
        .store(machines.iter().any(Machine::has_jobs), Ordering::SeqCst);
    std::thread::sleep(REST_PER_JOB * queue.queues.len() as u32);
    let descriptors = machines
        .iter()
        .flat_map(Machine::processes)
        .chain([&dispatcher.event]);
    let mut polls: Vec<_> = descriptors
        .map(|descriptor| PollFd::new(descriptor, PollFlags::IN))
        .collect();
    let limit = Timespec::try_from(POLL_INTERVAL).ok().filter(|_| queue.is_busy());
    let _ = poll(&mut polls, limit.as_ref());
    let _ = rustix::io::read(&dispatcher.event, &mut [0; 8]);
}

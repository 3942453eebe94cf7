//! Collects the data for `afield top`. The sources are `/proc` and the user's afield daemons, both at home.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use afield_home_sys::proc::Stat;
use afield_link::control::Load;
use afield_linux::machine::{self, CpuTimes, Cpus};
use afield_linux::{Pid, proc};
use afield_proto::activity::HOME;
use afield_proto::agents;
use afield_proto::client::{self, ClientError};
use afield_proto::place::NamedNode;
use afield_proto::queue::Change;
use afield_proto::reports::{Link, NodeState, State};
use afield_proto::runtime::RuntimeDir;
use rustix::time::{ClockId, clock_gettime};

use crate::command::nodes::list::{relative_speed, state_of};
use crate::command::observe::ps;
use crate::output::since;

/// Maximum time that one sample waits for the nodes to report their state.
const NODES_TIME_MAX: Duration = Duration::from_secs(2);

/// A build with many processes must not push the other jobs off the screen.
const MEMBER_LINES_MAX: usize = 8;

/// The state of all machines and jobs at one time.
#[derive(Debug)]
pub struct Sample {
    pub at: Instant,
    /// Home, followed by the nodes.
    pub machines: Vec<Machine>,
    pub processes: Vec<Process>,
    pub queue: Vec<QueuedJob>,
    /// The rows of the detached jobs, as in `afield ps`.
    pub detached: Vec<[String; 6]>,
}

/// The load of home or of a node.
#[derive(Debug, Clone, Default)]
pub struct Machine {
    pub name: String,
    /// A node's state, as in `afield nodes`.
    pub state: &'static str,
    /// The reason why the node cannot be used.
    pub error: Option<String>,
    pub cpus: u32,
    /// Number of CPUs that are busy with any work.
    pub busy: f64,
    /// Number of CPUs that are busy with the user's jobs.
    pub own: f64,
    pub memory_total: u64,
    pub memory_used: u64,
    pub round_trip: Option<Duration>,
    /// The speed of a node's CPU relative to home's.
    pub speed: Option<f64>,
    /// Total bytes that home has sent to the node and received from it.
    pub traffic: Option<(u64, u64)>,
}

/// A process of one of the user's jobs.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Process {
    pub pid: Pid,
    pub parent: Pid,
    pub machine: String,
    /// A label such as `stop`, shown in the CPU column while the process cannot run.
    pub condition: Option<&'static str>,
    /// CPU time on the current machine.
    pub cpu: Option<Duration>,
    /// Resident memory in bytes.
    pub memory: Option<u64>,
    /// A guest's total number of round trips to home.
    pub trips: Option<u64>,
    /// The label of a long transfer, or empty.
    pub transfer: String,
    /// The lines that describe the processes of a contained job.
    pub members: Vec<String>,
    pub age: Duration,
    pub command: String,
}

/// A job of `afield run --queue` that has not started yet.
#[derive(Debug, Clone)]
pub struct QueuedJob {
    pub pid: Pid,
    pub priority: i32,
    pub age: Duration,
    pub command: String,
}

/// Takes samples, and remembers home's CPU times between them.
#[derive(Debug)]
pub struct Sampler {
    runtime: RuntimeDir,
    places: Vec<NamedNode>,
    /// The nodes that need a login. Asking them again could get this machine banned.
    rejected: Vec<NodeState>,
    times: Option<CpuTimes>,
}

impl Sampler {
    /// Creates a sampler for the nodes in `places` and all others that are in use.
    pub fn new(runtime: RuntimeDir, places: Vec<NamedNode>) -> Self {
        Self {
            runtime,
            places,
            rejected: Vec::new(),
            times: CpuTimes::now(),
        }
    }

    pub fn sample(&mut self) -> Result<Sample, ClientError> {
        let is_among = |states: &[NodeState], name: &str| states.iter().any(|state| state.node == name);
        let mut places = self.places.clone();
        places.retain(|node| !is_among(&self.rejected, &node.name));
        let mut nodes = agents::nodes(&self.runtime, places, NODES_TIME_MAX, client::Purpose::Monitor)?;
        // A node is listed again once a job uses it.
        self.rejected.retain(|state| !is_among(&nodes, &state.node));
        nodes.append(&mut self.rejected);
        self.rejected
            .extend(nodes.iter().filter(|state| state.needs_prompt).cloned());

        let at = Instant::now();
        let links = agents::collect(&self.runtime, client::links)?;
        let uses: HashMap<_, _> = nodes
            .iter()
            .flat_map(|node| &node.uses)
            .map(|used| (used.pid, used))
            .collect();
        let guests = agents::processes_with_members(&self.runtime)?
            .into_iter()
            .map(|guest| Process {
                pid: guest.pid,
                transfer: ps::labels(&guest),
                trips: Some(ps::trips(&guest)),
                members: ps::member_lines(&guest, MEMBER_LINES_MAX),
                parent: afield_supervisor::parent(guest.pid).unwrap_or(Pid::NONE),
                machine: guest.node,
                condition: match guest.state {
                    State::Stopped => Some("stop"),
                    State::WithoutContact | State::Orphaned => Some("lost"),
                    _ => None,
                },
                cpu: uses.get(&guest.pid).map(|used| Duration::from_nanos(used.cpu_ns)),
                memory: uses.get(&guest.pid).map(|used| used.resident),
                age: since(guest.started_ms),
                command: guest.command,
            });
        let mut processes = guests.collect();
        add_home_processes(agents::collect(&self.runtime, client::home_jobs)?, &mut processes);
        let queue = agents::collect(&self.runtime, |agent| {
            client::queue(agent, Pid::NONE, Change::Show)
        })?;
        let queue = queue.into_iter().flatten().map(|job| QueuedJob {
            pid: job.pid,
            priority: job.priority,
            age: since(job.since_ms),
            command: job.command,
        });
        let mut machines = vec![self.home()];
        machines.extend(nodes.iter().map(|state| node(state, &links)));
        Ok(Sample {
            at,
            machines,
            processes,
            queue: queue.collect(),
            detached: Vec::new(),
        })
    }

    fn home(&mut self) -> Machine {
        let before = std::mem::replace(&mut self.times, CpuTimes::now());
        let busy = before.zip(self.times).map_or(0.0, |(before, now)| {
            now.busy.saturating_sub(before.busy).as_secs_f64() / (now.at - before.at).as_secs_f64().max(0.01)
        });
        let (memory_total, memory_free) = machine::memory();
        Machine {
            name: HOME.to_owned(),
            state: "this machine",
            cpus: Cpus::now().whole(),
            busy,
            memory_total,
            memory_used: memory_total.saturating_sub(memory_free),
            ..Machine::default()
        }
    }
}

fn node(state: &NodeState, links: &[Link]) -> Machine {
    let links = links.iter().filter(|link| link.node == state.node);
    let traffic = links.filter_map(|link| Some(link.transport.as_ref()?.bytes));
    let loaded = |load: &Load| Machine {
        cpus: load.cpus,
        busy: load.busy + load.used,
        own: load.used,
        memory_total: load.memory_total,
        memory_used: load.memory_total.saturating_sub(load.memory_free),
        speed: Some(relative_speed(load)),
        ..Machine::default()
    };
    Machine {
        name: state.node.clone(),
        state: state_of(state),
        error: state.load.as_ref().err().cloned(),
        round_trip: state.round_trip,
        traffic: traffic.reduce(|sum, link| (sum.0 + link.0, sum.1 + link.1)),
        ..state.load.as_ref().map(loaded).unwrap_or_default()
    }
}

/// Appends home's process trees to `processes`, starting from the pids in `roots`. Deputies are skipped,
/// because they are already listed as guests.
fn add_home_processes(mut roots: Vec<Pid>, processes: &mut Vec<Process>) {
    if roots.is_empty() {
        return;
    }
    let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
    for pid in proc::processes().unwrap_or_default() {
        children
            .entry(afield_supervisor::parent(pid).unwrap_or(Pid::NONE))
            .or_default()
            .push(pid);
    }
    let mut seen: HashSet<Pid> = processes.iter().map(|guest| guest.pid).collect();
    while let Some(pid) = roots.pop() {
        if seen.insert(pid) {
            processes.extend(home_process(pid));
        }
        // A guest that has moved may have left children at home.
        roots.extend(children.remove(&pid).unwrap_or_default());
    }
}

/// Reads a process's state from `/proc`. Returns `None` if it has exited or is one of afield's helpers.
fn home_process(pid: Pid) -> Option<Process> {
    let stat = Stat::of(pid).ok()?;
    let field = |number| stat.field::<u64>(number);
    let time =
        |ticks: u64| Duration::from_millis(ticks * 1000 / rustix::param::clock_ticks_per_second().max(1));
    let command = std::fs::read(format!("/proc/{pid}/cmdline")).ok()?;
    let command = String::from_utf8_lossy(&command)
        .trim_end_matches('\0')
        .replace('\0', " ");
    let is_leaving = command.split(' ').nth(1) == Some(afield_supervisor::order::SUBCOMMAND);
    if command.is_empty() || is_leaving || stat.name.starts_with(b"afield-") {
        return None;
    }
    let uptime = Duration::try_from(clock_gettime(ClockId::Boottime)).ok()?;
    Some(Process {
        pid,
        parent: Pid::new(field(4)? as u32),
        machine: HOME.to_owned(),
        condition: stat.is_in("T").then_some("stop"),
        cpu: Some(time(field(14)? + field(15)?)),
        memory: Some(field(24)? * rustix::param::page_size() as u64),
        age: uptime.saturating_sub(time(field(22)?)),
        command,
        ..Process::default()
    })
}

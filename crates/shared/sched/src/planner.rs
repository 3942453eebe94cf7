//! Chooses between home and nodes for each program.
//!
//! A program normally runs where it is expected to finish first. Any delay that it would cause to other
//! programs at home counts against home. The time estimates are refined from observed runs, and home wins
//! when they are close.
//!
//! The estimate for home is the program's CPU time, scaled by how oversubscribed home's CPUs are. Programs
//! that wait for their children, such as build tools, add little load. The estimate for a node is the CPU
//! time at that node's speed, plus startup, round trips to home, and transfer time.
//!
//! Home is always eligible. A node is eligible while it has a free CPU and enough memory. When home is also
//! full, a node takes more programs than it has CPUs, so that some can run while others wait for home.
//! Among similar nodes, the one that caches the program's inputs is chosen.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use crate::profiles::{Estimate, Profiles, RunUsage};
use crate::{CpuMatch, FileHolders, Load, Program, locality};

mod moves;
mod trees;
mod waiting;
mod workers;

pub use moves::{Obstacle, Relocation};
pub use waiting::Loss;
pub use workers::{Activity, WORKER_CPU_MIN};

/// A node's id, assigned by [`Planner::node`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// Returns the node's index. Nodes are numbered from zero in order of registration.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// A machine on which a program can run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Site {
    /// The program runs natively at home.
    Home,
    /// The program runs as a guest on this node.
    Node(NodeId),
}

impl Site {
    /// Returns the node's index, or `None` for home.
    pub fn node_index(self) -> Option<usize> {
        match self {
            Self::Home => None,
            Self::Node(node) => Some(node.index()),
        }
    }
}

/// The planner's id for one run of a program. It is issued when the planner chooses a machine, and is valid
/// until the run ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket(u64);

/// The planner's decision on where to run a program.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Placement {
    /// The id under which to report the program's CPU time and exit to the planner.
    pub ticket: Ticket,
    /// The chosen machine.
    pub site: Site,
    /// Why the planner chose this machine, for display to the user.
    pub why: PlacementReason,
}

/// Why the planner chose a particular machine for a program.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum PlacementReason {
    /// The user pinned the program to home or to nodes.
    Pinned,
    /// The program stays at home because an earlier run shared memory or IPC objects with other processes.
    Shares,
    /// The program stays at home because an earlier run executed a program that can run only there.
    ExecutesAtHome,
    /// The program stays at home because no suitable node has free capacity, or there are no nodes.
    NoCapacity,
    /// The program stays at home because it could not come back from any of the nodes that are open.
    PageSize,
    /// The program goes to a node because home has less free memory than the program needed in earlier runs.
    Memory,
    /// The program stays at home because it spawns other programs, and afield can distribute those to nodes
    /// only from home.
    Executes,
    /// The planner chose the machine by comparing the program's expected run times at home and on the best
    /// node.
    Soonest {
        /// The expected run time at home.
        home: Duration,
        /// The program's expected run time on the node that the scheduler ranked best.
        node: Duration,
    },
}

impl fmt::Display for PlacementReason {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned => formatter.write_str("set by the configuration"),
            Self::ExecutesAtHome => formatter.write_str("it executes a program that can run only at home"),
            Self::Shares => formatter.write_str("it shares memory with other programs"),
            Self::NoCapacity => formatter.write_str("no node has free capacity"),
            Self::PageSize => formatter.write_str("the nodes have another page size"),
            Self::Memory => formatter.write_str("home has too little free memory"),
            Self::Executes => formatter.write_str("it executes other programs, which can be spread"),
            Self::Soonest { home, node } => write!(
                formatter,
                "expected {} ms at home, {} ms on the best node",
                home.as_millis(),
                node.as_millis()
            ),
        }
    }
}

/// Programs whose placement the user has fixed, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pins {
    /// Programs that always run at home.
    pub stay: Vec<String>,
    /// Programs that run on a node whenever one has capacity.
    pub go: Vec<String>,
}

/// Initial estimate of the overhead of starting a program on a node, excluding round trips.
const START_COST: Duration = Duration::from_millis(25);

/// Minimum expected speedup for starting a program on a node instead of at home. The node is chosen only if
/// `home_time - node_time * GAIN_FACTOR` exceeds [`GAIN_MIN`].
const GAIN_FACTOR: f64 = 1.15;

/// Minimum expected time saving for starting a program on a node instead of at home. The time on the node is
/// multiplied by [`GAIN_FACTOR`] before the two are compared.
const GAIN_MIN: Duration = Duration::from_millis(5);

/// Factor by which the planner inflates a program's expected CPU time at home when the user prefers nodes.
const HOME_PENALTY: f64 = 4.0;

/// Minimum expected CPU time of a long-running program. At home, such a program is assumed to occupy a whole
/// CPU as soon as it starts.
const LONG: Duration = Duration::from_millis(30);

/// CPU time below which a program that spawns children counts as a mere launcher, like `make`. The children's
/// CPU time is excluded. A launcher stays at home so that its children can be distributed to nodes.
const OWN_WORK_MIN: Duration = Duration::from_millis(250);

/// CPU load initially assumed for a program that starts at home with no recorded runs. The unit is
/// thousandths of a CPU.
const UNKNOWN_SHARE: u32 = 500;

/// Ratio of CPU demand to CPU capacity at which home counts as saturated.
///
/// On a saturated machine, programs get less CPU time than they need. A program whose estimated demand
/// reaches [`COMPUTING_SHARE`] is then assumed to need a whole CPU.
const SATURATION: f64 = 0.9;

/// CPU usage at which a program counts as CPU-bound, as a fraction of one CPU. This threshold applies only
/// while home's CPUs are saturated; see [`SATURATION`].
const COMPUTING_SHARE: f64 = 0.3;

/// CPU demand below which a worker or its parent leaves its CPU on a node to others, in thousandths of a CPU.
const IDLE_DEMAND: u32 = 100;

/// Minimum time between two samples from which a program's CPU utilization is computed.
const SHARE_TIME_MIN: Duration = Duration::from_millis(2);

/// Minimum idle capacity, in CPUs, at which a machine counts as free for another program.
const FREE_CPU_MIN: f64 = 0.6;

/// Bounds on how many extra programs a busy node accepts per CPU.
///
/// When all machines are busy, a node accepts more programs than it has CPUs, because some will be waiting
/// for home. A program that waits twice as long as it computes needs two others to fill its CPU.
const OVERCOMMIT_MIN: f64 = 0.25;
const OVERCOMMIT_MAX: f64 = 4.0;

/// How strongly the planner prefers a node that caches a program's input files.
///
/// When ranking nodes, the planner deducts this fraction of the compute time if all inputs are cached. The
/// deduction is in addition to the transfer time saved, so that cached inputs outweigh small differences in
/// load.
const LOCALITY_BONUS: f64 = 0.1;

/// Maximum number of running programs that the scheduler tracks. Beyond this limit, it still chooses a
/// machine for each new program, but does not monitor that program.
const TICKETS_MAX: usize = 1 << 16;

/// The planner's state for one machine.
#[derive(Debug, Clone, Default)]
struct Machine {
    /// The hash of the node's name, under which [`FileHolders`] records the files that the node caches.
    name_hash: u64,
    /// The last time at which the machine was given more programs than it has CPUs.
    overcommitted_at: Option<Duration>,
    cpu: CpuMatch,
    /// Whether its page size differs from home's. The planner then moves nothing to or from it.
    has_other_page_size: bool,
    /// The latest load report and its arrival time.
    report: Option<(Load, Duration)>,
    /// Load of the programs placed on the machine, in thousandths of a CPU. On a node each program counts as
    /// a whole CPU.
    taken: u32,
    /// Peak load of the planner's programs on this machine, in thousandths of a CPU. Each call to
    /// `take_peak_usage` starts a new measurement.
    taken_max: u32,
    /// Expected memory use of the programs placed on this machine since its last load report. It is
    /// subtracted from the reported free memory.
    recent_memory: u64,
    /// Moving average of the overhead of starting a program on this machine, in seconds, excluding round
    /// trips.
    start_seconds: Option<f64>,

    /// When the machine last became free to accept another program. `None` if it was too busy or refused
    /// programs at the last check.
    free_since: Option<Duration>,
}

#[derive(Debug)]
struct TrackedProgram {
    program: Program,
    site: Site,
    placed_at: Duration,
    /// Whether it is a compiler that no node had finished running by then.
    is_cold: bool,
    /// The load that the program is assumed to put on its machine, in thousandths of a CPU.
    share: u32,
    memory: u64,
    /// Whether the program has spawned other programs.
    executes: bool,
    /// The program's CPU time when it was last measured, and the time of that measurement.
    last_sample: (Duration, Duration),
    /// The program's measured CPU time when the scheduler last raised its estimate for the program. The
    /// estimate is not raised again until the measured time has doubled.
    profiled_cpu: Duration,
    /// The program's observed CPU demand, in thousandths of a CPU.
    demand: u32,
    /// Number of times the program has migrated.
    moves: u32,
    /// CPU time that the program used before its last migration, scaled to the speed of home's CPU.
    carried: Duration,
    came_from: Option<Site>,
    /// The target of a migration in progress. The program's load is already charged to that machine.
    moving_to: Option<Site>,
    is_worker: bool,
    /// Whether it is a worker that started at home, and its command's earlier workers have computed for long.
    is_familiar: bool,
    /// Whether the program has children that compute, and that the planner has not placed.
    has_workers: bool,
    activity: Activity,
    trips: workers::TripRate,
    /// Its waits on its current machine.
    loss: Loss,
    /// The earliest time at which the program may migrate.
    cooldown_until: Duration,
    family: trees::Family,
    /// The resource usage of the program's descendants, counting only those on the program's own node.
    remote_descendants: RunUsage,
}

/// Decides whether each program runs at home or on a node, from the machines' load and the program's past
/// runs.
#[derive(Debug)]
pub struct Planner {
    pins: Pins,
    home: Machine,
    nodes: Vec<Machine>,
    names: HashMap<String, NodeId>,
    tickets: HashMap<u64, TrackedProgram>,
    ticket_next: u64,
    profiles: Profiles,
    random: fastrand::Rng,
    moves: moves::Moves,
    /// The program that last had to come home to share memory. Its other processes would have to as well.
    sharer: Option<Program>,
    /// The program whose last moved worker has computed on its node until it ended, and that worker's memory.
    proven: Option<(Program, u64)>,
    drivers: trees::Drivers,
    /// Records which nodes probably cache each file, judging by where earlier programs ran.
    pub holders: FileHolders,
    /// Factor by which a program's expected CPU time at home is inflated when choosing a machine. 1 unless
    /// the user prefers nodes.
    home_penalty: f64,
    /// Whether a guest that comes home stays a guest, on the embedded node. It and its children are then out of reach.
    pub guests_are_confined: bool,
}

impl Planner {
    /// Creates a scheduler that knows no nodes yet. `home` is home's current load, and `profiles` holds
    /// programs' resource usage from past runs.
    pub fn new(home: Load, profiles: Profiles, pins: Pins, seed: u64) -> Self {
        Self {
            pins,
            home: Machine {
                report: Some((home.checked(), Duration::ZERO)),
                ..Machine::default()
            },
            nodes: Vec::new(),
            names: HashMap::new(),
            tickets: HashMap::new(),
            ticket_next: 0,
            profiles,
            random: fastrand::Rng::with_seed(seed),
            moves: moves::Moves::default(),
            drivers: trees::Drivers::default(),
            holders: FileHolders::default(),
            home_penalty: 1.0,
            sharer: None,
            proven: None,
            guests_are_confined: false,
        }
    }

    /// Makes CPU-bound programs prefer nodes even when home is idle.
    pub fn prefer_nodes(&mut self) {
        self.home_penalty = HOME_PENALTY;
    }

    /// Returns the learned program profiles.
    pub fn profiles(&self) -> &Profiles {
        &self.profiles
    }

    /// Returns the id of the node called `name`, registering it if necessary. A node is used once it has
    /// reported its load.
    pub fn node(&mut self, name: &str) -> NodeId {
        if let Some(&node) = self.names.get(name) {
            return node;
        }
        let node = NodeId(self.nodes.len() as u32);
        self.nodes.push(Machine {
            name_hash: locality::hash(name.as_bytes()),
            ..Machine::default()
        });
        self.names.insert(name.to_owned(), node);
        node
    }

    /// Records how closely a node's CPU matches home's.
    pub fn set_cpu(&mut self, node: NodeId, cpu: CpuMatch) {
        self.machine(Site::Node(node)).cpu = cpu;
    }

    /// Records whether a node's page size differs from home's.
    pub fn set_other_page_size(&mut self, node: NodeId, differs: bool) {
        self.machine(Site::Node(node)).has_other_page_size = differs;
    }

    /// Returns whether there are open nodes, and all have another page size.
    fn has_only_other_page_sizes(&self) -> bool {
        let is_open = |machine: &&Machine| machine.report.is_some_and(|(load, _)| !load.closed);
        let mut open = self.nodes.iter().filter(is_open).peekable();
        open.peek().is_some() && open.all(|machine| machine.has_other_page_size)
    }

    /// Records that a program used an instruction that its node's CPU lacks. Later runs use only nodes with
    /// all of home's CPU features.
    pub fn missed_instruction(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get(&ticket.0) {
            self.profiles.learn_missed_instruction(&followed.program);
        }
    }

    /// Records that a program shares memory or IPC objects, so that its later runs start at home.
    pub fn shares(&mut self, ticket: Ticket, is_semaphore: bool) {
        if let Some(followed) = self.tickets.get(&ticket.0) {
            self.profiles.learn_shares(&followed.program);
            if !is_semaphore {
                self.sharer = Some(followed.program.clone());
            }
        }
    }

    /// Records that a program executes one that can run only at home, so that its later runs start there.
    pub fn executes_at_home(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get(&ticket.0) {
            self.profiles.learn_executes_at_home(&followed.program);
        }
    }

    /// Records a machine's load report.
    pub fn record_load(&mut self, site: Site, load: Load, now: Duration) {
        let machine = self.machine(site);
        machine.report = Some((load.checked(), now));
        machine.recent_memory = 0;
    }

    /// Returns the job's peak CPU load on the machine `site` since the previous call. The unit is CPUs. The
    /// caller uses the value to tell this job's load apart from that of home's other jobs.
    pub fn take_peak_usage(&mut self, site: Site) -> f64 {
        let machine = self.machine(site);
        let most = std::mem::replace(&mut machine.taken_max, machine.taken);
        f64::from(most.max(machine.taken)) / 1000.0
    }

    /// Marks a node as unreachable or as having lost its programs. It is not used until it reports again.
    pub fn mark_unreachable(&mut self, node: NodeId) {
        self.machine(Site::Node(node)).report = None;
    }

    /// Chooses a machine for a program that is about to be executed.
    pub fn place(&mut self, mut program: Program, now: Duration) -> Placement {
        program.is_driver = self.is_driver(&program);
        let estimate = self.profiles.estimate(&program);
        let (site, why) = self.choose(&program, &estimate, now);
        let node = site.node_index().map(|node| self.nodes[node].name_hash);
        self.holders.record(&std::mem::take(&mut program.files), node);
        Placement {
            ticket: self.track(program, &estimate, site, now),
            site,
            why,
        }
    }

    fn track(&mut self, program: Program, estimate: &Estimate, site: Site, now: Duration) -> Ticket {
        let ticket = self.ticket_next;
        self.ticket_next += 1;
        if self.tickets.len() < TICKETS_MAX {
            let share = match site {
                Site::Home if program.is_driver => 1000,
                Site::Home if estimate.runs == 0 => UNKNOWN_SHARE,
                Site::Home if estimate.cpu < LONG => 0,
                _ => 1000,
            };
            let machine = self.machine(site);
            machine.taken += share;
            machine.taken_max = machine.taken_max.max(machine.taken);
            machine.recent_memory += estimate.memory;
            if machine.taken / 1000 > machine.cpus() {
                machine.overcommitted_at = Some(now);
            }
            let followed = TrackedProgram {
                is_cold: program.is_compiler && !self.profiles.has_run_on_node(&program),
                program,
                site,
                placed_at: now,
                share,
                memory: estimate.memory,
                executes: estimate.executes,
                last_sample: (Duration::ZERO, now),
                profiled_cpu: Duration::ZERO,
                demand: 0,
                moves: 0,
                carried: Duration::ZERO,
                came_from: None,
                moving_to: None,
                is_worker: false,
                is_familiar: false,
                has_workers: false,
                activity: Activity::default(),
                trips: workers::TripRate::default(),
                loss: Loss::default(),
                cooldown_until: moves::first_cooldown_end(estimate.runs, now),
                family: trees::Family::default(),
                remote_descendants: RunUsage::default(),
            };
            self.tickets.insert(ticket, followed);
        }
        Ticket(ticket)
    }

    /// Records that a program assigned to a node runs at home instead.
    pub fn stayed(&mut self, ticket: Ticket) {
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        let before = std::mem::replace(&mut followed.site, Site::Home);
        let (share, memory) = (followed.share, followed.memory);
        self.machine(before).release(share, memory);
        self.home.taken += share;
    }

    /// Records that a program spawns other programs.
    pub fn executes(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0)
            && !std::mem::replace(&mut followed.executes, true)
            && !followed.is_worker
        {
            self.profiles.learn_executes(&followed.program);
        }
    }

    /// Records the CPU time that a running program has used so far, excluding its children. `is_ready` means
    /// that the program is currently runnable. Call this periodically for each program, less often as the
    /// program gets older.
    pub fn record_progress(&mut self, ticket: Ticket, cpu: Duration, is_ready: bool, now: Duration) {
        let home_speed = self.home.speed();
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        let machine = match followed.site {
            Site::Home => &mut self.home,
            Site::Node(node) => &mut self.nodes[node.index()],
        };
        let cpu = followed.carried + cpu.mul_f64((machine.speed() / home_speed).clamp(0.01, 100.0));
        let (cpu_before, before) = followed.last_sample;
        let time = now.saturating_sub(before);
        if time >= SHARE_TIME_MIN {
            let part = cpu.saturating_sub(cpu_before).as_secs_f64() / time.as_secs_f64();
            // A program that waits for a CPU uses little time, but its demand is still high.
            let part = part / machine.part();
            let crowding = match followed.site {
                _ if followed.activity.blocks => 1.0,
                Site::Home => machine.contention(now),
                Site::Node(_) => machine.slowdown(now),
            };
            let share = (part * crowding.max(1.0)).min(f64::from(machine.cpus()));
            // System overhead also takes part of a saturated machine, and the underestimate would compound
            // with each sample.
            let is_full =
                followed.site == Site::Home && machine.demand(now) >= SATURATION * f64::from(machine.cpus());
            // External load is invisible inside a container, but a program that is runnable at a random
            // sample is usually CPU-bound.
            let share = if is_ready && !followed.activity.blocks || is_full && share >= COMPUTING_SHARE {
                share.max(1.0)
            } else {
                share
            };
            followed.demand = (share * 1000.0) as u32;
            followed.last_sample = (cpu, now);
            let used = cpu.saturating_sub(cpu_before);
            followed.trips.record(&followed.activity, used);
            if let (Site::Node(_), Some((load, _))) = (followed.site, &machine.report) {
                followed
                    .loss
                    .record(&followed.activity, load.round_trip, used, time);
            }

            let share = match followed.site {
                _ if followed.moving_to.is_some() => 0,
                Site::Home => followed.demand,
                _ if (followed.is_worker || followed.has_workers) && followed.demand < IDLE_DEMAND => 0,
                // The descendants of other programs may be using the CPU.
                Site::Node(_) => 1000,
            };
            machine.taken = machine.taken - followed.share + share;
            followed.share = share;
        }

        let expected = self.profiles.estimate(&followed.program).cpu;
        // Update only when the CPU time has doubled, so that the sampling rate does not matter.
        if !followed.is_worker && cpu > expected && cpu >= followed.profiled_cpu * 2 {
            followed.profiled_cpu = cpu;
            self.profiles.learn_at_least(&followed.program, cpu);
        }
    }

    /// Records that a program has exited or been replaced by `execve`. `run.cpu` is the raw CPU time on the
    /// program's machine, not yet scaled to home's speed.
    pub fn ended(&mut self, ticket: Ticket, run: &RunUsage, now: Duration) {
        let Some(followed) = self.tickets.remove(&ticket.0) else {
            return;
        };
        if followed.is_worker {
            self.learn_worker(&followed, run.cpu, now);
            return self
                .machine(followed.site)
                .release(followed.share, followed.memory);
        }

        let home_speed = self.home.speed();
        let machine = self.machine(followed.site);
        machine.release(followed.share, followed.memory);

        let mut run = match followed.program.is_driver {
            true => run.with(&followed.remote_descendants),
            false => *run,
        };
        if followed.site == Site::Home {
            run.cpu += followed.carried;
        }
        if let (Site::Node(_), Some((load, _))) = (followed.site, machine.report) {
            let there = run.cpu.as_secs_f64();
            run.cpu = followed.carried + run.cpu.mul_f64((load.speed / home_speed).clamp(0.01, 100.0));
            // Time spent waiting for a CPU is no overhead of starting.
            let had_own_cpu = machine.overcommitted_at < Some(followed.placed_at);
            if let Some((waits, bytes)) = run.home.filter(|_| followed.moves == 0 && had_own_cpu) {
                let whole = now.saturating_sub(followed.placed_at).as_secs_f64();
                let start = whole
                    - there / load.cpu_fraction
                    - communication_seconds(waits as f64, bytes as f64, &load);
                let before = machine.start_seconds.unwrap_or(START_COST.as_secs_f64());
                // Limit the influence of a program that slept or waited for others.
                let start = start.clamp(0.0, 4.0 * before + 0.01);
                machine.start_seconds = Some(before + (start - before) * 0.2);
            }
        }
        if followed.is_cold {
            run.discount_cold_cache();
        }
        self.learn_tree(followed, &run);
    }

    /// Stops tracking a program whose exit was not observed. Its load no longer counts against its machine,
    /// and its usage history is not updated.
    pub fn forget(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.remove(&ticket.0) {
            self.machine(followed.site)
                .release(followed.share, followed.memory);
            self.leave_parent(&followed.family);
        }
    }

    /// Returns the total number of free CPUs on all nodes.
    pub fn free_cpus(&self, now: Duration) -> u32 {
        let usual = self.usual_busy();
        let idle_cpus = |machine: &Machine| machine.idle_cpus(now, usual).max(0.0) as u32;
        self.nodes.iter().map(idle_cpus).sum()
    }

    /// Returns whether the programs that this planner has placed occupy all of home's CPUs.
    pub fn is_home_full(&self) -> bool {
        f64::from(self.home.cpus()) - f64::from(self.home.taken) / 1000.0 < FREE_CPU_MIN
    }

    fn machine(&mut self, site: Site) -> &mut Machine {
        match site {
            Site::Home => &mut self.home,
            Site::Node(node) => &mut self.nodes[node.index()],
        }
    }

    /// Returns the nodes' mean external load, in CPUs. External load is work that this planner did not place.
    fn usual_busy(&self) -> f64 {
        let reports = self.nodes.iter().filter_map(|machine| machine.report);
        let (sum, count) = reports.fold((0.0, 0u32), |(sum, count), (load, _)| {
            (sum + load.busy, count + 1)
        });
        sum / f64::from(count.max(1))
    }

    fn choose(&mut self, program: &Program, estimate: &Estimate, now: Duration) -> (Site, PlacementReason) {
        if self.pins.stay.iter().any(|name| name == program.name()) {
            return (Site::Home, PlacementReason::Pinned);
        }
        if self.profiles.shares(program) {
            return (Site::Home, PlacementReason::Shares);
        }
        if self.profiles.executes_at_home(program) {
            return (Site::Home, PlacementReason::ExecutesAtHome);
        }
        let is_sent = self.is_pinned_to_nodes(program);
        let is_launcher = trees::is_known_launcher(program.name())
            || is_launcher(estimate.executes, estimate.cpu) && !program.is_driver;
        if is_launcher && !is_sent {
            return (Site::Home, PlacementReason::Executes);
        }
        let home_speed = self.home.speed();
        let usual = self.usual_busy();
        let cpu = self.profiles.required_cpu(program);
        let home_memory = self.home.report.map_or(u64::MAX, |(load, _)| load.memory_free);
        // Sharing a CPU costs less than swapping.
        let must_leave = home_memory.saturating_sub(self.home.recent_memory) < estimate.memory;
        let may_overcommit = (is_sent || self.is_home_full()) && estimate.cpu >= LONG;
        let (held_bytes, input_bytes) = (
            self.holders.held_bytes(&program.files),
            program.files.input_bytes(),
        );
        // A process that cannot move fails if it needs home. Only a build step would run again there.
        let may_be_stranded = || {
            is_sent || self.home_penalty > 1.0 || afield_programs::is_build_step(program.name().as_bytes())
        };
        // The rank, expected seconds and index of the best node so far.
        let mut best: Option<(f64, f64, u32)> = None;
        for (number, machine) in self.nodes.iter().enumerate() {
            let Some((load, _)) = &machine.report else {
                continue;
            };
            let idle_cpus = machine.idle_cpus(now, usual);
            let memory = load.memory_free.saturating_sub(machine.recent_memory);
            let is_unsuitable = machine.cpu < cpu || machine.has_other_page_size && !may_be_stranded();
            if load.closed || is_unsuitable || memory < estimate.memory {
                continue;
            }

            let waiting = communication_seconds(estimate.waits, estimate.bytes, load);
            let overhead = machine.start_seconds.unwrap_or(START_COST.as_secs_f64()) + waiting;
            let compute = compute_seconds(estimate.cpu, home_speed, load);
            let leaves_gaps = program.is_compiler || estimate.runs > 0 && waiting >= OVERCOMMIT_MIN * compute;
            let seconds = if idle_cpus >= FREE_CPU_MIN || must_leave {
                overhead + compute / idle_cpus.clamp(FREE_CPU_MIN, 1.0)
            } else if may_overcommit
                && leaves_gaps
                && let Some(slowdown) = machine.overcommitted_slowdown(idle_cpus, overhead / compute)
            {
                // The other programs compute while this one waits.
                (overhead + compute).max(compute * slowdown)
            } else {
                continue;
            };
            // Penalize busy machines, whose CPUs share caches and memory. Add jitter so that different homes
            // do not all choose the same node.
            let crowded = 0.05 * (1.0 - idle_cpus / f64::from(load.cpus.max(1)));
            let jitter = 0.01 * self.random.f64();
            let seconds = seconds + compute * (crowded + jitter);
            let held = held_bytes.get(&machine.name_hash).copied().unwrap_or(0.0);
            let rank = seconds
                - communication_seconds(0.0, held, load)
                - compute * LOCALITY_BONUS * held / input_bytes.max(1.0);
            if best.is_none_or(|(least, ..)| rank < least) {
                best = Some((rank, seconds, number as u32));
            }
        }
        let Some((_, node_seconds, node)) = best else {
            return match self.has_only_other_page_sizes() && !may_be_stranded() {
                true => (Site::Home, PlacementReason::PageSize),
                false => (Site::Home, PlacementReason::NoCapacity),
            };
        };
        let site = Site::Node(NodeId(node));
        if is_sent {
            return (site, PlacementReason::Pinned);
        }
        if must_leave {
            return (site, PlacementReason::Memory);
        }
        let home_seconds = estimate.cpu.as_secs_f64() * self.home.contention_if_added(now) / self.home.part();
        let why = PlacementReason::Soonest {
            home: Duration::from_secs_f64(home_seconds.min(1e9)),
            node: Duration::from_secs_f64(node_seconds.min(1e9)),
        };
        // The delay imposed on programs already running at home. It is negligible for a short program.
        let delay = match estimate.cpu < LONG {
            true => 0.0,
            false => home_seconds - estimate.cpu.as_secs_f64() / self.home.part(),
        };
        // A busy home justifies using a node regardless of the user's preference.
        let home_counts = (home_seconds + delay).max(estimate.cpu.as_secs_f64() * self.home_penalty);
        if node_seconds * GAIN_FACTOR + GAIN_MIN.as_secs_f64() < home_counts {
            (site, why)
        } else {
            (Site::Home, why)
        }
    }
}

/// Returns whether a program mainly spawns other programs, as `make` does. Such a program stays at home so
/// that its children can be distributed to nodes.
pub(crate) fn is_launcher(executes: bool, cpu: Duration) -> bool {
    executes && cpu < OWN_WORK_MIN
}

impl Machine {
    fn release(&mut self, share: u32, memory: u64) {
        self.taken = self.taken.saturating_sub(share);
        self.recent_memory = self.recent_memory.saturating_sub(memory);
    }

    fn cpus(&self) -> u32 {
        self.report.map_or(1, |(load, _)| load.cpus.max(1))
    }

    fn speed(&self) -> f64 {
        self.report.map_or(1.0, |(load, _)| load.speed)
    }

    fn part(&self) -> f64 {
        self.report.map_or(1.0, |(load, _)| load.cpu_fraction)
    }

    /// Estimates the number of idle CPUs on the machine from its last load report and the programs placed on
    /// it.
    fn idle_cpus(&self, now: Duration, usual: f64) -> f64 {
        let Some((load, at)) = &self.report else {
            return 0.0;
        };
        f64::from(load.cpus)
            - load.busy_after(now.saturating_sub(*at), usual)
            - f64::from(self.taken) / 1000.0
    }

    /// Estimates how much a new program would be slowed down on this fully busy node.
    ///
    /// Returns `None` if the node has enough programs to fill its CPUs. `waiting` is the new program's waiting
    /// time divided by its CPU time.
    fn overcommitted_slowdown(&self, idle_cpus: f64, waiting: f64) -> Option<f64> {
        let programs = f64::from(self.taken) / 1000.0;
        let cpus = idle_cpus + programs;
        let extra = (cpus * waiting.clamp(OVERCOMMIT_MIN, OVERCOMMIT_MAX)).ceil();
        (cpus >= FREE_CPU_MIN && idle_cpus + extra >= FREE_CPU_MIN).then(|| (programs + 1.0) / cpus)
    }

    fn is_closed(&self) -> bool {
        self.report.is_none_or(|(load, _)| load.closed)
    }

    /// Returns the slowdown from CPU contention that an additional program would have at home.
    fn contention_if_added(&self, now: Duration) -> f64 {
        ((self.demand(now) + 1.0) / f64::from(self.cpus())).max(1.0)
    }

    /// Returns the slowdown from CPU contention of a program already running at home.
    fn contention(&self, now: Duration) -> f64 {
        (self.demand(now) / f64::from(self.cpus())).max(1.0)
    }

    /// Returns the factor by which CPU contention slows down this node's guests. Guests are assumed to get
    /// only the CPU time that the node's other programs leave unused.
    fn slowdown(&self, now: Duration) -> f64 {
        let Some((load, at)) = &self.report else {
            return 1.0;
        };
        let others = load.busy_after(now.saturating_sub(*at), 0.0);
        let left = (f64::from(load.cpus) - others).max(0.05);
        (f64::from(self.taken) / 1000.0 / left).max(1.0)
    }

    /// Returns the total CPU demand at home, in CPUs.
    fn demand(&self, now: Duration) -> f64 {
        let others = self
            .report
            .map_or(0.0, |(load, at)| load.busy_after(now.saturating_sub(at), 0.0));
        others + f64::from(self.taken) / 1000.0
    }
}

/// Converts CPU time at home into seconds of run time on the machine described by `load`.
fn compute_seconds(cpu: Duration, home_speed: f64, load: &Load) -> f64 {
    cpu.as_secs_f64() * home_speed / load.speed.max(home_speed / 100.0) / load.cpu_fraction
}

/// Returns the seconds that a program spends on round trips and data transfer to home.
fn communication_seconds(waits: f64, bytes: f64, load: &Load) -> f64 {
    let rate = load.rate.unwrap_or(100e6).max(1.0);
    waits * load.round_trip.as_secs_f64() + bytes / rate
}

#[cfg(test)]
mod tests;

//! Chooses a machine for each program, using the `afield-sched` planner, and saves the programs' measured
//! resource usage (profiles) for later jobs.

mod home_load;

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use afield_link::control::Availability;
use afield_linux::Pid;
use afield_linux::arch::page_bytes;
use afield_linux::atomic_file::{self, Options};
use afield_linux::own_files;
use afield_proto::messages::{Capacity, RemoteUsage};
use afield_sched::memory::reserve_bytes;
use afield_sched::{
    Activity, FileHolders, Load, NodeId, Obstacle, Pins, PlacementReason, Planner, Profiles, Program,
    RunUsage, Site, Ticket,
};

use crate::Jobs;
use crate::report::Reason;
use home_load::HomeLoad;
pub(crate) use home_load::spare_memory;

/// Expected run time below which a program counts as short. If a short program runs at home, afield tells the
/// user that a node would not have helped.
const SHORT: Duration = Duration::from_millis(50);

/// How long after a job's start its compiler processes may be delayed while nodes are still connecting.
/// Without the delay, a parallel build's first compilers would all run at home, even with no CPU free.
const CONNECT_TIME_MAX: Duration = Duration::from_millis(500);

/// How long after a job's start a tool's query for the CPU count waits for nodes that are still connecting.
const COUNT_TIME_MAX: Duration = Duration::from_secs(3);

/// Name of the file that records which of home's files each node has cached. It is stored next to the file
/// that records programs' past resource usage.
pub(crate) const HOLDERS_FILE: &str = "inputs";

/// The first bytes of that file and of the profiles, in all releases.
pub(crate) const HOLDERS_SIGNATURE: &[u8] = b"afield inputs ";
pub(crate) const PROFILES_SIGNATURE: &[u8] = b"afield programs ";

/// The round-trip time to a node that program placement assumes until one is measured.
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// How long to avoid a node after it rejects a program.
const REFUSAL_BACKOFF: Duration = Duration::from_secs(1);

/// Interval between samples of home's load.
const HOME_SAMPLE_INTERVAL: Duration = Duration::from_millis(250);

/// What the job's scheduler knows about one node: its last reported load and its availability.
#[derive(Debug, Clone, Copy)]
struct Node {
    id: NodeId,
    load: Option<Load>,
    page_bytes: u64,
    /// True until the agent reports whether this node is usable.
    is_connecting: bool,
    /// The time at which this node may be sent programs again, after it has rejected one.
    retry_at: Option<Instant>,
    /// The CPUs that a launcher will provide, while the node is not allocated.
    promised_cpus: u32,
}

impl Node {
    /// Returns the number of CPUs, or 0 while the node takes no programs.
    fn cpus(&self) -> u32 {
        self.load
            .filter(|load| !load.closed && self.retry_at.is_none())
            .map_or(0, |load| load.cpus)
    }
}

/// The machine that has been chosen for a program.
#[derive(Debug)]
pub struct Choice {
    pub ticket: Ticket,
    /// The node's index, or `None` for home.
    pub node: Option<usize>,
    pub reason: Reason,
}

/// Chooses a machine for each of a job's programs. It supplies the scheduling algorithm with the time, the
/// machines' loads and the programs' past resource usage.
#[derive(Debug)]
pub struct Placer {
    planner: Planner,
    began: Instant,
    nodes: Vec<Node>,
    home: Load,
    /// The highest number of CPUs that the job has had or been promised.
    cpus_max: u32,
    home_load: HomeLoad,
    /// The time at which home's CPU and memory load is next sampled.
    home_next: Instant,
    /// The file that records programs' resource usage in past runs. The scheduler uses this history to choose
    /// machines.
    file: PathBuf,
    /// The value of the scheduling history's change counter when the history was loaded from `file`. The
    /// history is saved again only if the counter has advanced.
    changes: u64,
}

impl Placer {
    /// Creates the scheduler that distributes a job's programs over home and the nodes in `names`. A node
    /// gets no programs until its capacity has been reported.
    pub fn new<'a>(names: impl Iterator<Item = &'a str>, file: PathBuf, pins: Pins) -> Self {
        let home_load = HomeLoad::measure();
        let cpus = home_load.cpus;
        let profiles = read(&file).unwrap_or_default();
        let changes = profiles.changes();
        let home = Load {
            cpu_fraction: cpus.fraction_max(),
            ..load(cpus.whole(), Duration::ZERO)
        };
        let mut planner = Planner::new(home, profiles, pins, Pid::current().into());
        let nodes: Vec<Node> = names
            .map(|name| Node {
                id: planner.node(name),
                load: None,
                page_bytes: page_bytes(),
                is_connecting: true,
                retry_at: None,
                promised_cpus: 0,
            })
            .collect();
        if nodes.len() > 1
            && let Ok(stored) = std::fs::read(file.with_file_name(HOLDERS_FILE))
        {
            planner.holders = FileHolders::decode(&stored).unwrap_or_default();
        }
        Self {
            planner,
            began: Instant::now(),
            nodes,
            home,
            home_load,
            home_next: Instant::now(),
            cpus_max: 0,
            file,
            changes,
        }
    }

    /// Updates a node's capacity. `None` marks the node as unusable.
    pub fn node(&mut self, index: usize, state: Option<Capacity>) {
        let now = self.began.elapsed();
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        (node.is_connecting, node.promised_cpus) = (false, 0);
        if let Some(state) = &state {
            self.planner.set_cpu(node.id, state.cpu);
            self.planner
                .set_other_page_size(node.id, state.page_bytes != page_bytes());
            node.page_bytes = state.page_bytes;
        }
        let taken = self.planner.take_peak_usage(Site::Node(node.id));
        node.load = state.map(|state| node_load(&state, taken));
        if node.load.is_none() {
            node.retry_at = None;
        }
        if node.retry_at.is_some() {
            return;
        }
        match node.load {
            Some(load) => self.planner.record_load(Site::Node(node.id), load, now),
            None => self.planner.mark_unreachable(node.id),
        }
        self.cpus_max = self.cpus_max.max(self.total_cpus());
    }

    /// Records that a node is not allocated, and will have `cpus` when it is.
    pub fn unallocated(&mut self, index: usize, cpus: u32, is_pending: bool) {
        let was_connecting = self.nodes.get(index).is_some_and(|node| node.is_connecting);
        self.node(index, None);
        if let Some(node) = self.nodes.get_mut(index) {
            (node.is_connecting, node.promised_cpus) = (was_connecting && is_pending, cpus);
        }
    }

    /// Returns whether a launcher could provide more nodes.
    pub fn can_grow(&self) -> bool {
        self.nodes.iter().any(|node| node.promised_cpus > 0)
    }

    /// Returns the CPU count to size the job for, which includes the nodes that are not allocated yet.
    pub fn promise_cpus(&mut self) -> u32 {
        let promised = self.nodes.iter().map(|node| node.promised_cpus);
        let cpus = promised.fold(self.total_cpus(), u32::saturating_add);
        self.cpus_max = self.cpus_max.max(cpus);
        cpus
    }

    pub fn home_cpus(&self) -> u32 {
        self.home.cpus
    }

    /// Returns the CPU count of home and the usable nodes.
    pub fn total_cpus(&self) -> u32 {
        self.nodes
            .iter()
            .map(Node::cpus)
            .fold(self.home.cpus, u32::saturating_add)
    }

    /// Returns the number of idle CPUs on usable nodes.
    pub fn free_node_cpus(&self) -> u32 {
        let idle = self.planner.free_cpus(self.began.elapsed());
        idle.min(self.total_cpus() - self.home.cpus)
    }

    /// Returns whether the job may have been sized for a node that it cannot use now.
    pub fn has_shrunk(&self, jobs: Jobs) -> bool {
        let expected = match jobs {
            Jobs::Off => return false,
            Jobs::Auto => self.cpus_max,
            Jobs::Fixed(count) => count.max(self.cpus_max),
        };
        self.total_cpus() < expected && self.nodes.iter().any(|node| node.cpus() == 0)
    }

    /// Returns how much longer a query for the CPU count may wait for nodes.
    pub fn count_time_left(&self) -> Option<Duration> {
        COUNT_TIME_MAX
            .checked_sub(self.began.elapsed())
            .filter(|_| self.nodes.iter().any(|node| node.is_connecting))
    }

    /// Returns how much longer a program that the user wants on a node may wait for one to connect.
    pub fn pinned_time_left(&self) -> Option<Duration> {
        self.count_time_left().filter(|_| self.free_node_cpus() == 0)
    }

    /// See [`Planner::is_pinned_to_nodes`].
    pub fn is_pinned_to_nodes(&self, program: &Program) -> bool {
        self.planner.is_pinned_to_nodes(program)
    }

    /// Returns whether earlier runs show that `program` hardly computes.
    pub fn is_short(&self, program: &Program) -> bool {
        let estimate = self.planner.profiles().estimate(program);
        let compiles = program.is_compiler || afield_programs::Role::BuildStep.includes(program.name());
        !compiles && estimate.runs > 0 && estimate.cpu < SHORT
    }

    /// Returns whether `program` is a compiler, or has computed by itself for at least `cpu` in earlier runs.
    pub fn computes(&self, program: &Program, cpu: Duration) -> bool {
        let estimate = self.planner.profiles().estimate(program);
        program.is_compiler || estimate.runs > 0 && estimate.cpu >= cpu && !estimate.executes
    }

    /// Returns the page size of the node with this index.
    pub fn page_bytes(&self, node: usize) -> u64 {
        self.nodes
            .get(node)
            .map_or_else(page_bytes, |node| node.page_bytes)
    }

    /// Returns the CPUs of each node, or 0 while it takes no programs.
    pub fn node_cpus(&self) -> impl Iterator<Item = u32> {
        self.nodes.iter().map(Node::cpus)
    }

    /// Chooses a machine for a program.
    pub fn place(&mut self, program: Program, parent: Option<Ticket>) -> Choice {
        let placement = match parent {
            Some(parent) => self.planner.place_child(program, parent, self.began.elapsed()),
            None => self.planner.place(program, self.began.elapsed()),
        };
        let node = placement.site.node_index();
        let reason = match placement.why {
            PlacementReason::Pinned if node.is_some() => Reason::PinnedNode,
            PlacementReason::Pinned => Reason::PinnedHome,
            PlacementReason::Shares => Reason::SharesMemory,
            PlacementReason::ExecutesAtHome => Reason::ExecutesAtHome,
            PlacementReason::PageSize => Reason::PageSize,
            PlacementReason::Memory => Reason::Memory,
            PlacementReason::Executes => Reason::Launcher,
            PlacementReason::NoCapacity => self.lack_of_nodes(),
            PlacementReason::Soonest { home, .. } if node.is_none() && home < SHORT => Reason::Short,
            PlacementReason::Soonest { home, node } => Reason::Estimated { home, node },
        };
        Choice {
            ticket: placement.ticket,
            node,
            reason,
        }
    }

    fn lack_of_nodes(&self) -> Reason {
        match self.nodes.iter().any(|node| node.load.is_some()) {
            true => Reason::NoCapacity,
            false if self.nodes.is_empty() => Reason::NoNodes,
            false => Reason::Unreachable,
        }
    }

    fn site(&self, node: Option<usize>) -> Site {
        let node = node.and_then(|index| self.nodes.get(index));
        node.map_or(Site::Home, |node| Site::Node(node.id))
    }

    /// See [`Planner::obstacle`].
    pub fn obstacle(&self, ticket: Ticket) -> Option<Reason> {
        Some(match self.planner.obstacle(ticket, self.began.elapsed())? {
            Obstacle::Pinned => Reason::PinnedHome,
            Obstacle::Needed => Reason::Launcher,
            Obstacle::SharesMemory => Reason::SharesMemory,
            Obstacle::Waits => Reason::Waits,
            Obstacle::RoundTrips => Reason::RoundTrips,
            Obstacle::HasCpu => Reason::HasCpu,
            Obstacle::NoCapacity => self.lack_of_nodes(),
            Obstacle::PageSize => Reason::PageSize,
            Obstacle::Short => Reason::Forked,
        })
    }

    /// See [`Planner::adopt`].
    pub fn adopt(
        &mut self,
        ancestor: Option<Ticket>,
        program: Option<Program>,
        node: Option<usize>,
        cpu: Duration,
    ) -> Option<Ticket> {
        self.planner
            .adopt(ancestor, program, self.site(node), cpu, self.began.elapsed())
    }

    /// See [`Planner::expects_workers`].
    pub fn expects_workers(&self) -> bool {
        !self.nodes.is_empty() && self.planner.expects_workers()
    }

    pub fn has_workers(&mut self, ticket: Ticket) {
        self.planner.has_workers(ticket);
    }

    /// See [`Planner::lock_sharers`].
    pub fn lock_sharers(&self) -> u64 {
        self.planner.lock_sharers() as u64
    }

    pub fn record_activity(&mut self, ticket: Ticket, activity: Activity) {
        self.planner.record_activity(ticket, activity);
    }

    /// Returns how much longer a compiler's start may be delayed while nodes connect. Returns `None` if a CPU
    /// is free, no node is connecting, or the job is older than `CONNECT_TIME_MAX`.
    pub fn connect_time_left(&self) -> Option<Duration> {
        let now = self.began.elapsed();
        CONNECT_TIME_MAX.checked_sub(now).filter(|_| {
            self.planner.is_home_full()
                && self.planner.free_cpus(now) == 0
                && self.nodes.iter().any(|node| node.is_connecting)
        })
    }

    /// Returns true if `program`'s input files should influence the choice of its node. They do for compilers
    /// and long-running programs, if the job has several nodes.
    pub fn considers_files(&self, program: &Program) -> bool {
        let is_long = || self.planner.profiles().estimate(program).cpu >= SHORT;
        self.nodes.len() > 1 && (program.is_compiler || is_long())
    }

    /// Assigns a program that cannot run at home to a node, even a busy one. Returns the node's index.
    pub fn send_anywhere(&mut self, ticket: Ticket) -> Option<usize> {
        self.planner.send_anywhere(ticket).map(NodeId::index)
    }

    /// See [`Planner::guests_are_confined`].
    pub fn confine_guests(&mut self) {
        self.planner.guests_are_confined = true;
    }

    /// Makes CPU-bound programs prefer nodes even when home is idle.
    pub fn prefer_nodes(&mut self) {
        self.planner.prefer_nodes();
    }

    /// Records that a program assigned to a node runs at home instead.
    pub fn stayed(&mut self, ticket: Ticket) {
        self.planner.stayed(ticket);
    }

    /// Tells the scheduler that program `ticket`, running at home, starts other programs.
    pub fn executes(&mut self, ticket: Ticket) {
        self.planner.executes(ticket);
    }

    /// Records that a program used an instruction that its node's CPU lacks. Later runs use only nodes with
    /// all of home's CPU features.
    pub fn missed_instruction(&mut self, ticket: Ticket) {
        self.planner.missed_instruction(ticket);
    }

    /// Records that a program shares memory or IPC objects with other processes, so that later runs start at
    /// home.
    pub fn shares(&mut self, ticket: Ticket, is_semaphore: bool) {
        self.planner.shares(ticket, is_semaphore);
    }

    /// Records that a program executes one that can run only at home, so that its later runs start there.
    pub fn executes_at_home(&mut self, ticket: Ticket) {
        self.planner.executes_at_home(ticket);
    }

    /// Records that node `index` has rejected a program. The scheduler avoids that node for
    /// `REFUSAL_BACKOFF`.
    pub fn refused(&mut self, index: usize) {
        if let Some(node) = self.nodes.get_mut(index)
            && node.load.is_some()
        {
            node.retry_at = Some(Instant::now() + REFUSAL_BACKOFF);
            self.planner.mark_unreachable(node.id);
        }
    }

    /// Samples home's load from processes outside this job, at most once per `HOME_SAMPLE_INTERVAL`. `own`
    /// counts this job's runnable threads, which are subtracted from the total.
    pub fn sample_home_load(&mut self, own: impl FnOnce() -> usize) {
        let now = Instant::now();
        if now < self.home_next {
            return;
        }
        self.home_next = now + HOME_SAMPLE_INTERVAL;
        self.home_load
            .update(own(), self.planner.take_peak_usage(Site::Home));
        let home = Load {
            busy: self.home_load.external,
            memory_free: self.home_load.spare_memory,
            ..self.home
        };
        self.planner.record_load(Site::Home, home, self.began.elapsed());
    }

    /// Makes nodes that rejected a program eligible for new programs again, once `REFUSAL_BACKOFF` has
    /// passed.
    pub fn try_again(&mut self) {
        let (now, time) = (self.began.elapsed(), Instant::now());
        for node in &mut self.nodes {
            if node.retry_at.is_some_and(|again| again <= time) {
                node.retry_at = None;
                if let Some(load) = node.load {
                    self.planner.record_load(Site::Node(node.id), load, now);
                }
            }
        }
    }

    /// Tells the scheduler how much CPU time a program has used on its current machine. `is_ready` is true if
    /// the program is runnable.
    pub fn record_progress(&mut self, ticket: Ticket, cpu: Duration, is_ready: bool) {
        self.planner
            .record_progress(ticket, cpu, is_ready, self.began.elapsed());
    }

    /// Asks the load balancer for a running program to migrate. Returns the program's id and the target
    /// node's index (`None` for home), or `None` if no program should move.
    pub fn relocate(&mut self) -> Option<(Ticket, Option<usize>)> {
        let relocation = self.planner.relocate(self.began.elapsed())?;
        Some((relocation.ticket, relocation.to.node_index()))
    }

    /// See [`Planner::proven_memory`].
    pub fn proven_memory(&self, ticket: Ticket) -> Option<u64> {
        self.planner.proven_memory(ticket)
    }

    /// See [`Planner::send_waiting`].
    pub fn send_waiting(&mut self, ticket: Ticket, memory: u64) -> Option<usize> {
        self.planner
            .send_waiting(ticket, memory, self.began.elapsed())?
            .to
            .node_index()
    }

    /// Returns the waits of a process, if they are a reason to bring it home.
    pub fn loss(&self, ticket: Ticket) -> Option<afield_sched::Loss> {
        self.planner.loss(ticket, self.began.elapsed())
    }

    /// Tells the scheduler how a proposed migration ended. `cost` is how long the program was paused,
    /// or `None` if the migration failed.
    pub fn relocated(&mut self, ticket: Ticket, cost: Option<Duration>) {
        self.planner.relocated(ticket, cost, self.began.elapsed());
    }

    /// Records that a program has migrated to the node with this index, or home if `node` is `None`.
    pub fn moved(&mut self, ticket: Ticket, node: Option<usize>, pause: Duration) {
        self.planner
            .moved(ticket, self.site(node), pause, self.began.elapsed());
    }

    /// Tells the scheduler that a proposed migration was postponed because the program had no runnable
    /// thread.
    pub fn postponed(&mut self, ticket: Ticket) {
        self.planner.postponed(ticket);
    }

    /// Removes a program from the scheduler without recording its resource usage for future runs.
    pub fn forget(&mut self, ticket: Ticket) {
        self.planner.forget(ticket);
    }

    /// Records the exit and resource usage of a program at home.
    pub fn ended_at_home(&mut self, ticket: Ticket, cpu: Duration, memory: u64) {
        let run = RunUsage {
            cpu,
            memory,
            home: None,
        };
        self.planner.ended(ticket, &run, self.began.elapsed());
    }

    /// Records the exit of a program on a node, with its resource usage if known.
    pub fn ended_on_node(&mut self, ticket: Ticket, used: Option<RemoteUsage>) {
        match used {
            None => self.planner.forget(ticket),
            Some(used) => {
                // Otherwise a busy home would dispatch a build tool every time, and its whole build with it.
                if used.executes {
                    self.planner.executes(ticket);
                }
                let descendants = RunUsage {
                    cpu: used.descendants_cpu,
                    memory: used.descendants_memory_bytes,
                    home: None,
                };
                self.planner
                    .record_descendants(ticket, used.descendants, &descendants, used.can_rerun);
                let run = RunUsage {
                    cpu: used.cpu,
                    memory: used.memory_bytes,
                    home: Some((used.home_calls, used.home_bytes)),
                };
                self.planner.ended(ticket, &run, self.began.elapsed());
            }
        }
    }

    /// Saves the programs' measured resource usage to disk, if it has changed. Later jobs use the
    /// measurements to choose machines.
    pub fn save(&self) -> io::Result<()> {
        let mut profiles = self.planner.profiles().clone();
        if profiles.changes() == self.changes {
            return Ok(());
        }
        // Another job may have saved its profiles in the meantime.
        if let Some(others) = read(&self.file) {
            profiles.merge(others);
        }
        if let Some(folder) = self.file.parent() {
            std::fs::create_dir_all(folder)?;
        }
        if self.nodes.len() > 1 {
            let holders = self.file.with_file_name(HOLDERS_FILE);
            own_files::check_replaceable(&holders, HOLDERS_SIGNATURE)?;
            atomic_file::replace(&holders, &self.planner.holders.encode(), Options::PLAIN)?;
        }
        own_files::check_replaceable(&self.file, PROFILES_SIGNATURE)?;
        atomic_file::replace(&self.file, &profiles.encode(), Options::PLAIN)
    }
}

/// Reads programs' resource usage in past runs from `file`. Returns `None` if the file is missing or invalid.
pub fn read(file: &Path) -> Option<Profiles> {
    Profiles::decode(&std::fs::read(file).ok()?).ok()
}

/// Converts a node's reported CPU and memory usage into the scheduler's `Load`. `taken` is the number of CPUs
/// that this job itself uses there, which do not count as busy.
fn node_load(state: &Capacity, taken: f64) -> Load {
    let round_trip = state.round_trip.unwrap_or(ROUND_TRIP);
    let Some(reported) = state.load else {
        return load(state.cpus, round_trip);
    };
    // The measurement may still cover a job that has ended.
    let used = if reported.guests == 0 { 0.0 } else { reported.used };
    Load {
        cpus: reported.cpus,
        busy: reported.taken_by_others() + (used - taken).max(0.0),
        memory_free: reported
            .memory_free
            .saturating_sub(reserve_bytes(reported.memory_total)),
        // Relative to home, whose speed is 1.
        speed: reported.speed / state.home_speed,
        cpu_fraction: reported.part,
        round_trip,
        rate: None,
        closed: reported.openness != Availability::Open,
    }
}

fn load(cpus: u32, round_trip: Duration) -> Load {
    Load {
        cpus,
        busy: 0.0,
        memory_free: spare_memory(),
        speed: 1.0,
        cpu_fraction: 1.0,
        round_trip,
        rate: None,
        closed: false,
    }
}

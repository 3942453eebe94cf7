//! The choice between home and nodes.
//!
//! A program goes where it is expected to be done soonest, or to a slower node if it would delay others at home by more. At home that is its CPU time, longer as more programs compute there than there
//! are CPUs; those that wait for their children, as build tools do, count little. On a node it is the CPU time at that machine's speed, plus what going there costs: the start, a round trip for each wait for home, and
//! the link's time for the bytes. A node has room as long as it has a free CPU and memory enough; home always has room.
//!
//! Both estimates are corrected by what comes of them, and home is preferred when they are close.

use std::collections::HashMap;
use std::fmt;
use std::time::Duration;

use crate::profiles::{Estimate, Profiles, Use};
use crate::{CpuMatch, Load, Program, Random};

mod moves;

pub use moves::Relocation;

/// A node's number, as [`Planner::node`] gives it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct NodeId(u32);

impl NodeId {
    /// Nodes are numbered from zero in the order in which they were named first.
    pub fn index(self) -> usize {
        self.0 as usize
    }
}

/// A machine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Site {
    /// The program runs natively.
    Home,
    /// It computes there.
    Node(NodeId),
}

/// A program that was placed, until it has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ticket(u64);

/// Where a program goes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Placement {
    /// To say how it does.
    pub ticket: Ticket,
    /// Where.
    pub site: Site,
    /// For people.
    pub why: Why,
}

/// Why a program goes where it goes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum Why {
    /// The user has said so.
    Pinned,
    /// No node has room for it, or there is none.
    NoRoom,
    /// It executes others, which can only be placed if it is here.
    Executes,
    /// It is done soonest there: expected times at home and on the best node.
    Soonest {
        /// At home.
        home: Duration,
        /// On the best node.
        node: Duration,
    },
}

impl fmt::Display for Why {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Pinned => formatter.write_str("set by the configuration"),
            Self::NoRoom => formatter.write_str("no node has free capacity"),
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

/// Programs whose place the user has chosen, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Pins {
    /// These stay at home.
    pub stay: Vec<String>,
    /// These go as long as a node has room.
    pub go: Vec<String>,
}

/// What starting a program on a node costs beside its waits, until that is known better.
const START_COST: Duration = Duration::from_millis(25);

/// A node has to be better by this factor, and by [`GAIN_MIN`].
const GAIN_FACTOR: f64 = 1.15;

/// See [`GAIN_FACTOR`].
const GAIN_MIN: Duration = Duration::from_millis(5);

/// How many times as long computing at home counts if the user wants it done on a node.
const RELUCTANCE: f64 = 4.0;

/// CPU time from which on a program at home counts as computing from its start.
const LONG: Duration = Duration::from_millis(30);

/// A program that executes others stays if its own CPU time is less than this.
const OWN_WORK_MIN: Duration = Duration::from_millis(250);

/// Thousandths of a CPU that an unknown program at home counts for until it is known better.
const UNKNOWN_SHARE: u32 = 500;

/// Home is full if programs want this part of its CPUs. Whoever has as much as [`COMPUTING_SHARE`] there, with what others take, wants a whole one.
const FULL_PART: f64 = 0.9;

/// See [`FULL_PART`].
const COMPUTING_SHARE: f64 = 0.3;

/// Shortest time over which it is measured what part of a CPU a program uses.
const SHARE_TIME_MIN: Duration = Duration::from_millis(2);

/// A node's CPU counts as free if others use less than the rest of it.
const CPU_PART_MIN: f64 = 0.6;

/// With no more nodes than this, all are asked for their load in turn; of more, so many at random each time.
const ASKED_MAX: usize = 16;

/// How old a report may get before the node is asked again.
const REPORT_AGE_MAX: Duration = Duration::from_secs(1);

/// How long a node that could not be reached is left alone at first; doubled with each failure.
const RETRY: Duration = Duration::from_secs(1);

/// The longest such time.
const RETRY_MAX: Duration = Duration::from_secs(60);

/// Most programs that are followed at a time; of more, the planner forgets that it has placed them.
const TICKETS_MAX: usize = 1 << 16;

/// A machine as the planner sees it.
#[derive(Debug, Clone, Default)]
struct Machine {
    cpu: CpuMatch,
    /// Its latest report, and when it came.
    report: Option<(Load, Duration)>,
    /// Thousandths of CPUs that the programs placed there take. On a node each has one of its own.
    taken: u32,
    /// The most of it since somebody asked.
    taken_max: u32,
    /// Memory that programs are expected to take that were placed there since the report.
    recent_memory: u64,
    /// What a start there costs beside waits, in seconds; learned.
    start_seconds: Option<f64>,
    /// Failures to reach it in a row.
    failures: u32,
    /// Nobody asks it before.
    retry_at: Duration,
    /// It has been asked, and has not answered.
    asked_at: Option<Duration>,
    /// Since when there has been room for one more program, each time that somebody looked.
    free_since: Option<Duration>,
}

#[derive(Debug)]
struct Followed {
    program: Program,
    site: Site,
    placed_at: Duration,
    /// Thousandths of a CPU that it counts for.
    share: u32,
    memory: u64,
    /// It has executed others.
    executes: bool,
    /// CPU time that it had used when it was looked at last, and when that was.
    looked: (Duration, Duration),
    /// CPU time at which it was learned from last.
    taught: Duration,
    /// Thousandths of a CPU that it wants, as far as that was seen.
    wants: u32,
    /// How often it was moved.
    moves: u32,
    /// What it had computed before that, and where.
    carried: Duration,
    came_from: Option<Site>,
    /// It is not moved before.
    rests_until: Duration,
}

/// Decides where programs compute. See the [module](self).
#[derive(Debug)]
pub struct Planner {
    pins: Pins,
    home: Machine,
    nodes: Vec<Machine>,
    names: HashMap<String, NodeId>,
    tickets: HashMap<u64, Followed>,
    ticket_next: u64,
    profiles: Profiles,
    random: Random,
    moves: moves::Moves,
    /// How many times as long computing at home counts.
    reluctance: f64,
}

impl Planner {
    /// One for a home with this load, that knows this of programs and nothing of nodes.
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
            random: Random::new(seed),
            moves: moves::Moves::default(),
            reluctance: 1.0,
        }
    }

    /// The user wants programs that compute on a node, however free home is.
    pub fn prefer_nodes(&mut self) {
        self.reluctance = RELUCTANCE;
    }

    /// What has been learned.
    pub fn profiles(&self) -> &Profiles {
        &self.profiles
    }

    /// The node with this name, which is new if it was not named before. It is used once it has reported.
    pub fn node(&mut self, name: &str) -> NodeId {
        if let Some(&node) = self.names.get(name) {
            return node;
        }
        let node = NodeId(self.nodes.len() as u32);
        self.nodes.push(Machine::default());
        self.names.insert(name.to_owned(), node);
        node
    }

    /// Records how a node's CPU compares with home's.
    pub fn set_cpu(&mut self, node: NodeId, cpu: CpuMatch) {
        self.machine(Site::Node(node)).cpu = cpu;
    }

    /// Keeps a program that has hit a missing instruction off nodes that lack features of home's CPU.
    pub fn missed_instruction(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get(&ticket.0) {
            self.profiles.learn_missed_instruction(&followed.program);
        }
    }

    /// Starts later runs of a program at home, because it shares memory or IPC objects.
    pub fn shares(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get(&ticket.0) {
            self.profiles.learn_shares(&followed.program);
        }
    }

    /// A machine has reported its load.
    pub fn heard(&mut self, site: Site, load: Load, now: Duration) {
        let machine = self.machine(site);
        machine.report = Some((load.checked(), now));
        machine.recent_memory = 0;
        machine.failures = 0;
        machine.asked_at = None;
    }

    /// The most CPUs of a node that programs placed there have taken since the last call: what this home uses beyond that is other jobs'.
    pub fn most_taken(&mut self, node: NodeId) -> f64 {
        let machine = self.machine(Site::Node(node));
        let most = std::mem::replace(&mut machine.taken_max, machine.taken);
        f64::from(most) / 1000.0
    }

    /// A node cannot be reached, or has lost its programs. It gets nothing until it reports again.
    pub fn lost(&mut self, node: NodeId, now: Duration) {
        let machine = self.machine(Site::Node(node));
        machine.report = None;
        machine.asked_at = None;
        let wait = RETRY.saturating_mul(1 << machine.failures.min(6)).min(RETRY_MAX);
        machine.retry_at = now + wait;
        machine.failures += 1;
    }

    /// The nodes that should be asked for their load now. They count as asked: call [`heard`](Self::heard) or [`lost`](Self::lost) for each.
    pub fn wants(&mut self, now: Duration) -> Vec<NodeId> {
        let is_due = |machine: &Machine| {
            let is_old = |at: Duration| now.saturating_sub(at) >= REPORT_AGE_MAX;
            machine.asked_at.is_none()
                && now >= machine.retry_at
                && machine.report.is_none_or(|(_, at)| is_old(at))
        };
        let numbers = 0..self.nodes.len() as u32;
        let mut due: Vec<u32> = numbers
            .filter(|&node| is_due(&self.nodes[node as usize]))
            .collect();
        // A random few, by the first steps of a shuffle.
        for place in 0..due.len().min(ASKED_MAX) {
            let other = place + self.random.index(due.len() - place);
            due.swap(place, other);
        }
        due.truncate(ASKED_MAX);
        for &node in &due {
            self.nodes[node as usize].asked_at = Some(now);
        }
        due.into_iter().map(NodeId).collect()
    }

    /// Chooses where a program goes that is about to be executed.
    pub fn place(&mut self, program: Program, now: Duration) -> Placement {
        let estimate = self.profiles.estimate(&program);
        let (site, why) = self.choose(&program, &estimate, now);
        Placement {
            ticket: self.follow(program, &estimate, site, now),
            site,
            why,
        }
    }

    /// A program that runs is at home from now on.
    pub fn came_home(&mut self, program: Program, now: Duration) -> Ticket {
        let estimate = self.profiles.estimate(&program);
        self.follow(program, &estimate, Site::Home, now)
    }

    fn follow(&mut self, program: Program, estimate: &Estimate, site: Site, now: Duration) -> Ticket {
        let ticket = self.ticket_next;
        self.ticket_next += 1;
        if self.tickets.len() < TICKETS_MAX {
            let share = match site {
                Site::Home if estimate.runs == 0 => UNKNOWN_SHARE,
                Site::Home if estimate.cpu < LONG => 0,
                _ => 1000,
            };
            let machine = self.machine(site);
            machine.taken += share;
            machine.taken_max = machine.taken_max.max(machine.taken);
            machine.recent_memory += estimate.memory;
            let followed = Followed {
                program,
                site,
                placed_at: now,
                share,
                memory: estimate.memory,
                executes: estimate.executes,
                looked: (Duration::ZERO, now),
                taught: Duration::ZERO,
                wants: 0,
                moves: 0,
                carried: Duration::ZERO,
                came_from: None,
                rests_until: moves::rests_first(estimate.runs, now),
            };
            self.tickets.insert(ticket, followed);
        }
        Ticket(ticket)
    }

    /// The program runs at home after all.
    pub fn stayed(&mut self, ticket: Ticket) {
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        let before = std::mem::replace(&mut followed.site, Site::Home);
        let (share, memory) = (followed.share, followed.memory);
        self.machine(before).leave(share, memory);
        self.home.taken += share;
    }

    /// A program executes another one.
    pub fn executes(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.get_mut(&ticket.0)
            && !std::mem::replace(&mut followed.executes, true)
        {
            self.profiles.learn_executes(&followed.program);
        }
    }

    /// A program has used so much CPU time of its own so far, and goes on; `is_ready` if it has a CPU at this moment, or waits for one. Call it from time to time for each,
    /// the more seldom the longer it runs.
    pub fn used(&mut self, ticket: Ticket, cpu: Duration, is_ready: bool, now: Duration) {
        let home_speed = self.home.speed();
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        let machine = match followed.site {
            Site::Home => &mut self.home,
            Site::Node(node) => &mut self.nodes[node.index()],
        };
        let cpu = followed.carried + cpu.mul_f64((machine.speed() / home_speed).clamp(0.01, 100.0));
        let (cpu_before, before) = followed.looked;
        let time = now.saturating_sub(before);
        if time >= SHARE_TIME_MIN {
            let part = cpu.saturating_sub(cpu_before).as_secs_f64() / time.as_secs_f64();
            // One that waits for a CPU uses little, and wants one all the same.
            let part = part / machine.part();
            let crowding = match followed.site {
                Site::Home => machine.sharing(now),
                Site::Node(_) => machine.slowdown(now),
            };
            let share = (part * crowding.max(1.0)).min(f64::from(machine.cpus()));
            // What serves programs takes a part of a full machine, too, and by each look more would be missing.
            let is_full =
                followed.site == Site::Home && machine.wanted(now) >= FULL_PART * f64::from(machine.cpus());
            // How much of the machine others have is not known of a container. But who is ready by chance is so as a rule.
            let share = if is_ready || is_full && share >= COMPUTING_SHARE {
                share.max(1.0)
            } else {
                share
            };
            followed.wants = (share * 1000.0) as u32;
            followed.looked = (cpu, now);
            // On a node each has a CPU of its own.
            if followed.site == Site::Home {
                machine.taken = machine.taken - followed.share + followed.wants;
                followed.share = followed.wants;
            }
        }
        let expected = self.profiles.estimate(&followed.program).cpu;
        // Each time it has doubled: so it does not matter how often somebody looks.
        if cpu > expected && cpu >= followed.taught * 2 {
            followed.taught = cpu;
            self.profiles.learn_at_least(&followed.program, cpu);
        }
    }

    /// A program has ended, or has executed another one. Its CPU time is as it was where it ran.
    pub fn ended(&mut self, ticket: Ticket, run: &Use, now: Duration) {
        let Some(followed) = self.tickets.remove(&ticket.0) else {
            return;
        };
        let home_speed = self.home.speed();
        let machine = self.machine(followed.site);
        machine.leave(followed.share, followed.memory);
        let mut run = *run;
        if followed.site == Site::Home {
            run.cpu += followed.carried;
        }
        if let (Site::Node(_), Some((load, _))) = (followed.site, machine.report) {
            let there = run.cpu.as_secs_f64();
            run.cpu = followed.carried + run.cpu.mul_f64((load.speed / home_speed).clamp(0.01, 100.0));
            if let Some((waits, bytes)) = run.home.filter(|_| followed.moves == 0) {
                let whole = now.saturating_sub(followed.placed_at).as_secs_f64();
                let start = whole - there / load.part - talking(waits as f64, bytes as f64, &load);
                let before = machine.start_seconds.unwrap_or(START_COST.as_secs_f64());
                // One that slept or waited for others must not count for much.
                let start = start.clamp(0.0, 4.0 * before + 0.01);
                machine.start_seconds = Some(before + (start - before) * 0.2);
            }
        }
        self.profiles.learn(&followed.program, &run);
    }

    /// A program's end was not seen: only its place is free again.
    pub fn forgotten(&mut self, ticket: Ticket) {
        if let Some(followed) = self.tickets.remove(&ticket.0) {
            self.machine(followed.site).leave(followed.share, followed.memory);
        }
    }

    /// CPUs that have room for one more program now, over all nodes.
    pub fn free_cpus(&self, now: Duration) -> u32 {
        let usual = self.usual_busy();
        let room = |machine: &Machine| machine.room(now, usual).max(0.0) as u32;
        self.nodes.iter().map(room).sum()
    }

    fn machine(&mut self, site: Site) -> &mut Machine {
        match site {
            Site::Home => &mut self.home,
            Site::Node(node) => &mut self.nodes[node.index()],
        }
    }

    /// CPUs that others use on a node as a rule, by what nodes have reported.
    fn usual_busy(&self) -> f64 {
        let reports = self.nodes.iter().filter_map(|machine| machine.report);
        let (sum, count) = reports.fold((0.0, 0u32), |(sum, count), (load, _)| {
            (sum + load.busy, count + 1)
        });
        sum / f64::from(count.max(1))
    }

    fn choose(&mut self, program: &Program, estimate: &Estimate, now: Duration) -> (Site, Why) {
        let is_pinned = |names: &[String]| names.iter().any(|name| name == program.name());
        if is_pinned(&self.pins.stay) || self.profiles.shares(program) {
            return (Site::Home, Why::Pinned);
        }
        let is_sent = is_pinned(&self.pins.go);
        if stays_for_others(estimate.executes, estimate.cpu) && !is_sent {
            return (Site::Home, Why::Executes);
        }
        let home_speed = self.home.speed();
        let usual = self.usual_busy();
        let cpu = self.profiles.required_cpu(program);
        let mut best: Option<(f64, u32)> = None;
        for (number, machine) in self.nodes.iter().enumerate() {
            let Some((load, _)) = &machine.report else {
                continue;
            };
            let room = machine.room(now, usual);
            let memory = load.memory_free.saturating_sub(machine.recent_memory);
            if load.closed || machine.cpu < cpu || room < CPU_PART_MIN || memory < estimate.memory {
                continue;
            }
            let start = machine.start_seconds.unwrap_or(START_COST.as_secs_f64());
            let compute = computing(estimate.cpu, home_speed, load) / room.min(1.0);
            // CPUs of one machine share caches and memory. And homes that think alike should not all choose the same node.
            let crowded = 0.05 * (1.0 - room / f64::from(load.cpus.max(1)));
            let jitter = 0.01 * self.random.fraction();
            let seconds =
                start + talking(estimate.waits, estimate.bytes, load) + compute * (1.0 + crowded + jitter);
            if best.is_none_or(|(least, _)| seconds < least) {
                best = Some((seconds, number as u32));
            }
        }
        let Some((node_seconds, node)) = best else {
            return (Site::Home, Why::NoRoom);
        };
        let site = Site::Node(NodeId(node));
        if is_sent {
            return (site, Why::Pinned);
        }
        let home_seconds = estimate.cpu.as_secs_f64() * self.home.crowding(now) / self.home.part();
        let why = Why::Soonest {
            home: Duration::from_secs_f64(home_seconds.min(1e9)),
            node: Duration::from_secs_f64(node_seconds.min(1e9)),
        };
        // Those that compute at home already would be done so much later. A short one is over before they notice.
        let delay = match estimate.cpu < LONG {
            true => 0.0,
            false => home_seconds - estimate.cpu.as_secs_f64() / self.home.part(),
        };
        // A busy home is reason enough, whatever the user prefers.
        let home_counts = (home_seconds + delay).max(estimate.cpu.as_secs_f64() * self.reluctance);
        if node_seconds * GAIN_FACTOR + GAIN_MIN.as_secs_f64() < home_counts {
            (site, why)
        } else {
            (Site::Home, why)
        }
    }
}

/// Whether a program stays so that those can be placed that it executes.
pub(crate) fn stays_for_others(executes: bool, cpu: Duration) -> bool {
    executes && cpu < OWN_WORK_MIN
}

impl Machine {
    fn leave(&mut self, share: u32, memory: u64) {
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
        self.report.map_or(1.0, |(load, _)| load.part)
    }

    /// CPUs of a node that nobody uses.
    fn room(&self, now: Duration, usual: f64) -> f64 {
        let Some((load, at)) = &self.report else {
            return 0.0;
        };
        f64::from(load.cpus)
            - load.busy_after(now.saturating_sub(*at), usual)
            - f64::from(self.taken) / 1000.0
    }

    fn is_closed(&self) -> bool {
        self.report.is_none_or(|(load, _)| load.closed)
    }

    /// How many times as long computing takes at home for one more program, because others compute, too.
    fn crowding(&self, now: Duration) -> f64 {
        ((self.wanted(now) + 1.0) / f64::from(self.cpus())).max(1.0)
    }

    /// The same for one that is there.
    fn sharing(&self, now: Duration) -> f64 {
        (self.wanted(now) / f64::from(self.cpus())).max(1.0)
    }

    /// The same for one that is on a node, where guests get what others leave.
    fn slowdown(&self, now: Duration) -> f64 {
        let Some((load, at)) = &self.report else {
            return 1.0;
        };
        let others = load.busy_after(now.saturating_sub(*at), 0.0);
        let left = (f64::from(load.cpus) - others).max(0.05);
        (f64::from(self.taken) / 1000.0 / left).max(1.0)
    }

    /// CPUs that programs want at home.
    fn wanted(&self, now: Duration) -> f64 {
        let others = self
            .report
            .map_or(0.0, |(load, at)| load.busy_after(now.saturating_sub(at), 0.0));
        others + f64::from(self.taken) / 1000.0
    }
}

/// Seconds that a program with this CPU time at home computes on a node.
fn computing(cpu: Duration, home_speed: f64, load: &Load) -> f64 {
    cpu.as_secs_f64() * home_speed / load.speed.max(home_speed / 100.0) / load.part
}

/// Seconds that a program spends waiting for home.
fn talking(waits: f64, bytes: f64, load: &Load) -> f64 {
    let rate = load.rate.unwrap_or(100e6).max(1.0);
    waits * load.round_trip.as_secs_f64() + bytes / rate
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load(cpus: u32, busy: f64) -> Load {
        Load {
            cpus,
            busy,
            memory_free: 8 << 30,
            speed: 1.0,
            part: 1.0,
            round_trip: Duration::ZERO,
            rate: None,
            closed: false,
        }
    }

    fn program(line: &str) -> Program {
        let words: Vec<&str> = line.split(' ').collect();
        Program::new(words[0].as_bytes(), &words)
    }

    fn run(milliseconds: u64) -> Use {
        Use {
            cpu: Duration::from_millis(milliseconds),
            memory: 100 << 20,
            home: None,
        }
    }

    /// A home with two CPUs, and a node with four, 1 ms away, that knows two programs.
    fn planner(pins: Pins) -> (Planner, NodeId) {
        let mut profiles = Profiles::default();
        profiles.learn(&program("compiler a"), &run(2000));
        profiles.learn(&program("sed s/a/b/"), &run(5));
        let mut planner = Planner::new(load(2, 0.0), profiles, pins, 1);
        let node = planner.node("node");
        assert_eq!(planner.node("node"), node);
        let far = Load {
            round_trip: Duration::from_millis(1),
            ..load(4, 0.0)
        };
        planner.heard(Site::Node(node), far, Duration::ZERO);
        (planner, node)
    }

    #[test]
    fn compilers_go_and_short_programs_stay() {
        let (mut planner, node) = planner(Pins::default());
        let sites: Vec<Site> = (0..8)
            .map(|_| planner.place(program("compiler b"), Duration::ZERO).site)
            .collect();
        let there = sites.iter().filter(|site| **site == Site::Node(node)).count();
        assert_eq!(
            (sites[..2].to_vec(), there),
            (vec![Site::Home; 2], 4),
            "{sites:?}"
        );
        for _ in 0..2 {
            assert_eq!(
                planner.place(program("sed s/c/d/"), Duration::ZERO).site,
                Site::Home
            );
        }
    }

    #[test]
    fn unknown_programs_stay_until_home_is_full_of_them() {
        let (mut planner, _) = planner(Pins::default());
        let mut place = |line: &str| planner.place(program(line), Duration::ZERO);
        let first: Vec<Placement> = (0..4).map(|_| place("new x")).collect();
        assert!(
            first.iter().all(|placement| placement.site == Site::Home),
            "{first:?}"
        );
        let next: Vec<Site> = (0..20).map(|_| place("new x").site).collect();
        assert!(next.iter().any(|site| *site != Site::Home));
    }

    #[test]
    fn a_build_tool_stays_where_its_programs_are_placed() {
        let (mut planner, node) = planner(Pins::default());
        planner.heard(Site::Home, load(2, 60.0), Duration::ZERO);
        let place = |planner: &mut Planner| planner.place(program("make all"), Duration::ZERO);
        let first = place(&mut planner);
        assert_eq!(first.site, Site::Node(node));
        planner.stayed(first.ticket);
        planner.executes(first.ticket);
        planner.ended(first.ticket, &run(20), Duration::from_secs(1));
        let next = place(&mut planner);
        assert_eq!((next.site, next.why), (Site::Home, Why::Executes));
    }

    #[test]
    fn one_that_waits_for_its_children_takes_no_cpu() {
        let (mut planner, node) = planner(Pins::default());
        let tools: Vec<Placement> = (0..2)
            .map(|_| planner.place(program("compiler a"), Duration::ZERO))
            .collect();
        for tool in &tools {
            assert_eq!(tool.site, Site::Home);
            planner.used(
                tool.ticket,
                Duration::from_millis(1),
                false,
                Duration::from_millis(500),
            );
        }
        let now = Duration::from_millis(500);
        assert_eq!(planner.place(program("compiler b"), now).site, Site::Home);
        for tool in &tools {
            planner.used(
                tool.ticket,
                Duration::from_millis(500),
                false,
                Duration::from_secs(1),
            );
        }
        let next = planner.place(program("compiler b"), Duration::from_secs(1));
        assert_eq!(next.site, Site::Node(node));
    }

    #[test]
    fn a_slow_node_is_used_when_home_is_full() {
        let (mut planner, node) = planner(Pins::default());
        let slow = Load {
            part: 0.3,
            ..load(4, 0.0)
        };
        planner.heard(Site::Node(node), slow, Duration::ZERO);
        let at_home: Vec<Ticket> = (0..4)
            .map(|_| planner.place(program("compiler a"), Duration::ZERO).ticket)
            .collect();
        at_home.iter().for_each(|&ticket| planner.stayed(ticket));
        // Something that is not followed has a fifth of both CPUs.
        for second in 1..=5 {
            for &ticket in &at_home {
                let cpu = Duration::from_millis(400 * second);
                planner.used(ticket, cpu, false, Duration::from_secs(second));
            }
        }
        let next = planner.place(program("compiler b"), Duration::from_secs(5));
        assert_eq!(next.site, Site::Node(node), "{}", next.why);
    }

    /// A peer says what it likes.
    #[test]
    fn a_part_of_a_cpu_that_cannot_be_does_no_harm() {
        for part in [f64::NAN, 0.0, -1.0, f64::INFINITY] {
            let (mut planner, node) = planner(Pins {
                go: vec!["compiler".into()],
                ..Pins::default()
            });
            let odd = Load { part, ..load(4, 0.0) };
            for second in 0..3 {
                let now = Duration::from_secs(second);
                planner.heard(Site::Node(node), odd, now);
                let placement = planner.place(program("compiler a"), now);
                assert_eq!(placement.site, Site::Node(node));
                let run = Use {
                    cpu: Duration::ZERO,
                    memory: 0,
                    home: Some((3, 1000)),
                };
                planner.ended(placement.ticket, &run, now);
            }
        }
    }

    #[test]
    fn a_place_is_free_again_when_its_program_has_ended() {
        let (mut planner, node) = planner(Pins {
            go: vec!["compiler".to_owned()],
            ..Pins::default()
        });
        let placed: Vec<Placement> = (0..5)
            .map(|_| planner.place(program("/usr/bin/compiler b"), Duration::ZERO))
            .collect();
        assert_eq!((placed[3].site, placed[3].why), (Site::Node(node), Why::Pinned));
        assert_eq!((placed[4].site, placed[4].why), (Site::Home, Why::NoRoom));
        assert_eq!(planner.free_cpus(Duration::ZERO), 0);
        planner.ended(placed[0].ticket, &run(100), Duration::from_millis(120));
        planner.ended(placed[0].ticket, &run(100), Duration::from_millis(120));
        assert_eq!(planner.free_cpus(Duration::from_millis(120)), 1);
        planner.stayed(placed[1].ticket);
        planner.forgotten(placed[2].ticket);
        assert_eq!(planner.free_cpus(Duration::from_millis(120)), 3);
    }

    #[test]
    fn nodes_that_are_full_closed_lost_or_short_of_memory_get_nothing() {
        let stay = Pins {
            stay: vec!["compiler".to_owned()],
            ..Pins::default()
        };
        let go = Pins {
            go: vec!["compiler".to_owned()],
            ..Pins::default()
        };
        let place = |planner: &mut Planner| planner.place(program("compiler b"), Duration::ZERO).site;
        let (mut pinned, _) = planner(stay);
        assert_eq!(place(&mut pinned), Site::Home);
        let reports = [
            load(4, 3.7),
            Load {
                closed: true,
                ..load(4, 0.0)
            },
            Load {
                memory_free: 50 << 20,
                ..load(4, 0.0)
            },
        ];
        for report in reports {
            let (mut planner, node) = planner(go.clone());
            planner.heard(Site::Node(node), report, Duration::ZERO);
            assert_eq!(place(&mut planner), Site::Home, "{report:?}");
        }
        let (mut planner, node) = planner(go);
        planner.lost(node, Duration::ZERO);
        assert_eq!(place(&mut planner), Site::Home);
        assert_eq!(planner.wants(Duration::from_millis(999)), []);
        assert_eq!(planner.wants(Duration::from_secs(1)), [node]);
    }

    #[test]
    fn a_chatty_program_comes_home_and_gets_another_try() {
        let (mut planner, node) = planner(Pins::default());
        planner.heard(Site::Home, load(2, 3.0), Duration::ZERO);
        let first = planner.place(program("compiler b"), Duration::ZERO);
        assert_eq!(first.site, Site::Node(node));
        let chatty = Use {
            home: Some((20_000, 0)),
            ..run(2000)
        };
        planner.ended(first.ticket, &chatty, Duration::from_secs(22));
        let mut home = 0;
        loop {
            planner.heard(Site::Home, load(2, 3.0), Duration::ZERO);
            let next = planner.place(program("compiler b"), Duration::ZERO);
            if next.site != Site::Home {
                break;
            }
            home += 1;
            planner.ended(next.ticket, &run(2000), Duration::ZERO);
        }
        assert!((20..200).contains(&home), "{home}");
    }

    #[test]
    fn of_many_nodes_a_random_few_are_asked() {
        let mut planner = Planner::new(load(1, 0.0), Profiles::default(), Pins::default(), 7);
        let all: Vec<NodeId> = (0..100)
            .map(|number| planner.node(&format!("n{number}")))
            .collect();
        let mut asked = Vec::new();
        while asked.len() < all.len() {
            let next = planner.wants(Duration::ZERO);
            assert!((1..=ASKED_MAX).contains(&next.len()));
            asked.extend(next);
        }
        assert_ne!(asked, all);
        asked.sort_unstable();
        assert_eq!(asked, all);
        assert_eq!(planner.wants(Duration::from_secs(9)), []);
    }
}

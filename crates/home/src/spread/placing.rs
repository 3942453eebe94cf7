//! Where programs go: the planner of `afield-sched`, with what it has learned from job to job.

use std::io;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use afield_link::control::Openness;
use afield_link::machine::Cpus;
use afield_sched::{Load, NodeId, Pins, Planner, Profiles, Program, Site, Ticket, Use};

use crate::messages::{Capacity, Used};

/// A round trip that has not been measured yet.
const ROUND_TRIP: Duration = Duration::from_millis(1);

/// For so long nothing is sent to a node that did not take a program.
const REFUSED_PAUSE: Duration = Duration::from_secs(1);

/// Between two looks at how busy home is.
const HOME_PAUSE: Duration = Duration::from_millis(250);

/// A node as it was said to be last.
#[derive(Debug, Clone, Copy)]
struct Node {
    id: NodeId,
    load: Option<Load>,
    /// It did not take a program; it is tried again then.
    again: Option<Instant>,
}

/// The planner and its surroundings.
#[derive(Debug)]
pub struct Placing {
    planner: Planner,
    began: Instant,
    nodes: Vec<Node>,
    home: Load,
    /// CPUs that others want at home, smoothed.
    others: f64,
    /// When it is looked at next.
    home_next: Instant,
    /// Where it is kept what programs use.
    file: PathBuf,
    /// How much was known at the beginning.
    changes: u64,
}

impl Placing {
    /// For nodes with these names; they are used once they are there.
    pub fn new<'a>(names: impl Iterator<Item = &'a str>, file: PathBuf, pins: Pins) -> Self {
        let cpus = Cpus::now();
        let profiles = read(&file).unwrap_or_default();
        let changes = profiles.changes();
        let home = Load {
            part: cpus.part(),
            ..load(cpus.whole(), Duration::ZERO)
        };
        let mut planner = Planner::new(home, profiles, pins, std::process::id().into());
        let nodes = names
            .map(|name| Node {
                id: planner.node(name),
                load: None,
                again: None,
            })
            .collect();
        Self {
            planner,
            began: Instant::now(),
            nodes,
            home,
            others: 0.0,
            home_next: Instant::now(),
            file,
            changes,
        }
    }

    /// A node is so, or cannot be used.
    pub fn node(&mut self, index: usize, state: Option<Capacity>) {
        let now = self.began.elapsed();
        let Some(node) = self.nodes.get_mut(index) else {
            return;
        };
        if let Some(state) = &state {
            self.planner.set_cpu(node.id, state.cpu);
        }
        let taken = self.planner.most_taken(node.id);
        node.load = state.map(|state| node_load(&state, taken));
        if node.load.is_none() {
            node.again = None;
        }
        if node.again.is_some() {
            return;
        }
        match node.load {
            Some(load) => self.planner.heard(Site::Node(node.id), load, now),
            None => self.planner.lost(node.id, now),
        }
    }

    /// Chooses a place: a node's index, or `None` for home.
    pub fn place(&mut self, program: Program) -> (Ticket, Option<usize>) {
        let placement = self.planner.place(program, self.began.elapsed());
        let node = match placement.site {
            Site::Home => None,
            Site::Node(id) => self.nodes.iter().position(|node| node.id == id),
        };
        (placement.ticket, node)
    }

    /// Programs that compute are to do so on nodes, however free home is.
    pub fn prefer_nodes(&mut self) {
        self.planner.prefer_nodes();
    }

    /// A program that has run on a node runs at home.
    pub fn came_home(&mut self, program: Program) -> Ticket {
        self.planner.came_home(program, self.began.elapsed())
    }

    /// A program runs at home after all.
    pub fn stayed(&mut self, ticket: Ticket) {
        self.planner.stayed(ticket);
    }

    /// A program at home executes another one.
    pub fn executes(&mut self, ticket: Ticket) {
        self.planner.executes(ticket);
    }

    /// Records that a program has hit an instruction that its node lacks.
    pub fn missed_instruction(&mut self, ticket: Ticket) {
        self.planner.missed_instruction(ticket);
    }

    /// Records that a program shares memory or IPC objects.
    pub fn shares(&mut self, ticket: Ticket) {
        self.planner.shares(ticket);
    }

    /// A node did not take a program.
    pub fn refused(&mut self, index: usize) {
        let now = self.began.elapsed();
        if let Some(node) = self.nodes.get_mut(index)
            && node.load.is_some()
        {
            node.again = Some(Instant::now() + REFUSED_PAUSE);
            self.planner.lost(node.id, now);
        }
    }

    /// Looks from time to time how busy home is with others' work, beside `own` programs of this job.
    pub fn look_at_home(&mut self, own: impl FnOnce() -> usize) {
        let now = Instant::now();
        if now < self.home_next {
            return;
        }
        self.home_next = now + HOME_PAUSE;
        // "0.20 0.18 0.12 1/80 11206": the fourth one says how many threads want a CPU.
        let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
        let wanting = text
            .split([' ', '/'])
            .nth(3)
            .and_then(|count| count.parse::<f64>().ok());
        // The supervisor is one of them.
        let others = (wanting.unwrap_or(0.0) - 1.0 - own() as f64).max(0.0);
        let others = Cpus::now().taken_by(others);
        self.others += (others - self.others) * 0.5;
        let home = Load {
            busy: self.others,
            ..self.home
        };
        self.planner.heard(Site::Home, home, self.began.elapsed());
    }

    /// Tries nodes again whose time has come.
    pub fn try_again(&mut self) {
        let (now, time) = (self.began.elapsed(), Instant::now());
        for node in &mut self.nodes {
            if node.again.is_some_and(|again| again <= time) {
                node.again = None;
                if let Some(load) = node.load {
                    self.planner.heard(Site::Node(node.id), load, now);
                }
            }
        }
    }

    /// A program has computed for so long where it is, and goes on. At home it may be seen that it `is_ready` to compute.
    pub fn computes(&mut self, ticket: Ticket, cpu: Duration, is_ready: bool) {
        self.planner.used(ticket, cpu, is_ready, self.began.elapsed());
    }

    /// The program that should move, and the node to which it should, or home.
    pub fn relocate(&mut self) -> Option<(Ticket, Option<usize>)> {
        let relocation = self.planner.relocate(self.began.elapsed())?;
        let node = match relocation.to {
            Site::Home => None,
            Site::Node(id) => Some(id.index()),
        };
        Some((relocation.ticket, node))
    }

    /// What has become of that: what it has cost, if the program has moved.
    pub fn relocated(&mut self, cost: Option<Duration>) {
        self.planner.relocated(cost, self.began.elapsed());
    }

    /// It waits at this moment, and is not to move for now.
    pub fn postponed(&mut self) {
        self.planner.postponed();
    }

    /// Nobody follows a program any more.
    pub fn forget(&mut self, ticket: Ticket) {
        self.planner.forgotten(ticket);
    }

    /// A program at home has ended.
    pub fn ended_at_home(&mut self, ticket: Ticket, cpu: Duration, memory: u64) {
        let run = Use {
            cpu,
            memory,
            home: None,
        };
        self.planner.ended(ticket, &run, self.began.elapsed());
    }

    /// A program on a node has ended, and what it has used there if that is known.
    pub fn ended_on_node(&mut self, ticket: Ticket, used: Option<Used>) {
        match used {
            None => self.planner.forgotten(ticket),
            Some(used) => {
                // Otherwise a busy home would send a build tool away each time, and its whole build with it.
                if used.executes {
                    self.planner.executes(ticket);
                }
                let run = Use {
                    cpu: used.cpu,
                    memory: used.memory_bytes,
                    home: Some((used.home_calls, used.home_bytes)),
                };
                self.planner.ended(ticket, &run, self.began.elapsed());
            }
        }
    }

    /// Keeps what has been learned for the next job.
    pub fn keep(&self) -> io::Result<()> {
        let mut profiles = self.planner.profiles().clone();
        if profiles.changes() == self.changes {
            return Ok(());
        }
        // Another job may have ended meanwhile.
        if let Some(others) = read(&self.file) {
            profiles.merge(others);
        }
        if let Some(folder) = self.file.parent() {
            std::fs::create_dir_all(folder)?;
        }
        let beside = self.file.with_extension(std::process::id().to_string());
        std::fs::write(&beside, profiles.encode())?;
        std::fs::rename(&beside, &self.file)
    }
}

/// What is kept in a file of what programs use, if it is one.
pub fn read(file: &std::path::Path) -> Option<Profiles> {
    Profiles::decode(&std::fs::read(file).ok()?).ok()
}

/// What the planner is told of a node on which this job takes so many CPUs.
fn node_load(state: &Capacity, taken: f64) -> Load {
    let round_trip = state.round_trip.unwrap_or(ROUND_TRIP);
    let Some(said) = state.load else {
        return load(state.cpus, round_trip);
    };
    Load {
        cpus: said.cpus,
        busy: said.taken_by_others() + (said.used - taken).max(0.0),
        memory_free: said.memory_free,
        // Home's is 1.
        speed: said.speed / state.home_speed,
        part: said.part,
        round_trip,
        rate: None,
        closed: said.openness != Openness::Open,
    }
}

fn load(cpus: u32, round_trip: Duration) -> Load {
    Load {
        cpus,
        busy: 0.0,
        memory_free: u64::MAX,
        speed: 1.0,
        part: 1.0,
        round_trip,
        rate: None,
        closed: false,
    }
}

//! The scheduler, the disturbances and the checks.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use afield_life::drain::Check;
use afield_life::home::{Event, NodeId};
use afield_life::moves::Step;
use afield_life::node::{self, Guest, Origin, Stage};
use afield_life::table::{Activity, Table};

use crate::mover::{self, Mover};
use crate::node::{Copy, Node};
use crate::process::{Image, Process, Signal};

pub const DAY: Duration = Duration::from_hours(24);

/// The steps at which every disturbance must be tried.
pub const STEPS: [Step; 14] = [
    Step::Precopy,
    Step::Stop,
    Step::Backoff,
    Step::Create,
    Step::Copy,
    Step::Complete,
    Step::Secure,
    Step::Commit(0),
    Step::Install(0),
    Step::Commit(1),
    Step::Run,
    Step::GiveUp,
    Step::Resume,
    Step::Discard,
];

const PROCESSES_MAX: usize = 4;
pub const ACTORS: usize = 10;
/// The actor that completes writes at home.
pub const DISK: usize = 8;
/// A run has this many periods of disturbances, each followed by a rest and the checks.
const PERIODS: usize = 4;
const TURNS_MAX: usize = 2000;
const RESTING_ROUNDS_MAX: usize = 500;
/// The number of rounds in a row in which nothing happens at rest.
const QUIET_ROUNDS: usize = 4;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Disturbance {
    Move,
    Checkpoint,
    Swap,
    Thaw,
    Drain,
    FailStep,
    Signal,
    Stop,
    Suspend,
    Continue,
    Unlock,
    Fork,
    Execute,
    Exit,
    Debugger,
    KillDeputy,
    KillCopy,
    Crash,
    Outage,
    Reconnect,
    Days,
    Write,
    /// The user ends a process without waiting for its node.
    Interrupt,
    RestartHome,
}

impl Disturbance {
    pub const WEIGHTS: [(Self, usize); 24] = [
        (Self::Move, 30),
        (Self::Checkpoint, 2),
        (Self::Swap, 2),
        (Self::Thaw, 4),
        (Self::Drain, 2),
        (Self::FailStep, 4),
        (Self::Signal, 12),
        (Self::Stop, 8),
        (Self::Suspend, 12),
        (Self::Continue, 16),
        (Self::Unlock, 4),
        (Self::Fork, 8),
        (Self::Execute, 4),
        (Self::Exit, 1),
        (Self::Debugger, 2),
        (Self::KillDeputy, 1),
        (Self::KillCopy, 3),
        (Self::Crash, 1),
        (Self::Outage, 3),
        (Self::Reconnect, 10),
        (Self::Days, 3),
        (Self::Write, 20),
        (Self::Interrupt, 1),
        (Self::RestartHome, 1),
    ];
}

pub type Fault = fn(&mut Check);

pub struct World {
    pub random: fastrand::Rng,
    pub now: Duration,
    pub table: Table<Signal, ()>,
    pub processes: Vec<Process>,
    /// A node that has crashed comes back with a new session.
    pub sessions: Vec<Node>,
    nodes: [NodeId; 2],
    movers: Vec<Mover>,
    pub replies: BTreeMap<u64, Option<Image>>,
    id_last: u64,
    is_resting: bool,
    pub log: Vec<String>,
    pub covered: BTreeSet<(Step, Disturbance)>,
    pub commits: u64,
    /// Falsifies what drains observe, to test the checks.
    pub fault: Fault,
}

impl World {
    pub fn new(seed: u64) -> Self {
        Self {
            random: fastrand::Rng::with_seed(seed),
            now: Duration::ZERO,
            table: Table::EMPTY,
            processes: vec![Process::default(), Process::default()],
            sessions: vec![Node::default(), Node::default()],
            nodes: [0, 1],
            movers: Vec::new(),
            replies: BTreeMap::new(),
            id_last: 0,
            is_resting: false,
            log: Vec::new(),
            covered: BTreeSet::new(),
            commits: 0,
            fault: |_| {},
        }
    }

    pub fn node(&mut self, node: NodeId) -> &mut Node {
        &mut self.sessions[node as usize]
    }

    pub fn new_id(&mut self) -> u64 {
        self.id_last += 1;
        self.id_last
    }

    pub fn replace(&mut self, node: NodeId) {
        self.node(node).is_over = true;
        self.nodes[usize::from(self.nodes[1] == node)] = self.sessions.len() as NodeId;
        self.sessions.push(Node::default());
    }

    pub fn run(&mut self) {
        for _ in 0..PERIODS {
            // Each period has its own slow actors, and leaves out some disturbances.
            let speeds: [u8; ACTORS] =
                std::array::from_fn(|_| if self.random.u8(..5) == 0 { 30 } else { 255 });
            let enabled = Disturbance::WEIGHTS
                .into_iter()
                .filter(|_| self.random.u8(..3) > 0);
            let disturbances: Vec<_> = enabled.flat_map(|(what, weight)| vec![what; weight]).collect();
            let calm = self.random.u8(4..48);
            // Chance alone rarely hits the short steps.
            let mut ambushes = STEPS.to_vec();
            ambushes.retain(|step| self.random.u8(..4) == 0 || *step == Step::Backoff);

            self.is_resting = false;
            for _ in 0..self.random.usize(..TURNS_MAX) {
                let (actor, pid) = (
                    self.random.usize(..ACTORS),
                    self.random.usize(..self.processes.len()),
                );
                let node = self.nodes[self.random.usize(..2)];
                let is_due = |mover: &&Mover| mover.steps.step().is_some_and(|step| ambushes.contains(&step));
                if let Some(mover) = self.movers.iter().find(is_due)
                    && let Some((what, _)) = self.random.choice(Disturbance::WEIGHTS)
                {
                    ambushes.retain(|step| Some(*step) != mover.steps.step());
                    self.disturb(what, node, mover.members[pid % mover.members.len()]);
                } else if self.random.u8(..calm) == 0
                    && let Some(&what) = self.random.choice(&disturbances)
                {
                    self.disturb(what, node, pid);
                } else if self.random.u8(..) <= speeds[actor] {
                    self.act(actor, node, pid);
                }
                self.check_single(pid);
            }

            self.rest();
            self.toggle();
        }

        (0..self.processes.len()).for_each(|pid| self.disturb(Disturbance::Continue, 0, pid));
        self.rest();
    }

    /// Runs one long drain, for which the steps of [`Self::run`] take too little time.
    pub fn run_drain(&mut self) {
        let copy = Copy {
            guest: Guest::new(Stage::Running),
            ..Copy::default()
        };
        self.node(0).copies.insert(0, copy);
        self.add_deputy(0, 0);

        self.kill_on_slow_link(0, 0);
        self.rest();
    }

    /// Stops and continues the guests in short bursts, since a later signal hides the mishandling of an earlier one.
    fn toggle(&mut self) {
        for pid in 0..self.processes.len() {
            let Some(node) = self.owner(pid).filter(|node| self.nodes.contains(node)) else {
                continue;
            };
            let stalled = self.random.usize(..ACTORS);
            for _ in 0..self.random.usize(2..6) {
                let signals = [Disturbance::Stop, Disturbance::Suspend, Disturbance::Continue];
                let what = signals[self.random.usize(..signals.len())];
                self.disturb(what, node, pid);

                for _ in 0..self.random.usize(..40) {
                    let actor = (stalled + self.random.usize(1..ACTORS)) % ACTORS;
                    self.act(actor, node, pid);
                }
            }
        }
        self.rest();
    }

    pub fn act(&mut self, actor: usize, node: NodeId, pid: usize) {
        self.now += Duration::from_millis(1);
        let machine = &mut self.sessions[node as usize];
        let is_connected = machine.silent_since.is_none();

        match actor {
            0 => self.processes[pid].step(pid),
            1 => self.listen(pid),
            2 => self.poll(pid),
            3 if is_connected => machine.receive(),
            4 if !machine.has_crashed => machine.trace(!self.is_resting && self.random.u8(..16) == 0),
            5 => machine.run(pid, &mut self.processes[pid]),
            6 if is_connected => self.read_link(node),
            7 => {
                if machine.is_draining && self.owner(pid) == Some(node) {
                    self.begin(pid, Activity::Move);
                }
                let mut movers = std::mem::take(&mut self.movers);
                movers.retain_mut(|mover| !self.is_resting && self.random.u8(..4) == 0 || mover.step(self));
                self.movers = movers;
            }
            DISK => self.finish_write(node),
            9 => self.check_drain(pid),
            _ => {}
        }
    }

    fn begin(&mut self, pid: usize, activity: Activity) {
        let mut places = vec![None, Some(self.nodes[0]), Some(self.nodes[1])];
        places.retain(|place| *place != self.owner(pid));
        let to = self.random.choice(places).flatten();

        let mut members = vec![pid];
        members.extend((0..self.processes.len()).filter(|_| self.random.bool()));
        let mover = Mover::begin(self, members, to, activity);
        self.movers.extend(mover);
    }

    pub fn disturb(&mut self, what: Disturbance, node: NodeId, pid: usize) {
        self.log.push(format!("{what:?}: node {node}, process {pid}"));
        for mover in self
            .movers
            .iter_mut()
            .filter(|mover| mover.members.contains(&pid))
        {
            self.covered.extend(mover.steps.step().map(|step| (step, what)));
            mover.fails |= what == Disturbance::FailStep;
        }

        let (id, is_owner) = (self.new_id(), self.owner(pid) == Some(node));
        let (machine, process) = (&mut self.sessions[node as usize], &mut self.processes[pid]);
        let runs_there = machine.copies.get(&pid).is_some_and(Copy::runs);
        match what {
            Disturbance::Move => self.begin(pid, Activity::Move),
            Disturbance::Checkpoint => self.begin(pid, Activity::Checkpoint),
            Disturbance::Swap => self.begin(pid, Activity::Swap),
            Disturbance::Thaw => self.thaw(pid),
            Disturbance::Drain => machine.is_draining = true,

            Disturbance::Signal => process.signal(Signal::Queued(id)),
            Disturbance::Stop => process.signal(Signal::Stop),
            Disturbance::Suspend => process.signal(Signal::Suspend),
            Disturbance::Continue => process.signal(Signal::Continue),
            Disturbance::Debugger => process.is_debugged ^= true,
            Disturbance::KillDeputy => (process.is_dead, process.may_end) = (true, true),
            Disturbance::Interrupt => {
                (process.is_dead, process.may_end, process.writes.is_impatient) = (true, true, true)
            }
            Disturbance::RestartHome => self.restart_home(),

            Disturbance::Write if runs_there => self.write(node, pid),
            Disturbance::Unlock if runs_there => {
                self.processes[pid].deputy.debt = Some(self.call_deputy(pid))
            }
            Disturbance::Fork if runs_there => self.fork(node, pid),
            Disturbance::Execute if runs_there => {
                process.programs += 1;
                assert_eq!(machine.apply(pid, node::Event::Executed), []);
            }
            Disturbance::Execute if process.is_native() => process.programs += 1,
            Disturbance::Exit | Disturbance::KillCopy if runs_there || what == Disturbance::KillCopy => {
                process.may_end |= is_owner;
                machine.kill(pid);
            }

            Disturbance::Crash => {
                machine.has_crashed = true;
                machine.copies.clear();
                machine
                    .reports
                    .truncate(self.random.usize(..=machine.reports.len()));
                for pid in 0..self.processes.len() {
                    self.processes[pid].may_end |= self.owner(pid) == Some(node);
                }
            }
            Disturbance::Outage => _ = machine.silent_since.get_or_insert(self.now),
            Disturbance::Reconnect => machine.silent_since = None,
            Disturbance::Days => self.now += DAY * self.random.u32(1..30),
            _ => {}
        }
    }

    /// Home loses its processes and all that is in flight. The nodes end the old sessions, and the user starts again.
    fn restart_home(&mut self) {
        (0..self.processes.len()).for_each(|pid| self.check_kept(pid));
        for node in self.nodes {
            self.node(node).copies.clear();
            self.replace(node);
        }

        self.table = Table::EMPTY;
        self.movers.clear();
        self.processes.fill_with(Process::default);
    }

    fn fork(&mut self, node: NodeId, parent: usize) {
        let pid = self.processes.len();
        if pid == PROCESSES_MAX {
            return;
        }

        let mut guest = Guest::new(Stage::Expected(Origin::Start));
        guest.inherit(&self.node(node).copies[&parent].guest);
        self.node(node).copies.insert(
            pid,
            Copy {
                guest,
                ..Copy::default()
            },
        );
        self.processes.push(Process::default());
        self.add_deputy(node, pid);
    }

    fn thaw(&mut self, pid: usize) {
        if self.table.activity(pid as u32).is_none()
            && self.life(pid).is_some_and(|life| life.is_on_disk())
            && let Some(node) = self.owner(pid)
        {
            self.apply(node, pid, Event::OnDisk(false));
            mover::resume(self, Some(node), pid);
        }
    }

    /// Ends the outages, and schedules fairly until nothing happens. Then checks all processes.
    fn rest(&mut self) {
        self.is_resting = true;
        for node in &mut self.sessions {
            (node.silent_since, node.is_draining) = (None, false);
        }

        let mut quiet = 0;
        for _ in 0..RESTING_ROUNDS_MAX {
            let before = self.progress();
            for pid in 0..self.processes.len() {
                self.thaw(pid);
                (0..2 * ACTORS).for_each(|turn| self.act(turn / 2, self.nodes[turn % 2], pid));
                self.check_single(pid);
            }

            let is_idle = self.movers.is_empty() && self.sessions.iter().all(Node::is_idle);
            quiet = if is_idle && self.progress() == before {
                quiet + 1
            } else {
                0
            };
            if quiet == QUIET_ROUNDS {
                return (0..self.processes.len()).for_each(|pid| self.check_at_rest(pid));
            }
        }
        panic!("a wait does not end: {:?}", self.movers);
    }

    fn progress(&self) -> [usize; 3] {
        let unhandled = self.processes.iter().map(|process| process.unhandled.len());
        [self.log.len(), self.replies.len(), unhandled.sum()]
    }

    fn copies(&self, pid: usize) -> impl Iterator<Item = &Copy> {
        self.sessions.iter().filter_map(move |node| node.copies.get(&pid))
    }

    fn running(&self, pid: usize) -> usize {
        let process = &self.processes[pid];
        self.copies(pid).filter(|copy| copy.runs()).count()
            + usize::from(process.is_native() && !process.is_stopped)
    }

    fn check_single(&self, pid: usize) {
        assert!(self.running(pid) <= 1, "two copies of {pid} run");
    }

    fn check_at_rest(&self, pid: usize) {
        self.check_writes_at_rest(pid);
        let process = &self.processes[pid];
        let copies = self.copies(pid).count() + usize::from(process.is_native());
        if process.has_ended() {
            assert!(
                process.may_end,
                "{pid} is lost, although its machine has not failed"
            );
            return assert!(copies == 0, "a copy of {pid} outlives it");
        }

        assert!(copies > 0, "deputy {pid} waits for ever for its exit");
        assert!(copies == 1, "a second copy of {pid} is left");
        assert!(
            process.deputy.debt.is_none(),
            "others wait for ever for deputy {pid}"
        );
        assert!(!process.deputy.is_traced, "deputy {pid} stays traced");

        let stopped = [process.is_stopped, self.running(pid) == 0];
        assert!(
            stopped == [process.should_be_stopped; 2],
            "{pid} disobeys the last of stop and continue: {stopped:?}"
        );
        assert!(
            process.is_stopped || process.unhandled.is_empty(),
            "{pid} has lost a signal"
        );
    }
}

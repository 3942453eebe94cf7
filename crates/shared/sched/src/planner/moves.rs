//! Decides when to migrate a running program, so that a build does not finish on its slowest nodes while home
//! is idle.
//!
//! When a CPU becomes free, the planner considers the programs that are slowed down by their current machine.
//! Those with the longest estimated time left migrate, if the time saved justifies the cost.
//!
//! To prevent oscillation, a process migrates only to a free CPU, which is reserved at once, and a program never
//! goes back to its previous machine. The minimum time between a process's migrations doubles after each one.
//!
//! Three kinds of process come home even if no CPU is free there: a launcher whose children do not fit on its node,
//! a worker whose round trips delay its whole pool, and a process that mostly [waits](super::waiting).

use std::time::Duration;

use afield_programs::Role;

use super::{
    FREE_CPU_MIN, Machine, NodeId, Planner, Site, Ticket, TrackedProgram, WORKER_CPU_MIN,
    communication_seconds, compute_seconds, trees,
};
use crate::Program;

/// A proposal to migrate a running program.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Relocation {
    /// The program to migrate.
    pub ticket: Ticket,
    /// The target machine.
    pub to: Site,
}

/// Why a running process does not migrate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// No open node has the page size of home.
    PageSize,
    /// The user has pinned it to home.
    Pinned,
    /// Its children are placed from home, or it could not run again after a move.
    Needed,
    /// It would soon come home to share memory.
    SharesMemory,
    /// It mostly waits.
    Waits,
    /// It would spend too much time on round trips.
    RoundTrips,
    /// Its machine is not overloaded.
    HasCpu,
    /// No suitable machine is free.
    NoCapacity,
    /// It has not computed for long enough.
    Short,
}

/// Maximum number of concurrent migrations. Each is a thread that reads memory at home.
const MOVES_MAX: usize = 16;

/// Maximum time that a process may expect to wait for home on its new node, per second of computing.
const OVERHEAD_MAX: f64 = 0.5;

/// Limit on the sum of that ratio over the workers that share a lock. They hold the lock for about half of their
/// round trips, so at twice the limit it is never free, and they come home.
const LOCK_OVERHEAD_MAX: f64 = 1.0;

/// CPU time after which a program that has executed others counts as computing by itself.
const OWN_CPU_MIN: Duration = Duration::from_secs(1);

/// Minimum time that a CPU-bound program stays on a machine before it may migrate. This time doubles with
/// each migration of the program.
const COOLDOWN: Duration = Duration::from_secs(3);

/// Minimum run time before a known program's first migration. A program is known if its CPU usage was
/// recorded in earlier runs.
const COOLDOWN_PROFILED: Duration = Duration::from_millis(500);

/// How long a machine must have had a free CPU before it becomes a migration target. Shorter gaps do not
/// count, because a build tool starts its next program soon after one exits.
const FREE_TIME_MIN: Duration = Duration::from_millis(200);

/// Back-off for all migrations after one fails. Doubles with each consecutive failure.
const BACKOFF: Duration = Duration::from_secs(1);

/// Maximum back-off after failed migrations.
const BACKOFF_MAX: Duration = Duration::from_mins(1);

/// Minimum speedup for which a running program is migrated. The speedup is the expected remaining time on the
/// current machine, divided by that on the target.
const GAIN_FACTOR: f64 = 1.2;

/// Minimum number of seconds that a migration must save.
const GAIN_SECONDS_MIN: f64 = 0.5;

/// Assumed duration of a migration, in seconds, until one has been measured.
const MOVE_SECONDS: f64 = 0.5;

/// The same two values for a worker whose siblings show how long it will take. The margins of the others cover a
/// wrong guess of that, and a short worker must be tried for its moves to be measured.
const FAMILIAR_GAIN_SECONDS_MIN: f64 = 0.1;
const FAMILIAR_MOVE_SECONDS: f64 = 0.1;

/// Half-life of the measured cost of migrations, as a multiple of that cost. Only a migration can correct the figure, so
/// one that was slow, such as the first with cold caches, must not prevent all others.
const COST_HALF_LIFE_FACTOR: f64 = 5.0;

/// Minimum CPU demand for migrating a program, in thousandths of a CPU.
const DEMAND_MIN: u32 = 500;

/// Tracks the migrations in progress, the back-off after failed migrations, and the average migration cost.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The migrations in progress, each with the memory that it needs.
    current: Vec<(Relocation, u64)>,
    /// The earliest time at which another migration may start.
    next_at: Duration,
    failures: u32,
    /// Moving average of the cost of migrations, in seconds, and the time of the last one.
    cost: Option<(f64, Duration)>,
}

impl Moves {
    /// Returns the seconds that a migration is expected to cost. A high measurement decays to the `assumed` value.
    fn seconds(&self, assumed: f64, now: Duration) -> f64 {
        match self.cost {
            Some((cost, at)) if cost > assumed => {
                let half_lives = now.saturating_sub(at).as_secs_f64() / (COST_HALF_LIFE_FACTOR * cost);
                assumed + (cost - assumed) * 0.5_f64.powf(half_lives)
            }
            Some((cost, _)) => cost,
            None => assumed,
        }
    }
}

/// The state of the cluster against which all processes are judged.
struct Outlook<'a> {
    now: Duration,
    /// The external load of an average node.
    usual: f64,
    free: Vec<(Site, &'a Machine)>,
    lock_overhead: f64,
}

impl Planner {
    /// Reassigns a program to the least loaded compatible node, even if that node is busy. Used before
    /// starting a program that cannot run at home.
    pub fn send_anywhere(&mut self, ticket: Ticket) -> Option<NodeId> {
        let followed = self.tickets.get_mut(&ticket.0)?;
        let required = self.profiles.required_cpu(&followed.program);
        let usable = self.nodes.iter().zip(0..).filter_map(|(machine, number)| {
            let (load, _) = machine.report.as_ref().filter(|_| machine.cpu >= required)?;
            Some((load.closed, machine.taken / load.cpus.max(1), number))
        });
        let node = NodeId(usable.min()?.2);
        let before = std::mem::replace(&mut followed.site, Site::Node(node));
        let (share, memory) = (std::mem::replace(&mut followed.share, 1000), followed.memory);
        self.machine(before).release(share, memory);
        let machine = self.machine(Site::Node(node));
        machine.taken += 1000;
        machine.recent_memory += memory;
        Some(node)
    }

    /// Proposes one more migration, if any is worthwhile. Its result must be reported with
    /// [`relocated`](Self::relocated) or [`postponed`](Self::postponed).
    pub fn relocate(&mut self, now: Duration) -> Option<Relocation> {
        let usual = self.usual_busy();
        self.home.update_free_since(now, 0.0);
        for machine in &mut self.nodes {
            machine.update_free_since(now, usual);
        }
        if self.moves.current.len() >= MOVES_MAX || now < self.moves.next_at {
            return None;
        }

        let outlook = self.outlook(now);
        let proposals = self.tickets.iter().filter_map(|(&ticket, followed)| {
            let is_stranded = followed
                .site
                .node_index()
                .is_some_and(|node| self.nodes[node].has_other_page_size);
            if followed.moving_to.is_some() || now < followed.cooldown_until || is_stranded {
                return None;
            }
            let (urgency, to) = match self.must_return(followed, &outlook) {
                true => (f64::INFINITY, Site::Home),
                false => self.best_move(followed, &outlook).ok()?,
            };
            Some((urgency, ticket, to))
        });
        // Break ties in favour of the most recently started program.
        let (_, ticket, to) =
            proposals.max_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)))?;

        self.begin_move(Ticket(ticket), to)
    }

    /// Proposes a node for a worker that has not begun its work, and is expected to grow to `memory` bytes. The result
    /// must be reported as for [`relocate`](Self::relocate).
    pub fn send_waiting(&mut self, ticket: Ticket, memory: u64, now: Duration) -> Option<Relocation> {
        let followed = self.tickets.get(&ticket.0)?;
        if followed.moving_to.is_some() || self.moves.current.len() >= MOVES_MAX || now < self.moves.next_at {
            return None;
        }

        // A worker that has just arrived shows neither its load nor its memory yet.
        let mut promised = vec![(0, 0); self.nodes.len()];
        for other in self.tickets.values() {
            if let Some(node) = other.moving_to.unwrap_or(other.site).node_index() {
                promised[node].0 += 1;
                promised[node].1 += other.memory.saturating_sub(other.activity.memory);
            }
        }

        let (usual, cpu) = (self.usual_busy(), self.profiles.required_cpu(&followed.program));
        let nodes = self.nodes.iter().zip(promised).zip(0..);
        let free = nodes.filter_map(|((machine, (count, bytes)), number)| {
            let (load, _) = machine.report.as_ref()?;
            let has_room = !load.closed
                && !machine.has_other_page_size
                && machine.cpu >= cpu
                && machine.idle_cpus(now, usual) >= FREE_CPU_MIN
                && count < load.cpus
                && load.memory_free.saturating_sub(bytes) >= memory;
            has_room.then(|| (load.cpus - count, number))
        });
        let to = Site::Node(NodeId(free.max()?.1));

        self.tickets.get_mut(&ticket.0)?.memory = memory;
        self.begin_move(ticket, to)
    }

    /// Reserves a CPU at `to`.
    fn begin_move(&mut self, ticket: Ticket, to: Site) -> Option<Relocation> {
        let relocation = Relocation { ticket, to };
        let followed = self.tickets.get_mut(&ticket.0)?;
        followed.moving_to = Some(to);
        self.moves.current.push((relocation, followed.memory));
        let (from, share, launches) = (
            followed.site,
            std::mem::take(&mut followed.share),
            followed.activity.launching > 1,
        );
        self.machine(from).release(share, 0);
        self.machine(to).taken += 1000;
        if launches {
            self.executes(relocation.ticket);
        }
        Some(relocation)
    }

    /// Returns why a process stays where it is. For a program that the planner has placed, returns only what was not
    /// known then.
    pub fn obstacle(&self, ticket: Ticket, now: Duration) -> Option<Obstacle> {
        let followed = self.tickets.get(&ticket.0)?;
        if followed.moving_to.is_some() || !followed.is_worker && !followed.activity.shares_lock {
            return None;
        }

        let obstacle = match self.best_move(followed, &self.outlook(now)).err()? {
            Obstacle::NoCapacity if self.has_only_other_page_sizes() => Obstacle::PageSize,
            other => other,
        };
        (followed.is_worker || matches!(obstacle, Obstacle::RoundTrips | Obstacle::SharesMemory))
            .then_some(obstacle)
    }

    /// Keeps a program at home while it executes others.
    pub(super) fn keep_for_children(&mut self, ticket: Ticket, now: Duration) {
        if let Some(followed) = self
            .tickets
            .get_mut(&ticket.0)
            .filter(|followed| !followed.is_worker && self.home_penalty <= 1.0)
        {
            followed.cooldown_until = followed.cooldown_until.max(now + COOLDOWN);
        }
    }

    fn outlook(&self, now: Duration) -> Outlook<'_> {
        let nodes = (0..).map(|number| Site::Node(NodeId(number))).zip(&self.nodes);
        let machines = [(Site::Home, &self.home)].into_iter().chain(nodes);
        Outlook {
            now,
            usual: self.usual_busy(),
            free: machines
                .filter(|(_, machine)| machine.free_since.is_some() && !machine.has_other_page_size)
                .collect(),
            lock_overhead: self.lock_overhead(),
        }
    }

    /// Returns whether the user wants a program on nodes.
    pub fn is_pinned_to_nodes(&self, program: &Program) -> bool {
        self.pins.go.iter().any(|name| name == program.name())
    }

    fn is_sent(&self, followed: &TrackedProgram) -> bool {
        self.is_pinned_to_nodes(&followed.program)
    }

    /// Returns whether a process on a node holds up others, or mostly waits.
    fn must_return(&self, followed: &TrackedProgram, outlook: &Outlook<'_>) -> bool {
        let Site::Node(node) = followed.site else {
            return false;
        };
        if self.home_penalty > 1.0
            || self.is_sent(followed)
            || followed.program.is_compiler
            || self.guests_are_confined
        {
            return false;
        }

        if self.has_waited_too_long(followed, outlook.now)
            && self.free_memory(Site::Home, &self.home) >= followed.memory
        {
            return true;
        }

        let room = self.nodes[node.index()].idle_cpus(outlook.now, outlook.usual)
            + f64::from(followed.share) / 1000.0;
        let traps_children = f64::from(followed.activity.launching) > room.ceil().max(1.0)
            && outlook
                .free
                .iter()
                .any(|(site, machine)| *site != followed.site && machine.is_free_for_long(outlook.now));
        traps_children || followed.activity.shares_lock && outlook.lock_overhead > 2.0 * LOCK_OVERHEAD_MAX
    }

    /// Returns the seconds that a process needs where it is, and the machine on which it would finish sooner.
    fn best_move(&self, followed: &TrackedProgram, outlook: &Outlook<'_>) -> Result<(f64, Site), Obstacle> {
        if self.pins.stay.iter().any(|name| name == followed.program.name()) {
            return Err(Obstacle::Pinned);
        }
        if followed.is_worker && followed.last_sample.0 < WORKER_CPU_MIN {
            return Err(Obstacle::Short);
        }

        let left = self.remaining_cpu(followed, outlook.now);
        let target = self.best_target(followed, left, outlook);
        if target == Err(Obstacle::RoundTrips) {
            return target;
        }
        if self.is_needed(followed) {
            return Err(Obstacle::Needed);
        }
        if self.is_sent_worker(followed) {
            return target;
        }
        if followed.site == Site::Home && self.sharer.as_ref() == Some(&followed.program) {
            return Err(Obstacle::SharesMemory);
        }

        let waiting = match followed.is_worker {
            true => 1.0 + self.overhead(followed, followed.site),
            false => 1.0,
        };
        if f64::from(followed.demand) * waiting < f64::from(DEMAND_MIN) {
            return Err(Obstacle::Waits);
        }

        let reluctance = if followed.site == Site::Home {
            self.home_penalty
        } else {
            1.0
        };
        let slowdown =
            (self.slowdown(followed.site, outlook.now) * waiting + self.relief(followed)).max(reluctance);
        if slowdown <= 1.0 {
            return Err(Obstacle::HasCpu);
        }

        let (here, (there, to)) = (left.as_secs_f64() * slowdown, target?);
        let gain_min = match followed.is_familiar {
            true => FAMILIAR_GAIN_SECONDS_MIN,
            false => GAIN_SECONDS_MIN,
        };
        match here >= there * GAIN_FACTOR && here >= there + gain_min {
            true => Ok((here, to)),
            false if left < OWN_CPU_MIN => Err(Obstacle::Short),
            false => Err(Obstacle::HasCpu),
        }
    }

    /// Returns whether a worker would have started on a node by the user's choice, had it been placed.
    fn is_sent_worker(&self, followed: &TrackedProgram) -> bool {
        followed.is_worker && followed.site == Site::Home && followed.moves == 0 && self.is_sent(followed)
    }

    /// Returns whether a process is worth more where it is than a free CPU would be.
    fn is_needed(&self, followed: &TrackedProgram) -> bool {
        let name = followed.program.name();
        let launches =
            followed.executes && (trees::is_known_launcher(name) || followed.last_sample.0 < OWN_CPU_MIN);
        // Workers get their tasks from their parent by way of home.
        let serves = followed.has_workers && !followed.is_worker;
        // A build step that started at home has no journal, so losing its node would fail the build.
        self.home_penalty <= 1.0
            && (launches || followed.site == Site::Home && (serves || Role::BuildStep.includes(name)))
    }

    /// Returns the part of a CPU that the job's other processes gain if a worker leaves. Without this, the ninth
    /// worker on eight CPUs would stay, because its own gain is small.
    fn relief(&self, followed: &TrackedProgram) -> f64 {
        let machine = followed
            .site
            .node_index()
            .map_or(&self.home, |node| &self.nodes[node]);
        match followed.is_worker || followed.activity.shares_lock {
            true => (f64::from(machine.taken) / 1000.0 - f64::from(machine.cpus())).clamp(0.0, 1.0),
            false => 0.0,
        }
    }

    /// Returns the free machine that would do the work `left` soonest, and the seconds for that and the move.
    fn best_target(
        &self,
        followed: &TrackedProgram,
        left: Duration,
        outlook: &Outlook<'_>,
    ) -> Result<(f64, Site), Obstacle> {
        let avoids_home = self.home_penalty > 1.0
            || self.is_sent(followed)
            || followed.is_worker && self.guests_are_confined;
        let lock_overhead_max = match followed.activity.shares_lock {
            true => (LOCK_OVERHEAD_MAX - outlook.lock_overhead
                + self.overhead_under_lock(followed, followed.site))
            .max(0.0),
            false => f64::INFINITY,
        };

        let mut best = Err(Obstacle::NoCapacity);
        for &(site, machine) in &outlook.free {
            let Some((load, _)) = &machine.report else {
                continue;
            };
            // A worker left its first machine only because its siblings were there.
            let is_possible = followed.site != site
                // A pool's CPUs have only just been freed by its predecessor.
                && (followed.is_familiar && followed.moves == 0 || machine.is_free_for_long(outlook.now))
                && (followed.came_from != Some(site) || followed.is_worker)
                && (site != Site::Home || !avoids_home)
                && machine.cpu >= self.profiles.required_cpu(&followed.program)
                && self.free_memory(site, machine) >= followed.memory;
            if !is_possible {
                continue;
            }

            let overhead = self.overhead(followed, site);
            let cpu = machine
                .idle_cpus(outlook.now, outlook.usual)
                .clamp(FREE_CPU_MIN, 1.0);
            let seconds = self.move_seconds(followed, site, outlook.now)
                + compute_seconds(left, self.home.speed(), load) / cpu
                + left.as_secs_f64() * overhead;
            let waits_too_long =
                overhead > OVERHEAD_MAX || self.overhead_under_lock(followed, site) > lock_overhead_max;
            if waits_too_long && !self.is_sent_worker(followed) {
                best = best.or(Err(Obstacle::RoundTrips));
            } else if !best.is_ok_and(|(least, _)| least <= seconds) {
                best = Ok((seconds, site));
            }
        }
        best
    }

    /// Returns the memory that `machine`, which is at `site`, has left once the current moves have ended.
    fn free_memory(&self, site: Site, machine: &Machine) -> u64 {
        let arriving = self
            .moves
            .current
            .iter()
            .filter(|(relocation, _)| relocation.to == site);
        let reserved = machine.recent_memory + arriving.map(|(_, bytes)| bytes).sum::<u64>();
        machine
            .report
            .map_or(0, |(load, _)| load.memory_free.saturating_sub(reserved))
    }

    /// Estimates how long it takes to move a process to `to`.
    pub(super) fn move_seconds(&self, followed: &TrackedProgram, to: Site, now: Duration) -> f64 {
        let assumed = match followed.is_familiar {
            true => FAMILIAR_MOVE_SECONDS,
            false => MOVE_SECONDS,
        };
        let usual = self.moves.seconds(assumed, now);
        // A node receives the pages that workers have in common only once.
        if followed.is_worker && followed.site == Site::Home {
            return usual;
        }

        let bytes = followed.memory as f64;
        [followed.site, to]
            .into_iter()
            .filter_map(|site| self.nodes[site.node_index()?].report)
            .map(|(load, _)| communication_seconds(0.0, bytes, &load))
            .fold(usual, f64::max)
    }

    /// Ends a migration's reservation, and returns its target.
    fn end_move(&mut self, ticket: Ticket) -> Option<Site> {
        let index = self
            .moves
            .current
            .iter()
            .position(|(relocation, _)| relocation.ticket == ticket)?;
        let (Relocation { to, .. }, _) = self.moves.current.swap_remove(index);
        self.machine(to).release(1000, 0);

        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.moving_to = None;
            let (site, share) = (followed.site, std::mem::replace(&mut followed.share, 1000));
            self.machine(site).release(share, 0);
            self.machine(site).taken += 1000;
        }
        Some(to)
    }

    /// Records the result of a proposed migration: the time that it cost, or `None` if it failed.
    pub fn relocated(&mut self, ticket: Ticket, cost: Option<Duration>, now: Duration) {
        let Some(to) = self.end_move(ticket) else {
            return;
        };

        let moves = &mut self.moves;
        if let Some(cost) = cost {
            let is_familiar = self
                .tickets
                .get(&ticket.0)
                .is_some_and(|followed| followed.is_familiar);
            let before = match (is_familiar, moves.cost) {
                (true, None) => cost.as_secs_f64(),
                (true, Some(_)) => moves.seconds(FAMILIAR_MOVE_SECONDS, now),
                (false, _) => moves.seconds(MOVE_SECONDS, now),
            };
            moves.cost = Some((before + (cost.as_secs_f64() - before) * 0.3, now));
            moves.failures = 0;
            return self.moved(ticket, to, cost, now);
        }

        // The end of a process says nothing about the next move.
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        self.proven = None;
        // Concurrent moves mostly fail for one reason.
        if now >= moves.next_at {
            moves.next_at = now
                + BACKOFF
                    .saturating_mul(1 << moves.failures.min(6))
                    .min(BACKOFF_MAX);
            moves.failures += 1;
        }
        // The cause may be permanent, so the attempts become rarer with the process's age.
        followed.cooldown_until = now + COOLDOWN.max(now.saturating_sub(followed.placed_at));
    }

    /// Records that a program has migrated to `to`, for any reason. Does nothing if the program has exited, or if
    /// the migration is already recorded.
    pub fn moved(&mut self, ticket: Ticket, to: Site, pause: Duration, now: Duration) {
        let Some(followed) = self.tickets.get(&ticket.0).filter(|followed| followed.site != to) else {
            return;
        };
        let carried = self.computed(followed, now.saturating_sub(pause));
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        followed.moves += 1;
        followed.activity.launching = 0;
        followed.carried = carried;
        followed.last_sample = (carried, now);
        followed.cooldown_until = now + COOLDOWN * (1 << followed.moves.min(16));
        let before = std::mem::replace(&mut followed.site, to);
        // A process that has left because it waited may return when it computes.
        followed.came_from = std::mem::take(&mut followed.loss)
            .time
            .is_zero()
            .then_some(before);
        let (share, memory) = (std::mem::replace(&mut followed.share, 1000), followed.memory);
        self.machine(before).release(share, memory);
        let machine = self.machine(to);
        machine.taken += 1000;
        machine.taken_max = machine.taken_max.max(machine.taken);
        machine.recent_memory += memory;
    }

    /// Cancels the migration that `relocate` proposed, because the chosen program is blocked. The program can
    /// be chosen again once it is seen using the CPU.
    pub fn postponed(&mut self, ticket: Ticket) {
        self.end_move(ticket);
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.demand = 0;
        }
    }

    /// Estimates how much CPU time a program has used, scaled to home's CPU speed. A CPU-bound program is
    /// assumed to have kept computing since it was last measured.
    pub(super) fn computed(&self, followed: &TrackedProgram, now: Duration) -> Duration {
        let (used, at) = followed.last_sample;
        match followed.demand < DEMAND_MIN {
            true => used,
            false => {
                used + now
                    .saturating_sub(at)
                    .div_f64(self.slowdown(followed.site, now).max(0.01))
            }
        }
    }

    /// Estimates a program's remaining CPU time at home's speed, from its earlier runs. If this run has
    /// already exceeded the prediction, it is assumed to be half done.
    fn remaining_cpu(&self, followed: &TrackedProgram, now: Duration) -> Duration {
        let used = self.computed(followed, now);
        if followed.is_worker {
            return self
                .profiles
                .worker_cpu(&followed.program)
                .saturating_sub(used)
                .max(used);
        }

        let whole = self.profiles.estimate(&followed.program).cpu;
        match whole.checked_sub(used) {
            Some(left) if !left.is_zero() => left,
            _ => used,
        }
    }

    /// Returns a program's slowdown factor on the machine `site`. A factor of 1 means as fast as on an
    /// uncontended CPU at home.
    fn slowdown(&self, site: Site, now: Duration) -> f64 {
        match site {
            Site::Home => self.home.contention(now) / self.home.part(),
            Site::Node(node) => {
                let machine = &self.nodes[node.index()];
                let speed = machine.speed().max(self.home.speed() / 100.0) * machine.part();
                machine.slowdown(now) * self.home.speed() / speed
            }
        }
    }
}

impl Machine {
    /// Records whether the machine can accept a program now. `usual` is an
    /// average node's load from programs that this planner did not place, in CPUs.
    fn update_free_since(&mut self, now: Duration, usual: f64) {
        let is_free = self.idle_cpus(now, usual) >= FREE_CPU_MIN && !self.is_closed();
        self.free_since = is_free.then(|| self.free_since.unwrap_or(now));
    }

    fn is_free_for_long(&self, now: Duration) -> bool {
        self.free_since
            .is_some_and(|since| now.saturating_sub(since) >= FREE_TIME_MIN)
    }
}

/// Returns the earliest time at which a newly started program may migrate. `runs` is the number of the
/// program's recorded past runs. The delay is longer if `runs` is 0.
pub(super) fn first_cooldown_end(runs: u32, now: Duration) -> Duration {
    now + if runs == 0 { COOLDOWN } else { COOLDOWN_PROFILED }
}

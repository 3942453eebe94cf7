//! The choice to move a program that runs.
//!
//! Long programs stand where there was room when they began. When a machine is free now, the one moves that loses most where it is, if it gains enough: what it still has to
//! compute is guessed from its kind's past and from what it has computed itself, and a move costs what moves have cost before.
//! So the last programs of a build do not end on the slowest nodes while home has nothing to do.
//!
//! Nothing goes back and forth: one program moves at a time, only to a CPU that is free, never to where it came from, and after each move it rests for twice as long.

use std::time::Duration;

use super::{CPU_PART_MIN, Followed, Machine, NodeId, Planner, Site, Ticket, computing};

/// A program that should go on elsewhere.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Relocation {
    /// Which.
    pub ticket: Ticket,
    /// Where to.
    pub to: Site,
}

/// A program stays where it is for so long, and wants to compute, before it moves; doubled with each of its moves.
const REST: Duration = Duration::from_secs(3);

/// The same before the first move of one whose kind is known.
const REST_KNOWN: Duration = Duration::from_millis(500);

/// A machine is free for so long before a running program moves there: a build tool starts its next program soon after one has ended.
const FREE_TIME_MIN: Duration = Duration::from_millis(200);

/// After a move that failed, nothing moves for so long; doubled with each failure in a row.
const PAUSE: Duration = Duration::from_secs(1);

/// The longest such time.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// What is left has to take so many times as long where a program is.
const GAIN_FACTOR: f64 = 1.2;

/// And so many seconds longer.
const GAIN_SECONDS_MIN: f64 = 0.5;

/// Seconds that a move costs, until that is known better.
const MOVE_SECONDS: f64 = 0.5;

/// Thousandths of a CPU that a program has to want.
const WANTS_MIN: u32 = 500;

/// What the planner knows of moves.
#[derive(Debug, Default)]
pub(super) struct Moves {
    /// The one that is being made.
    current: Option<Relocation>,
    /// No other begins before.
    next_at: Duration,
    failures: u32,
    /// What they have cost, in seconds.
    cost: Option<f64>,
}

impl Planner {
    /// The program that should move now, if one should. Say what has become of it with [`relocated`](Self::relocated): until then there is no other.
    pub fn relocate(&mut self, now: Duration) -> Option<Relocation> {
        let usual = self.usual_busy();
        let mut is_any_free = self.home.look_if_free(now, 0.0);
        for machine in &mut self.nodes {
            is_any_free |= machine.look_if_free(now, usual);
        }
        if !is_any_free || self.moves.current.is_some() || now < self.moves.next_at {
            return None;
        }
        let candidates = self.tickets.iter().filter_map(|(&ticket, followed)| {
            // What it executes from then on is on the node, too: only where the user wants that does it go.
            let is_needed = followed.executes && self.reluctance <= 1.0;
            let rests = followed.wants < WANTS_MIN || now < followed.rests_until || is_needed;
            let name = followed.program.name();
            if rests || self.pins.stay.iter().any(|stays| stays == name) {
                return None;
            }
            let reluctance = match followed.site {
                Site::Home => self.reluctance,
                Site::Node(_) => 1.0,
            };
            let slowdown = self.slowdown(followed.site, now).max(reluctance);
            let left = self.left(followed, now).as_secs_f64() * slowdown;
            (slowdown > 1.0).then_some((left, ticket))
        });
        let (here, ticket) = candidates.max_by(|(one, first), (other, second)| {
            // Of equals the one that began last.
            one.total_cmp(other).then(first.cmp(second))
        })?;
        let followed = self.tickets.get(&ticket)?;
        let left = self.left(followed, now);
        let home_speed = self.home.speed();
        let cost = self.moves.cost.unwrap_or(MOVE_SECONDS);
        let name = followed.program.name();
        let is_sent = self.reluctance > 1.0 || self.pins.go.iter().any(|goes| goes == name);
        let nodes = self.nodes.iter().enumerate();
        let nodes = nodes.map(|(number, machine)| (Site::Node(NodeId(number as u32)), machine));
        let home = (!is_sent).then_some((Site::Home, &self.home));
        let times = home.into_iter().chain(nodes).filter_map(|(site, machine)| {
            let (load, _) = machine.report.as_ref()?;
            let memory = load.memory_free.saturating_sub(machine.recent_memory);
            let is_possible = followed.site != site
                && followed.came_from != Some(site)
                && machine.is_free_for_long(now)
                && machine.cpu >= self.profiles.required_cpu(&followed.program)
                && memory >= followed.memory;
            let room = machine.room(now, usual).min(1.0);
            is_possible.then(|| (cost + computing(left, home_speed, load) / room, site))
        });
        let (there, to) = times.min_by(|(one, _), (other, _)| one.total_cmp(other))?;
        if here < there * GAIN_FACTOR || here < there + GAIN_SECONDS_MIN {
            return None;
        }
        let relocation = Relocation {
            ticket: Ticket(ticket),
            to,
        };
        // Nobody else gets its place meanwhile.
        self.machine(to).taken += 1000;
        self.moves.current = Some(relocation);
        Some(relocation)
    }

    /// What has become of the move: what it has cost, or that the program is where it was.
    pub fn relocated(&mut self, cost: Option<Duration>, now: Duration) {
        let Some(Relocation { ticket, to }) = self.moves.current.take() else {
            return;
        };
        self.machine(to).leave(1000, 0);
        let moves = &mut self.moves;
        match cost {
            Some(cost) => {
                let before = moves.cost.unwrap_or(MOVE_SECONDS);
                moves.cost = Some(before + (cost.as_secs_f64() - before) * 0.3);
                moves.failures = 0;
            }
            None => {
                moves.next_at = now + PAUSE.saturating_mul(1 << moves.failures.min(6)).min(PAUSE_MAX);
                moves.failures += 1;
            }
        }
        // It may have ended.
        let Some(followed) = self.tickets.get(&ticket.0) else {
            return;
        };
        let carried = self.computed(followed, now.saturating_sub(cost.unwrap_or_default()));
        let Some(followed) = self.tickets.get_mut(&ticket.0) else {
            return;
        };
        if cost.is_none() {
            // The reason is most often one that stays.
            followed.rests_until = Duration::MAX;
            return;
        }
        followed.moves += 1;
        followed.carried = carried;
        followed.looked = (carried, now);
        followed.rests_until = now + REST * (1 << followed.moves.min(16));
        let before = std::mem::replace(&mut followed.site, to);
        followed.came_from = Some(before);
        let (share, memory) = (std::mem::replace(&mut followed.share, 1000), followed.memory);
        self.machine(before).leave(share, memory);
        let machine = self.machine(to);
        machine.taken += 1000;
        machine.taken_max = machine.taken_max.max(machine.taken);
        machine.recent_memory += memory;
    }

    /// The program that was to move waits at this moment: it does not move before it has been seen computing again.
    pub fn postponed(&mut self) {
        let Some(Relocation { ticket, to }) = self.moves.current.take() else {
            return;
        };
        self.machine(to).leave(1000, 0);
        if let Some(followed) = self.tickets.get_mut(&ticket.0) {
            followed.wants = 0;
        }
    }

    /// CPU time that a program has had, as it would be at home: since it was looked at last it has gone on, if it is one that computes.
    fn computed(&self, followed: &Followed, now: Duration) -> Duration {
        let (used, at) = followed.looked;
        match followed.wants < WANTS_MIN {
            true => used,
            false => {
                used + now
                    .saturating_sub(at)
                    .div_f64(self.slowdown(followed.site, now).max(0.01))
            }
        }
    }

    /// CPU time that a program is expected to need yet, as it would be at home. Who has computed for longer than his kind does goes on for as long again, as a rule.
    fn left(&self, followed: &Followed, now: Duration) -> Duration {
        let used = self.computed(followed, now);
        let whole = self.profiles.estimate(&followed.program).cpu;
        match whole.checked_sub(used) {
            Some(left) if !left.is_zero() => left,
            _ => used,
        }
    }

    /// How many times as long computing takes on a machine as on one of home's CPUs alone.
    fn slowdown(&self, site: Site, now: Duration) -> f64 {
        match site {
            Site::Home => self.home.sharing(now) / self.home.part(),
            Site::Node(node) => {
                let machine = &self.nodes[node.index()];
                let speed = machine.speed().max(self.home.speed() / 100.0) * machine.part();
                machine.slowdown(now) * self.home.speed() / speed
            }
        }
    }
}

impl Machine {
    /// Notes whether there is room for a program now.
    fn look_if_free(&mut self, now: Duration, usual: f64) -> bool {
        let is_free = self.room(now, usual) >= CPU_PART_MIN && !self.is_closed();
        self.free_since = is_free.then(|| self.free_since.unwrap_or(now));
        is_free
    }

    fn is_free_for_long(&self, now: Duration) -> bool {
        self.free_since
            .is_some_and(|since| now.saturating_sub(since) >= FREE_TIME_MIN)
    }
}

/// When a program may move for the first time, of whose kind so many runs are known.
pub(super) fn rests_first(runs: u32, now: Duration) -> Duration {
    now + if runs == 0 { REST } else { REST_KNOWN }
}

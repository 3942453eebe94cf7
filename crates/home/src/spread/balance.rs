//! Moves long programs from busy or slow machines to free ones. The planner says which program and when, and the agent moves it.
//!
//! The agent traces a program to move it from home. Where only ancestors may do that ([`Scope`]), the supervisor, which is an ancestor, first has the program permit it.

use std::time::{Duration, Instant};

use afield_image::Call;
use afield_sched::Ticket;

use super::agent::Connection;
use super::programs::Running;
use super::supervisor::{MOVE, Step, Supervisor, Traced};
use super::{caller, sys, ties};
use crate::messages::Answer;
use crate::ptrace_scope::Scope;

/// Between two looks whether a program should move.
const PERIOD: Duration = Duration::from_millis(250);

/// Moving programs.
#[derive(Debug)]
pub struct Balance {
    next: Instant,
    current: Option<Move>,
    /// A program that has to permit its move first, and the thread that does so.
    allowing: Option<(u32, Order)>,
    /// How many have moved.
    pub moves: u64,
}

/// A program that is to move.
#[derive(Debug, Clone, Copy)]
struct Order {
    process: u32,
    ticket: Ticket,
    /// Where to, if not home.
    node: Option<usize>,
}

/// The program that is being moved.
#[derive(Debug)]
struct Move {
    order: Order,
    agent: Connection,
}

impl Default for Balance {
    fn default() -> Self {
        Self {
            next: Instant::now() + PERIOD,
            current: None,
            allowing: None,
            moves: 0,
        }
    }
}

impl Balance {
    /// Whether a program is being moved or about to be: only one moves at a time.
    fn is_moving(&self) -> bool {
        self.current.is_some() || self.allowing.is_some()
    }

    /// Whether this process executes a program only to become one that comes home: it is that program's deputy, or a child with which the deputy tries it.
    pub fn brings_home(&self, process: u32) -> bool {
        let current = self.current.as_ref().map(|current| current.order);
        let current = current.filter(|order| order.node.is_none());
        current
            .is_some_and(|order| order.process == process || caller::parent(process) == Some(order.process))
    }
}

impl Supervisor {
    /// When [`balance`](Self::balance) is due. Programs at home are looked at anyway, so this is for those on nodes.
    pub(super) fn next_balance(&self) -> Option<Instant> {
        let is_worth_it = !self.balance.is_moving() && self.running.is_any_away();
        is_worth_it.then_some(self.balance.next)
    }

    /// Begins to move a program, if one should.
    pub(super) fn balance(&mut self, now: Instant) {
        self.go_on_moving();
        if now < self.balance.next || self.balance.is_moving() {
            return;
        }
        self.balance.next = now + PERIOD;
        self.placing.look_at_home(|| self.running.computing_here());
        let Some((ticket, node)) = self.placing.relocate() else {
            return;
        };
        let Some(process) = self.running.process_of(ticket) else {
            return self.placing.relocated(None);
        };
        // A shell is ready for a moment whenever it begins a program, and then waits for that.
        if self.is_here(process) && caller::ready_thread(process).is_none() {
            return self.placing.postponed();
        }
        if self.is_here(process) && (ties::must_stay(process) || ties::maps_named_object(process)) {
            return self.placing.relocated(None);
        }
        let order = Order {
            process,
            ticket,
            node,
        };
        match self.needs_permission(&order) {
            false => self.move_program(order),
            true => match self.ask_permission(process) {
                Some(thread) => self.balance.allowing = Some((thread, order)),
                None => self.placing.relocated(None),
            },
        }
    }

    /// Whether a program computes at home.
    fn is_here(&self, process: u32) -> bool {
        let is_here = |running: &Running| running.node.is_none();
        self.running.get(process).is_some_and(is_here)
    }

    /// Whether the agent may trace a program only if that allows it.
    fn needs_permission(&self, order: &Order) -> bool {
        order.node.is_some()
            && self.is_here(order.process)
            // The job's first process has permitted it before its first program.
            && Some(order.process) != self.child
            && Scope::here() == Scope::Descendants
    }

    /// Stops a thread of a process that is to permit the move; gives the thread.
    fn ask_permission(&mut self, process: u32) -> Option<u32> {
        let thread = caller::ready_thread(process)?;
        if self.traced.contains_key(&thread) || sys::seize(thread).is_err() {
            return None;
        }
        let traced = Traced {
            step: Step::Allows,
            node: 0,
            since: Instant::now(),
        };
        self.traced.insert(thread, traced);
        sys::interrupt(thread).ok().map(|()| thread)
    }

    /// Has a stopped thread permit the agent to trace its process. Gives the signal with which the thread goes on.
    pub(super) fn allow_agent(&self, thread: u32) -> i32 {
        let agent = self.agent.as_ref().and_then(Connection::agent);
        // If this fails, the agent says why it cannot move the program.
        let Some(agent) = agent.filter(|_| !caller::has_other_filter(thread)) else {
            return 0;
        };
        let allow = Call::new(libc::SYS_prctl, [libc::PR_SET_PTRACER as u64, agent.into()]);
        let made = afield_image::call_once(thread as i32, allow);
        made.map_or(0, |(_, signal)| signal)
    }

    /// Moves the program that had to permit it, once its thread does not stop for that any more.
    pub(super) fn go_on_moving(&mut self) {
        let waits = |(thread, _): &(u32, Order)| {
            let traced = self.traced.get(thread);
            traced.is_some_and(|traced| matches!(traced.step, Step::Allows))
        };
        if self.balance.allowing.as_ref().is_some_and(|one| !waits(one))
            && let Some((_, order)) = self.balance.allowing.take()
        {
            self.move_program(order);
        }
    }

    fn move_program(&mut self, order: Order) {
        match Connection::move_to(&self.spread, order.process, order.node) {
            Ok(agent) if self.wait_for(agent.as_fd(), MOVE).is_ok() => {
                self.balance.current = Some(Move { order, agent });
                // Some of it may have come with the greeting.
                self.hear_of_move();
            }
            _ => self.placing.relocated(None),
        }
    }

    /// The agent says how a move goes.
    pub(super) fn hear_of_move(&mut self) {
        let Some(current) = &mut self.balance.current else {
            return;
        };
        let outcome = loop {
            match current.agent.next::<Answer>() {
                Ok(Some(Answer::Moving(_))) => {}
                Ok(None) => return,
                Ok(Some(Answer::Moved(outcome))) => break outcome.ok(),
                Ok(Some(_)) | Err(_) => break None,
            }
        };
        let Some(Move { order, .. }) = self.balance.current.take() else {
            return;
        };
        let Order {
            process,
            ticket,
            node,
        } = order;
        self.placing.relocated(outcome.as_ref().map(|moved| moved.pause));
        if outcome.is_some() {
            self.balance.moves += 1;
            if node.is_some() {
                self.first_computes(process, Duration::MAX);
            }
            if let Some(running) = self.running.get_mut(process)
                && running.ticket == ticket
            {
                running.node = node;
            }
        }
    }
}

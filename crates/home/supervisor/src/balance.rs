//! Migrates running programs and workers from busy or slow machines to idle ones. The planner proposes the moves,
//! and the agent performs them.

use std::time::{Duration, Instant};

use afield_home_sys::process::ends_within;
use afield_linux::Pid;
use afield_proto::messages::Answer;
use afield_sched::Ticket;

use crate::agent::AgentConnection;
use crate::event_loop::{MOVE, Supervisor};
use crate::programs::{Running, Tracking};
use crate::report::Reason;
use crate::workers::Counters;
use crate::{caller, ties};

/// Interval between checks for processes to migrate.
pub const PERIOD: Duration = Duration::from_millis(250);

/// That interval while the job runs a program whose earlier workers were worth moving.
const PERIOD_WITH_WORKERS: Duration = Duration::from_millis(40);

/// Pause after a search for workers, per process examined. It limits searches to about 1% of a CPU.
const SEARCH_PAUSE: Duration = Duration::from_millis(4);

/// The migrations in progress, and the times for finding more.
#[derive(Debug)]
pub struct Balance {
    next: Instant,
    next_search: Instant,
    moves: Vec<Move>,
}

#[derive(Debug)]
struct Move {
    process: Pid,
    ticket: Ticket,
    /// The index of the target node, or `None` for home.
    node: Option<usize>,
    agent: AgentConnection,
}

impl Default for Balance {
    fn default() -> Self {
        Self {
            next: Instant::now() + PERIOD,
            next_search: Instant::now(),
            moves: Vec::new(),
        }
    }
}

impl Balance {
    /// Returns the processes that are moving, each with its target.
    pub(crate) fn moves(&self) -> impl Iterator<Item = (Pid, Option<usize>)> {
        self.moves.iter().map(|one| (one.process, one.node))
    }
}

impl Move {
    /// Returns the process's pause or the agent's refusal, once the move has ended.
    fn outcome(&mut self) -> Option<Result<Duration, String>> {
        loop {
            match self.agent.next::<Answer>().transpose()? {
                Ok(Answer::Moving(_)) => {}
                Ok(Answer::Moved(result)) => return Some(result.map(|moved| moved.pause)),
                Ok(_) => return Some(Err("the agent's reply is invalid".to_owned())),
                Err(error) => return Some(Err(error.to_string())),
            }
        }
    }
}

impl Supervisor {
    /// Returns when the event loop must next run [`balance`](Self::balance).
    pub(crate) fn next_balance(&self) -> Option<Instant> {
        (!self.running.is_empty()).then_some(self.balance.next)
    }

    /// Looks for new workers, and starts the migrations that the planner recommends.
    pub(crate) fn balance(&mut self, now: Instant) {
        if now < self.balance.next {
            return;
        }
        self.balance.next = match self.placing.expects_workers() {
            true => now + PERIOD_WITH_WORKERS,
            false => now + PERIOD,
        };

        if now >= self.balance.next_search {
            self.balance.next_search = now + SEARCH_PAUSE * self.find_workers();
        }
        self.placing.sample_home_load(|| self.running.computing_here());

        let proposals: Vec<_> = std::iter::from_fn(|| self.placing.relocate()).collect();
        for (ticket, node) in proposals {
            self.follow_proposal(ticket, node);
        }
        // Replies may already have been buffered along with the greetings.
        self.handle_move_messages();
    }

    fn follow_proposal(&mut self, ticket: Ticket, node: Option<usize>) {
        let Some(process) = self.running.process_of(ticket) else {
            return self.placing.relocated(ticket, None);
        };

        // A shell is briefly runnable whenever it starts a program, and then waits for it.
        let may_wait = |running: &Running| running.node.is_none() && running.role != Tracking::Worker;
        if self.running.get(process).is_some_and(may_wait)
            && !self.is_embedded(process)
            && caller::runnable_thread(process).is_none()
        {
            return self.placing.postponed(ticket);
        }
        if self.is_starting_for_pool(process) {
            return self.placing.postponed(ticket);
        }
        self.start_move(process, ticket, node);
    }

    /// Asks the agent for a migration that the planner has reserved.
    pub(crate) fn start_move(&mut self, process: Pid, ticket: Ticket, node: Option<usize>) {
        if self
            .running
            .get(process)
            .is_some_and(|running| running.node.is_none())
        {
            if self.spread.jail.is_some() {
                return self.refused(
                    process,
                    ticket,
                    "a job with a restricted node moves no process from home",
                );
            }
            if ties::must_stay(process) {
                return self.refused(process, ticket, "it runs under fakeroot, or is a build server");
            }
        }

        self.report.rebalances(process, node);
        if self
            .running
            .get(process)
            .is_some_and(|running| running.role == Tracking::Worker && running.node.is_none())
        {
            self.report.remains(process, Reason::Moving);
        }

        let loss = self.placing.loss(ticket).filter(|_| node.is_none());
        match AgentConnection::move_to(&self.spread, process, node, loss) {
            Ok(agent) => match self.wait_for(agent.as_fd(), MOVE) {
                Ok(()) => self.balance.moves.push(Move {
                    process,
                    ticket,
                    node,
                    agent,
                }),
                Err(error) => self.refused(process, ticket, &error.to_string()),
            },
            Err(why) => self.refused(process, ticket, &why),
        }
    }

    fn refused(&mut self, process: Pid, ticket: Ticket, why: &str) {
        let is_alive =
            |running: &Running| running.ticket == ticket && !ends_within(&running.pidfd, Duration::ZERO);
        if !self.running.get(process).is_some_and(is_alive) {
            return self.placing.postponed(ticket);
        }

        self.report.not_rebalanced(process, why);
        self.pools.note_refusal(process);
        self.placing.relocated(ticket, None);
    }

    /// Returns whether `process` calls `execve` as a step of a guest's move home, rather than to start a program.
    /// The deputy does so, and before that its grandchild for a dry run.
    pub(crate) fn is_coming_home(&self, process: Pid) -> bool {
        let is_remote_worker =
            |running: &Running| running.role != Tracking::Program && running.node.is_some();
        let is_awaited = |deputy: Pid| {
            self.running.get(deputy).is_some_and(is_remote_worker)
                || self
                    .balance
                    .moves
                    .iter()
                    .any(|one| one.process == deputy && one.node.is_none())
        };

        self.running.any_remote()
            && self.context.runs_own_program(process) == Some(true)
            && (is_awaited(process)
                || caller::parent(process)
                    .and_then(caller::parent)
                    .is_some_and(is_awaited))
    }

    /// Tells the planner that `process` has migrated. The user, a draining node and the program's own system
    /// calls all cause migrations that the planner did not propose.
    ///
    /// `node` is `None` for home, and for a node that the job does not use. A program there counts as idle at home,
    /// unless that is the embedded node.
    pub(crate) fn follow_move(&mut self, process: Pid, node: Option<usize>, pause: Duration) {
        // The result of an earlier proposal arrives on another connection, and must not override this migration.
        self.handle_move_messages();
        self.adopt_moved(process);
        if node.is_none() {
            self.adopt_returned(process);
        }

        // The process may already have executed another program.
        let has_moved =
            |running: &&mut Running| running.role != Tracking::Program || running.started.elapsed() >= pause;
        let Some(running) = self.running.get_mut(process).filter(has_moved) else {
            return;
        };
        arrive(running, process, node);
        self.placing.moved(running.ticket, node, pause);
    }

    /// Handles the agent's reports about the migrations in progress.
    pub(crate) fn handle_move_messages(&mut self) {
        for mut one in std::mem::take(&mut self.balance.moves) {
            match one.outcome() {
                None => self.balance.moves.push(one),
                Some(Ok(pause)) => self.complete(&one, pause),
                Some(Err(why)) => self.refused(one.process, one.ticket, &why),
            }
        }
    }

    fn complete(
        &mut self,
        &Move {
            process,
            ticket,
            node,
            ..
        }: &Move,
        pause: Duration,
    ) {
        self.placing.relocated(ticket, Some(pause));
        if let Some(running) = self
            .running
            .get_mut(process)
            .filter(|running| running.ticket == ticket)
        {
            arrive(running, process, node);
        }

        // More workers may be waiting for their turn.
        self.balance.next = Instant::now();
    }
}

/// Records a process's new machine, from which its next samples come.
fn arrive(running: &mut Running, process: Pid, node: Option<usize>) {
    match (std::mem::replace(&mut running.node, node), node) {
        (None, Some(_)) => running.counters = Counters::default(),
        (Some(_), None) => {
            // Home's kernel has kept counting, also for the deputy.
            if let (Ok(counters), Some((_, used))) = (Counters::at_home(process), caller::state(process)) {
                (running.counters, running.before, running.used.cpu) = (counters, used.cpu, Duration::ZERO);
            }
        }
        _ => {}
    }
}

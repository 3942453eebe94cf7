//! The two run queues: one for programs that must run at home, and one for programs that can run anywhere.
//!
//! Nodes take only from the second queue. Home drains the first queue before it takes from the second.
//! Programs are ordered by priority, then by arrival. Each queue has its own briefly held lock, which
//! consumers skip when the queue is empty.

use std::collections::BTreeMap;
use std::sync::PoisonError;
use std::sync::atomic::Ordering;

// `tests/interleavings` compiles this file with loom's versions of these.
use crate::sync::{Mutex, MutexGuard, atomic::AtomicUsize};

/// Selects a run queue: for programs that must run at home, or for those that can run anywhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum QueueKind {
    /// The program must run at home.
    Home,
    /// The program may run on any machine.
    Any,
}

/// A job's sort key in a run queue: (negated priority, arrival number). The negation puts the highest
/// priority first.
type Rank = (i64, i64);

#[derive(Debug)]
struct Queue<Job> {
    length: AtomicUsize,
    jobs: Mutex<BTreeMap<Rank, Job>>,
}

impl<Job> Default for Queue<Job> {
    fn default() -> Self {
        Self {
            length: AtomicUsize::new(0),
            jobs: Mutex::default(),
        }
    }
}

impl<Job> Queue<Job> {
    fn is_empty(&self) -> bool {
        self.length.load(Ordering::SeqCst) == 0
    }

    /// Locks the run queue and calls `change` on its jobs. Afterwards updates `length`, the job count that
    /// other threads read without the lock.
    fn with<T>(&self, change: impl FnOnce(&mut BTreeMap<Rank, Job>) -> T) -> T {
        let mut jobs: MutexGuard<'_, _> = self.jobs.lock().unwrap_or_else(PoisonError::into_inner);
        let result = change(&mut jobs);
        self.length.store(jobs.len(), Ordering::SeqCst);
        result
    }

    /// Removes and returns the first job that satisfies `fits`.
    fn take(&self, fits: impl Fn(&Job) -> bool) -> Option<Job> {
        if self.is_empty() {
            return None;
        }
        self.with(|jobs| {
            let rank = jobs.iter().find(|(_, job)| fits(job)).map(|(rank, _)| *rank)?;
            jobs.remove(&rank)
        })
    }
}

fn take_out<Job>(jobs: &mut BTreeMap<Rank, Job>, is_it: impl Fn(&Job) -> bool) -> Vec<(Rank, Job)> {
    let found = jobs.iter().filter(|(_, job)| is_it(job));
    let ranks: Vec<Rank> = found.map(|(rank, _)| *rank).collect();
    ranks
        .into_iter()
        .filter_map(|rank| jobs.remove_entry(&rank))
        .collect()
}

/// The run queues for programs that are waiting for a machine. One holds programs that must run at home; the
/// other holds programs that can run anywhere.
#[derive(Debug)]
pub struct RunQueues<Job> {
    home: Queue<Job>,
    any: Queue<Job>,
    arrivals: AtomicUsize,
}

impl<Job> Default for RunQueues<Job> {
    fn default() -> Self {
        Self {
            home: Queue::default(),
            any: Queue::default(),
            arrivals: AtomicUsize::new(0),
        }
    }
}

impl<Job> RunQueues<Job> {
    fn queue(&self, line: QueueKind) -> &Queue<Job> {
        match line {
            QueueKind::Home => &self.home,
            QueueKind::Any => &self.any,
        }
    }

    /// Enqueues a job. Higher priorities run first.
    pub fn push(&self, line: QueueKind, priority: i32, job: Job) {
        let arrival = self.arrivals.fetch_add(1, Ordering::SeqCst) as i64;
        self.queue(line)
            .with(|jobs| jobs.insert((-i64::from(priority), arrival), job));
    }

    /// Adds a job to the run queue `line`, ahead of other jobs with equal priority.
    pub fn push_front(&self, line: QueueKind, priority: i32, job: Job) {
        let arrival = self.arrivals.fetch_add(1, Ordering::SeqCst) as i64;
        self.queue(line)
            .with(|jobs| jobs.insert((-i64::from(priority), -arrival), job));
    }

    /// Returns the total number of jobs waiting in the home-only and run-anywhere queues.
    pub fn len(&self) -> usize {
        self.home.length.load(Ordering::SeqCst) + self.any.length.load(Ordering::SeqCst)
    }

    /// Dequeues the first waiting job that satisfies `fits`, to run it on a node. Jobs that must run at home
    /// are not considered.
    pub fn take_for_node(&self, fits: impl Fn(&Job) -> bool) -> Option<Job> {
        self.any.take(fits)
    }

    /// Dequeues a job to run at home. Home-only jobs come first. If there are none, takes the first job that
    /// satisfies `fits` from the run-anywhere queue.
    pub fn take_for_home(&self, fits: impl Fn(&Job) -> bool) -> Option<Job> {
        self.home.take(|_| true).or_else(|| self.any.take(fits))
    }

    /// Returns true if no job is waiting in the home-only or the run-anywhere queue.
    pub fn is_empty(&self) -> bool {
        self.home.is_empty() && self.any.is_empty()
    }

    /// Removes all jobs that satisfy `is_it` from the run queues, and returns those jobs.
    pub fn remove(&self, is_it: impl Fn(&Job) -> bool) -> Vec<Job> {
        let queues = [&self.home, &self.any].into_iter();
        queues
            .flat_map(|queue| queue.with(|jobs| take_out(jobs, &is_it)))
            .map(|(_, job)| job)
            .collect()
    }

    /// Sets the priority of all jobs that satisfy `is_it`, keeping their arrival order. Returns `false` if
    /// none match.
    pub fn set_priority(&self, priority: i32, is_it: impl Fn(&Job) -> bool) -> bool {
        let change = |queue: &Queue<Job>| {
            queue.with(|jobs| {
                let moved = take_out(jobs, &is_it);
                let found = !moved.is_empty();
                jobs.extend(
                    moved
                        .into_iter()
                        .map(|((_, arrival), job)| ((-i64::from(priority), arrival), job)),
                );
                found
            })
        };
        let at_home = change(&self.home);
        change(&self.any) || at_home
    }

    /// Calls `show(job, priority)` for each job in a queue, in order, and returns the results.
    pub fn list<T>(&self, line: QueueKind, show: impl Fn(&Job, i32) -> T) -> Vec<T> {
        self.queue(line).with(|jobs| {
            jobs.iter()
                .map(|((urgency, _), job)| show(job, -urgency as i32))
                .collect()
        })
    }
}

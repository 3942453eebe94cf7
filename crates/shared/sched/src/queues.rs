//! The two run queues: one for programs that must run at home, and one for programs that can run anywhere.
//!
//! Nodes take only from the second queue. Home drains the first queue before it takes from the second.
//! Programs are ordered by priority, then by arrival. Each queue has its own briefly held lock, which
//! consumers skip when the queue is empty.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

/// Which queue a program waits in.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum QueueKind {
    /// The program must run at home.
    Home,
    /// The program may run on any machine.
    Any,
}

/// A queue's sort key: the priority, negated so that the highest comes first, then the arrival number.
type Rank = (i64, u64);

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

    /// Runs `change` on the locked queue and updates the cached length.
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

/// Two queues of programs that are waiting for capacity: one for those that must run at home, and one for
/// those that can run anywhere.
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
        let arrival = self.arrivals.fetch_add(1, Ordering::SeqCst) as u64;
        self.queue(line)
            .with(|jobs| jobs.insert((-i64::from(priority), arrival), job));
    }

    /// Dequeues a job for a node: the first that may run on any machine and satisfies `fits`.
    pub fn take_for_node(&self, fits: impl Fn(&Job) -> bool) -> Option<Job> {
        self.any.take(fits)
    }

    /// Dequeues a job for home: a home-only job if there is one, otherwise the first that may run on any
    /// machine and satisfies `fits`.
    pub fn take_for_home(&self, fits: impl Fn(&Job) -> bool) -> Option<Job> {
        self.home.take(|_| true).or_else(|| self.any.take(fits))
    }

    /// Returns whether both queues are empty.
    pub fn is_empty(&self) -> bool {
        self.home.is_empty() && self.any.is_empty()
    }

    /// Removes and returns all jobs that satisfy `is_it`.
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

    /// Maps each job in a queue and its priority through `show`, in queue order.
    pub fn list<T>(&self, line: QueueKind, show: impl Fn(&Job, i32) -> T) -> Vec<T> {
        self.queue(line).with(|jobs| {
            jobs.iter()
                .map(|((urgency, _), job)| show(job, -urgency as i32))
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Random;
    use std::sync::Barrier;

    #[test]
    fn home_prefers_home_only_jobs_and_nodes_skip_them() {
        let queues = RunQueues::default();
        assert!(queues.is_empty());
        for (line, priority, job) in [
            (QueueKind::Any, 0, "a"),
            (QueueKind::Home, 0, "h"),
            (QueueKind::Any, 0, "b"),
            (QueueKind::Any, 5, "urgent"),
            (QueueKind::Home, -1, "late"),
        ] {
            queues.push(line, priority, job);
        }
        assert_eq!(
            queues.list(QueueKind::Any, |job, priority| (*job, priority)),
            [("urgent", 5), ("a", 0), ("b", 0)]
        );
        assert_eq!(queues.take_for_node(|job| *job != "urgent"), Some("a"));
        assert_eq!(queues.take_for_home(|_| true), Some("h"));
        assert!(queues.set_priority(9, |job| *job == "b") && !queues.set_priority(9, |job| *job == "x"));
        assert_eq!(queues.take_for_home(|_| false), Some("late"));
        assert_eq!(queues.take_for_home(|_| false), None);
        assert_eq!(queues.take_for_home(|_| true), Some("b"));
        assert_eq!(queues.remove(|_| true), ["urgent"]);
        assert_eq!(queues.take_for_node(|_| true), None);
    }

    /// Each job is taken exactly once, by an eligible machine, however the threads interleave.
    #[test]
    fn machines_dequeue_concurrently() {
        const JOBS: u64 = 1000;
        let queues = RunQueues::default();
        let start = Barrier::new(5);
        let left = AtomicUsize::new(JOBS as usize);
        let add = |adder: u64| {
            let mut random = Random::new(adder);
            start.wait();
            for number in 0..JOBS / 2 {
                // Odd-numbered jobs must run at home.
                let line = if adder == 1 {
                    QueueKind::Home
                } else {
                    QueueKind::Any
                };
                queues.push(line, random.index(3) as i32, number * 2 + adder);
            }
        };
        let take = |is_home: bool| {
            start.wait();
            let mut taken = Vec::new();
            while left.load(Ordering::SeqCst) > 0 {
                let job = match is_home {
                    true => queues.take_for_home(|_| true),
                    false => queues.take_for_node(|_| true),
                };
                match job {
                    Some(job) => {
                        left.fetch_sub(1, Ordering::SeqCst);
                        taken.push((job, is_home));
                    }
                    None => std::thread::yield_now(),
                }
            }
            taken
        };
        let mut all: Vec<(u64, bool)> = std::thread::scope(|scope| {
            for adder in 0..2 {
                scope.spawn(move || add(adder));
            }
            let takers = [true, false, false].map(|is_home| scope.spawn(move || take(is_home)));
            takers
                .into_iter()
                .flat_map(|taker| taker.join().unwrap())
                .collect()
        });
        assert!(all.iter().all(|(job, is_home)| job % 2 == 0 || *is_home));
        all.sort_unstable();
        let numbers: Vec<u64> = all.iter().map(|(job, _)| *job).collect();
        assert_eq!(numbers, (0..JOBS).collect::<Vec<_>>());
    }
}

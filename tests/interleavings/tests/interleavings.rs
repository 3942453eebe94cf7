//! Checks the run queues under every interleaving of their locks and atomics:
//! `cargo test -p afield-interleavings --features loom`.

#[allow(dead_code, reason = "only the methods that can race are checked")]
#[path = "../../../crates/shared/sched/src/queues.rs"]
mod queues;

use std::sync::Arc;

use loom::sync;
use loom::thread::JoinHandle;
use queues::QueueKind::{Any, Home};
use queues::{QueueKind, RunQueues};

type Queues = RunQueues<char>;

fn queues(jobs: &[(QueueKind, char)]) -> Arc<Queues> {
    let queues = Queues::default();
    jobs.iter().for_each(|&(kind, job)| queues.push(kind, 0, job));
    Arc::new(queues)
}

fn spawn<T: Send + 'static>(queues: &Arc<Queues>, work: fn(&Queues) -> T) -> JoinHandle<T> {
    let queues = Arc::clone(queues);
    loom::thread::spawn(move || work(&queues))
}

fn node(queues: &Queues) -> Option<char> {
    queues.take_for_node(|_| true)
}

fn home(queues: &Queues) -> Option<char> {
    queues.take_for_home(|_| true)
}

#[test]
fn each_job_is_taken_once_by_a_machine_that_may_run_it() {
    loom::model(|| {
        let queues = queues(&[(Any, 'a')]);
        let takers = [spawn(&queues, node), spawn(&queues, home)];
        queues.push(Home, 0, 'h');
        queues.push(Any, 0, 'b');
        let taken = takers.map(|taker| taker.join().unwrap());
        assert!(taken[0] != Some('h') && taken.contains(&Some('a')));
        let mut all: Vec<char> = taken
            .into_iter()
            .flatten()
            .chain(std::iter::from_fn(|| home(&queues)))
            .collect();
        all.sort_unstable();
        assert_eq!(all, ['a', 'b', 'h']);
    });
}

#[test]
fn home_takes_its_own_jobs_first_and_then_helps() {
    loom::model(|| {
        let queues = queues(&[(Any, 'a'), (Any, 'b'), (Home, 'h')]);
        let other = spawn(&queues, node);
        assert_eq!(home(&queues), Some('h'));
        let mut rest = [home(&queues), other.join().unwrap()];
        rest.sort_unstable();
        assert_eq!(rest, [Some('a'), Some('b')]);
    });
}

#[test]
fn a_job_is_either_removed_or_started_while_its_priority_changes() {
    loom::model(|| {
        let queues = queues(&[(Any, 'a')]);
        let raised = spawn(&queues, |queues| queues.set_priority(1, |_| true));
        let removed = spawn(&queues, |queues| queues.remove(|_| true).pop());
        assert_eq!(node(&queues).xor(removed.join().unwrap()), Some('a'));
        raised.join().unwrap();
        assert!(queues.is_empty());
    });
}

#[test]
fn a_preempted_job_continues_before_a_new_one() {
    loom::model(|| {
        let queues = queues(&[]);
        let arrival = spawn(&queues, |queues| queues.push(Any, 0, 'n'));
        queues.push_front(Any, 0, 'p');
        assert_eq!(node(&queues), Some('p'));
        arrival.join().unwrap();
        assert_eq!(node(&queues), Some('n'));
    });
}

/// Locking one run queue does not block the other. The test dequeues from one queue while `list` holds the
/// other's lock. With a shared lock, this would deadlock.
#[test]
fn one_locked_queue_does_not_block_the_other() {
    loom::model(|| {
        let queues = queues(&[(Home, 'h'), (Any, 'a'), (Any, 'b')]);
        assert_eq!(
            queues.list(Home, |_, _| spawn(&queues, node).join().unwrap()),
            [Some('a')]
        );
        assert_eq!(
            queues.list(Any, |_, _| spawn(&queues, home).join().unwrap()),
            [Some('h')]
        );
    });
}

//! Lets threads share a task such as a flush, which is good for all that have asked before it began.

use afield_sync::{Condvar, Mutex};

/// The runs of one task. They never overlap.
#[derive(Debug, Default)]
pub struct Rounds {
    counts: Mutex<Counts>,
    finished: Condvar,
}

#[derive(Debug, Default)]
struct Counts {
    begun: u64,
    finished: u64,
}

impl Rounds {
    /// Returns after a run that has begun during this call: that of `task`, or another thread's.
    pub fn join(&self, task: impl FnOnce()) {
        let counts = self.counts.lock();
        let round = counts.begun + 1;
        let must_wait = |counts: &mut Counts| counts.finished < counts.begun.min(round);
        let mut counts = self.finished.wait_while(counts, must_wait);
        if counts.finished >= round {
            return;
        }

        counts.begun = round;
        drop(counts);
        task();

        self.counts.lock().finished = round;
        self.finished.notify_all();
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
    use std::thread;

    use super::*;

    #[test]
    fn a_run_covers_everything_before_the_call() {
        let (rounds, running) = (Rounds::default(), <Mutex<_>>::new(()));
        let (stored, flushed) = (AtomicU64::new(0), AtomicU64::new(0));
        let flush = || {
            let (_alone, seen) = (running.try_lock().unwrap(), stored.load(SeqCst));
            thread::yield_now();
            flushed.store(seen, SeqCst);
        };

        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        let own = stored.fetch_add(1, SeqCst) + 1;
                        rounds.join(flush);
                        assert!(flushed.load(SeqCst) >= own);
                    }
                });
            }
        });
    }
}

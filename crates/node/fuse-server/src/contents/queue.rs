//! A work queue for the content cache's threads.

use std::collections::VecDeque;
use std::time::Instant;

use afield_sync::Condvar;
use afield_sync::Mutex;

#[derive(Debug)]
struct QueueState<T> {
    waiting: VecDeque<(T, usize)>,
    weight: usize,
    /// Number of items that worker threads have dequeued and are still processing.
    taken: usize,
}

impl<T> QueueState<T> {
    fn is_busy(&self) -> bool {
        self.taken > 0 || !self.waiting.is_empty()
    }

    /// Dequeues an item. The caller must decrement `taken` after processing it.
    fn next(&mut self) -> Option<T> {
        let (thing, weight) = self.waiting.pop_front()?;
        self.weight -= weight;
        self.taken += 1;
        Some(thing)
    }
}

#[derive(Debug)]
pub struct Queue<T> {
    inside: Mutex<QueueState<T>>,
    not_empty: Condvar,
    done: Condvar,
}

impl<T> Default for Queue<T> {
    fn default() -> Self {
        let inside = QueueState {
            waiting: VecDeque::new(),
            weight: 0,
            taken: 0,
        };
        Self {
            inside: Mutex::new(inside),
            not_empty: Condvar::new(),
            done: Condvar::new(),
        }
    }
}

impl<T> Queue<T> {
    /// Returns the total weight of the queued items, by which the caller bounds the queue.
    pub fn weight(&self) -> usize {
        self.inside.lock().weight
    }

    pub fn push(&self, thing: T, weight: usize) {
        let mut inside = self.inside.lock();
        inside.weight += weight;
        inside.waiting.push_back((thing, weight));
        drop(inside);
        self.not_empty.notify_one();
    }

    /// Calls `work` on each queued item, forever. Blocks while the queue is empty.
    pub fn serve(&self, mut work: impl FnMut(T)) -> ! {
        loop {
            work(self.take());
            self.inside.lock().taken -= 1;
            self.done.notify_all();
        }
    }

    /// Processes the remaining queued items on the calling thread, and waits for the worker threads to finish
    /// theirs. Gives up at the time `until`, in case the disk hangs.
    pub fn finish(&self, until: Instant, mut work: impl FnMut(T)) {
        let mut inside = self.inside.lock();
        while inside.is_busy() {
            let left = until.saturating_duration_since(Instant::now());
            if !left.is_zero()
                && let Some(thing) = inside.next()
            {
                drop(inside);
                work(thing);
                inside = self.inside.lock();
                inside.taken -= 1;
                self.done.notify_all();
                continue;
            }
            if left.is_zero() {
                return;
            }
            inside = self.done.wait_timeout(inside, left).0;
        }
    }

    /// Returns whether any item is queued or being processed.
    pub fn is_busy(&self) -> bool {
        self.inside.lock().is_busy()
    }

    fn take(&self) -> T {
        let mut inside = self.inside.lock();
        loop {
            if let Some(thing) = inside.next() {
                return thing;
            }
            inside = self.not_empty.wait(inside);
        }
    }
}

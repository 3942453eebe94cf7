//! Worker threads for blocking calls, and cancellation of those calls.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use afield_home_sys::interrupt::Flag;
use afield_home_sys::process;
use afield_linux::{Errno, Pid};
use afield_sync::{Condvar, Mutex, MutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, rank};

/// Stack size of a worker thread. Its deepest call chain is sending a reply.
const STACK_BYTES: usize = 64 << 10;

/// Maximum number of concurrently blocked calls per guest.
const TASKS_MAX: usize = 8192;

/// A task for a worker thread. The closure must send its own reply.
pub type Work = Box<dyn FnOnce(&mut Worker<'_>) + Send>;

/// A guest's potentially blocking call that is queued for, or running on, one of the deputy's worker threads.
#[derive(Debug)]
struct Task {
    /// The id of the node's request that this task executes. A cancellation names the task by this id.
    id: u64,
    flag: Arc<Flag>,
    /// The worker's thread id, or 0 while the task is queued.
    tid: Pid,
}

/// The deputy's pool of worker threads and their task queue.
#[derive(Default)]
pub struct Workers {
    queue: Mutex<Queue, rank::WorkerQueue>,
    arrived: Condvar,
    /// Number of spawned threads that have not yet entered the worker loop.
    starting: AtomicU32,
    /// Each worker holds this for reading, except while it is blocked in a system call.
    quiesce_lock: RwLock<(), rank::WorkerGate>,
}

#[derive(Default)]
struct Queue {
    waiting: VecDeque<(Arc<Flag>, Work)>,
    /// All of the guest's calls that are queued for, or running on, worker threads.
    tasks: Vec<Task>,
    /// Number of idle workers, including those still starting.
    idle: usize,
}

impl std::fmt::Debug for Workers {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Workers").finish_non_exhaustive()
    }
}

/// The context passed to a task running on a worker thread.
pub struct Worker<'a> {
    quiesce_lock: &'a RwLock<(), rank::WorkerGate>,
    /// The task's cancellation flag.
    flag: Arc<Flag>,
    gate: Option<RwLockReadGuard<'a, ()>>,
}

impl Worker<'_> {
    /// Runs a potentially blocking system call on this worker thread. The call can fail with a spurious
    /// `EINTR` (or `-EINTR`); check [`cancelled`](Self::cancelled) to see whether it was really cancelled.
    pub fn wait<T>(&mut self, call: impl FnOnce(&Flag) -> T) -> T {
        self.gate = None;
        let result = call(&self.flag);
        self.gate = Some(self.quiesce_lock.read());
        result
    }

    /// Returns whether the guest's call that this worker thread is executing has been cancelled.
    pub fn cancelled(&self) -> bool {
        self.flag.is_set()
    }

    /// Returns whether the guest's call has reached the kernel. A cancelled call may not have.
    pub fn has_begun(&self) -> bool {
        self.flag.has_begun()
    }
}

/// While this exists, no worker thread runs the deputy's code or holds one of its locks.
pub struct Quiesced<'a> {
    _workers: RwLockWriteGuard<'a, ()>,
    _queue: MutexGuard<'a, Queue>,
}

impl Workers {
    /// Queues `work` for a worker thread. Fails with `EAGAIN` if no worker can be provided.
    pub(crate) fn submit(self: &Arc<Self>, id: u64, work: Work) -> Result<(), Errno> {
        let mut queue = self.queue.lock();
        if queue.tasks.len() >= TASKS_MAX {
            return Err(Errno::EAGAIN);
        }
        if !self.ensure_idle_worker(&mut queue) {
            return Err(Errno::EAGAIN);
        }

        let flag = Arc::new(Flag::default());
        queue.tasks.push(Task {
            id,
            flag: Arc::clone(&flag),
            tid: Pid::NONE,
        });
        queue.waiting.push_back((flag, work));
        debug_assert!(
            queue.waiting.len() <= queue.idle,
            "a task would wait for a blocked worker"
        );
        drop(queue);
        self.arrived.notify_one();
        Ok(())
    }

    /// Ensures that an idle worker exists, before a lower `RLIMIT_NPROC` can prevent creating threads.
    pub(crate) fn reserve_worker(self: &Arc<Self>) {
        self.ensure_idle_worker(&mut self.queue.lock());
    }

    /// Ensures that an idle worker exists, spawning one if needed. Returns `false` on failure.
    fn ensure_idle_worker(self: &Arc<Self>, queue: &mut Queue) -> bool {
        if queue.idle > queue.waiting.len() {
            return true;
        }
        self.starting.fetch_add(1, Ordering::SeqCst);
        let workers = Arc::clone(self);
        let started = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || workers.work());
        if started.is_err() {
            self.starting.fetch_sub(1, Ordering::SeqCst);
            return false;
        }
        queue.idle += 1;
        true
    }

    /// Interrupts the guest's call `id`, which is queued for or blocked on a worker thread. An unknown id is
    /// ignored, since that call has already been answered.
    pub(crate) fn cancel(&self, id: u64) {
        let queue = self.queue.lock();
        if let Some(task) = queue.tasks.iter().find(|task| task.id == id) {
            // The lock keeps `tid` valid: a worker removes its task from the list before starting another.
            task.flag.interrupt(task.tid);
        }
    }

    /// Waits until no worker thread is still starting. A new thread briefly holds a lock in the standard
    /// library; a fork at that moment would leave it locked in the child, which could then never start a
    /// thread.
    pub(crate) fn await_starting(&self) {
        while self.starting.load(Ordering::SeqCst) > 0 {
            std::thread::yield_now();
        }
    }

    /// The main loop of a worker thread.
    fn work(&self) {
        let tid = process::thread_id();
        let mut queue = self.queue.lock();
        self.starting.fetch_sub(1, Ordering::SeqCst);

        loop {
            let Some((flag, work)) = queue.waiting.pop_front() else {
                queue = self.arrived.wait(queue);
                continue;
            };

            queue.idle -= 1;
            for task in &mut queue.tasks {
                if Arc::ptr_eq(&task.flag, &flag) {
                    task.tid = tid;
                }
            }

            drop(queue);
            {
                let mut worker = Worker {
                    quiesce_lock: &self.quiesce_lock,
                    flag: Arc::clone(&flag),
                    gate: Some(self.quiesce_lock.read()),
                };
                work(&mut worker);
            }

            queue = self.queue.lock();
            queue.tasks.retain(|task| !Arc::ptr_eq(&task.flag, &flag));
            queue.idle += 1;
            debug_assert!(
                queue.waiting.len() <= queue.tasks.len(),
                "a queued task cannot be cancelled"
            );
        }
    }

    /// Pauses the worker threads. Calls that are blocked in the kernel stay blocked.
    pub fn quiesce(&self) -> Quiesced<'_> {
        self.await_starting();
        Quiesced {
            _workers: self.quiesce_lock.write(),
            _queue: self.queue.lock(),
        }
    }

    /// Interrupts all of the guest's calls that are queued or running on worker threads. Returns whether they
    /// all ended within `timeout`.
    pub fn cancel_all(&self, timeout: Duration) -> bool {
        for task in &self.queue.lock().tasks {
            task.flag.interrupt(task.tid);
        }
        let deadline = Instant::now() + timeout;
        while !self.queue.lock().tasks.is_empty() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }
}

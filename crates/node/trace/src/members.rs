//! Stops a thread of a contained job for the end of a single call.
//!
//! Such a thread has no tracer. But a few FUSE replies need it to stop before it returns: to wait for an invalidation, or to have its
//! result corrected. A worker then attaches to it while it waits for the reply, and detaches at that stop. If a debugger has the thread,
//! the reply is sent without.
//!
//! Attaching blocks while the process is in `execve`, which may be waiting for that very reply. So each thread has its own worker, and a
//! watchdog sends the replies of blocked workers. Such a process then stops just after its `execve`.
//!
//! Without subordinate IDs, a compiler stops for each system header. So a FUSE reader that may block acts as the worker itself, the
//! stops of different threads share no lock, and they wake neither the watchdog nor the tracer one by one.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use afield_context::tracer::Correction;
use afield_context::{Context, threads};
use afield_guests::GuestThread;
use afield_guests::sys::process;
use afield_guests::sys::seccomp::Answer;
use afield_linux::{Errno, Pid, ptrace};
use afield_sync::{Condvar, Mutex, MutexGuard};
use afield_tree::Tree;

use crate::orders::answer_call;
use crate::result_fixup::Fixup;
use crate::{Order, log_failure, restarts};

const WATCHDOG_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum number of workers that wait for work.
const IDLE_MAX: usize = 16;
/// The number of tables of stops. Each is locked while one of its threads is detached from.
const SHARDS: usize = 64;

/// Lets the thread's call proceed. The argument tells whether the thread will stop at its end.
type Release = Box<dyn FnOnce(&Context, bool) + Send>;

pub(crate) struct MemberStops {
    context: Arc<Context>,
    tree: Arc<Tree>,
    shards: [Mutex<HashMap<Pid, Stop>>; SHARDS],
    workers: Mutex<Workers>,
    has_work: Condvar,
    /// Whether the watchdog is awake. Set only under `workers`.
    is_watched: AtomicBool,
    watched: Condvar,
    /// Changed only under `workers`.
    is_invalidating: AtomicBool,
    invalidated: Condvar,
}

#[derive(Default)]
struct Workers {
    /// The threads that await a worker.
    queue: VecDeque<Pid>,
    /// The number of workers that have no thread, and for which none is queued.
    idle: usize,
    has_watchdog: bool,
}

#[derive(Default)]
struct Stop {
    fixup: Fixup,
    /// Empty once the thread may proceed.
    releases: Vec<Release>,
    worker: Option<Pid>,
}

fn sending(reply: Vec<u8>) -> Release {
    Box::new(move |context, _| context.kernel.send_reply(&reply))
}

impl std::fmt::Debug for MemberStops {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.write_str("MemberStops")
    }
}

impl MemberStops {
    pub fn new(context: &Arc<Context>, tree: Arc<Tree>) -> Arc<Self> {
        Arc::new(Self {
            context: Arc::clone(context),
            tree,
            shards: std::array::from_fn(|_| Mutex::default()),
            workers: Mutex::default(),
            has_work: Condvar::new(),
            is_watched: AtomicBool::new(false),
            watched: Condvar::new(),
            is_invalidating: AtomicBool::new(false),
            invalidated: Condvar::new(),
        })
    }

    /// Executes a command if it concerns a member. Returns those that the tracer must get.
    pub fn take(self: &Arc<Self>, order: Order) -> Option<Order> {
        let is_member = |tid| self.context.guests.member(tid).is_some();

        match order {
            Order::BeginInvalidation | Order::EndInvalidation if self.context.guests.are_contained() => {
                let (_workers, begins) = (self.workers.lock(), matches!(order, Order::BeginInvalidation));
                self.is_invalidating.store(begins, Ordering::SeqCst);
                self.invalidated.notify_all();
                return Some(order);
            }
            Order::ReplyAndStop { tid, reply } if is_member(tid) => self.stop(tid, |_| (), sending(reply)),
            Order::ReplyInterrupted { tid, reply } if is_member(tid) => {
                self.stop(tid, |fixup| fixup.restart = true, sending(reply))
            }
            Order::Correct {
                tid,
                correction,
                reply,
            } if is_member(tid) => {
                self.stop(tid, |fixup| fixup.correction = Some(correction), sending(reply));
            }
            // The thread is stopped already.
            Order::AnswerInterrupted {
                listener,
                notification,
                error,
                ..
            } if listener.is_diverted(notification) => {
                answer_call(&listener, notification, Answer::Result(error));
            }
            Order::AnswerInterrupted {
                tid,
                listener,
                notification,
                error,
            } if is_member(tid) => {
                // Without a stop, the program could see the kernel's internal code.
                let answer = move |_: &Context, stops| {
                    answer_call(
                        &listener,
                        notification,
                        Answer::Result(if stops { error } else { Errno::EINTR.negated() }),
                    );
                };
                self.stop(tid, |_| (), Box::new(answer));
            }
            Order::Watch { tid, then, .. } if is_member(tid) => then.0(),
            Order::AnswerReceived { answer, .. } if is_member(answer.tid) => answer.send(),
            order => return Some(order),
        }
        None
    }

    /// Like [`Order::Correct`], but the calling thread is the worker.
    pub fn correct_here(self: &Arc<Self>, tid: Pid, correction: Correction, reply: Vec<u8>) {
        if self.add(tid, |fixup| fixup.correction = Some(correction), sending(reply)) {
            match self.wake_watchdog() {
                Ok(()) => self.attend(tid),
                Err(error) => self.give_up(tid, &error),
            }
        }
    }

    /// Returns whether a member has stopped in the last few milliseconds.
    pub fn are_active(&self) -> bool {
        self.is_watched.load(Ordering::SeqCst)
    }

    fn stop(self: &Arc<Self>, tid: Pid, plan: impl FnOnce(&mut Fixup), release: Release) {
        if self.add(tid, plan, release)
            && let Err(error) = self.wake_watchdog().and_then(|()| self.assign(tid))
        {
            self.give_up(tid, &error);
        }
    }

    fn shard(&self, tid: Pid) -> MutexGuard<'_, HashMap<Pid, Stop>> {
        self.shards[tid.get() as usize % SHARDS].lock()
    }

    /// Records what is to be done at a thread's stop. Returns true if the thread needs a worker.
    fn add(&self, tid: Pid, plan: impl FnOnce(&mut Fixup), release: Release) -> bool {
        let mut stops = self.shard(tid);
        let entry = stops.entry(tid);
        let is_new = matches!(entry, Entry::Vacant(_));
        let stop = entry.or_default();
        plan(&mut stop.fixup);

        // One call can make several requests.
        if !is_new && stop.releases.is_empty() {
            drop(stops);
            release(&self.context, true);
        } else {
            stop.releases.push(release);
        }
        is_new
    }

    fn give_up(&self, tid: Pid, error: &io::Error) {
        tracing::warn!("killing thread {tid}, for which no worker can be started: {error}");
        log_failure(tid, "killing", afield_linux::process::kill(tid, libc::SIGKILL));
        self.release(tid, false);
    }

    fn start(self: &Arc<Self>, name: &str, body: fn(&Self)) -> io::Result<()> {
        let stops = Arc::clone(self);
        threads::start(name, move || body(&stops))
    }

    fn assign(self: &Arc<Self>, tid: Pid) -> io::Result<()> {
        let mut workers = self.workers.lock();
        match workers.idle.checked_sub(1) {
            Some(idle) => workers.idle = idle,
            None => self.start("member stops", Self::work)?,
        }

        workers.queue.push_back(tid);
        drop(workers);
        self.has_work.notify_one();
        Ok(())
    }

    /// Makes sure that the watchdog will see the stops that have been added so far.
    fn wake_watchdog(self: &Arc<Self>) -> io::Result<()> {
        if self.are_active() {
            return Ok(());
        }

        let mut workers = self.workers.lock();
        if !workers.has_watchdog {
            self.start("member watchdog", Self::watch)?;
            workers.has_watchdog = true;
        }
        self.is_watched.store(true, Ordering::SeqCst);
        drop(workers);
        self.watched.notify_one();
        Ok(())
    }

    fn wait(&self, condition: &Condvar, waits: impl FnMut(&mut Workers) -> bool) -> MutexGuard<'_, Workers> {
        condition.wait_while(self.workers.lock(), waits)
    }

    fn release(&self, tid: Pid, stops: bool) {
        let releases = match (self.shard(tid), stops) {
            (mut shard, true) => shard.get_mut(&tid).map(|stop| std::mem::take(&mut stop.releases)),
            (mut shard, false) => shard.remove(&tid).map(|stop| stop.releases),
        };
        releases
            .into_iter()
            .flatten()
            .for_each(|release| release(&self.context, stops));
    }

    fn watch(&self) {
        let mut is_needed = false;
        loop {
            drop(self.wait(&self.watched, |_| !is_needed && !self.are_active()));
            std::thread::sleep(WATCHDOG_INTERVAL);
            self.is_watched.store(false, Ordering::SeqCst);

            is_needed = false;
            let mut releases = Vec::new();
            for shard in &self.shards {
                // With the lock held, a worker that sleeps is either attaching or has done so.
                for stop in shard.lock().values_mut().filter(|stop| !stop.releases.is_empty()) {
                    match stop.worker.and_then(process::state) {
                        Some(b'S') => releases.append(&mut stop.releases),
                        _ => is_needed = true,
                    }
                }
            }
            releases
                .into_iter()
                .for_each(|release| release(&self.context, false));
        }
    }

    fn work(&self) {
        loop {
            let mut workers = self.wait(&self.has_work, |workers| workers.queue.is_empty());
            let Some(tid) = workers.queue.pop_front() else {
                return;
            };
            drop(workers);
            self.attend(tid);

            let mut workers = self.workers.lock();
            if workers.idle >= IDLE_MAX {
                return;
            }
            workers.idle += 1;
        }
    }

    /// Takes a thread through its stop. Afterwards, the calling thread has no tracee.
    fn attend(&self, tid: Pid) {
        let worker = Some(Pid::current_thread());
        self.shard(tid).entry(tid).and_modify(|stop| stop.worker = worker);
        if ptrace::seize(tid, libc::PTRACE_O_TRACEEXEC).is_err() {
            return self.release(tid, false);
        }

        // A request fails only if the thread has been killed or has executed a program, and either is reported next.
        log_failure(tid, "stopping a contained thread", ptrace::interrupt(tid));
        self.release(tid, true);
        loop {
            match self.follow(tid) {
                Ok(true) => return,
                Ok(false) => break,
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                Err(error) => break log_failure(tid, "following a contained thread", Err(error)),
            }
        }
        self.release(tid, false);
    }

    /// Waits for the thread to stop, corrects its result and detaches. Returns false if it has ended instead.
    fn follow(&self, tid: Pid) -> io::Result<bool> {
        let event = ptrace::wait_any()?;
        if !libc::WIFSTOPPED(event.status) {
            return Ok(false);
        }

        let fixup = (self.shard(tid).get_mut(&tid)).map(|stop| std::mem::take(&mut stop.fixup));
        if let Some((fixup, member)) = fixup.zip(self.context.guests.member(event.tid)) {
            let thread = GuestThread {
                tid: event.tid,
                pid: member.guest,
            };
            log_failure(tid, "correcting a result", self.apply(fixup, thread));
        }

        // The thread's next request must not find this stop. One that has found it has announced its invalidation before.
        let is_invalidating = || self.is_invalidating.load(Ordering::SeqCst);
        let mut stops = self.shard(tid);
        while is_invalidating() {
            drop(stops);
            drop(self.wait(&self.invalidated, |_| is_invalidating()));
            stops = self.shard(tid);
        }

        let is_signal = event.status >> 16 == 0;
        let signal = if is_signal {
            libc::WSTOPSIG(event.status)
        } else {
            0
        };
        ptrace::detach(event.tid, signal)?;
        stops.remove(&tid);
        Ok(true)
    }

    fn apply(&self, mut fixup: Fixup, ids @ GuestThread { tid, .. }: GuestThread) -> io::Result<()> {
        fixup.apply(&self.context, &self.tree, ids)?;

        // After a reply for which the thread did not wait, the stop may have interrupted any call.
        let registers = ptrace::registers(tid)?;
        match restarts::has_failed_by_stop(&registers) && !restarts::has_interrupting_signal(tid) {
            true => ptrace::set_registers(tid, &registers.before_call()),
            false => Ok(()),
        }
    }
}

//! Stops a thread of a contained job for the end of a single call.
//!
//! Such a thread has no tracer. But a few FUSE replies need it to stop before it returns: to wait for an invalidation, or to have its
//! result corrected. A worker then attaches to it while it waits for the reply, and detaches at that stop. If a debugger has the thread,
//! the reply is sent without.
//!
//! Attaching blocks while the process is in `execve`, which may be waiting for that very reply. So each thread has its own worker, and a
//! watchdog sends the replies of blocked workers. Such a process then stops just after its `execve`. Attaching also blocks while another
//! worker attaches to the same process, and the watchdog must not take that for an `execve`.
//!
//! Without subordinate IDs, a compiler stops for each system header. So a FUSE reader that may block acts as the worker itself, the
//! stops of different processes share no lock, and they wake neither the watchdog nor the tracer one by one.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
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
/// The number of tables of stops. All threads of a process are in the same one, which is locked while one of them is detached from.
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
    queue: VecDeque<Target>,
    /// The number of workers that have no thread, and for which none is queued.
    idle: usize,
    has_watchdog: bool,
}

/// A thread that is to stop, and its process.
#[derive(Clone, Copy)]
pub(crate) struct Target {
    pub tid: Pid,
    pub process: Pid,
}

struct Stop {
    process: Pid,
    fixup: Fixup,
    /// Empty once the thread may proceed.
    releases: Vec<Release>,
    /// Whether the thread will stop at the end of its current call.
    is_interrupted: bool,
    attachment: Arc<Attachment>,
}

/// The progress of a worker in attaching to its thread. It changes without a lock, so that a worker sleeps only in `ptrace` meanwhile.
#[derive(Default)]
struct Attachment(AtomicU32);

impl Attachment {
    const DONE: u32 = u32::MAX;

    fn attach(&self, tid: Pid) -> io::Result<()> {
        self.0.store(Pid::current_thread().get(), Ordering::SeqCst);
        let result = ptrace::seize(tid, libc::PTRACE_O_TRACEEXEC);
        self.0.store(Self::DONE, Ordering::SeqCst);
        result
    }

    fn progress(&self) -> u32 {
        self.0.load(Ordering::SeqCst)
    }

    /// Returns the worker while it is attaching.
    fn worker(&self) -> Option<Pid> {
        Some(Pid::new(self.progress())).filter(|worker| ![0, Self::DONE].contains(&worker.get()))
    }
}

/// Takes the releases of the threads whose workers wait for an `execve`.
///
/// That is the case if all workers that are attaching to a process sleep, since none of them can then be what the others wait for.
fn take_blocked(stops: &mut HashMap<Pid, Stop>) -> Vec<Release> {
    let progress = || Vec::from_iter(stops.values().map(|stop| stop.attachment.progress()));
    let (before, mut sleeping, mut busy) = (progress(), Vec::new(), Vec::new());
    for (tid, stop) in stops.iter() {
        match stop.attachment.worker().map(process::state) {
            Some(Some(b'S')) => sleeping.push(*tid),
            Some(_) => busy.push(stop.process),
            None => {}
        }
    }
    if progress() != before {
        return Vec::new();
    }

    stops
        .iter_mut()
        .filter(|(tid, stop)| sleeping.contains(tid) && !busy.contains(&stop.process))
        .flat_map(|(_, stop)| std::mem::take(&mut stop.releases))
        .collect()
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
    pub fn correct_here(self: &Arc<Self>, target: Target, correction: Correction, reply: Vec<u8>) {
        if self.add(
            target,
            |fixup| fixup.correction = Some(correction),
            sending(reply),
        ) {
            match self.wake_watchdog() {
                Ok(()) => self.attend(target),
                Err(error) => self.give_up(target, &error),
            }
        }
    }

    /// Returns whether a member has stopped in the last few milliseconds.
    pub fn are_active(&self) -> bool {
        self.is_watched.load(Ordering::SeqCst)
    }

    /// Returns `None` unless the thread is a member.
    pub fn target(&self, tid: Pid) -> Option<Target> {
        let process = self.context.guests.member(tid)?.pids[0];
        Some(Target { tid, process })
    }

    fn stop(self: &Arc<Self>, tid: Pid, plan: impl FnOnce(&mut Fixup), release: Release) {
        let Some(target) = self.target(tid) else {
            return release(&self.context, false);
        };

        if self.add(target, plan, release)
            && let Err(error) = self.wake_watchdog().and_then(|()| self.assign(target))
        {
            self.give_up(target, &error);
        }
    }

    fn shard(&self, target: Target) -> MutexGuard<'_, HashMap<Pid, Stop>> {
        self.shards[target.process.get() as usize % SHARDS].lock()
    }

    /// Records what is to be done at a thread's stop. Returns true if the thread needs a worker.
    fn add(self: &Arc<Self>, target: Target, plan: impl FnOnce(&mut Fixup), release: Release) -> bool {
        let mut stops = self.shard(target);
        let entry = stops.entry(target.tid);
        let is_new = matches!(entry, Entry::Vacant(_));
        let stop = entry.or_insert_with(|| Stop {
            process: target.process,
            fixup: Fixup::default(),
            releases: Vec::new(),
            is_interrupted: false,
            attachment: Arc::default(),
        });
        plan(&mut stop.fixup);

        if is_new || !stop.releases.is_empty() {
            stop.releases.push(release);
            return is_new;
        }

        // One call can make several requests. So can an `execve`, but the new program must wait for the worker that it has woken.
        if stop.is_interrupted || stop.attachment.worker().and_then(process::state) == Some(b'S') {
            drop(stops);
            release(&self.context, true);
        } else {
            stop.releases.push(release);
            drop(stops);
            log_failure(target.tid, "watching a worker", self.wake_watchdog());
        }
        false
    }

    fn give_up(&self, target @ Target { tid, .. }: Target, error: &io::Error) {
        tracing::warn!("killing thread {tid}, for which no worker can be started: {error}");
        log_failure(tid, "killing", afield_linux::process::kill(tid, libc::SIGKILL));
        self.release(target, false);
    }

    fn start(self: &Arc<Self>, name: &str, body: fn(&Self)) -> io::Result<()> {
        let stops = Arc::clone(self);
        threads::start(name, move || body(&stops))
    }

    fn assign(self: &Arc<Self>, target: Target) -> io::Result<()> {
        let mut workers = self.workers.lock();
        match workers.idle.checked_sub(1) {
            Some(idle) => workers.idle = idle,
            None => self.start("member stops", Self::work)?,
        }

        workers.queue.push_back(target);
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

    fn release(&self, target @ Target { tid, .. }: Target, stops: bool) {
        let releases = match (self.shard(target), stops) {
            (mut shard, true) => shard.get_mut(&tid).map(|stop| {
                stop.is_interrupted = true;
                std::mem::take(&mut stop.releases)
            }),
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
                let mut stops = shard.lock();
                releases.append(&mut take_blocked(&mut stops));
                is_needed |= stops.values().any(|stop| !stop.releases.is_empty());
            }
            releases
                .into_iter()
                .for_each(|release| release(&self.context, false));
        }
    }

    fn work(&self) {
        loop {
            let mut workers = self.wait(&self.has_work, |workers| workers.queue.is_empty());
            let Some(target) = workers.queue.pop_front() else {
                return;
            };
            drop(workers);
            self.attend(target);

            let mut workers = self.workers.lock();
            if workers.idle >= IDLE_MAX {
                return;
            }
            workers.idle += 1;
        }
    }

    /// Takes a thread through its stop. Afterwards, the calling thread has no tracee.
    fn attend(&self, target @ Target { tid, .. }: Target) {
        let attachment = self
            .shard(target)
            .get(&tid)
            .map(|stop| Arc::clone(&stop.attachment));
        if attachment.is_none_or(|attachment| attachment.attach(tid).is_err()) {
            return self.release(target, false);
        }

        // A request fails only if the thread has been killed or has executed a program, and either is reported next.
        log_failure(tid, "stopping a contained thread", ptrace::interrupt(tid));
        self.release(target, true);
        loop {
            match self.follow(target) {
                Ok(true) => return,
                Ok(false) => break,
                Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
                Err(error) => break log_failure(tid, "following a contained thread", Err(error)),
            }
        }
        self.release(target, false);
    }

    /// Waits for the thread to stop, corrects its result and detaches. Returns false if it has ended instead.
    fn follow(&self, target @ Target { tid, .. }: Target) -> io::Result<bool> {
        let event = ptrace::wait_any()?;
        if !libc::WIFSTOPPED(event.status) {
            return Ok(false);
        }

        let fixup = (self.shard(target).get_mut(&tid)).map(|stop| std::mem::take(&mut stop.fixup));
        if let Some((fixup, member)) = fixup.zip(self.context.guests.member(event.tid)) {
            let thread = GuestThread {
                tid: event.tid,
                pid: member.guest,
            };
            log_failure(tid, "correcting a result", self.apply(fixup, thread));
        }

        // The thread's next request must not find this stop. One that has found it has announced its invalidation before.
        let is_invalidating = || self.is_invalidating.load(Ordering::SeqCst);
        let mut stops = self.shard(target);
        while is_invalidating() {
            drop(stops);
            drop(self.wait(&self.invalidated, |_| is_invalidating()));
            stops = self.shard(target);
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

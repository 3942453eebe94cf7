//! Stops a thread of a contained job for the end of a single call.
//!
//! Such a thread has no tracer. But a few FUSE replies need it to stop before it returns: to wait for an invalidation, or to have its
//! result corrected. A worker then attaches to it while it waits for the reply, and detaches at that stop. If a debugger has the thread,
//! the reply is sent without.
//!
//! Attaching blocks while the process is in `execve`, which may be waiting for that very reply. So each thread has its own worker, and a
//! watchdog sends the replies of blocked workers. Such a process then stops just after its `execve`.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::sync::Arc;
use std::time::Duration;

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

const WATCHDOG_INTERVAL: Duration = Duration::from_millis(2);
/// Maximum number of workers that wait for work.
const IDLE_MAX: usize = 16;

/// Lets the thread's call proceed. The argument tells whether the thread will stop at its end.
type Release = Box<dyn FnOnce(&Context, bool) + Send>;

pub(crate) struct MemberStops {
    context: Arc<Context>,
    tree: Arc<Tree>,
    state: Mutex<State>,
    has_work: Condvar,
    has_attaching: Condvar,
    invalidated: Condvar,
}

#[derive(Default)]
struct State {
    stops: HashMap<Pid, Stop>,
    /// The threads that await a worker.
    queue: VecDeque<Pid>,
    /// The number of workers that have no thread, and for which none is queued.
    idle: usize,
    has_watchdog: bool,
    is_invalidating: bool,
}

#[derive(Default)]
struct Stop {
    fixup: Fixup,
    /// Empty once the thread may proceed.
    releases: Vec<Release>,
    worker: Option<Pid>,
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
            state: Mutex::default(),
            has_work: Condvar::new(),
            has_attaching: Condvar::new(),
            invalidated: Condvar::new(),
        })
    }

    /// Executes a command if it concerns a member. Returns those that the tracer must get.
    pub fn take(self: &Arc<Self>, order: Order) -> Option<Order> {
        let is_member = |tid| self.context.guests.member(tid).is_some();
        let sending =
            |reply: Vec<u8>| -> Release { Box::new(move |context, _| context.kernel.send_reply(&reply)) };

        match order {
            Order::BeginInvalidation | Order::EndInvalidation if self.context.guests.are_contained() => {
                self.state.lock().is_invalidating = matches!(order, Order::BeginInvalidation);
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

    fn stop(self: &Arc<Self>, tid: Pid, plan: impl FnOnce(&mut Fixup), release: Release) {
        let mut state = self.state.lock();
        let entry = state.stops.entry(tid);
        let is_new = matches!(entry, Entry::Vacant(_));
        let stop = entry.or_default();
        plan(&mut stop.fixup);

        // One call can make several requests.
        if !is_new && stop.releases.is_empty() {
            drop(state);
            return release(&self.context, true);
        }
        stop.releases.push(release);

        if is_new && let Err(error) = self.assign(state, tid) {
            tracing::warn!("killing thread {tid}, for which no worker can be started: {error}");
            log_failure(tid, "killing", afield_linux::process::kill(tid, libc::SIGKILL));
            self.release(tid, false);
        }
    }

    fn assign(self: &Arc<Self>, mut state: MutexGuard<'_, State>, tid: Pid) -> io::Result<()> {
        let start = |name, body: fn(&Self)| {
            let stops = Arc::clone(self);
            threads::start(name, move || body(&stops))
        };
        if !state.has_watchdog {
            start("member watchdog", Self::watch)?;
            state.has_watchdog = true;
        }
        match state.idle.checked_sub(1) {
            Some(idle) => state.idle = idle,
            None => start("member stops", Self::work)?,
        }

        state.queue.push_back(tid);
        drop(state);
        self.has_work.notify_one();
        self.has_attaching.notify_one();
        Ok(())
    }

    fn wait(&self, condition: &Condvar, waits: impl FnMut(&mut State) -> bool) -> MutexGuard<'_, State> {
        condition.wait_while(self.state.lock(), waits)
    }

    fn release(&self, tid: Pid, stops: bool) {
        let releases = match (self.state.lock(), stops) {
            (mut state, true) => state
                .stops
                .get_mut(&tid)
                .map(|stop| std::mem::take(&mut stop.releases)),
            (mut state, false) => state.stops.remove(&tid).map(|stop| stop.releases),
        };
        releases
            .into_iter()
            .flatten()
            .for_each(|release| release(&self.context, stops));
    }

    fn watch(&self) {
        loop {
            drop(self.wait(&self.has_attaching, |state| {
                state.stops.values().all(|stop| stop.releases.is_empty())
            }));
            std::thread::sleep(WATCHDOG_INTERVAL);

            // With the lock held, a worker that sleeps is either attaching or has done so.
            let mut releases = Vec::new();
            for stop in self
                .state
                .lock()
                .stops
                .values_mut()
                .filter(|stop| !stop.releases.is_empty())
            {
                if stop.worker.and_then(process::state) == Some(b'S') {
                    releases.append(&mut stop.releases);
                }
            }
            releases
                .into_iter()
                .for_each(|release| release(&self.context, false));
        }
    }

    fn work(&self) {
        loop {
            let mut state = self.wait(&self.has_work, |state| state.queue.is_empty());
            let Some(tid) = state.queue.pop_front() else {
                return;
            };
            state
                .stops
                .entry(tid)
                .and_modify(|stop| stop.worker = Some(Pid::current_thread()));
            drop(state);

            if ptrace::seize(tid, libc::PTRACE_O_TRACEEXEC).is_err() {
                self.release(tid, false);
            } else if let Err(error) = self.follow(tid) {
                // The kernel detaches from the thread when this one ends.
                log_failure(tid, "stopping a contained thread", Err(error));
                return self.release(tid, false);
            }

            let mut state = self.state.lock();
            if state.idle >= IDLE_MAX {
                return;
            }
            state.idle += 1;
        }
    }

    fn follow(&self, tid: Pid) -> io::Result<()> {
        ptrace::interrupt(tid)?;
        self.release(tid, true);

        let event = ptrace::wait_any()?;
        if !libc::WIFSTOPPED(event.status) {
            self.release(tid, false);
            return Ok(());
        }

        let fixup = self
            .state
            .lock()
            .stops
            .get_mut(&tid)
            .map(|stop| std::mem::take(&mut stop.fixup));
        if let Some((fixup, member)) = fixup.zip(self.context.guests.member(event.tid)) {
            log_failure(
                tid,
                "correcting a result",
                self.apply(
                    fixup,
                    GuestThread {
                        tid: event.tid,
                        pid: member.guest,
                    },
                ),
            );
        }

        // The thread's next request must not find this stop.
        let mut state = self.wait(&self.invalidated, |state| state.is_invalidating);
        let is_signal = event.status >> 16 == 0;
        ptrace::detach(
            event.tid,
            if is_signal {
                libc::WSTOPSIG(event.status)
            } else {
                0
            },
        )?;
        state.stops.remove(&tid);
        Ok(())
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

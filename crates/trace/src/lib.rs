//! The tracer: process events, signals, and everything else for which a guest has to be stopped.
//!
//! One thread traces all guests of a session. It takes stops from the kernel and [`Order`]s from the other threads;
//! it never waits for home: what has to be asked there leaves the guest stopped until the answer comes as an order.

mod attached;
mod clone_pidfd;
mod cpu;
mod crash;
mod descriptors;
mod exec;
mod forced;
mod fork;
mod groups;
mod handle;
mod hold;
mod identities;
mod limits;
mod locks;
mod moving;
mod opening;
mod orders;
mod ownership;
mod parent_death;
mod partial_writes;
mod quiesce;
mod received_paths;
mod renewal;
mod result_fixup;
mod session;
mod siginfo;
mod signals;
mod spares;
mod starts;
mod watches;

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;
use std::time::Instant;

use afield_image::{NodePriorities, OwnPriorities};
use afield_link::control::Statistics;
use afield_link::wire::Usage;
use afield_rpc::stages::{Served, Stage, mark};
use afield_rpc::{Answer, CallError};
use tracing::{debug, warn};

use afield_mount::session::Correction;
pub use attached::Waiter;
pub use forced::{OnForced, Waiting};
pub use handle::Handle;
pub use moving::NotStill;
pub use orders::{Answered, Order, Orders, Task};
pub use quiesce::{ForcedCall, OnStill};
pub use received_paths::Received;
pub use renewal::Renewal;
pub use session::Session;
pub use starts::died;
pub use watches::Watch;

use crash::Death;
use moving::Journey;

use crate::sys::ptrace::{self, Registers, Waited};
use afield_guests::quota::{Quota, Seat};
use afield_guests::sys;
use afield_mount::session::Shared;

/// What the tracer knows of a thread.
#[derive(Debug)]
struct Thread {
    /// Home pid of its process.
    pid: u32,
    /// A fork that is under way.
    fork: Option<fork::Fork>,
    /// How often it was made again because of signals.
    forks_again: u32,
    /// What to put right at its first stop, for the child of a rewritten fork.
    first: Option<fork::First>,
    /// Its file operation was answered with `EINTR` where the call is to be restarted.
    restart: bool,
    /// What to put right in the result of the call it is in.
    correction: Option<Correction>,
    /// It is in a call whose end has to be looked at.
    within: Option<Within>,
    /// At its next stop it is to be given a filter for these calls.
    installs: Option<&'static [u32]>,
    /// At its next stop it is to take descriptors out of sockets.
    takes: Option<Received>,
    /// It is stopped because its process is held; this is how it goes on.
    parked: Option<Resume>,
    /// It was stopped on its way back to its program, and not in the middle of anything.
    calm: bool,
    /// It is being stopped for no reason of its own.
    disturbed: bool,
    /// What is left of the write from which it was taken.
    rest: Option<Box<partial_writes::Rest>>,
    /// What it opens once more.
    opening: Option<Box<opening::Opening>>,
    /// It stops when it is about to end, or will from its next stop on.
    tells_of_end: bool,
    is_to_tell: bool,
    /// It has stopped there.
    ending: bool,
    /// Another guest has attached to it.
    attached: Option<attached::Attached>,
    /// A signal is pending for it of which its process dies at home.
    dying: bool,
    cpu_request: cpu::CpuRequest,
    /// The call that it is in takes a capability from it.
    gives_up_ownership: bool,
}

impl Thread {
    fn new(pid: u32) -> Self {
        Self {
            pid,
            fork: None,
            forks_again: 0,
            first: None,
            restart: false,
            correction: None,
            within: None,
            installs: None,
            takes: None,
            parked: None,
            calm: false,
            disturbed: false,
            rest: None,
            opening: None,
            tells_of_end: false,
            is_to_tell: false,
            ending: false,
            attached: None,
            dying: false,
            cpu_request: cpu::CpuRequest::None,
            gives_up_ownership: false,
        }
    }
}

/// A call that stops at its end.
#[derive(Debug)]
enum Within {
    /// It waits for a signal (`rt_sigtimedwait`), whose siginfo goes here.
    SignalWait(u64),
    /// It reads a signal descriptor.
    Read(descriptors::Read),
    /// It installs a filter, before the call that it was about to make.
    Installing(Registers),
    /// It gets home's descriptor of the child it has made.
    HandingOver(Box<clone_pidfd::Handover>),
    /// It writes to a home object, to which the node's limit on the size of files does not apply.
    Exempt,
    /// It installs a filter for its writes.
    Limiting(Box<limits::Limiting>),
    /// It takes descriptors out of sockets.
    Taking(Box<received_paths::Taking>),
    /// It locks a directory; its registers at the call.
    Locking(Box<Registers>),
    /// It waits to be given descriptors.
    Forced(Box<quiesce::Forced>),
    /// It writes what is left of a write.
    Rest(Box<partial_writes::Rest>),
    /// It opens something once more.
    Opening(Box<opening::Opening>),
}

/// What the tracer knows of a process.
#[derive(Debug, Default)]
struct Process {
    /// It must not run.
    held: bool,
    /// It has executed its program; before that, its end is not a guest's end.
    executed: bool,
    /// Whoever has prepared it has nothing more to tell home of it.
    executing: bool,
    /// It is to be ended as soon as it is there.
    killed: bool,
    /// Signals that came before it had executed its program, or was there at all.
    early_signals: Vec<[u8; 128]>,
    /// Its reads stop, because it has had a signal descriptor.
    reads_stop: bool,
    /// Its writes stop, because there is a limit on the size of its files.
    writes_stop: bool,
    /// What else stops, because it may be about something of home's.
    watches: watches::Watches,
    /// Its threads that write to home objects.
    exempt: limits::Exempt,
    /// Its place among those that this home may have.
    seat: Seat,
    /// The thread that is its parent, where that is a guest's.
    maker: Option<i32>,
    /// It is being moved.
    journey: Journey,
    /// Where it dies, if its memory is dumped then.
    death: Death,
    /// The priorities with which it arrived.
    priorities: OwnPriorities,
}

impl Process {
    /// How many filters it has that are not its own.
    fn own_filters(&self) -> usize {
        1 + usize::from(self.reads_stop) + usize::from(self.writes_stop) + self.watches.count()
    }
}

/// Most signals that are kept for a process that cannot take them yet.
const EARLY_SIGNALS_MAX: usize = 4096;

/// How a stopped thread goes on.
#[derive(Debug, Clone, Copy)]
enum Resume {
    /// Until something happens, with a signal (0 for none).
    Run(i32),
    /// Until its system call ends.
    ToCallEnd,
}

/// A new thread that stopped or ended before its maker's event told who it is.
#[derive(Debug, Clone, Copy)]
enum Early {
    Stopped,
    Ended(Waited),
}

/// The tracer's state; lives on its thread.
pub struct Tracer {
    /// The link, the register of guests, and the file door.
    mount: Arc<Shared>,
    handle: Arc<Handle>,
    session: Arc<dyn Session>,
    /// How many guests there may be.
    quota: Quota,
    priorities: NodePriorities,
    threads: HashMap<i32, Thread>,
    processes: HashMap<u32, Process>,
    early: HashMap<i32, Early>,
    /// What came for guests whose deputies are there already, but which the node's kernel has not made yet.
    unborn: HashMap<u32, Process>,
    /// Children of forks whose caller was killed: the kernel may have made them, and then tells nobody.
    doomed: HashSet<u32>,
    /// Forks that home has been asked for, by the number of the question.
    forks: HashMap<u64, fork::Asked>,
    forks_asked: u64,
    /// Children for whose deputies home has not done yet what a fork does, and when they were forked.
    settling: HashMap<u32, Instant>,
    /// Signals that may have been for groups.
    lately: groups::Lately,
    /// No guest may compute.
    frozen: bool,
    /// No guest that stops may go on.
    hushed: bool,
    /// Guests that are kept still, and what is done when all are.
    still: HashSet<u32>,
    stilling: Option<quiesce::Stilling>,
}

impl Tracer {
    /// A tracer for a session. It must be run by the thread that calls [`Tracer::run`] and no other.
    pub fn new(
        handle: Arc<Handle>,
        session: Arc<dyn Session>,
        quota: Quota,
        priorities: NodePriorities,
    ) -> Self {
        Self {
            mount: Arc::clone(&handle.mount),
            handle,
            session,
            quota,
            priorities,
            threads: HashMap::new(),
            processes: HashMap::new(),
            early: HashMap::new(),
            unborn: HashMap::new(),
            doomed: HashSet::new(),
            forks: HashMap::new(),
            forks_asked: 0,
            settling: HashMap::new(),
            lately: groups::Lately::default(),
            frozen: false,
            hushed: false,
            still: HashSet::new(),
            stilling: None,
        }
    }

    /// Traces until the session ends.
    pub fn run(mut self) {
        let handle = Arc::clone(&self.handle);
        let orders = &handle.orders;
        loop {
            let mut busy = false;
            loop {
                match ptrace::next_stop() {
                    Ok(Some(waited)) => {
                        busy = true;
                        self.waited(waited);
                    }
                    Ok(None) => break,
                    Err(error) => {
                        warn!("wait: {error}");
                        break;
                    }
                }
            }
            while let Some(order) = orders.next() {
                busy = true;
                if matches!(order, Order::End) {
                    self.mount.writer.shutdown();
                    return;
                }
                self.obey(order);
            }
            if !busy && orders.wait(self.poll_interval()).is_err() {
                return;
            }
            self.check_timers();
            self.check_frozen();
            self.check_still();
            self.check_attached();
        }
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Expect { pid } => {
                self.unborn.insert(pid, Process::default());
            }
            Order::Unexpect { pid } => {
                self.unborn.remove(&pid);
            }
            Order::Executing { pid } => match self.processes.get_mut(&pid) {
                Some(process) => process.executing = true,
                None => self.killed_at_its_start(pid),
            },
            Order::Seize {
                pid,
                tid,
                seat,
                answer,
            } => {
                let result = self.seize(pid, tid, seat);
                // The asker may have given up.
                let _ = answer.send(result);
            }
            Order::Forked { id, result } => self.forked(id, result),
            Order::Settled { parent, child } => self.settled(parent, child),
            Order::GiveBackSpares { parent, pids } => self.give_back(parent, &pids),
            Order::EarlySignal { pid, info } => self.early_signal(pid, &info),
            Order::Signalled { pid, info } => self.signalled(pid, &info),
            Order::Kill { pid } => {
                self.settling.remove(&pid);
                self.kill(pid);
            }
            Order::Hold { pid } => self.hold(pid),
            Order::Release { pid } => self.release(pid),
            Order::AnswerInterrupted {
                tid,
                listener,
                notification,
                error,
            } => {
                self.interrupt(tid);
                if let Err(error) = listener.answer(notification, crate::sys::seccomp::Answer::Result(error))
                {
                    warn!("answering an interrupted call: {error}");
                }
            }
            Order::AnswerStopping {
                tid,
                listener,
                notification,
            } => {
                self.interrupt(tid);
                if let Some(thread) = self.threads.get_mut(&tid) {
                    thread.correction = Some(Correction::Owners);
                }
                if let Err(error) = listener.answer(notification, crate::sys::seccomp::Answer::Continue) {
                    warn!("answering a call: {error}");
                }
            }
            Order::ReplyInterrupted { tid, reply } => {
                self.interrupt(tid);
                if let Some(thread) = self.threads.get_mut(&tid) {
                    thread.restart = true;
                }
                self.mount.files.reply(&reply);
            }
            Order::Correct {
                tid,
                correction,
                reply,
            } => {
                self.interrupt(tid);
                if let Some(thread) = self.threads.get_mut(&tid) {
                    thread.correction = Some(correction);
                }
                self.mount.files.reply(&reply);
            }
            Order::LimitFiles {
                process,
                soft,
                answer,
            } => self.limit_files(process, soft, &answer),
            Order::Watch { tid, watch, then } => {
                if self.watch(tid, watch) {
                    self.interrupt(tid);
                }
                then.0();
            }
            Order::AnswerReceived { received, answer } => self.answer_received(received, &answer),
            Order::MindParent { pid, answer } => self.mind_parent(pid, &answer),
            Order::Look { tid } => self.look_for_interruption(tid),
            Order::KeepStill {
                pids,
                sender,
                later,
                then,
            } => self.keep_still(&pids, (sender, later), then.0),
            Order::Force { calls, then } => self.force(calls, then.0),
            Order::EndStillness => self.end_stillness(),
            Order::Guests { answer } => {
                let executed = self.processes.iter().filter(|(_, process)| process.executed);
                let guests = executed.map(|(pid, _)| *pid).collect();
                self.tell(answer.send(&guests));
            }
            Order::Freeze => self.freeze(),
            Order::Thaw => self.thaw(),
            Order::Hush => self.hushed = true,
            Order::Unhush => self.unhush(),
            Order::ReplyHushed { tid, reply } => {
                self.interrupt(tid);
                self.mount.files.pass_on(&reply);
            }
            Order::Statistics { answer } => self.tell_statistics(answer),
            Order::ExpectMoved { pid } => {
                let coming = Process {
                    journey: Journey::Coming,
                    ..Process::default()
                };
                self.unborn.insert(pid, coming);
            }
            Order::Do(work) => work.0(self),
            Order::End => {}
        }
    }

    fn tell_statistics(&mut self, answer: Answer<Statistics>) {
        // What has been noted since is the sending of the answer before.
        let before = Served::sent();
        mark(Stage::Begun);
        let held = self.processes.values().filter(|process| process.held).count();
        let mut statistics = Statistics {
            guests: self.processes.len() as u32,
            held: held as u32,
            calls: self.session.call_count() as u32,
            served: Served::default(),
        };
        mark(Stage::Executed);
        statistics.served = Served::now(&before);
        self.tell(answer.send(&statistics));
    }

    fn seize(&mut self, pid: u32, tid: i32, seat: Seat) -> io::Result<()> {
        ptrace::seize(tid)?;
        self.mount.guests.lock().add_process(pid, tid, false, 0);
        self.threads.insert(tid, Thread::new(pid));
        let mut expected = self.unborn.remove(&pid).unwrap_or_default();
        expected.seat = seat;
        let killed = expected.killed;
        self.processes.insert(pid, expected);
        if killed {
            self.kill(pid);
        }
        Ok(())
    }

    /// A guest is to end at once; nobody at home waits for its status.
    fn kill(&mut self, pid: u32) {
        if self.session.kill(pid) {
            self.session.abandon_calls_of(pid);
        } else if let Some(process) = self.unborn.get_mut(&pid) {
            process.killed = true;
        }
    }

    fn interrupt(&self, tid: i32) {
        // It may be gone, or stopped already: either way it will not go on unseen.
        if let Err(error) = ptrace::interrupt(tid) {
            debug!("interrupting {tid}: {error}");
        }
    }

    fn waited(&mut self, waited: Waited) {
        let Waited { tid, status, .. } = waited;
        if !self.threads.contains_key(&tid) {
            let early = if libc::WIFSTOPPED(status) {
                Early::Stopped
            } else {
                Early::Ended(waited)
            };
            self.early.insert(tid, early);
            self.end_if_doomed(tid);
            return;
        }
        if !libc::WIFSTOPPED(status) {
            self.ended(waited);
            return;
        }
        self.expect_end(tid);
        let signal = libc::WSTOPSIG(status);
        match status >> 16 {
            0 if signal == libc::SIGTRAP | 0x80 => self.call_ended(tid),
            0 => self.signal_stop(tid, signal),
            libc::PTRACE_EVENT_SECCOMP => self.process_call(tid),
            libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE => {
                self.made_child(tid)
            }
            libc::PTRACE_EVENT_EXEC => self.executed(tid),
            libc::PTRACE_EVENT_EXIT => self.about_to_end(tid),
            ptrace::EVENT_STOP => self.plain_stop(tid),
            event => {
                debug!("thread {tid} stopped for event {event}");
                self.go_on(tid, Resume::Run(0));
            }
        }
    }

    /// A stop that we asked for, or a new thread's first.
    fn plain_stop(&mut self, tid: i32) {
        if let Some(first) = self.threads.get_mut(&tid).and_then(|thread| thread.first.take()) {
            self.put_right_child(tid, &first);
        }
        let thread = self.threads.get(&tid);
        let has_rest = thread.is_some_and(|thread| matches!(thread.within, Some(Within::Rest(_))));
        if has_rest && self.stays(tid) {
            self.end_rest(tid);
        }
        match self.threads.get(&tid).and_then(|thread| thread.within.as_ref()) {
            // The call that it was to make has not begun.
            Some(Within::Forced(_)) => return resume(tid, Resume::ToCallEnd),
            Some(
                Within::Rest(_)
                | Within::Opening(_)
                | Within::Limiting(_)
                | Within::Taking(_)
                | Within::HandingOver(_),
            ) => return self.go_on(tid, Resume::ToCallEnd),
            _ => {}
        }
        self.correct_result(tid);
        self.calm(tid);
        self.take_ownership(tid);
        if self.take_descriptors(tid) || self.install_filter(tid) {
            return;
        }
        self.go_on_from(tid, Resume::Run(0), true);
    }

    /// Lets a stopped thread go on, unless its process is held.
    fn go_on(&mut self, tid: i32, how: Resume) {
        self.go_on_from(tid, how, false);
    }

    /// The same; `calm` if it is on its way back to its program.
    fn go_on_from(&mut self, tid: i32, how: Resume, calm: bool) {
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        thread.calm = calm;
        let is_bound = thread.fork.is_some() || thread.makes_call();
        let awaits_signal = matches!(thread.within, Some(Within::SignalWait(_)));
        if self.frozen || self.hushed || self.is_kept(tid) {
            return self.park(tid, how);
        }
        if self.stays(tid) {
            match how {
                // What it has begun goes on to its end.
                Resume::ToCallEnd if is_bound => {}
                Resume::ToCallEnd if awaits_signal => {
                    self.disturb(tid);
                }
                // As far as to its program.
                Resume::Run(_) if !calm => {
                    self.disturb(tid);
                }
                how => {
                    self.park(tid, how);
                    return;
                }
            }
        }
        self.proceed(tid, how);
    }

    fn ended(&mut self, waited: Waited) {
        let Waited { tid, status, usage } = waited;
        let Some(thread) = self.threads.remove(&tid) else {
            return;
        };
        let pid = thread.pid;
        self.abandon(tid, thread);
        let (call, leader) = {
            let mut register = self.mount.guests.lock();
            let call = register.remove_thread(tid);
            (call, register.process(pid).map(|process| process.leader))
        };
        if let Some(call) = call {
            self.session.abandon_call(call);
        }
        if leader != Some(tid) {
            // Who wants to hear of that has heard when it was about to end.
            self.maker_is_gone(pid, tid);
            return;
        }
        self.maker_is(tid, None);
        self.debugger_ended(pid);
        self.mount.guests.lock().remove_process(pid);
        self.handle.siginfos.forget(pid);
        self.mount.facts.forget(pid);
        match self.processes.remove(&pid) {
            Some(process) if process.journey == Journey::Left => {
                // Home has no part in what is closed here, but is to find it closed.
                self.settle_files();
                self.session.forget(pid);
            }
            Some(process) if process.executed => {
                self.settle_files();
                self.session.ended(pid, status, usage_of(&usage));
            }
            process => {
                self.session.forget(pid);
                // Of one that was made for a guest, that has been told.
                if process.is_some_and(|process| process.executing && process.journey != Journey::Making) {
                    self.killed_at_its_start(pid);
                }
            }
        }
    }

    /// Ends what a thread that is gone was in the middle of.
    fn abandon(&mut self, tid: i32, thread: Thread) {
        match thread.within {
            Some(Within::Exempt) => self.end_exemption(thread.pid, tid),
            Some(Within::Forced(_)) => self.handle.lost(tid),
            _ => {}
        }
        if let Some(fork) = thread.fork {
            self.abandon_fork(thread.pid, tid, fork);
        }
    }

    /// Somebody has killed a guest before it had executed its program. Not if home knows that it has.
    fn killed_at_its_start(&self, pid: u32) {
        self.handle.started(pid, Err(died()));
    }

    /// Home learns what guests have closed before it learns what the tracer has to say.
    fn settle_files(&self) {
        if let Err(error) = afield_mount::fs::settle(&self.mount) {
            debug!("the FUSE server: {error}");
        }
    }

    /// Takes note of whether home could be told. If the link is gone the session is about to end.
    fn tell(&self, told: Result<(), CallError>) {
        if let Err(error) = told {
            debug!("notifying home: {error}");
        }
    }
}

fn resume(tid: i32, how: Resume) {
    let result = match how {
        Resume::Run(signal) => ptrace::resume(tid, signal),
        Resume::ToCallEnd => ptrace::resume_to_call_end(tid, 0),
    };
    // A thread that SIGKILL has taken out of its stop is reported as ended next.
    if let Err(error) = result {
        debug!("resuming {tid}: {error}");
    }
}

fn usage_of(usage: &libc::rusage) -> Usage {
    let microseconds =
        |time: libc::timeval| time.tv_sec.max(0) as u64 * 1_000_000 + time.tv_usec.max(0) as u64;
    Usage {
        user_us: microseconds(usage.ru_utime),
        system_us: microseconds(usage.ru_stime),
        resident_kib_max: usage.ru_maxrss.max(0) as u64,
        faults: (usage.ru_minflt.max(0) as u64, usage.ru_majflt.max(0) as u64),
        switches: (usage.ru_nvcsw.max(0) as u64, usage.ru_nivcsw.max(0) as u64),
    }
}

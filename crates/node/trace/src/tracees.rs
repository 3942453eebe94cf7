//! The traced threads and processes, and the decision whether a stopped thread may run.
//!
//! A thread that may not run is *parked* in its ptrace stop. There are two kinds of reasons:
//!
//! * Job control, an unreachable home, a cache invalidation or a captured image park it at any stop.
//! * A [`Pause`] or a [`Keep`] first lets it run to a *safe point*: just before its return to user mode, with no
//!   call in progress. There it can be captured or execute injected calls.
//!
//! A guest never enters a real group stop. For a stop signal with default action, the node holds the guest and
//! asks the deputy to stop itself. That way, home's kernel applies the rules for orphaned process groups, and
//! the shell sees the right status.

use std::collections::{HashMap, HashSet};
use std::io;
use std::sync::Arc;

use afield_guests::quota::QuotaPermit;
use afield_guests::sys::process;
use afield_guests::sys::signals::INFO_BYTES;
use afield_guests::sys::stopped_calls::Reporter;
use afield_life::node::{Effect, Event, Guest, Origin, Pause, Stage};
use afield_linux::arch::{Call, Registers, is_restart_code};
use afield_linux::{Pid, ptrace};

use crate::filters::{Filters, Watch};
use crate::injection::{Injection, Purpose};
use crate::replacement::Received;
use crate::{Handle, Supervisor, log_failure, log_send_error};

/// A reason for keeping a single thread at a safe point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Keep {
    /// Another guest has attached to it.
    Debugger,
    /// It has a core-dumping signal pending, and is migrating home to die there.
    Crash,
    /// Home is deciding whether to migrate it to a different CPU model.
    Cpu,
}

/// How to resume a stopped thread.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Resume {
    /// Run the thread until its next ptrace stop. The field is the signal to deliver, or 0 for none.
    Run(i32),
    /// Run until the next syscall stop (`PTRACE_SYSCALL`).
    ToCallEnd,
}

impl Resume {
    /// Resumes a thread, whether or not it should stay stopped.
    pub fn apply(self, tid: Pid) {
        let resumed = match self {
            Self::Run(signal) => ptrace::resume(tid, ptrace::Resume::Run, signal),
            Self::ToCallEnd => ptrace::resume(tid, ptrace::Resume::ToCall, 0),
        };
        log_failure(tid, "resuming", resumed);
    }
}

/// A system call in progress that needs attention at its syscall-exit stop.
#[derive(Debug)]
pub(crate) enum Operation {
    /// A fork. `vfork_child` is set while the thread waits for that child to execute a program.
    Fork {
        vfork_child: Option<Pid>,
    },
    /// `rt_sigtimedwait`, with the address of its siginfo.
    SignalWait(u64),
    /// A successful `execve`, until its [report](crate::reports) is complete.
    Exec,
    /// A read of a signalfd.
    SignalRead(Call),
    /// A `seccomp` call that precedes the guest's own call, whose registers these are.
    Installing(Box<Registers>),
    /// A write during which `RLIMIT_FSIZE` is lifted.
    UnlimitedWrite,
    /// An `ioctl` that replaces this `flock`.
    Locking(Call),
    /// This `lseek`, with a mark for the listener.
    Seeking(Call),
    /// The instruction at this address, which the deputy is executing on a semaphore.
    Semaphore(u64),
    Injected(Box<Injection>),
}

/// A traced thread.
#[derive(Debug, Default)]
pub(crate) struct Thread {
    /// Home pid of the thread's process.
    pub pid: Pid,
    pub operation: Option<Operation>,
    /// Calls that complete the thread's last system call. They start once the thread may run.
    pub completion: Option<Box<Injection>>,
    /// Descriptors to install at the next interrupt stop.
    pub pending_descriptors: Option<Received>,
    /// Filters to install at the next interrupt stop.
    pub pending_filters: Vec<Watch>,
    /// How to resume the thread, if it is parked.
    parked: Option<Resume>,
    at_safe_point: bool,
    /// Whether the next interrupt stop is one that the guest must not notice.
    pub has_hidden_stop: bool,
    /// Whether home has interrupted the thread's call for a signal that has yet to be delivered.
    pub was_interrupted_at_home: bool,
    keeps: Vec<Keep>,
}

impl Thread {
    pub fn is_parked(&self) -> bool {
        self.parked.is_some()
    }

    pub fn is_kept_for(&self, why: Keep) -> bool {
        self.keeps.contains(&why)
    }

    /// Returns whether the thread may be interrupted now.
    pub fn can_be_stopped(&self) -> bool {
        !self.is_in_injected_call() && !self.is_parked()
    }

    /// Returns whether the thread is suspended in the `vfork` that created `child`.
    pub fn waits_for(&self, child: Pid) -> bool {
        matches!(self.operation, Some(Operation::Fork { vfork_child }) if vfork_child == Some(child))
    }

    /// Returns whether the thread's count of seccomp filters may be about to change.
    pub fn may_gain_filter(&self) -> bool {
        self.is_in_injected_call() || !self.pending_filters.is_empty()
    }

    pub fn is_at_safe_point(&self) -> bool {
        self.at_safe_point
            && matches!(self.parked, Some(Resume::Run(0)))
            && self.operation.is_none()
            && self.pending_filters.is_empty()
            && self.pending_descriptors.is_none()
    }

    pub fn injection_purpose(&self) -> Option<Purpose> {
        match &self.operation {
            Some(Operation::Injected(injection)) => Some(injection.purpose),
            _ => None,
        }
    }

    /// Returns whether the thread is executing injected calls that cannot be cancelled.
    fn is_in_injected_call(&self) -> bool {
        matches!(self.operation, Some(Operation::Installing(_)))
            || matches!(self.injection_purpose(), Some(Purpose::Setup | Purpose::Request))
    }

    /// Cancels the calls that complete a write or retry an `open`, whether or not they have started.
    pub fn cancel(&mut self, purpose: Purpose) {
        // A write that has not been continued has its result already.
        let planned = self.completion.take_if(|calls| calls.purpose == purpose);
        if let Some(injection) = planned.filter(|_| purpose == Purpose::Open) {
            injection.end();
        }

        if self.injection_purpose() == Some(purpose)
            && let Some(Operation::Injected(injection)) = self.operation.take()
        {
            injection.end();
        }
    }
}

/// A guest, which may not have a process on the node yet.
#[derive(Debug, Default)]
pub(crate) struct Process {
    pub life: Guest,
    /// The process must be killed as soon as it exists.
    killed: bool,
    /// Signals that home sent before the guest had started.
    pub early_signals: Vec<[u8; INFO_BYTES]>,
    pub filters: Filters,
    /// The channel to the job's listener, if calls wait in ptrace stops.
    pub reporter: Option<Reporter>,
    /// The process's slot in its home's quota of guests.
    pub seat: QuotaPermit,
}

/// All tracees of a sandbox.
pub struct Tracees {
    handle: Arc<Handle>,
    supervisor: Arc<dyn Supervisor>,
    threads: HashMap<Pid, Thread>,
    processes: HashMap<Pid, Process>,
    /// The guests that have a deputy, but no process on the node yet.
    unborn: HashMap<Pid, Process>,
    /// The kernel's file caches are being invalidated.
    is_invalidating: bool,
    /// The guests that are being stopped to replace their descriptors or to migrate them.
    quiesced: HashSet<Pid>,
    /// The paused guests whose threads have yet to be interrupted.
    pausing: HashSet<Pid>,
    /// The threads of each guest that are stopped so that its pre-copy converges.
    throttled: HashMap<Pid, Vec<Pid>>,
}

/// The tables.
impl Tracees {
    pub(crate) fn new(handle: Arc<Handle>, supervisor: Arc<dyn Supervisor>) -> Self {
        Self {
            handle,
            supervisor,
            threads: HashMap::new(),
            processes: HashMap::new(),
            unborn: HashMap::new(),
            is_invalidating: false,
            quiesced: HashSet::new(),
            pausing: HashSet::new(),
            throttled: HashMap::new(),
        }
    }

    pub(crate) fn thread(&self, tid: Pid) -> Option<&Thread> {
        self.threads.get(&tid)
    }

    pub(crate) fn thread_mut(&mut self, tid: Pid) -> Option<&mut Thread> {
        self.threads.get_mut(&tid)
    }

    pub(crate) fn threads_of(&self, pid: Pid) -> impl Iterator<Item = (Pid, &Thread)> {
        let threads = self.threads.iter().map(|(tid, thread)| (*tid, thread));
        threads.filter(move |(_, thread)| thread.pid == pid)
    }

    /// Returns whether `tid` is the main thread of a process that has others.
    pub(crate) fn leads_threads(&self, tid: Pid) -> bool {
        let guests = &self.handle.context.guests;
        self.thread(tid).is_some_and(|thread| {
            guests.leader_of(thread.pid) == Some(tid) && guests.threads_of(thread.pid).len() > 1
        })
    }

    pub(crate) fn process(&self, pid: Pid) -> Option<&Process> {
        self.processes.get(&pid)
    }

    pub(crate) fn process_mut(&mut self, pid: Pid) -> Option<&mut Process> {
        self.processes.get_mut(&pid)
    }

    /// Returns a guest whether or not its process exists yet.
    pub(crate) fn guest_mut(&mut self, pid: Pid) -> Option<&mut Process> {
        self.processes.get_mut(&pid).or(self.unborn.get_mut(&pid))
    }

    /// Returns the guests that run their program.
    pub(crate) fn started(&self) -> Vec<Pid> {
        let started = self
            .processes
            .iter()
            .filter(|(_, process)| process.life.has_started());
        started.map(|(pid, _)| *pid).collect()
    }

    /// Returns the number of guests, and the number that job control has stopped.
    pub(crate) fn counts(&self) -> (u32, u32) {
        let held = self.processes.values().filter(|process| process.life.is_held());
        (self.processes.len() as u32, held.count() as u32)
    }

    /// Starts to collect signals and commands for a guest that is about to be created.
    pub(crate) fn expect(&mut self, pid: Pid, origin: Origin) -> &mut Process {
        let life = Guest::new(Stage::Expected(origin));
        self.unborn
            .entry(pid)
            .insert_entry(Process {
                life,
                ..Process::default()
            })
            .into_mut()
    }

    pub(crate) fn unexpect(&mut self, pid: Pid) {
        self.unborn.remove(&pid);
    }

    /// Adds the process of an expected guest. A forked one inherits the pauses and filters of its `parent`.
    pub(crate) fn add_process(&mut self, pid: Pid, parent: Option<Pid>, seat: QuotaPermit) {
        let mut process = self.unborn.remove(&pid).unwrap_or_default();
        process.seat = seat;
        if let Some(parent) = parent.and_then(|parent| self.process(parent)) {
            process.life.inherit(&parent.life);
            process.filters = parent.filters;
            process.reporter.clone_from(&parent.reporter);
        }

        if process.life.is_paused() {
            self.pausing.insert(pid);
        }
        if process.killed {
            self.kill(pid);
        }
        self.processes.insert(pid, process);
    }

    pub(crate) fn add_thread(&mut self, pid: Pid, tid: Pid) {
        self.handle.context.guests.forget_member(tid);
        self.threads.insert(
            tid,
            Thread {
                pid,
                ..Thread::default()
            },
        );
    }

    pub(crate) fn remove_thread(&mut self, tid: Pid) {
        let thread = self.threads.remove(&tid);
        if thread.is_some_and(|thread| thread.injection_purpose() == Some(Purpose::Request)) {
            self.handle.stop_expecting(tid);
        }
    }

    pub(crate) fn remove_process(&mut self, pid: Pid) -> Option<Process> {
        self.processes.remove(&pid)
    }

    /// Kills guest `pid` immediately or, if its process does not exist yet, as soon as it is created. Called
    /// when the deputy is gone and home no longer needs the guest's exit status.
    pub(crate) fn kill(&mut self, pid: Pid) {
        if self.supervisor.kill(pid) {
            self.supervisor.abandon_calls_of(pid);
        } else if let Some(process) = self.unborn.get_mut(&pid) {
            process.killed = true;
        }
    }

    /// Returns whether guest `pid` is a `vfork` child whose parent is still suspended.
    ///
    /// Returns false if the child is migrating in order to call `execve` on another machine. That migration
    /// gives the child its own copy of the parent's memory.
    pub(crate) fn is_vfork_child(&self, pid: Pid) -> bool {
        let registry = self.handle.context.guests.lock();
        let has_own_memory = registry
            .process(pid)
            .is_some_and(|process| process.moves_for_exec);
        drop(registry);
        !has_own_memory && self.threads.values().any(|thread| thread.waits_for(pid))
    }

    /// Records that `child` has executed a program, which ends a `vfork` parent's wait.
    pub(crate) fn end_vfork(&mut self, child: Pid) {
        for thread in self.threads.values_mut().filter(|thread| thread.waits_for(child)) {
            thread.operation = Some(Operation::Fork { vfork_child: None });
        }
    }
}

/// The reasons for staying stopped.
impl Tracees {
    /// Passes an event to a guest's life cycle, and performs the effects. Returns the one that ends the guest at home, if
    /// any, since that must follow the tracer's earlier reports.
    pub(crate) fn apply(&mut self, pid: Pid, event: Event) -> Option<Effect> {
        let effects = match self.guest_mut(pid) {
            Some(guest) => guest.life.handle(event),
            None => Guest::new(Stage::Absent).handle(event),
        };

        let mut end = None;
        for effect in effects {
            match effect {
                Effect::Interrupt => self.threads_of(pid).for_each(|(tid, _)| interrupt(tid)),
                Effect::Resume => self.resume_parked(Some(pid)),
                Effect::Kill => self.kill(pid),
                Effect::Remove => self.remove_copy(pid),
                Effect::ReportStart => self.handle.started(pid, Ok(())),
                Effect::ReportStop(stop) => {
                    log_send_error(self.handle.context.home.stop(pid, stop.signal, stop.is_relayed))
                }
                Effect::ReportFailedStart | Effect::ReportExit | Effect::ReportLoss | Effect::CloseFiles => {
                    end = Some(effect)
                }
            }
        }
        end
    }

    fn remove_copy(&self, pid: Pid) {
        let guests = &self.handle.context.guests;
        guests.lock().leave(pid);
        if let Some(leader) = guests.leader_of(pid)
            && let Err(error) = afield_guests::sys::signals::kill(leader, libc::SIGKILL)
        {
            tracing::debug!("cleaning up after {pid}: {error}");
        }
    }

    /// Stops some threads of a guest until [`Self::end_throttle`].
    pub fn throttle(&mut self, pid: Pid, threads: Vec<Pid>) {
        for &tid in &threads {
            if self
                .thread(tid)
                .is_some_and(|thread| thread.pid == pid && thread.can_be_stopped())
            {
                self.request_hidden_stop(tid);
            }
        }
        self.throttled.insert(pid, threads);
    }

    /// Resumes the threads that [`Self::throttle`] has stopped.
    pub fn end_throttle(&mut self, pid: Pid) {
        self.throttled.remove(&pid);
        self.resume_parked(Some(pid));
    }

    pub(crate) fn set_invalidating(&mut self, is_invalidating: bool) {
        self.is_invalidating = is_invalidating;
        self.resume_parked(None);
    }

    /// Stops the threads of the given guests until [`unpause`](Self::unpause) is called with the same reason.
    pub(crate) fn pause(&mut self, why: Pause, pids: &[Pid]) {
        for &pid in pids {
            if let Some(process) = self.processes.get_mut(&pid)
                && process.life.pause(why)
            {
                self.pausing.insert(pid);
            }
        }
        self.poll();
    }

    /// Resumes the guests that were paused for reason `why`. A guest stays paused if another reason still
    /// applies.
    pub(crate) fn unpause(&mut self, why: Pause) {
        for process in self.processes.values_mut() {
            process.life.unpause(why);
        }
        self.resume_parked(None);
    }

    fn is_paused(&self, pid: Pid) -> bool {
        self.processes
            .get(&pid)
            .is_some_and(|process| process.life.is_paused())
    }

    /// Brings all threads of a guest, except `sender`, to a safe point until [`Self::end_quiesce`].
    pub(crate) fn quiesce(&mut self, pid: Pid, sender: Option<Pid>) {
        if self.processes.contains_key(&pid) && self.quiesced.insert(pid) {
            self.stop(pid, sender);
            self.resume_parked(Some(pid));
        }
    }

    pub(crate) fn quiesced_threads(&self) -> impl Iterator<Item = (&Pid, &Thread)> {
        self.threads
            .iter()
            .filter(|(_, thread)| self.quiesced.contains(&thread.pid))
    }

    pub(crate) fn end_quiesce(&mut self) {
        self.quiesced.clear();
        self.resume_parked(None);
    }

    /// Keeps a thread at its next safe point until [`Self::release`]. The caller makes it stop there.
    pub(crate) fn keep(&mut self, tid: Pid, why: Keep) {
        if let Some(thread) = self.thread_mut(tid).filter(|thread| !thread.is_kept_for(why)) {
            thread.keeps.push(why);
        }
    }

    /// Returns whether any thread of a guest is kept for this reason.
    pub(crate) fn is_kept_for(&self, pid: Pid, why: Keep) -> bool {
        self.threads_of(pid).any(|(_, thread)| thread.is_kept_for(why))
    }

    /// Undoes [`Self::keep`] for all threads of a guest, or `only` for one.
    pub(crate) fn release(&mut self, pid: Pid, only: Option<Pid>, why: Keep) {
        for (&tid, thread) in &mut self.threads {
            if thread.pid == pid && only.is_none_or(|only| only == tid) {
                thread.keeps.retain(|other| *other != why);
            }
        }
        self.resume_parked(Some(pid));
    }

    /// Interrupts the threads that run although they are paused.
    pub(crate) fn poll(&mut self) {
        // A `vfork` child keeps running until it executes a program or exits.
        for pid in std::mem::take(&mut self.pausing) {
            if self.is_vfork_child(pid) {
                self.pausing.insert(pid);
            } else if self.is_paused(pid) {
                self.stop(pid, None);
            }
        }
    }

    fn stop(&mut self, pid: Pid, except: Option<Pid>) {
        for (&tid, thread) in &mut self.threads {
            if thread.pid == pid && Some(tid) != except && thread.can_be_stopped() {
                thread.has_hidden_stop = true;
                interrupt(tid);
            }
        }
    }

    /// Makes thread `tid` enter a ptrace stop before it next returns to user mode. afield hides the stop from
    /// the guest, for example by restarting an interrupted system call.
    pub(crate) fn request_hidden_stop(&mut self, tid: Pid) {
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.has_hidden_stop = true;
        }
        interrupt(tid);
    }

    fn is_wanted_at_safe_point(&self, tid: Pid) -> bool {
        self.thread(tid).is_some_and(|Thread { pid, keeps, .. }| {
            let is_wanted = !keeps.is_empty() || self.quiesced.contains(pid) || self.is_paused(*pid);
            is_wanted && !self.is_vfork_child(*pid)
        })
    }
}

/// Resuming threads.
impl Tracees {
    /// Resumes a stopped thread, or parks it.
    pub(crate) fn resume(&mut self, tid: Pid, how: Resume) {
        self.resume_at(tid, how, false);
    }

    /// Resumes a thread at a seccomp stop. With an `operation`, it stops again at the end of its call.
    pub(crate) fn resume_call(&mut self, tid: Pid, operation: Option<Operation>) {
        match (operation, self.thread_mut(tid)) {
            (Some(operation), Some(thread)) => {
                thread.operation = Some(operation);
                self.resume(tid, Resume::ToCallEnd);
            }
            _ => self.resume(tid, Resume::Run(0)),
        }
    }

    /// Lets a thread advance to an interrupt stop, which comes before its next instruction and its next signal.
    pub(crate) fn run_to_safe_point(&mut self, tid: Pid) {
        self.request_hidden_stop(tid);
        Resume::Run(0).apply(tid);
    }

    fn resume_at(&mut self, tid: Pid, how: Resume, at_safe_point: bool) {
        let is_wanted = self.is_wanted_at_safe_point(tid);
        let Some(thread) = self.threads.get_mut(&tid) else {
            return;
        };
        thread.at_safe_point = at_safe_point;

        let process = self.processes.get(&thread.pid);
        let is_throttled = self
            .throttled
            .get(&thread.pid)
            .is_some_and(|threads| threads.contains(&tid));
        let stays_here =
            is_throttled && !is_wanted || process.is_some_and(|process| !process.life.may_resume(is_wanted));
        if stays_here || self.is_invalidating {
            thread.parked = Some(how);
            return;
        }

        if is_wanted {
            match (how, &thread.operation, at_safe_point) {
                // Let a fork or injected call in progress finish.
                (Resume::ToCallEnd, Some(Operation::Fork { .. }), _) => {}
                (Resume::ToCallEnd, ..) if thread.is_in_injected_call() => {}
                (Resume::ToCallEnd, Some(Operation::SignalWait(_)), _) | (Resume::Run(_), _, false) => {
                    thread.has_hidden_stop = true;
                    interrupt(tid);
                }
                _ => {
                    thread.parked = Some(how);
                    return;
                }
            }
        }

        let returns_to_program = matches!((how, &thread.operation), (Resume::Run(0), None));
        match thread.completion.take_if(|_| returns_to_program) {
            Some(completion) => self.inject(completion),
            None => how.apply(tid),
        }
    }

    /// Parks a thread of a guest that is being restored.
    pub(crate) fn park(&mut self, tid: Pid, at_safe_point: bool) {
        if let Some(thread) = self.thread_mut(tid) {
            thread.parked = Some(Resume::Run(0));
            thread.at_safe_point = at_safe_point;
        }
    }

    /// Decides again about the parked threads of one guest, or of all.
    pub(crate) fn resume_parked(&mut self, pid: Option<Pid>) {
        if self.is_invalidating {
            return;
        }

        let parked: Vec<_> = self
            .threads
            .iter_mut()
            .filter(|(_, thread)| pid.is_none_or(|pid| thread.pid == pid))
            .filter_map(|(tid, thread)| Some((*tid, thread.parked.take()?, thread.at_safe_point)))
            .collect();
        for (tid, how, at_safe_point) in parked {
            self.resume_at(tid, how, at_safe_point);
        }
    }
}

/// Running injected calls.
impl Tracees {
    /// Returns false if the guest has seccomp filters of its own, which could forbid injected calls.
    pub(crate) fn allows_injection(&self, tid: Pid) -> bool {
        let process = self.thread(tid).and_then(|thread| self.process(thread.pid));
        process.is_some_and(|process| process.filters.are_all_of(tid))
    }

    /// Makes a thread install a filter for its process before it returns to user mode, if needed and possible.
    pub(crate) fn watch(&mut self, tid: Pid, watch: Watch) {
        if let Some(thread) = self.threads.get_mut(&tid)
            && let Some(process) = self.processes.get_mut(&thread.pid)
            && !process.filters.has(watch)
            && process.filters.are_all_of(tid)
        {
            process.filters.add(watch);
            thread.pending_filters.push(watch);
            interrupt(tid);
        }
    }

    /// Records that a guest has a filter. Returns whether that is new.
    pub(crate) fn add_filter(&mut self, pid: Pid, watch: Watch) -> bool {
        self.process_mut(pid)
            .is_some_and(|process| process.filters.add(watch))
    }

    /// Resumes a thread that is about to return to user mode, after installing its pending descriptors and filter.
    pub(crate) fn resume_after_setup(&mut self, tid: Pid, at_safe_point: bool) {
        while let Some(thread) = self.thread_mut(tid) {
            let descriptors = thread
                .pending_descriptors
                .take()
                .map(|received| received.injection(tid));
            match descriptors.or_else(|| Some(thread.pending_filters.pop()?.injection(tid))) {
                Some(Ok(injection)) => return self.inject(injection),
                Some(Err(error)) => log_failure(tid, "preparing injected calls", Err(error)),
                None => return self.resume_at(tid, Resume::Run(0), at_safe_point),
            }
        }
    }

    /// Starts injected calls in a stopped thread.
    pub(crate) fn inject(&mut self, mut injection: Box<Injection>) {
        if let Some(thread) = self.thread_mut(injection.tid()) {
            thread.parked = None;
        }
        let has_call = injection.advance(None);
        self.continue_injection(injection, has_call);
    }

    /// Handles a syscall stop of an injected call.
    pub(crate) fn injected_call_stop(&mut self, mut injection: Box<Injection>) {
        let has_call = match injection.call_stop() {
            Ok(None) => return self.resume_injection(injection),
            // The kernel restarts the call when the thread leaves an interrupt stop.
            Ok(Some(result)) if is_restart_code(result) && injection.purpose == Purpose::Request => {
                interrupt(injection.tid());
                Ok(true)
            }
            Ok(result) => injection.advance(result),
            Err(error) => Err(error),
        };
        self.continue_injection(injection, has_call);
    }

    /// Handles an interrupt stop that precedes an injected call. Returns false for any other interrupt stop.
    pub(crate) fn resume_if_injecting(&mut self, tid: Pid) -> bool {
        let is_wanted = self.is_wanted_at_safe_point(tid);
        let Some(thread) = self.thread_mut(tid) else {
            return false;
        };

        match thread.injection_purpose() {
            None => return false,
            Some(Purpose::Write) if is_wanted => {
                thread.cancel(Purpose::Write);
                return false;
            }
            Some(Purpose::Request) => Resume::ToCallEnd.apply(tid),
            Some(_) => self.resume(tid, Resume::ToCallEnd),
        }
        true
    }

    fn resume_injection(&mut self, injection: Box<Injection>) {
        let (tid, purpose) = (injection.tid(), injection.purpose);
        if let Some(thread) = self.thread_mut(tid) {
            thread.operation = Some(Operation::Injected(injection));
        }

        match purpose {
            Purpose::Request => Resume::ToCallEnd.apply(tid),
            _ => self.resume(tid, Resume::ToCallEnd),
        }
    }

    fn continue_injection(&mut self, injection: Box<Injection>, has_call: io::Result<bool>) {
        let (tid, purpose) = (injection.tid(), injection.purpose);
        match has_call {
            // The remainder is recorded again at the safe point.
            Ok(true) if purpose == Purpose::Write && self.is_wanted_at_safe_point(tid) => {}
            Ok(true) => return self.resume_injection(injection),
            done => log_failure(tid, "injecting a call", done.map(drop)),
        }

        injection.end();
        // The kernel restarts the thread's own call only when the thread leaves an interrupt stop.
        if purpose == Purpose::Request || injection.has_interrupted_call() {
            interrupt(tid);
        }

        match purpose {
            Purpose::Request => {
                self.handle.stop_expecting(tid);
                Resume::Run(0).apply(tid);
            }
            Purpose::Setup => self.resume_after_setup(tid, false),
            Purpose::Write | Purpose::Open => self.resume(tid, Resume::Run(0)),
        }
    }
}

/// Makes a thread stop before it next returns to user mode.
pub(crate) fn interrupt(tid: Pid) {
    if !crate::stopped_calls::defer_interrupt(tid) {
        log_failure(tid, "interrupting", ptrace::interrupt(tid));
    }
}

/// Returns whether a thread is a zombie, having exited before the rest of its process.
pub(crate) fn has_ended(tid: Pid) -> bool {
    process::state(tid) == Some(b'Z')
}

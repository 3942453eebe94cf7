//! The event loop, which routes ptrace stops and commands to the parts of the tracer.
//!
//! The kernel searches all traced threads for each stop. With 1,600 threads, that doubles the cost of a
//! signal.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_abi::syscalls::CLONE3_AT_HOME;
use afield_context::tracer::Correction;
use afield_context::{Context, receipts};
use afield_guests::GuestThread;
use afield_guests::contained::{Job, ToInit};
use afield_guests::quota::{Quota, QuotaPermit};
use afield_guests::sys::seccomp::Answer;
use afield_guests::sys::signals::{self, State, bit};
use afield_image::NodePriorities;
use afield_life::home::Stop;
use afield_life::node::{Effect, Event, Origin, Stage as LifeStage};
use afield_link::control::Statistics;
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_linux::ptrace::{self, WaitEvent};
use afield_proxies::Proxies;
use afield_rpc::stages::{ServerTimings, Stage, mark};
use afield_tree::Tree;
use tracing::{debug, warn};

use crate::attached::Debuggers;
use crate::contained::Relays;
use crate::cpu::CpuRequests;
use crate::crash::Crashes;
use crate::filters::Watch;
use crate::fork::Forks;
use crate::injection::Purpose;
use crate::limits::FileLimits;
use crate::migration::Migrations;
use crate::orders::answer_call;
use crate::parent_death::ParentThreads;
use crate::quiesce::Quiescence;
use crate::reports::Reports;
use crate::result_fixup::Fixups;
use crate::signals::Signals;
use crate::stopped_calls::StoppedCalls;
use crate::tracees::{Keep, Operation, Process, Resume, Thread, Tracees, interrupt};
use crate::usage::usage_of;
use crate::{
    Handle, JobEnd, Order, Supervisor, died, exec, locks, log_failure, log_send_error, restarts, semaphores,
    signalfd, watches,
};

/// The ptrace options of every guest. Its children are traced from their first instruction.
const OPTIONS: i32 = libc::PTRACE_O_TRACESYSGOOD
    | libc::PTRACE_O_TRACEFORK
    | libc::PTRACE_O_TRACEVFORK
    | libc::PTRACE_O_TRACECLONE
    | libc::PTRACE_O_TRACEEXEC
    | libc::PTRACE_O_TRACESECCOMP
    | libc::PTRACE_O_EXITKILL;

/// How often the tracer looks for its own stops while [members](crate::members) are being stopped. Each of theirs raises `SIGCHLD` too,
/// and would wake it for nothing. Only relays are traced in such a session.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The parts of the tracer. Other threads use the public ones through [`Handle::run`].
pub struct Tracer {
    context: Arc<Context>,
    tree: Arc<Tree>,
    proxies: Arc<Proxies>,
    handle: Arc<Handle>,
    supervisor: Arc<dyn Supervisor>,
    pub tracees: Tracees,
    pub debuggers: Debuggers,
    pub migrations: Migrations,
    pub relays: Relays,
    forks: Forks,
    signals: Signals,
    fixups: Fixups,
    quiescence: Quiescence,
    parents: ParentThreads,
    file_limits: FileLimits,
    cpu_requests: CpuRequests,
    crashes: Crashes,
    reports: Reports,
    stopped_calls: StoppedCalls,
}

impl Tracer {
    /// Creates the tracer for all guests in one sandbox. Only the thread that calls [`Tracer::run`] may use it.
    pub fn new(
        handle: Arc<Handle>,
        tree: Arc<Tree>,
        proxies: Arc<Proxies>,
        supervisor: Arc<dyn Supervisor>,
        quota: Quota,
        priorities: NodePriorities,
    ) -> Self {
        let context = Arc::clone(&handle.context);
        Self {
            tracees: Tracees::new(Arc::clone(&handle), Arc::clone(&supervisor)),
            debuggers: Debuggers::new(Arc::clone(&context)),
            migrations: Migrations::new(Arc::clone(&handle), Arc::clone(&proxies), priorities),
            forks: Forks::new(Arc::clone(&handle), quota),
            signals: Signals::new(Arc::clone(&handle), Arc::clone(&supervisor)),
            relays: Relays::new(Arc::clone(&context), Arc::clone(&proxies)),
            fixups: Fixups::new(Arc::clone(&context), Arc::clone(&tree), Arc::clone(&proxies)),
            quiescence: Quiescence::new(Arc::clone(&handle), Arc::clone(&supervisor)),
            parents: ParentThreads::new(Arc::clone(&context)),
            file_limits: FileLimits::default(),
            cpu_requests: CpuRequests::new(Arc::clone(&context)),
            stopped_calls: StoppedCalls::default(),
            reports: Reports::start(),
            crashes: Crashes::new(Arc::clone(&handle)),
            context,
            tree,
            proxies,
            handle,
            supervisor,
        }
    }

    /// Handles guests' ptrace stops and other threads' commands until the guests' sandbox exits.
    pub fn run(mut self) {
        // A guest may be killed while calls are injected into it.
        ptrace::leave_exits_to_poll();
        afield_linux::inject::defer_stops();
        afield_linux::inject::screen_calls(crate::may_inject);

        loop {
            while let Some(event) = next_event() {
                self.handle_event(event);
            }
            while let Some(order) = self.handle.orders.next() {
                if !order.may_overtake_reports() {
                    self.reports.settle();
                }
                if matches!(order, Order::End) {
                    self.context.writer.shutdown();
                    return;
                }
                self.handle_order(order);
                self.relays.report_holds(&self.tracees);
            }

            self.signals.poll();
            self.stopped_calls.poll(&self.signals);
            self.migrations.usage.poll(&self.tracees, &mut self.signals);
            self.tracees.poll();
            for (pid, event) in self.relays.poll() {
                self.process_ended(pid, &event);
            }
            self.quiescence.poll(&self.tracees);
            self.debuggers.poll(&self.tracees, &*self.supervisor);

            // This misses no event or command since the last wait.
            let polling = self.handle.members.are_active().then_some(POLL_INTERVAL);
            let limit = self.poll_interval().into_iter().chain(polling).min();
            if let Err(error) = self.handle.orders.wait(limit, polling.is_none()) {
                return warn!("the tracer cannot wait: {error}");
            }
        }
    }

    /// Starts running a guest that has migrated to this node. If its process is gone, reports its exit and fails.
    pub fn run_here(&mut self, pid: Pid) -> Result<(), Refusal> {
        if let Some(process) = self.context.guests.lock().process_mut(pid) {
            (process.executed, process.awaits_commit) = (true, false);
        }
        self.signals.deliver_buffered(&mut self.tracees, pid);

        if self.tracees.apply(pid, Event::Run) == Some(Effect::ReportLoss) {
            // No other signal ends a process in a ptrace stop.
            log_send_error(self.context.home.exit(pid, libc::SIGKILL, Default::default()));
            return Err("it was killed on its new node".into());
        }
        Ok(())
    }

    /// Reports that guest `pid`, which executes no program itself, has become the relay of a contained job.
    pub fn begin_job(&mut self, pid: Pid, job: Arc<Job>, program: &[u8], arguments: &[Vec<u8>]) {
        if self.tracees.process(pid).is_none() {
            return job.kill();
        }
        self.context.guests.add_job(pid, Arc::clone(&job));
        self.relays.add(pid);

        self.tracees.apply(pid, Event::Executed);
        exec::begin_program(&self.context, pid);
        exec::report_command(&self.context, pid, program, arguments);
        job.tell(&ToInit::Start);
    }

    /// Ends a relay, and reports this wait status and usage for it. Its own exit would wait for home to cancel its read of the terminal.
    pub fn end_relay(&mut self, pid: Pid, outcome: JobEnd) {
        self.relays.set_outcome(pid, outcome);
        self.tracees.kill(pid);
    }

    /// Ends the relay of a `job` that will not finish. It may be waiting for home or for this kill, and so not notice the end of its init.
    pub fn abort_relay(&mut self, pid: Pid, job: &Arc<Job>) {
        if self.relays.stop_monitoring(pid, job) {
            self.tracees.kill(pid);
        }
    }

    /// Returns how long the tracer may sleep before it must look for changes that raise no event.
    fn poll_interval(&self) -> Option<Duration> {
        let intervals = [
            self.signals.poll_interval(),
            self.stopped_calls.poll_interval(),
            self.migrations.usage.poll_interval(),
            self.quiescence.poll_interval(),
            self.debuggers.poll_interval(),
            self.relays.poll_interval(),
        ];
        intervals.into_iter().flatten().min()
    }

    fn handle_order(&mut self, order: Order) {
        let tracees = &mut self.tracees;
        match order {
            Order::Expect { pid } => _ = tracees.expect(pid, Origin::Start),
            Order::ExpectMoved { pid } => _ = tracees.expect(pid, Origin::Move),
            Order::Unexpect { pid } => tracees.unexpect(pid),
            Order::Seize {
                pid,
                tid,
                seat,
                answer,
            } => {
                if answer.send(self.seize(pid, tid, seat)).is_err() {
                    debug!("the start of {pid} has timed out");
                }
            }
            Order::Executing { pid } => {
                if tracees.apply(pid, Event::Executing) == Some(Effect::ReportFailedStart) {
                    self.handle.started(pid, Err(died()));
                }
            }
            Order::Reported { pid, tid, arguments } => {
                // The guest may have been killed meanwhile.
                if let Some(thread) = tracees.thread_mut(tid).filter(|thread| thread.pid == pid)
                    && matches!(thread.operation, Some(Operation::Exec))
                {
                    thread.operation = None;
                    exec::hide_cpu_features(tid);
                    exec::add_python_module(&self.context, tid, pid);
                    self.cpu_requests.start_program(tracees, tid, pid, &arguments);
                }
            }
            Order::Kill { pid } => tracees.kill(pid),

            Order::Forked { id, result } => self.forks.answered(tracees, &self.signals, id, result),
            Order::WatchParent { pid, answer } => {
                self.parents.watch(tracees, pid);
                answer.send();
            }

            Order::EarlySignal { pid, info } => self.signals.buffer(tracees, pid, &info),
            Order::Signalled { pid, info } => self.signals.signalled(pid, &info),
            Order::CheckSignals { tid } => self.signals.check(tid),
            Order::Interpreted { tid, registers } => {
                let finished = semaphores::finish(tracees, &mut self.cpu_requests, tid, registers.as_deref());
                log_failure(tid, "using a semaphore", finished);
            }
            Order::KeepCpu { pid } => tracees.release(pid, None, Keep::Cpu),
            Order::DieHere { pid } => self.crashes.decline(tracees, pid),

            Order::Hold { pid } => {
                tracees.apply(pid, Event::Hold);
                self.handle.holds_queued.fetch_sub(1, Ordering::SeqCst);
            }
            Order::Release { pid } => _ = tracees.apply(pid, Event::Release),
            Order::Pause(why, pids) => tracees.pause(why, &pids),
            Order::Unpause(why) => tracees.unpause(why),
            Order::BeginInvalidation => tracees.set_invalidating(true),
            Order::EndInvalidation => tracees.set_invalidating(false),
            Order::Quiesce {
                pids,
                sender,
                later,
                then,
            } => {
                pids.into_iter().for_each(|pid| tracees.quiesce(pid, sender));
                self.quiescence.wait(sender, later, then.0);
            }
            Order::InjectCalls { calls, then } => self.quiescence.inject(tracees, calls, then.0),
            Order::EndQuiesce => self.quiescence.end(tracees),

            Order::StoppedCall { tid, id, request } => {
                self.stopped_calls.handle_request(&self.signals, tid, id, request)
            }
            Order::AnswerInterrupted {
                tid,
                listener,
                notification,
                error,
            } => {
                if let Some(thread) = tracees.thread_mut(tid) {
                    thread.was_interrupted_at_home = error == afield_linux::arch::RESTART_SYS;
                }
                interrupt(tid);
                answer_call(&listener, notification, Answer::Result(error));
            }
            Order::AnswerStopping {
                tid,
                listener,
                notification,
            } => {
                self.fixups.correct(tracees, tid, Correction::Owners);
                answer_call(&listener, notification, Answer::Continue);
            }
            Order::ReplyInterrupted { tid, reply } => {
                self.fixups.schedule(tracees, tid, |fixup| fixup.restart = true);
                self.context.kernel.send_reply(&reply);
            }
            Order::Correct {
                tid,
                correction,
                reply,
            } => {
                self.fixups.correct(tracees, tid, correction);
                self.context.kernel.send_reply(&reply);
            }
            Order::ReplyAndStop { tid, reply } => {
                interrupt(tid);
                self.context.kernel.send_reply(&reply);
            }
            Order::DropIpcOwner { tid } => {
                self.fixups
                    .schedule(tracees, tid, |fixup| fixup.drops_ipc_owner = true);
                tracees.request_hidden_stop(tid);
            }

            Order::LimitFiles {
                process,
                soft,
                answer,
            } => {
                self.file_limits
                    .set(&self.context, tracees, answer.tid, process, soft);
                answer.send();
            }
            Order::Watch { tid, watch, then } => {
                watches::start(&self.proxies, tracees, tid, watch);
                then.0();
            }
            Order::AnswerReceived { received, answer } => {
                if received.has_directory {
                    tracees.watch(answer.tid, Watch::Shared);
                }
                if received.seekable || received.has_directory {
                    watches::start(&self.proxies, tracees, answer.tid, Watch::Seeks);
                }
                if !received.sockets.is_empty()
                    && let Some(thread) = tracees.thread_mut(answer.tid)
                {
                    thread.pending_descriptors = Some(received);
                }
                interrupt(answer.tid);
                answer.send();
            }

            Order::Guests { answer } => log_send_error(answer.send(&tracees.started())),
            Order::Statistics { answer } => log_send_error(answer.send(&self.statistics())),
            Order::Do(work) => work.0(self),
            Order::End => {}
        }
    }

    fn statistics(&self) -> Statistics {
        // The timestamps recorded so far describe the sending of the previous reply.
        let before = ServerTimings::sent();

        mark(Stage::Begun);
        let (guests, held) = self.tracees.counts();
        let calls = self.supervisor.call_count() as u32;
        mark(Stage::Executed);

        Statistics {
            guests,
            held,
            calls,
            served: ServerTimings::now(&before),
        }
    }

    fn seize(&mut self, pid: Pid, tid: Pid, seat: QuotaPermit) -> io::Result<()> {
        ptrace::seize(tid, OPTIONS)?;
        self.context.guests.lock().add_process(pid, tid, false, 0);
        self.tracees.add_thread(pid, tid);
        self.tracees.add_process(pid, None, seat);
        Ok(())
    }

    fn handle_event(&mut self, event: WaitEvent) {
        let tid = event.tid;
        let Some(&Thread { pid, .. }) = self.tracees.thread(tid) else {
            return self.forks.save_early_event(event);
        };
        if !libc::WIFSTOPPED(event.status) {
            return self.thread_ended(pid, &event);
        }

        self.parents.enable_exit_stop(tid, OPTIONS);
        match self.handle_stop(tid, pid, event.status) {
            Ok(()) => {}
            // `SIGKILL` has woken the thread, and its exit is reported next.
            Err(error) if error.raw_os_error() == Some(libc::ESRCH) => {}
            failed => {
                log_failure(tid, "handling a stop", failed);
                self.tracees.resume(tid, Resume::Run(0));
            }
        }
    }

    /// Handles a ptrace stop. After an error, the thread has been neither resumed nor parked.
    fn handle_stop(&mut self, tid: Pid, pid: Pid, status: i32) -> io::Result<()> {
        if self
            .stopped_calls
            .handle_stop(&self.tracees, &self.signals, tid, status)?
        {
            return Ok(());
        }

        let signal = libc::WSTOPSIG(status);
        match status >> 16 {
            0 if signal == libc::SIGTRAP | 0x80 => self.call_stop(tid, pid)?,
            0 if signal == libc::SIGSTOP && self.stopped_calls.has(tid) => self.stop_in_call(tid, pid)?,
            0 => self.signal_stop(tid, pid, signal)?,
            libc::PTRACE_EVENT_SECCOMP => self.seccomp_stop(tid, pid)?,
            libc::PTRACE_EVENT_FORK | libc::PTRACE_EVENT_VFORK | libc::PTRACE_EVENT_CLONE => {
                self.clone_stop(tid, pid, Pid::new(ptrace::event_message(tid)? as u32));
            }
            libc::PTRACE_EVENT_EXEC => self.exec_stop(tid, pid),
            libc::PTRACE_EVENT_EXIT => self.parents.exit_stop(tid, pid),
            ptrace::EVENT_STOP => self.interrupt_stop(tid, pid),
            event => return Err(io::Error::other(format!("unknown ptrace event {event}"))),
        }
        Ok(())
    }

    /// Handles the entry into a system call that a filter traces.
    fn seccomp_stop(&mut self, tid: Pid, pid: Pid) -> io::Result<()> {
        let registers = ptrace::registers(tid)?;
        let call = registers.call().ok_or(io::ErrorKind::InvalidData)?;
        let tracees = &mut self.tracees;

        // The remainder of a transfer is subject to the guest's additional filters.
        let is_write = Watch::Writes.calls().contains(&call.number);
        if (is_write || call.number == nr::READ)
            && tracees.thread(tid).and_then(Thread::injection_purpose) == Some(Purpose::Write)
        {
            if is_write {
                self.file_limits.write_call(&self.proxies, tid, pid, call);
            }
            tracees.resume(tid, Resume::ToCallEnd);
            return Ok(());
        }

        let operation = match call.number {
            nr::RT_SIGTIMEDWAIT => {
                self.context.guests.lock().set_awaits_signals(tid, true);
                Some(Operation::SignalWait(call.arguments[1]))
            }
            nr::FLOCK => locks::lock_call(&self.tree, tid, &registers)?,
            nr::SIGNALFD | nr::SIGNALFD4 => match tracees.add_filter(pid, Watch::Reads) {
                true => Some(signalfd::install_filter(tid, registers)?),
                false => None,
            },
            nr::GETRUSAGE => {
                if let Some(correction) = self.migrations.usage.correction(tid, call.arguments[0] as i32) {
                    self.fixups.correct(tracees, tid, correction);
                }
                None
            }
            nr::LSEEK => {
                tracees.add_filter(pid, Watch::Seeks);
                let marked = watches::seek_call(&self.proxies, tracees, tid, &registers)?;
                if marked.is_some()
                    && let Some(thread) = tracees.thread_mut(tid)
                {
                    thread.operation = marked;
                    if !self.stopped_calls.begin(tracees, tid)? {
                        tracees.resume(tid, Resume::ToCallEnd);
                    }
                    return Ok(());
                }
                None
            }
            nr::READLINK | nr::READLINKAT => {
                tracees.add_filter(pid, Watch::Links);
                watches::link_call(tid, pid, &registers)?;
                None
            }
            number if Watch::Shared.calls().contains(&number) => {
                crate::inherited::shared_call(&self.proxies, tid, number, &registers)?;
                None
            }
            number if Watch::Reads.calls().contains(&number) => signalfd::read_call(tid, call),
            _ if is_write => {
                tracees.add_filter(pid, Watch::Writes);
                self.file_limits.write_call(&self.proxies, tid, pid, call)
            }
            _ => {
                if self.forks.begin(tracees, GuestThread { tid, pid }, registers) {
                    return Ok(());
                }
                // The filter itself sends such a `clone` to the listener, so this is a `clone3`.
                ptrace::set_registers(tid, &registers.with_number(CLONE3_AT_HOME))?;
                None
            }
        };

        // The call may have been rewritten into one for the listener.
        if operation.is_some() || !self.stopped_calls.begin(tracees, tid)? {
            tracees.resume_call(tid, operation);
        }
        Ok(())
    }

    /// Handles a syscall stop, which continues or ends the thread's [`Operation`].
    fn call_stop(&mut self, tid: Pid, pid: Pid) -> io::Result<()> {
        let thread = self.tracees.thread_mut(tid);
        match thread.and_then(|thread| thread.operation.take()) {
            Some(Operation::Injected(injection)) => {
                if injection.purpose == Purpose::Write {
                    self.file_limits.write_ended(&self.context, tid, pid);
                    self.fixups.cancel_restart(tid);
                }
                self.tracees.injected_call_stop(injection);
                return Ok(());
            }
            Some(Operation::Fork { .. }) => return self.forks.call_ended(&mut self.tracees, tid),
            Some(Operation::SignalWait(address)) => {
                self.context.guests.lock().set_awaits_signals(tid, false);
                self.signals.wait_ended(tid, pid, address)?;
            }
            Some(Operation::SignalRead(call)) => signalfd::read_ended(&self.handle.siginfos, tid, pid, call)?,
            Some(Operation::Installing(registers)) => ptrace::set_registers(tid, &registers.before_call())?,
            Some(Operation::UnlimitedWrite) => self.file_limits.write_ended(&self.context, tid, pid),
            Some(Operation::Locking(call)) => locks::lock_ended(tid, call)?,
            Some(Operation::Seeking(call)) => {
                ptrace::set_registers(tid, &ptrace::registers(tid)?.with_call(call))?
            }
            Some(Operation::Semaphore(_) | Operation::Exec) | None => {}
        }

        self.tracees.resume(tid, Resume::Run(0));
        Ok(())
    }

    /// Handles a stop requested with `PTRACE_INTERRUPT`, or a new thread's first stop.
    fn interrupt_stop(&mut self, tid: Pid, pid: Pid) {
        log_failure(tid, "starting a child", self.forks.fix_up_child(tid));
        if self.tracees.resume_if_injecting(tid) {
            return;
        }

        if let Some(&Process { filters, .. }) = self.tracees.process(pid)
            && let Some(thread) = self.tracees.thread_mut(tid)
        {
            self.fixups.before_return(tid, thread, filters);
        }
        self.tracees.resume_after_setup(tid, true);
    }

    /// Handles the delivery of `SIGSTOP` to a thread that must return to its stopped call before it is parked.
    fn stop_in_call(&mut self, tid: Pid, pid: Pid) -> io::Result<()> {
        if !self.signals.is_from_node(tid, pid, libc::SIGSTOP)? {
            self.stop_guest(pid, libc::SIGSTOP, false);
        }
        Resume::Run(0).apply(tid);
        Ok(())
    }

    /// Holds a guest that has received a stop signal, and asks home to stop its deputy.
    pub fn stop_guest(&mut self, pid: Pid, signal: i32, is_relayed: bool) {
        let signal = signal as u32;
        self.tracees
            .apply(pid, Event::StopSignal(Stop { signal, is_relayed }));
    }

    /// Handles a signal-delivery stop.
    fn signal_stop(&mut self, tid: Pid, pid: Pid, signal: i32) -> io::Result<()> {
        let tracees = &mut self.tracees;
        if let Some(thread) = tracees.thread_mut(tid) {
            self.fixups.before_signal(tid, thread);
        }

        if self.signals.is_from_node(tid, pid, signal)? {
            tracees.request_hidden_stop(tid);
            tracees.resume(tid, Resume::Run(0));
            return Ok(());
        }

        let is_default =
            || signal == libc::SIGSTOP || State::of(tid).is_ok_and(|state| state.is_default(signal));
        if bit(signal) & signals::STOPS != 0 && is_default() {
            let info = ptrace::signal_info(tid)?;
            let is_relayed = self.handle.siginfos.take(pid, &info).is_some()
                || self.migrations.take_carried_stop(pid, &info);
            self.stop_guest(pid, signal, is_relayed);
            self.tracees.resume(tid, Resume::Run(0));
            return Ok(());
        }
        if signal == libc::SIGBUS && semaphores::intercept_sigbus(tracees, &*self.supervisor, tid)? {
            return Ok(());
        }
        if signal == libc::SIGILL && self.cpu_requests.intercept_sigill(tracees, tid, pid) {
            return Ok(());
        }

        log_failure(tid, "restoring a siginfo", self.signals.restore_siginfo(tid, pid));
        // Reading the disposition is expensive, and Go preempts its threads with signals.
        if restarts::may_be_disturbed(&ptrace::registers(tid)?)
            && signal != libc::SIGCONT
            && State::of(tid).is_ok_and(|state| state.drops(signal))
            && !restarts::has_ended_write(tid, pid)?
        {
            // Another guest sent an ignored signal. The thread stopped for it only because it is traced.
            tracees.request_hidden_stop(tid);
            tracees.resume(tid, Resume::Run(0));
            return Ok(());
        }

        let has_begun = tracees
            .thread_mut(tid)
            .is_some_and(|thread| std::mem::take(&mut thread.was_interrupted_at_home));
        log_failure(tid, "restarting a call", restarts::force_restart(tid, has_begun));
        // The process may move while the handler runs.
        log_failure(tid, "restoring a call", watches::restore_call(tid));
        if !self.crashes.send_home(tracees, tid, pid, signal) {
            tracees.resume(tid, Resume::Run(signal));
        }
        Ok(())
    }

    /// Handles the creation of the thread or process `new`, which is already traced.
    fn clone_stop(&mut self, tid: Pid, pid: Pid, new: Pid) {
        let (new_pid, how) = match self.forks.created(&mut self.tracees, &*self.supervisor, tid, new) {
            Some(child) => {
                if !child.is_sibling {
                    self.parents.add_child(tid, child.pid);
                }
                self.file_limits.inherit(pid, new);
                self.signals.deliver_buffered(&mut self.tracees, child.pid);
                (child.pid, Resume::ToCallEnd)
            }
            None => {
                self.context.guests.lock().add_thread(pid, new);
                self.tracees.add_thread(pid, new);
                (pid, Resume::Run(0))
            }
        };

        match self.forks.take_early_event(new) {
            Some(event) if libc::WIFSTOPPED(event.status) => self.interrupt_stop(new, new_pid),
            Some(event) => self.thread_ended(new_pid, &event),
            None => {}
        }
        self.tracees.resume(tid, how);
    }

    /// Handles the stop after a successful `execve`. All other threads are gone, and the caller has become
    /// the thread group leader.
    fn exec_stop(&mut self, tid: Pid, pid: Pid) {
        let threads = self.context.guests.threads_of(pid);
        for &other in threads.iter().filter(|other| **other != tid) {
            let call = self.context.guests.lock().remove_thread(other);
            self.forget_thread(other, pid, call);
        }
        if ptrace::event_message(tid).is_ok_and(|former| former != u64::from(tid)) {
            // The state under this id is that of the former leader.
            let guests = &self.context.guests;
            let call = guests
                .lock()
                .thread_mut(tid)
                .and_then(|thread| thread.call.take());
            guests.lock().set_awaits_signals(tid, false);
            self.forget_thread(tid, pid, call);
            self.tracees.add_thread(pid, tid);
        }

        for former in threads {
            self.parents.replace(former, Some(tid));
        }
        self.tracees.end_vfork(pid);

        // Report the start before other threads can see the guest as started and send messages about it.
        self.tracees.apply(pid, Event::Executed);
        match self.tracees.process(pid).map(|process| process.life.stage()) {
            None => return self.tracees.resume(tid, Resume::Run(0)),
            Some(LifeStage::Restoring) => return self.tracees.park(tid, false),
            Some(_) => {}
        }

        exec::begin_program(&self.context, pid);
        self.signals.deliver_buffered(&mut self.tracees, pid);

        if let Some(thread) = self.tracees.thread_mut(tid) {
            thread.operation = Some(Operation::Exec);
        }
        let (handle, tree) = (Arc::clone(&self.handle), Arc::clone(&self.tree));
        self.reports.add(move || {
            let arguments = exec::report_program(&handle.context, &tree, tid, pid);
            handle.send(Order::Reported { pid, tid, arguments });
        });
    }

    /// Removes a thread from every part. `call` is the system call that it has forwarded to home, if any.
    fn forget_thread(&mut self, tid: Pid, pid: Pid, call: Option<u64>) {
        self.tracees.remove_thread(tid);
        self.file_limits.write_ended(&self.context, tid, pid);
        self.forks.forget_thread(&mut self.tracees, tid);
        self.debuggers.forget_thread(tid);
        self.fixups.forget_thread(tid);
        self.stopped_calls.forget_thread(tid);
        self.parents.forget_thread(tid);
        self.cpu_requests.forget_thread(tid);
        self.migrations.usage.forget_thread(tid);

        if let Some(call) = call {
            self.supervisor.abandon_call(call);
        }
    }

    fn thread_ended(&mut self, pid: Pid, event: &WaitEvent) {
        let call = self.context.guests.lock().remove_thread(event.tid);
        self.forget_thread(event.tid, pid, call);

        if self.context.guests.leader_of(pid) == Some(event.tid) {
            if !self.relays.defer_end(pid, event) {
                self.process_ended(pid, event);
            }
        } else {
            // Children with a parent-death signal were already notified at the exit stop.
            self.parents.reparent_children(pid, event.tid);
        }
    }

    fn process_ended(&mut self, pid: Pid, event: &WaitEvent) {
        self.parents.replace(event.tid, None);
        self.parents.forget_process(pid);
        self.debuggers.forget_process(&mut self.tracees, pid);
        self.migrations.forget_process(pid);
        self.file_limits.forget_process(pid);
        self.crashes.forget_process(pid);
        let outcome = self.relays.remove(pid);
        self.context.guests.lock().remove_process(pid);
        self.handle.siginfos.forget(pid);
        self.context.facts.forget(pid);
        self.proxies.end_polls_of(pid);

        let end = self.tracees.apply(pid, Event::Died);
        // This frees its place in the quota. Home may start another guest as soon as it learns of the exit.
        self.tracees.remove_process(pid);

        match end {
            Some(Effect::ReportExit) => {
                let (context, supervisor) = (Arc::clone(&self.context), Arc::clone(&self.supervisor));
                let JobEnd { status, usage } = outcome.unwrap_or(JobEnd {
                    status: event.status,
                    usage: usage_of(&event.usage),
                });
                receipts::note_exit(&context, pid, status);
                self.reports.add(move || {
                    supervisor.flush_closes();
                    supervisor.ended(pid, status, usage);
                });
            }
            Some(Effect::CloseFiles) => {
                self.reports.settle();
                self.supervisor.flush_closes();
                self.supervisor.forget(pid);
            }
            Some(Effect::ReportFailedStart) => {
                self.supervisor.forget(pid);
                self.handle.started(pid, Err(died()));
            }
            _ => self.supervisor.forget(pid),
        }
    }
}

fn next_event() -> Option<WaitEvent> {
    ptrace::poll_any().unwrap_or_else(|error| {
        if error.raw_os_error() != Some(libc::ECHILD) {
            warn!("waiting for guests: {error}");
        }
        None
    })
}

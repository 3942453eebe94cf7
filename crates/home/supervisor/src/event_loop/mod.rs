//! The main loop of the process that assigns a job's programs to machines. The loop intercepts each `execve`,
//! chooses a machine for the program, and finally exits with the job's status.
//!
//! The `execve` blocks while the machine is chosen, and most programs are short, so non-essential work is
//! deferred until a program has run for a while ([`programs`](super::programs)).

mod demand;
mod exec;
mod lost;
mod off_home;
mod throttle;
mod updates;

use std::collections::HashMap;
use std::ffi::CString;
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::time::{Duration, Instant};

use afield_confine::jail::{Broker, Jail, Leftovers};
use afield_home_sys::process;
use afield_linux::{Pid, ptrace, seccomp};
use afield_proto::messages::RemoteUsage;
use afield_proto::place::NamedNode;
use afield_proto::print_notice;
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};

use crate::Spread;
use crate::abandoned::Abandoned;
use crate::accounting::Accounting;
use crate::agent::AgentConnection;
use crate::balance::Balance;
use crate::caller::{self, ProcessContext};
use crate::lending::Loan;
use crate::order::Dispatch;
use crate::placing::Placer;
use crate::programs::{Running, RunningPrograms, Tracking};
use crate::redirect::Undo;
use crate::report::{Reason, Reporter};
use crate::semaphores::Semaphores;
use crate::signals::{Signal, SignalForwarder};
use crate::standby::{self, Standby};
use crate::surplus::Pools;
use crate::sys::{self, WaitEvent};

/// Maximum number of epoll events handled at once.
const EVENTS: usize = 64;

/// Timeout for a traced process to complete its `execve`. afield traces the process in order to send the new
/// program to a node, and detaches after this time.
const EXECUTE_TIME_MAX: Duration = Duration::from_secs(1);

// Epoll tokens. Process exits use the pid as their token.
const SIGNALS: u64 = 1 << 32;
const AGENT: u64 = 2 << 32;
/// Epoll token for the connections on which the agent reports on the migrations in progress.
pub(crate) const MOVE: u64 = 3 << 32;
/// Epoll token for the sockets that receive seccomp listeners left by earlier jobs. The current job may reuse
/// a build server that an earlier job started, and intercepting that server's `execve` calls requires its
/// listener.
const LOAN: u64 = 5 << 32;
/// Epoll token for the exits of short-lived programs. These exits wake the event loop only if the user has
/// asked for a timeline of the job.
const SHORT_EXITS: u64 = 15 << 32;

/// The listener of a seccomp filter.
#[derive(Debug)]
struct Listener {
    file: OwnedFd,
    /// The helper process that takes over this seccomp listener when the job ends. Without the helper,
    /// `execve` would fail in the job's surviving processes. `None` if the helper could not be started, or if
    /// the listener belongs to an earlier job.
    standby: Option<Standby>,
}

impl Listener {
    /// Closes the listener. Returns its standby process, unless that must stay for processes that still use the filter.
    fn release(self) -> Option<Standby> {
        self.standby.filter(|_| standby::is_unused(self.file.as_fd()))
    }
}

/// The state of a process at home that afield is tracing. afield attaches with ptrace only briefly, in order
/// to send the process to a node.
#[derive(Debug)]
enum Step {
    /// The process has called `execve` on `path`. afield is waiting for that call to succeed before it sends
    /// the new program to a node.
    Executing { path: Vec<u8>, node: usize },
    /// The process has called `execve` on GNU parallel, which is to get `count` as its default number of jobs.
    Sizing { path: Vec<u8>, count: u32 },
    /// The process has called `execve` on a program that stays at home, and may be Python.
    Staying,
    /// afield will detach from the traced process at the next ptrace stop.
    Detaching,
    /// The traced process has been made to `execve` afield, which will run the original program on a node.
    /// Holds the state to restore if that `execve` fails.
    Redirected(Box<Undo>),
}

#[derive(Debug)]
struct Traced {
    step: Step,
    since: Instant,
}

/// A node that can run the job's programs. Holds its name and the encoded parameters for starting a program
/// there.
#[derive(Debug)]
struct Node {
    name: String,
    order: CString,
    /// Whether the user has been warned that the node is unusable.
    warned: bool,
}

/// The state of the process that places a job's programs on nodes.
#[derive(Debug)]
pub struct Supervisor {
    pub(crate) spread: Spread,
    /// The pid of the job's first process.
    pub(crate) child: Pid,
    /// The listeners of all seccomp filters still in use.
    listeners: Vec<Listener>,
    /// Set if the job is jailed.
    broker: Option<Broker>,
    leftovers: Option<Leftovers>,
    /// Standby processes that remain only in case this one is killed before it has saved the leftovers.
    idle_standbys: Vec<Standby>,
    loans: Vec<Loan>,
    accounting: Accounting,
    /// The largest CPU count that a tool has been given.
    pub(crate) cpus_shown: u32,
    /// The largest number of workers that the job has had at a time.
    pub(crate) workers_max: u32,
    pub(crate) pools: Pools,
    semaphores: Semaphores,
    abandoned: Abandoned,
    /// Whether a deputy has reported that its guest is lost and does not run again.
    has_lost_worker: bool,
    throttle: throttle::Throttle,
    demand: demand::Demand,
    off_home: off_home::OffHome,
    /// Names of the build tools, such as Gradle, that this job has already run. On a tool's first run, afield
    /// warns if the compilers started by its background server cannot be sent to nodes.
    checked_tools: Vec<&'static str>,
    bypass_token: u64,
    epoll: OwnedFd,
    signals: SignalForwarder,
    pub(crate) agent: Option<AgentConnection>,
    agent_next: Option<Instant>,
    /// The path through which the job's processes can execute the afield binary. The path is valid as long as
    /// the current process runs.
    program: CString,
    pub(crate) context: ProcessContext,
    nodes: Vec<Node>,
    pub(crate) placing: Placer,
    /// The resource usage reported for programs that ran on nodes, by pid. Each entry is kept until the
    /// program's exit is observed at home.
    used: HashMap<Pid, RemoteUsage>,
    pub(crate) running: RunningPrograms,
    pub(crate) balance: Balance,
    traced: HashMap<Pid, Traced>,
    pub(crate) report: Reporter,
    /// True if the user has been warned that the agent is unavailable.
    warned_no_agent: bool,
    /// Whether the user has been warned that setuid and setgid programs do not work.
    warned_setuid: bool,
}

impl Supervisor {
    /// Creates a job's supervisor, which assigns the job's programs to machines. `agent` is the result of
    /// connecting to the agent, and like `listener` is `None` unless the job is spread. The caller must be single-threaded and have
    /// all signals blocked.
    pub fn new(
        spread: Spread,
        child: Pid,
        listener: Option<OwnedFd>,
        pass: u64,
        agent: Option<Result<AgentConnection, String>>,
    ) -> io::Result<Self> {
        let signals = SignalForwarder::take()?;
        let program = match &spread.jail {
            Some(jail) => jail.program(),
            None => format!("/proc/{}/exe", std::process::id()).into(),
        };
        // A jailed child has its own namespaces. It is still afield, because its `execve` awaits this process.
        let jailed = spread.jail.is_some().then_some(child);
        let context = jailed.and_then(|child| ProcessContext::of(&child.to_string()).ok());
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let order = |node: &NamedNode| {
            let order = Dispatch::new(&spread, node, !pass);
            Ok(Node {
                name: node.name.clone(),
                order: order.encode().map_err(io::Error::other)?,
                warned: false,
            })
        };
        let nodes = spread
            .nodes
            .iter()
            .map(order)
            .collect::<io::Result<Vec<Node>>>()?;
        let names = spread.nodes.iter().map(|NamedNode { name, .. }| name.as_str());
        let placing = Placer::new(names, spread.profiles.clone(), spread.pins.clone());
        let mut supervisor = Self {
            child,
            listeners: Vec::new(),
            broker: spread.jail.clone().map(Broker::new),
            leftovers: spread
                .jail
                .as_ref()
                .map(|jail| Leftovers::watch(&jail.view, child))
                .transpose()?,
            idle_standbys: Vec::new(),
            loans: Vec::new(),
            accounting: Accounting::default(),
            cpus_shown: 0,
            workers_max: 0,
            pools: Pools::default(),
            semaphores: Semaphores::default(),
            abandoned: Abandoned::default(),
            has_lost_worker: false,
            throttle: throttle::Throttle::default(),
            demand: demand::Demand::default(),
            off_home: off_home::OffHome::default(),
            checked_tools: Vec::new(),
            bypass_token: pass,
            signals,
            agent: None,
            agent_next: None,
            program: CString::new(program.as_os_str().as_encoded_bytes())?,
            context: context.map_or_else(|| ProcessContext::of("self"), Ok)?,
            placing,
            used: HashMap::new(),
            nodes,
            running: RunningPrograms::new()?,
            balance: Balance::default(),
            traced: HashMap::new(),
            report: Reporter::new(&spread),
            warned_no_agent: false,
            warned_setuid: false,
            spread,
            epoll,
        };
        // Before this job's own keeper exists.
        if listener.is_some() && supervisor.shares_servers() {
            for loan in Loan::request_all(&supervisor.spread.runtime) {
                supervisor.wait_for(&loan.connection, LOAN)?;
                supervisor.loans.push(loan);
            }
        }
        if let Some(listener) = listener {
            supervisor.listen_to(listener)?;
        }
        if supervisor.spread.jail.is_some() {
            supervisor.placing.confine_guests();
        }
        if supervisor.spread.avoids_home {
            supervisor.placing.prefer_nodes();
        }
        supervisor.wait_for(supervisor.signals.as_fd(), SIGNALS)?;
        if supervisor.spread.reporting.timeline.is_some() {
            supervisor.wait_for(supervisor.running.descriptor(), SHORT_EXITS)?;
        }
        if let Some(agent) = agent {
            supervisor.connected(agent);
        }
        supervisor.close_inherited();
        Ok(supervisor)
    }

    /// Adds a seccomp listener, to intercept each `execve` under its filter.
    fn listen_to(&mut self, file: OwnedFd) -> io::Result<()> {
        let started = Standby::start(
            file.as_fd(),
            self.shares_servers().then_some(&self.spread.runtime),
            self.broker.as_ref(),
            self.leftovers.as_ref(),
        );
        // Failure affects only processes that outlive the supervisor, but in a jail their files would be lost.
        let standby = match started {
            Err(error) if self.leftovers.is_some() => {
                return Err(io::Error::other(format!(
                    "cannot start the process that saves temporary files: {error}"
                )));
            }
            started => started.ok(),
        };

        seccomp::Listener(&file).wake_synchronously();
        self.listeners.push(Listener { file, standby });
        Ok(())
    }

    /// Returns true if this job intercepts `execve` in build servers left by earlier jobs. The compilers of
    /// such a server, for example Gradle's daemon, can then be sent to nodes. Only a `run --spread` job that
    /// is not sandboxed at home does this.
    fn shares_servers(&self) -> bool {
        self.spread.jail.is_none()
    }

    fn take_loans(&mut self) {
        self.loans.retain_mut(|loan| {
            let Ok(received) = loan.receive() else {
                return false;
            };
            self.listeners
                .extend(received.map(|file| Listener { file, standby: None }));
            true
        });
    }

    pub(crate) fn wait_for(&self, file: impl AsFd, what: u64) -> io::Result<()> {
        let data = epoll::EventData::new_u64(what);
        Ok(epoll::add(&self.epoll, file, data, epoll::EventFlags::IN)?)
    }

    /// Closes the calling process's copies of the descriptors that the job inherited. Otherwise, the reader
    /// of a pipe would not see end of file when the job closes the write end. Standard error stays open for
    /// messages.
    fn close_inherited(&self) {
        let null = rustix::fs::open("/dev/null", rustix::fs::OFlags::RDWR, rustix::fs::Mode::empty());
        if let Ok(null) = null {
            let _ = rustix::stdio::dup2_stdin(&null);
            let _ = rustix::stdio::dup2_stdout(&null);
        }
        let own = [
            Some(self.epoll.as_fd()),
            self.agent.as_ref().map(AgentConnection::as_fd),
        ];
        let own = own
            .into_iter()
            .chain(self.listeners.iter().map(|one| Some(one.file.as_fd())));
        let mut keep: Vec<i32> = own.flatten().map(|file| file.as_raw_fd()).collect();
        keep.extend(self.signals.descriptors());
        keep.push(self.running.descriptor().as_raw_fd());
        keep.extend(
            self.spread
                .reporting
                .timeline
                .iter()
                .map(|(_, file)| file.as_raw_fd()),
        );
        keep.extend(self.loans.iter().map(|loan| loan.connection.as_raw_fd()));
        keep.extend(
            self.listeners
                .iter()
                .flat_map(|one| &one.standby)
                .map(Standby::descriptor),
        );
        keep.extend(self.leftovers.iter().flat_map(Leftovers::descriptors));
        keep.extend([0, 1, 2]);
        keep.sort_unstable();
        process::close_all_but(&keep);
    }

    /// Runs the event loop that assigns a job's programs to machines. Returns the wait status of the job's
    /// first process, once that has exited.
    pub fn serve(mut self) -> io::Result<i32> {
        let mut status = loop {
            if let Some(status) = self.step()? {
                break self.correct(status);
            }
        };
        // Redirections in progress execute afield through the supervisor's `/proc` entry, so wait for them.
        let deadline = Instant::now() + EXECUTE_TIME_MAX;
        while !self.traced.is_empty() && Instant::now() < deadline {
            self.step()?;
        }
        self.release_delayed();
        self.thaw_all();

        // The job's exit may be seen before those of its last programs, which should be profiled too.
        let _ = self.take_events();
        self.finish_unsampled();
        // A signal or a loss explains a failure by itself.
        self.advise_on_count(libc::WIFEXITED(status) && status != 0 && !self.has_lost_worker);
        let advice = self.spread.jail.as_ref().and_then(|jail| jail.advice(status));

        // A standby process must stay if any process can write to the leftovers while they are being saved.
        self.idle_standbys
            .extend(self.listeners.drain(..).filter_map(Listener::release));
        self.spread.jail.iter().for_each(Jail::remove);
        if !self
            .leftovers
            .iter()
            .all(|files| files.save(|notice| print_notice(notice)))
            && status == 0
        {
            status = libc::W_EXITCODE(process::EXIT_OWN_FAILURE.into(), 0);
        }
        self.idle_standbys.drain(..).for_each(Standby::end);

        self.report
            .finish(status, &self.spread, self.child, self.agent.as_mut());
        if let Some(advice) = advice {
            print_notice(advice);
        }
        // If saving fails, the profiles are simply learned again.
        if let Err(error) = self.placing.save() {
            tracing::debug!("cannot save the profiles: {error}");
        }
        self.signals.shutdown();
        Ok(status)
    }

    /// Runs one iteration of the event loop that assigns a job's programs to machines. Returns the job's wait
    /// status if the job has exited.
    fn step(&mut self) -> io::Result<Option<i32>> {
        let now = Instant::now();
        let next = self.running.next_sample();
        let slow = self
            .traced
            .values()
            .map(|traced| traced.since + EXECUTE_TIME_MAX)
            .min();
        let timeout = [
            next,
            slow,
            self.agent_next,
            self.abandoned.next_check,
            self.throttle.next_check,
            self.next_balance(),
            self.report.next_timer(),
        ]
        .into_iter()
        .flatten()
        .min()
        .map(|at| {
            let left = at.saturating_duration_since(now);
            Timespec {
                tv_sec: left.as_secs() as i64,
                tv_nsec: left.subsec_nanos().into(),
            }
        });
        // Poll the listeners directly: `epoll` would wake us on an idle CPU rather than the caller's, which
        // takes longer than all the work here.
        let listeners = self.listeners.iter().map(|one| &one.file);
        let polls = std::iter::once(&self.epoll).chain(listeners);
        let mut polls: Vec<PollFd<'_>> = polls.map(|file| PollFd::new(file, PollFlags::IN)).collect();
        match poll(&mut polls, timeout.as_ref()) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(None),
            Err(errno) => return Err(errno.into()),
        }
        let heard: Vec<PollFlags> = polls.iter().map(PollFd::revents).collect();
        // Exits come first, because they free the CPUs for the next programs.
        let ended = match heard[0].is_empty() {
            true => None,
            false => self.take_events()?,
        };
        // Iterate backwards, so that `swap_remove` moves only listeners that were already handled.
        for (index, calls) in heard.iter().skip(1).enumerate().rev() {
            if calls.contains(PollFlags::IN) {
                self.handle_notification(index)?;
            } else if !calls.is_empty() {
                self.idle_standbys
                    .extend(self.listeners.swap_remove(index).release());
            }
        }
        self.run_timers();
        Ok(ended)
    }

    /// Handles all pending events other than seccomp notifications. Returns the job's wait status if it has
    /// exited.
    fn take_events(&mut self) -> io::Result<Option<i32>> {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        let (events, _) = epoll::wait(&self.epoll, &mut events[..], Some(&now))?;
        let mut ended = None;
        for event in events.iter() {
            match event.data.u64() {
                SIGNALS => ended = self.take_signals().or(ended),
                AGENT => self.handle_agent_messages(),
                MOVE => self.handle_move_messages(),
                LOAN => self.take_loans(),
                SHORT_EXITS => self.finish_unsampled(),
                pid => drop(self.finish(Pid::new(pid as u32))),
            }
        }
        Ok(ended)
    }

    /// Warns the user once that a node is unusable.
    fn warn_unusable(&mut self, node: usize, why: &str) {
        // Its programs will report what becomes of them.
        if self.running.any_on(node) {
            return;
        }
        if let Some(node) = self.nodes.get_mut(node)
            && !std::mem::replace(&mut node.warned, true)
        {
            let meanwhile = match self.spread.avoids_home {
                true => "programs wait for a node",
                false => "programs run elsewhere meanwhile",
            };
            let text = match why.contains(&node.name) {
                true => format!("{why}; {meanwhile}"),
                false => format!("node {}: {why}; {meanwhile}", node.name),
            };
            print_notice(text);
        }
    }

    /// Polls for programs that exited before their resource usage was first sampled, and records their exits.
    /// Polling is needed because the event loop does not normally wait on a program's pidfd until that first
    /// sample.
    fn finish_unsampled(&mut self) {
        for ended in self.running.exited_unsampled() {
            self.finish(ended);
        }
    }

    /// Records that the program in `process` has exited or been replaced by `execve`. Returns the process's
    /// total CPU time, including its earlier programs, or zero if the program ran on a node.
    fn finish(&mut self, process: Pid) -> Duration {
        self.pools.remove(process);
        let Some(running) = self.running.take(process) else {
            return Duration::ZERO;
        };
        if running.node.is_none() {
            // Reading `/proc` is not worthwhile for a short program.
            let now = running.is_sampled.then(|| caller::state(process)).flatten();
            let used = now.map_or(running.used, |(_, used)| used.since(running.before));
            let cpu = used.cpu.max(running.used.cpu);
            self.placing
                .ended_at_home(running.ticket, cpu, used.memory.max(running.used.memory));
            self.report_end(process, &running, cpu);
            return running.before + cpu;
        }
        // The agent sent the usage report before the process could exit.
        self.handle_agent_messages();
        let used = self.used.remove(&process);
        self.placing.ended_on_node(running.ticket, used);
        self.report_end(process, &running, Duration::ZERO);
        Duration::ZERO
    }

    /// Records a program's exit, and the `cpu` time that it used at home, for the job's summary and timeline.
    fn report_end(&mut self, process: Pid, running: &Running, cpu: Duration) {
        match self.report.is_guest(process) {
            // The user may have moved it to a node, in which case the agent reports its usage.
            true => self.handle_agent_messages(),
            false => self.report.progress(process, cpu),
        }
        if process::ends_within(&running.pidfd, Duration::ZERO) {
            self.report.exited(process, running.pidfd.as_fd());
        }
    }

    /// Performs periodic work: samples long-running programs, handles timeouts and balances load.
    fn run_timers(&mut self) {
        let now = Instant::now();
        while let Some(process) = self.running.due(now) {
            let is_first = self.running.mark_long_running(process, &self.epoll);
            let Some((parent, used)) = caller::state(process) else {
                continue;
            };
            let is_program = self
                .running
                .get(process)
                .is_some_and(|running| running.role == Tracking::Program);
            if is_first
                && is_program
                && let Some(parent) = self.running.get(parent)
            {
                self.placing.executes(parent.ticket);
            }
            self.sample_at_home(process, used);
        }

        for (&thread, traced) in &mut self.traced {
            if traced.since + EXECUTE_TIME_MAX <= now {
                if matches!(
                    traced.step,
                    Step::Executing { .. } | Step::Sizing { .. } | Step::Staying
                ) {
                    traced.step = Step::Detaching;
                }
                traced.since = now;
                let _ = ptrace::interrupt(thread);
            }
        }
        if let Some(notice) = self.abandoned.check(now, || self.report.job_cpu()) {
            print_notice(notice);
        }
        self.placing.try_again();
        self.check_delayed(now);
        self.keep_off_home(now);
        self.report_demand(now);
        self.balance(now);
        self.report
            .run_timers(self.agent.as_mut(), |process| self.running.get(process).is_some());
        if self.agent_next.is_some_and(|at| at <= now) {
            self.connected(AgentConnection::open(&self.spread));
        }
    }

    /// Handles pending signals. Returns the job's wait status if it has exited.
    fn take_signals(&mut self) -> Option<i32> {
        let mut ended = None;
        while let Some(signal) = self.signals.next() {
            match signal {
                Signal::Child => {
                    while let Some(waited) = sys::wait_any() {
                        ended = self.handle_wait_status(waited).or(ended);
                    }
                }
                Signal::ForJob(signal) => {
                    let _ = process::kill(self.child, signal);
                }
                Signal::GroupDirected => {}
            }
        }
        ended
    }

    /// Handles a state change of a child or tracee. Returns the wait status if the job's first process has
    /// exited.
    fn handle_wait_status(&mut self, WaitEvent { pid, status }: WaitEvent) -> Option<i32> {
        if libc::WIFSTOPPED(status) {
            if status >> 16 == libc::PTRACE_EVENT_EXEC
                && let Ok(former) = ptrace::event_message(pid).map(|former| former as u32)
                && Pid::new(former) != pid
                && let Some(traced) = self.traced.remove(&Pid::new(former))
            {
                self.traced.insert(pid, traced);
            }
            if self.traced.contains_key(&pid) {
                self.handle_ptrace_stop(pid, status);
            } else if self.accounting.traces(pid) {
                // The agent reports usage before it lets the deputy exit.
                self.handle_agent_messages();
                // If the caller has been killed, its exit follows.
                let _ = self.accounting.stopped(pid, status);
            } else if status >> 16 != 0 {
                let _ = ptrace::detach(pid, 0);
            } else if pid == self.child {
                self.stop(pid, libc::WSTOPSIG(status));
            }
            return None;
        }
        if libc::WIFCONTINUED(status) {
            return None;
        }
        self.traced.remove(&pid);
        self.accounting.forget(pid);
        (pid == self.child).then_some(status)
    }

    /// Stops the calling process after `child`, the job's first process, has stopped. The shell that started
    /// the job waits for the calling process, not for `child`, and would otherwise not see the stop.
    fn stop(&mut self, child: Pid, signal: i32) {
        self.report.hide_line(Duration::ZERO);
        process::stop(signal, false);
        if let Some((broker, listener)) = self.broker.as_ref().zip(self.listeners.first()) {
            broker.resume(listener.file.as_fd());
        }
        // A `SIGCONT` sent only to the supervisor is meant for the job.
        let _ = process::kill(self.signals.witness(), libc::SIGCONT);
        process::await_group_signals();
        if caller::is_stopped(child) {
            let _ = process::kill(child, libc::SIGCONT);
        }
    }

    /// Records that a program assigned to a node now runs at home.
    fn mark_at_home(&mut self, process: Pid) {
        let reason = match crate::ties::is_of_pool(process) {
            true => Reason::PoolMember,
            false => Reason::TiedToHome,
        };
        self.report.stayed(process, reason);
        if let Some(running) = self.running.get_mut(process)
            && running.node.take().is_some()
        {
            self.placing.stayed(running.ticket);
        }
    }
}

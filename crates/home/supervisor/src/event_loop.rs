//! The supervisor's main loop: intercepts each `execve`, places the program, and exits with the job's status.
//!
//! The caller is blocked during placement and most programs are short, so non-essential work is deferred
//! until a program has run for a while ([`programs`](super::programs)).

use std::collections::HashMap;
use std::ffi::{CString, OsStr};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use afield_home_sys::process;
use afield_proto::messages::{ToSupervisor, Used};
use afield_sched::{Program, Ticket};
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::accounting::Accounting;
use crate::agent::Connection;
use crate::balance::Balance;
use crate::caller::{self, Surroundings};
use crate::lending::Loan;
use crate::order::{Order, WORD};
use crate::placing::Placing;
use crate::programs::Programs;
use crate::redirect::{self, Undo};
use crate::returned::Returning;
use crate::servers::Tool;
use crate::signals::{Signal, Signals};
use crate::standby::Keeper;
use crate::sys::{self, Notification, Waited};
use crate::{BegunHere, Spread, local_starts};

/// Maximum number of epoll events handled at once.
const EVENTS: usize = 64;

/// Maximum number of buffered usage reports for remote programs whose exit has not been seen yet.
const USED_MAX: usize = 16 << 10;

/// Maximum time to keep tracing a process whose `execve` has not completed.
const EXECUTE_TIME_MAX: Duration = Duration::from_secs(1);

/// Interval between attempts to connect to the agent.
const AGENT_PAUSE: Duration = Duration::from_secs(2);

// Epoll tokens. Process exits use the pid as their token.
const SIGNALS: u64 = 1 << 32;
const AGENT: u64 = 2 << 32;
/// Epoll token for the agent's messages about a migration.
pub(crate) const MOVE: u64 = 3 << 32;
/// Epoll token for announcements of processes that migrated home.
const RETURNED: u64 = 4 << 32;
/// The keeper of an earlier job has answered.
const LOAN: u64 = 5 << 32;

/// The processes whose programs a supervisor places.
#[derive(Debug)]
pub enum Supervised {
    /// The supervisor's child and its descendants, with the listener of their seccomp filter.
    Child(u32, OwnedFd),
    /// Processes that migrate home from a node.
    Returned(Returning),
    /// Processes that migrate home, from a job whose first process is the supervisor's child and starts on a
    /// node.
    Guest(u32, Returning),
}

/// The listener of a seccomp filter.
#[derive(Debug)]
struct Listener {
    file: OwnedFd,
    /// None if it could not be started, or if the listener is borrowed.
    keeper: Option<Keeper>,
}

impl Listener {
    /// Closes the listener, killing its standby process if the filter is unused.
    fn leave(self) {
        if let Some(keeper) = self.keeper {
            keeper.leave(self.file.as_fd());
        }
    }
}

/// The stage of a traced process that is being sent to a node.
#[derive(Debug)]
pub(crate) enum Step {
    /// The process is executing its original program at home, using this path.
    Executes(Vec<u8>),
    /// The process is to be detached.
    Leaves,
    /// The process is executing afield through the injected `execve`.
    Follows(Box<Undo>),
    /// The process is to grant the agent tracing permission for a migration.
    Allows,
}

#[derive(Debug)]
pub(crate) struct Traced {
    pub(crate) step: Step,
    pub(crate) node: usize,
    pub(crate) since: Instant,
}

/// The supervisor's dispatch state for one node.
#[derive(Debug)]
struct Node {
    name: String,
    order: CString,
    /// Whether the user has been warned that the node is unusable.
    trouble: bool,
    /// Number of programs dispatched to the node.
    programs: u64,
}

/// The state of the process that places a job's programs on nodes.
#[derive(Debug)]
pub struct Supervisor {
    pub(crate) spread: Spread,
    /// The job's first process, if it is the supervisor's child.
    pub(crate) child: Option<u32>,
    /// Whether programs executed directly by `child` must start at home.
    child_stays: bool,
    /// The channel for processes that migrate home, while more may arrive.
    pub(crate) returning: Option<Returning>,
    /// The listeners of all seccomp filters still in use.
    listeners: Vec<Listener>,
    loans: Vec<Loan>,
    accounting: Accounting,
    /// Build tools whose servers have been checked.
    checked_tools: Vec<&'static str>,
    pass: u64,
    epoll: OwnedFd,
    signals: Signals,
    pub(crate) agent: Option<Connection>,
    agent_next: Option<Instant>,
    /// A `/proc` path of the afield binary, valid while the supervisor lives.
    program: CString,
    surroundings: Surroundings,
    nodes: Vec<Node>,
    pub(crate) placing: Placing,
    /// Usage reports of remote programs whose exit has not been seen yet, by pid.
    used: HashMap<u32, Used>,
    pub(crate) running: Programs,
    pub(crate) balance: Balance,
    pub(crate) traced: HashMap<u32, Traced>,
    /// Number of programs that the job has executed.
    programs: u64,
    /// Whether the user has been warned that the agent is unavailable.
    told_of_agent: bool,
    /// Whether the user has been warned that setuid and setgid programs do not work.
    told_of_privilege: bool,
}

impl Supervisor {
    /// Creates the supervisor of a job. If `agent` is `None`, it connects on demand. The caller must be
    /// single-threaded and have all signals blocked.
    pub fn new(
        spread: Spread,
        job: Supervised,
        pass: u64,
        agent: Option<Result<Connection, String>>,
    ) -> io::Result<Self> {
        let signals = Signals::take()?;
        // If the top-level command ran on a node, none of its programs could be distributed.
        let child_stays = matches!(job, Supervised::Child(..));
        let (child, listener, returning) = match job {
            Supervised::Child(child, listener) => (Some(child), Some(listener), None),
            Supervised::Returned(returning) => (None, None, Some(returning)),
            Supervised::Guest(child, returning) => (Some(child), None, Some(returning)),
        };
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let order = |(place, name): &(afield_proto::place::Place, String)| {
            let order = Order {
                place: place.clone(),
                place_name: name.clone(),
                verbose: spread.verbose,
                runtime: spread.runtime.path().as_os_str().as_bytes().to_vec(),
                supervisor: std::process::id(),
                back: !pass,
            };
            Ok(Node {
                name: name.clone(),
                order: order.encode().map_err(io::Error::other)?,
                trouble: false,
                programs: 0,
            })
        };
        let nodes = spread
            .nodes
            .iter()
            .map(order)
            .collect::<io::Result<Vec<Node>>>()?;
        let names = spread.nodes.iter().map(|(_, name)| name.as_str());
        let placing = Placing::new(names, spread.profiles.clone(), spread.pins.clone());
        let mut supervisor = Self {
            child,
            child_stays,
            returning,
            listeners: Vec::new(),
            loans: Vec::new(),
            accounting: Accounting::default(),
            checked_tools: Vec::new(),
            pass,
            signals,
            agent: None,
            agent_next: None,
            program: CString::new(format!("/proc/{}/exe", std::process::id()))?,
            surroundings: Surroundings::of("self")?,
            placing,
            used: HashMap::new(),
            nodes,
            running: Programs::new()?,
            balance: Balance::default(),
            traced: HashMap::new(),
            programs: 0,
            told_of_agent: false,
            told_of_privilege: false,
            spread,
            epoll,
        };
        // Before this job's own keeper exists.
        if supervisor.shares_servers() {
            for loan in Loan::request_all(&supervisor.spread.runtime) {
                supervisor.wait_for(&loan.connection, LOAN)?;
                supervisor.loans.push(loan);
            }
        }
        if let Some(listener) = listener {
            supervisor.listen_to(listener);
        }
        if let Some(returning) = &supervisor.returning {
            supervisor.wait_for(returning.as_fd(), RETURNED)?;
        }
        // In these cases the user asked for the node explicitly.
        if supervisor.returning.is_some() || supervisor.spread.begun_here.is_some() {
            supervisor.placing.prefer_nodes();
        }
        supervisor.wait_for(supervisor.signals.as_fd(), SIGNALS)?;
        if let Some(agent) = agent {
            supervisor.connected(agent);
        }
        supervisor.let_go_of_descriptors();
        if let (Some(_), Some(returning)) = (supervisor.child, &supervisor.returning) {
            returning.let_begin()?;
        }
        Ok(supervisor)
    }

    /// Adds a seccomp listener, to intercept each `execve` under its filter.
    pub(crate) fn listen_to(&mut self, file: OwnedFd) {
        // Failure affects only processes that outlive the supervisor.
        let keeper = Keeper::start(
            file.as_fd(),
            self.shares_servers().then_some(&self.spread.runtime),
        )
        .ok();
        sys::wake_near_caller(file.as_fd());
        self.listeners.push(Listener { file, keeper });
    }

    /// Whether the job takes over the build servers of earlier jobs: only `run --spread` does.
    fn shares_servers(&self) -> bool {
        self.child_stays && self.spread.begun_here.is_none()
    }

    fn take_loans(&mut self) {
        self.loans.retain_mut(|loan| {
            let Ok(received) = loan.receive() else {
                return false;
            };
            self.listeners
                .extend(received.map(|file| Listener { file, keeper: None }));
            true
        });
    }

    pub(crate) fn wait_for(&self, file: impl AsFd, what: u64) -> io::Result<()> {
        let data = epoll::EventData::new_u64(what);
        Ok(epoll::add(&self.epoll, file, data, epoll::EventFlags::IN)?)
    }

    /// Closes the supervisor's copies of the job's descriptors, so that peers see end of file when the job
    /// closes them. Standard error stays open for messages.
    fn let_go_of_descriptors(&self) {
        let null = rustix::fs::open("/dev/null", rustix::fs::OFlags::RDWR, rustix::fs::Mode::empty());
        if let Ok(null) = null {
            let _ = rustix::stdio::dup2_stdin(&null);
            let _ = rustix::stdio::dup2_stdout(&null);
        }
        let own = [
            Some(self.epoll.as_fd()),
            self.agent.as_ref().map(Connection::as_fd),
            self.returning.as_ref().map(Returning::as_fd),
        ];
        let own = own
            .into_iter()
            .chain(self.listeners.iter().map(|one| Some(one.file.as_fd())));
        let mut keep: Vec<i32> = own.flatten().map(|file| file.as_raw_fd()).collect();
        keep.extend(self.signals.descriptors());
        keep.push(self.running.descriptor());
        keep.extend(self.loans.iter().map(|loan| loan.connection.as_raw_fd()));
        keep.extend([0, 1, 2]);
        keep.sort_unstable();
        process::close_all_but(&keep);
    }

    /// Runs until the job's first process exits and returns its wait status. Without a child, runs until no
    /// process needs the supervisor and returns 0.
    pub fn serve(mut self) -> io::Result<i32> {
        let status = loop {
            if let Some(status) = self.turn()? {
                break status;
            }
            if self.child.is_none() && self.listeners.is_empty() && self.returning.is_none() {
                break 0;
            }
        };
        // Redirections in progress execute afield through the supervisor's `/proc` entry, so wait for them.
        let deadline = Instant::now() + EXECUTE_TIME_MAX;
        while !self.traced.is_empty() && Instant::now() < deadline {
            self.turn()?;
        }
        // The job's exit may be seen before those of its last programs, which should be profiled too.
        let _ = self.take_events();
        self.finish_young();
        if self.spread.verbose {
            self.sum_up();
        }
        // If saving fails, the profiles are simply learned again.
        let _ = self.placing.keep();
        self.signals.leave();
        self.listeners.into_iter().for_each(Listener::leave);
        Ok(status)
    }

    fn sum_up(&self) {
        let nodes = self
            .nodes
            .iter()
            .map(|node| format!("{} on {}", node.programs, node.name));
        let nodes: Vec<String> = nodes.collect();
        let moved = match self.balance.moves {
            0 => String::new(),
            moves => format!("; {moves} moved while they ran"),
        };
        self.say(&format!(
            "{} programs, of these {}{moved}",
            self.programs,
            nodes.join(", ")
        ));
    }

    /// Polls once and handles the events. Returns the job's wait status if it has exited.
    fn turn(&mut self) -> io::Result<Option<i32>> {
        let now = Instant::now();
        let next = self.running.next_look();
        let slow = self
            .traced
            .values()
            .map(|traced| traced.since + EXECUTE_TIME_MAX)
            .min();
        let timeout = [next, slow, self.agent_next, self.next_balance()]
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
        // Iterate backwards, so that `swap_remove` moves only listeners that were already handled.
        for (index, calls) in heard.iter().skip(1).enumerate().rev() {
            if calls.contains(PollFlags::IN) {
                self.hear(index)?;
            } else if !calls.is_empty() {
                self.listeners.swap_remove(index).leave();
            }
        }
        let ended = match heard[0].is_empty() {
            true => None,
            false => self.take_events()?,
        };
        self.look();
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
                AGENT => self.hear_agent(),
                MOVE => self.hear_of_move(),
                RETURNED => self.take_returned(),
                LOAN => self.take_loans(),
                pid => drop(self.finish(pid as u32)),
            }
        }
        Ok(ended)
    }

    /// Handles one `execve` notification from a seccomp listener.
    fn hear(&mut self, listener: usize) -> io::Result<()> {
        let call = match sys::receive(self.listeners[listener].file.as_fd()) {
            Ok(call) => call,
            // The caller is no longer waiting.
            Err(error) if matches!(error.raw_os_error(), Some(libc::ENOENT | libc::EINTR)) => return Ok(()),
            Err(error) => return Err(error),
        };
        match i64::from(call.call) {
            libc::SYS_execve | libc::SYS_execveat => self.consider(&call),
            _ => self.account(&call),
        }
        sys::let_go(self.listeners[listener].file.as_fd(), call.id);
        Ok(())
    }

    /// Handles a call that reads the resource usage of children.
    fn account(&mut self, call: &Notification) {
        // Deputies do their own accounting.
        if std::fs::metadata(format!("/proc/{}/exe", call.thread))
            .is_ok_and(|file| !self.surroundings.is_own_program(&file))
        {
            self.hear_agent();
            self.accounting.intercept(call);
        }
    }

    fn consider(&mut self, call: &Notification) {
        let Some((path, program, file)) = caller::program(call) else {
            return;
        };
        // Ignore afield itself: a migrating process executes it to become a deputy.
        if self.surroundings.is_own_program(&file) {
            return;
        }
        if !self.told_of_privilege
            && caller::gains_privilege(&file)
            && sys::is_without_new_privileges(call.thread)
        {
            self.told_of_privilege = true;
            self.say(&format!(
                "{}: programs that change the user do not work below `run --spread`; run it before or after",
                String::from_utf8_lossy(&path)
            ));
        }
        let process = Pid::from_raw(call.thread as i32);
        let (process, end) = match process.map(|pid| pidfd_open(pid, PidfdFlags::empty())) {
            Some(Ok(end)) => (call.thread, end),
            _ => {
                // The caller is not its process's main thread.
                let Some(process) = caller::process_of(call.thread) else {
                    return;
                };
                let Some(Ok(end)) =
                    Pid::from_raw(process as i32).map(|pid| pidfd_open(pid, PidfdFlags::empty()))
                else {
                    return;
                };
                (process, end)
            }
        };
        let came_back = i64::from(call.call) == libc::SYS_execve && call.arguments[3] == !self.pass;
        if self.balance.brings_home(process) {
            return;
        }
        if came_back {
            self.came_back(process, call);
            return;
        }
        self.finish_young();
        let before = self.finish(process);
        self.programs += 1;
        if !self.running.has_room() {
            return;
        }
        let (ticket, node) = self.place((path, program), process, call.thread);
        if self.running.begin(process, (ticket, node), before, end).is_err() {
            self.placing.forget(ticket);
        }
    }

    /// Places a program and, if a node is chosen, starts tracing the thread in order to redirect it.
    fn place(
        &mut self,
        (path, program): (Vec<u8>, Program),
        process: u32,
        thread: u32,
    ) -> (Ticket, Option<usize>) {
        self.placing.look_at_home(|| self.running.computing_here());
        let tool = Tool::of_client(program.name()).filter(|_| self.shares_servers());
        if let Some(tool) = tool.filter(|tool| !self.checked_tools.contains(&tool.name)) {
            self.checked_tools.push(tool.name);
            if let Some(advice) = tool.advice() {
                self.say(&advice);
            }
        }
        let (ticket, node) = self.placing.place(program);
        // A client on a node would start its server there.
        let stays = tool.is_some() || self.child_stays && Some(process) == self.child;
        if stays && node.is_some() {
            self.placing.stayed(ticket);
        }
        let Some(node) = node.filter(|_| !stays) else {
            // The thread may still be traced from an earlier `execve` that failed.
            if let Some(traced) = self.traced.get_mut(&thread) {
                traced.step = Step::Leaves;
            }
            return (ticket, None);
        };
        // A process that already has another tracer stays at home.
        if self.surroundings.has(thread) && (self.traced.contains_key(&thread) || sys::seize(thread).is_ok())
        {
            let traced = Traced {
                step: Step::Executes(path),
                node,
                since: Instant::now(),
            };
            self.traced.insert(thread, traced);
            return (ticket, Some(node));
        }
        self.placing.stayed(ticket);
        (ticket, None)
    }

    /// Handles a program that failed to start on its node and falls back to home.
    fn came_back(&mut self, process: u32, call: &Notification) {
        let why = caller::text(call.thread, call.arguments[4]).unwrap_or_default();
        let Some(running) = self.running.get_mut(process) else {
            return;
        };
        if let Some(node) = running.node.take() {
            self.placing.stayed(running.ticket);
            self.placing.refused(node);
            self.trouble(node, &String::from_utf8_lossy(&why));
        }
    }

    /// Warns the user once that a node is unusable.
    fn trouble(&mut self, node: usize, why: &str) {
        if let Some(node) = self.nodes.get_mut(node)
            && !std::mem::replace(&mut node.trouble, true)
        {
            let text = match why.contains(&node.name) {
                true => format!("{why}; programs run elsewhere meanwhile"),
                false => format!("node {}: {why}; programs run elsewhere meanwhile", node.name),
            };
            self.say(&text);
        }
    }

    fn say(&self, text: &str) {
        let _ = rustix::io::write(rustix::stdio::stderr(), format!("afield: {text}\n").as_bytes());
    }

    /// Collects programs that exited before their first sample, since they do not wake the supervisor.
    fn finish_young(&mut self) {
        for ended in self.running.ended_young() {
            self.finish(ended);
        }
    }

    /// Records the end of a program, by exit or `execve`. Returns the process's total CPU time if it ran at
    /// home, otherwise zero.
    fn finish(&mut self, process: u32) -> Duration {
        let Some(running) = self.running.take(process) else {
            return Duration::ZERO;
        };
        if running.node.is_none() {
            // Reading `/proc` is not worthwhile for a short program.
            let now = running.is_old.then(|| caller::state(process)).flatten();
            let used = now.map_or(running.used, |(_, used)| used.since(running.before));
            let cpu = used.cpu.max(running.used.cpu);
            self.placing
                .ended_at_home(running.ticket, cpu, used.memory.max(running.used.memory));
            return running.before + cpu;
        }
        // The agent sent the usage report before the process could exit.
        self.hear_agent();
        let used = self.used.remove(&process);
        self.placing.ended_on_node(running.ticket, used);
        Duration::ZERO
    }

    /// Performs periodic work: samples long-running programs, handles timeouts and balances load.
    fn look(&mut self) {
        let now = Instant::now();
        while let Some(process) = self.running.due(now) {
            let is_first = self.running.grow_old(process, &self.epoll);
            let Some((parent, used)) = caller::state(process) else {
                continue;
            };
            if is_first && let Some(parent) = self.running.get(parent) {
                self.placing.executes(parent.ticket);
            }
            if let Some(running) = self
                .running
                .get_mut(process)
                .filter(|running| running.node.is_none())
            {
                let used = used.since(running.before);
                running.used = used;
                self.placing.computes(running.ticket, used.cpu, used.is_ready);
                self.first_computes(process, used.cpu);
            }
        }
        for (&thread, traced) in &mut self.traced {
            if traced.since + EXECUTE_TIME_MAX <= now {
                if matches!(traced.step, Step::Executes(_) | Step::Allows) {
                    traced.step = Step::Leaves;
                }
                traced.since = now;
                let _ = sys::interrupt(thread);
            }
        }
        self.placing.try_again();
        self.balance(now);
        if self.agent_next.is_some_and(|at| at <= now) {
            self.connected(Connection::open(&self.spread));
        }
    }

    /// Checks the CPU time of the first process of a job that started at home instead of on its node. If it
    /// exceeds the time the job lost on the node, the next run starts there again.
    pub(crate) fn first_computes(&mut self, process: u32, cpu: Duration) {
        let is_much = |begun: &mut BegunHere| cpu >= begun.lost;
        if Some(process) == self.child
            && let Some(begun) = self.spread.begun_here.take_if(is_much)
            && let Some((_, node)) = self.spread.nodes.first()
        {
            // On failure, the next run retries.
            let _ = local_starts::change(&self.spread.profiles, |starts| {
                starts.forget(&begun.program, node)
            });
        }
    }

    /// Handles pending signals. Returns the job's wait status if it has exited.
    fn take_signals(&mut self) -> Option<i32> {
        let mut ended = None;
        while let Some(signal) = self.signals.next() {
            match signal {
                Signal::Child => {
                    while let Some(waited) = sys::wait_any() {
                        ended = self.waited(waited).or(ended);
                    }
                }
                Signal::ForJob(signal) => {
                    if let Some(child) = self.child {
                        let _ = process::kill(child, signal);
                    }
                }
                Signal::Known => {}
            }
        }
        ended
    }

    /// Handles a state change of a child or tracee. Returns the wait status if the job's first process has
    /// exited.
    fn waited(&mut self, Waited { pid, status }: Waited) -> Option<i32> {
        if libc::WIFSTOPPED(status) {
            if status >> 16 == libc::PTRACE_EVENT_EXEC
                && let Ok(former) = sys::former_thread(pid)
                && former != pid
                && let Some(traced) = self.traced.remove(&former)
            {
                self.traced.insert(pid, traced);
            }
            if self.traced.contains_key(&pid) {
                self.stopped(pid, status);
            } else if self.accounting.traces(pid) {
                // The agent reports usage before it lets the deputy exit.
                self.hear_agent();
                // If the caller has been killed, its exit follows.
                let _ = self.accounting.stopped(pid, status);
            } else if status >> 16 != 0 {
                let _ = sys::detach(pid, 0);
            } else if Some(pid) == self.child {
                self.stop(pid, libc::WSTOPSIG(status));
            }
            return None;
        }
        if libc::WIFCONTINUED(status) {
            return None;
        }
        self.traced.remove(&pid);
        self.accounting.forget(pid);
        (Some(pid) == self.child).then_some(status)
    }

    /// Stops the supervisor along with the job's first process, because the job's parent waits on the
    /// supervisor.
    fn stop(&mut self, child: u32, signal: i32) {
        process::stop(signal, false);
        // A `SIGCONT` sent only to the supervisor is meant for the job.
        let _ = process::kill(self.signals.witness(), libc::SIGCONT);
        let _ = rustix::process::setpgid(None, Some(rustix::process::getpgrp()));
        if caller::is_stopped(child) {
            let _ = process::kill(child, libc::SIGCONT);
        }
    }

    /// Handles a ptrace stop.
    fn stopped(&mut self, pid: u32, status: i32) {
        let Some(traced) = self.traced.get_mut(&pid) else {
            return;
        };
        let signal = libc::WSTOPSIG(status);
        let outcome = match (status >> 16, &traced.step) {
            (libc::PTRACE_EVENT_EXEC, Step::Follows(_)) => {
                if let Some(node) = self.nodes.get_mut(traced.node) {
                    node.programs += 1;
                }
                self.traced.remove(&pid);
                sys::detach(pid, 0)
            }
            (libc::PTRACE_EVENT_EXEC, Step::Executes(given)) => {
                let given = given.clone();
                self.redirect(pid, &given)
            }
            (libc::PTRACE_EVENT_EXEC, Step::Leaves | Step::Allows) => {
                self.traced.remove(&pid);
                sys::detach(pid, 0)
            }
            (sys::EVENT_STOP, _) if signal != libc::SIGTRAP => sys::listen(pid),
            (sys::EVENT_STOP, Step::Leaves) => {
                self.traced.remove(&pid);
                sys::detach(pid, 0)
            }
            (sys::EVENT_STOP, Step::Allows) => {
                let signal = self.allow_agent(pid);
                self.traced.remove(&pid);
                let outcome = sys::detach(pid, signal);
                self.go_on_moving();
                outcome
            }
            (0, Step::Follows(undo)) if signal == libc::SIGTRAP => {
                let outcome = redirect::put_back(pid, undo).and_then(|()| sys::detach(pid, 0));
                self.traced.remove(&pid);
                self.stays(pid);
                outcome
            }
            // This signal stop cancelled the pending `PTRACE_INTERRUPT`.
            (0, Step::Allows) => sys::interrupt(pid).and_then(|()| sys::resume(pid, signal)),
            (0, _) => sys::resume(pid, signal),
            _ => sys::resume(pid, 0),
        };
        if outcome.is_err() {
            // The tracee was killed, and its exit will be reported next.
            let _ = sys::detach(pid, 0);
        }
    }

    /// Makes a process stopped at its exec event execute afield instead.
    fn redirect(&mut self, pid: u32, given: &[u8]) -> io::Result<()> {
        let Some(traced) = self.traced.get_mut(&pid) else {
            return Ok(());
        };
        let order = self.nodes.get(traced.node).map(|node| node.order.clone());
        // Prefer the path that the process passed, since it determines the command name (`python3` is a
        // symlink). For a script, only `exe` names the interpreter.
        let link = |name| std::fs::read_link(format!("/proc/{pid}/{name}")).ok();
        let given = link("cwd").map(|directory| directory.join(OsStr::from_bytes(given)));
        let path = [given, link("exe")]
            .into_iter()
            .flatten()
            .find(|path| is_file_of(path, pid))
            .and_then(|path| CString::new(path.into_os_string().as_bytes()).ok());
        if let (Some(order), Some(path), Ok(word)) = (order, path, CString::new(WORD))
            && !super::ties::must_stay(pid)
            && let Ok(undo) = redirect::redirect(
                pid,
                &self.program,
                &[c"afield".to_owned(), word, order, path],
                self.pass,
            )
        {
            traced.step = Step::Follows(Box::new(undo));
            return sys::resume(pid, 0);
        }
        self.traced.remove(&pid);
        self.stays(pid);
        sys::detach(pid, 0)
    }

    /// Records that a program assigned to a node now runs at home.
    fn stays(&mut self, process: u32) {
        if let Some(running) = self.running.get_mut(process)
            && running.node.take().is_some()
        {
            self.placing.stayed(running.ticket);
        }
    }

    /// Connects to the agent unless that has already been attempted.
    pub(crate) fn connect_first(&mut self) {
        if self.agent.is_none() && self.agent_next.is_none() {
            self.connected(Connection::open(&self.spread));
        }
    }

    /// Handles the result of an attempt to connect to the agent.
    fn connected(&mut self, agent: Result<Connection, String>) {
        self.agent_next = None;
        match agent {
            Ok(agent) => match self.wait_for(agent.as_fd(), AGENT) {
                Ok(()) => {
                    self.agent = Some(agent);
                    self.told_of_agent = false;
                    // Messages may already have been buffered along with the greeting.
                    self.hear_agent();
                }
                Err(error) => self.without_agent(&error.to_string()),
            },
            Err(why) => self.without_agent(&why),
        }
    }

    fn without_agent(&mut self, why: &str) {
        self.agent = None;
        self.agent_next = Some(Instant::now() + AGENT_PAUSE);
        for node in 0..self.nodes.len() {
            self.placing.node(node, None);
        }
        if !self.nodes.is_empty() && !std::mem::replace(&mut self.told_of_agent, true) {
            self.say(&format!("agent: {why}; programs run here meanwhile"));
        }
    }

    /// Handles the agent's pending updates on nodes and remote programs.
    fn hear_agent(&mut self) {
        while let Some(agent) = &mut self.agent {
            match agent.next() {
                Ok(Some(ToSupervisor::Node { index, state })) => {
                    let index = index as usize;
                    self.placing.node(index, state.as_ref().ok().copied());
                    match state {
                        Ok(_) => {
                            if let Some(node) = self.nodes.get_mut(index) {
                                node.trouble = false;
                            }
                        }
                        Err(why) => self.trouble(index, &why),
                    }
                }
                Ok(Some(ToSupervisor::Computing(all))) => {
                    for (process, cpu) in all {
                        if let Some(running) = self.running.get(process)
                            && running.node.is_some()
                        {
                            self.placing.computes(running.ticket, cpu, false);
                        }
                    }
                }
                Ok(Some(ToSupervisor::Returned(process))) => self.stays(process),
                Ok(Some(ToSupervisor::MissingInstruction(process))) => {
                    if let Some(running) = self.running.get(process) {
                        self.placing.missed_instruction(running.ticket);
                    }
                }
                Ok(Some(ToSupervisor::Charge { lineage, usage })) => self.accounting.charge(&lineage, &usage),
                Ok(Some(ToSupervisor::Shares(process))) => {
                    if let Some(running) = self.running.get(process) {
                        self.placing.shares(running.ticket);
                    }
                }
                Ok(Some(ToSupervisor::Used(used))) => {
                    if self.used.len() < USED_MAX {
                        self.used.insert(used.pid, used);
                    }
                }
                Ok(None) => return,
                Err(error) => self.without_agent(&error.to_string()),
            }
        }
    }
}

/// Returns whether `path` refers to the executable of process `pid`.
fn is_file_of(path: &std::path::Path, pid: u32) -> bool {
    let executed = rustix::fs::stat(format!("/proc/{pid}/exe"));
    let found = rustix::fs::stat(path);
    matches!((executed, found), (Ok(one), Ok(other)) if (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino))
}

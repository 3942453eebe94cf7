//! The supervisor's loop: it hears of each program that is about to be executed, chooses its place, and ends as the job does.
//!
//! The caller waits meanwhile, and most programs are short: so what can wait is left until one has run for a while ([`programs`](super::programs)).

use std::collections::HashMap;
use std::ffi::{CString, OsStr};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::time::{Duration, Instant};

use afield_sched::{Program, Ticket};
use rustix::event::{PollFd, PollFlags, Timespec, epoll, poll};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::accounting::Accounting;
use super::agent::Connection;
use super::balance::Balance;
use super::caller::{self, Surroundings};
use super::keeper::Keeper;
use super::lending::Loan;
use super::order::{Order, WORD};
use super::placing::Placing;
use super::programs::Programs;
use super::redirect::{self, Undo};
use super::returned::Returning;
use super::servers::Tool;
use super::signals::{Signal, Signals};
use super::sys::{self, Notification, Waited};
use super::{BegunHere, Spread};
use crate::messages::{ToSupervisor, Used};
use crate::starts;
use crate::sys::process;

/// Events taken at once.
const EVENTS: usize = 64;

/// Programs on nodes whose use has been told, and whose end has not been seen.
const USED_MAX: usize = 16 << 10;

/// Longest time that a process is traced whose `execve` has not come to its end.
const EXECUTE_TIME_MAX: Duration = Duration::from_secs(1);

/// Between two attempts to reach an agent.
const AGENT_PAUSE: Duration = Duration::from_secs(2);

// What an event is of; processes' are their pids.
const SIGNALS: u64 = 1 << 32;
const AGENT: u64 = 2 << 32;
/// The agent's word on a program that is being moved.
pub(super) const MOVE: u64 = 3 << 32;
/// A process has come home.
const RETURNED: u64 = 4 << 32;
/// The keeper of an earlier job has answered.
const LOAN: u64 = 5 << 32;

/// The processes whose programs a supervisor places.
#[derive(Debug)]
pub enum Supervised {
    /// Its child, whose filter has this listener, and the child's descendants.
    Child(u32, OwnedFd),
    /// Processes that come home.
    Returned(Returning),
    /// The same; the supervisor's child is the first process of their job, which begins on a node.
    Guest(u32, Returning),
}

/// The listener of a filter.
#[derive(Debug)]
struct Listener {
    file: OwnedFd,
    /// None if it could not be started, or if the listener is borrowed.
    keeper: Option<Keeper>,
}

impl Listener {
    /// The supervisor has no more use for it.
    fn leave(self) {
        if let Some(keeper) = self.keeper {
            keeper.leave(self.file.as_fd());
        }
    }
}

/// How far a process is on its way to a node.
#[derive(Debug)]
pub(super) enum Step {
    /// It executes its program here, for which it has given this path.
    Executes(Vec<u8>),
    /// It is to be traced no more.
    Leaves,
    /// It executes this program.
    Follows(Box<Undo>),
    /// It is to permit the agent to trace it, which then moves it.
    Allows,
}

#[derive(Debug)]
pub(super) struct Traced {
    pub(super) step: Step,
    pub(super) node: usize,
    pub(super) since: Instant,
}

/// A node, as programs are sent there.
#[derive(Debug)]
struct Node {
    name: String,
    order: CString,
    /// It has been said that it cannot be used.
    trouble: bool,
    /// Programs that have gone there.
    programs: u64,
}

/// All that a supervisor knows.
#[derive(Debug)]
pub struct Supervisor {
    pub(super) spread: Spread,
    /// The job's first process, if that is a child.
    pub(super) child: Option<u32>,
    /// Programs that the child itself executes stay here.
    child_stays: bool,
    /// Set as long as processes may come home.
    pub(super) returning: Option<Returning>,
    /// The listeners of all filters that processes still have.
    listeners: Vec<Listener>,
    loans: Vec<Loan>,
    accounting: Accounting,
    /// Build tools whose servers have been checked.
    checked_tools: Vec<&'static str>,
    pass: u64,
    epoll: OwnedFd,
    signals: Signals,
    pub(super) agent: Option<Connection>,
    agent_next: Option<Instant>,
    /// This program's file, as long as the supervisor lives.
    program: CString,
    surroundings: Surroundings,
    nodes: Vec<Node>,
    pub(super) placing: Placing,
    /// What programs have used on nodes whose end has not been seen yet.
    used: HashMap<u32, Used>,
    pub(super) running: Programs,
    pub(super) balance: Balance,
    pub(super) traced: HashMap<u32, Traced>,
    /// Programs that have been executed.
    programs: u64,
    /// The user knows that there is no agent.
    told_of_agent: bool,
    /// The user knows that a program cannot change who he is.
    told_of_privilege: bool,
}

impl Supervisor {
    /// For a job. Without an `agent` it connects to one when it needs it. The caller has one thread and all signals blocked.
    pub fn new(
        spread: Spread,
        job: Supervised,
        pass: u64,
        agent: Option<Result<Connection, String>>,
    ) -> io::Result<Self> {
        let signals = Signals::take()?;
        // Below a command that is on a node nothing could be spread.
        let child_stays = matches!(job, Supervised::Child(..));
        let (child, listener, returning) = match job {
            Supervised::Child(child, listener) => (Some(child), Some(listener), None),
            Supervised::Returned(returning) => (None, None, Some(returning)),
            Supervised::Guest(child, returning) => (Some(child), None, Some(returning)),
        };
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let order = |(place, name): &(crate::place::Place, String)| {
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
        // The user has named the node.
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

    /// Hears of each program that is about to be executed below one more filter.
    pub(super) fn listen_to(&mut self, file: OwnedFd) {
        // Without a keeper only those processes suffer that go on after the supervisor.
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

    pub(super) fn wait_for(&self, file: impl AsFd, what: u64) -> io::Result<()> {
        let data = epoll::EventData::new_u64(what);
        Ok(epoll::add(&self.epoll, file, data, epoll::EventFlags::IN)?)
    }

    /// Closes what the job has inherited, so that others see its end when it closes it. Standard error is for messages.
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

    /// Serves until the job's first process has ended, or as long as somebody needs it; that one's wait status.
    pub fn serve(mut self) -> io::Result<i32> {
        let status = loop {
            if let Some(status) = self.turn()? {
                break status;
            }
            if self.child.is_none() && self.listeners.is_empty() && self.returning.is_none() {
                break 0;
            }
        };
        // Those on their way execute this program by the supervisor's pid.
        let deadline = Instant::now() + EXECUTE_TIME_MAX;
        while !self.traced.is_empty() && Instant::now() < deadline {
            self.turn()?;
        }
        // The job's end may be seen before that of its last programs, which are worth learning from, too.
        let _ = self.take_events();
        self.finish_young();
        if self.spread.verbose {
            self.sum_up();
        }
        // What is not kept is learned again.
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

    /// One wait, and what came of it: the job's status if it has ended.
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
        // `epoll` wakes on another CPU than the caller's if that sleeps, which takes longer than all that is done here.
        let listeners = self.listeners.iter().map(|one| &one.file);
        let polls = std::iter::once(&self.epoll).chain(listeners);
        let mut polls: Vec<PollFd<'_>> = polls.map(|file| PollFd::new(file, PollFlags::IN)).collect();
        match poll(&mut polls, timeout.as_ref()) {
            Ok(_) => {}
            Err(rustix::io::Errno::INTR) => return Ok(None),
            Err(errno) => return Err(errno.into()),
        }
        let heard: Vec<PollFlags> = polls.iter().map(PollFd::revents).collect();
        // From the last one on: `swap_remove` only moves listeners that were handled already.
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

    /// Takes what has happened but for programs that are about to be executed: the job's status if it has ended.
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

    /// A program is about to be executed below a filter.
    fn hear(&mut self, listener: usize) -> io::Result<()> {
        let call = match sys::receive(self.listeners[listener].file.as_fd()) {
            Ok(call) => call,
            // Nobody waits any more.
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
        // A process that is being moved becomes its program's deputy.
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
                // A thread other than its process's first one.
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

    /// Chooses a place, and has the process go there.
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
            // What it was to execute before it could not.
            if let Some(traced) = self.traced.get_mut(&thread) {
                traced.step = Step::Leaves;
            }
            return (ticket, None);
        };
        // One that somebody traces stays.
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

    /// A program could not be had on its node, and runs here.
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

    /// Says once that a node cannot be used.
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

    /// Programs that ended before the first look at them cause no event.
    fn finish_young(&mut self) {
        for ended in self.running.ended_young() {
            self.finish(ended);
        }
    }

    /// A program has ended, or executes another one. Gives the CPU time that its process has had.
    fn finish(&mut self, process: u32) -> Duration {
        let Some(running) = self.running.take(process) else {
            return Duration::ZERO;
        };
        if running.node.is_none() {
            // Of a short one it is not worth reading.
            let now = running.is_old.then(|| caller::state(process)).flatten();
            let used = now.map_or(running.used, |(_, used)| used.since(running.before));
            let cpu = used.cpu.max(running.used.cpu);
            self.placing
                .ended_at_home(running.ticket, cpu, used.memory.max(running.used.memory));
            return running.before + cpu;
        }
        // The agent has said it before the process could end.
        self.hear_agent();
        let used = self.used.remove(&process);
        self.placing.ended_on_node(running.ticket, used);
        Duration::ZERO
    }

    /// Looks at programs that have run for a while, and at what takes too long.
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

    /// The first program of a job that has begun here has computed for so long. If that is more than such a job loses on its node by waiting, the next one begins there again.
    pub(super) fn first_computes(&mut self, process: u32, cpu: Duration) {
        let is_much = |begun: &mut BegunHere| cpu >= begun.lost;
        if Some(process) == self.child
            && let Some(begun) = self.spread.begun_here.take_if(is_much)
            && let Some((_, node)) = self.spread.nodes.first()
        {
            // It is tried again the next time.
            let _ = starts::change(&self.spread.profiles, |starts| {
                starts.forget(&begun.program, node)
            });
        }
    }

    /// Takes signals: the job's status if it has ended.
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

    /// A child or a traced thread has stopped or ended: the job's status if it is that.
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

    /// The job's first process was stopped: whoever has started the job waits for the supervisor.
    fn stop(&mut self, child: u32, signal: i32) {
        process::stop(signal, false);
        // Whoever continues the supervisor alone means the job.
        let _ = process::kill(self.signals.witness(), libc::SIGCONT);
        let _ = rustix::process::setpgid(None, Some(rustix::process::getpgrp()));
        if caller::is_stopped(child) {
            let _ = process::kill(child, libc::SIGCONT);
        }
    }

    /// A traced process has stopped.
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
            // That stop has cancelled the interruption.
            (0, Step::Allows) => sys::interrupt(pid).and_then(|()| sys::resume(pid, signal)),
            (0, _) => sys::resume(pid, signal),
            _ => sys::resume(pid, 0),
        };
        if outcome.is_err() {
            // It was killed; what is left is its end.
            let _ = sys::detach(pid, 0);
        }
    }

    /// A process has executed its program, and is to execute this one.
    fn redirect(&mut self, pid: u32, given: &[u8]) -> io::Result<()> {
        let Some(traced) = self.traced.get_mut(&pid) else {
            return Ok(());
        };
        let order = self.nodes.get(traced.node).map(|node| node.order.clone());
        // By the name that the process has given, from which it has its own: `python3` is a link. A script's program has only one.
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

    /// A program runs here that was to go, or has gone.
    fn stays(&mut self, process: u32) {
        if let Some(running) = self.running.get_mut(process)
            && running.node.take().is_some()
        {
            self.placing.stayed(running.ticket);
        }
    }

    /// Connects to the agent, if it has not tried to yet.
    pub(super) fn connect_first(&mut self) {
        if self.agent.is_none() && self.agent_next.is_none() {
            self.connected(Connection::open(&self.spread));
        }
    }

    /// There is a connection to an agent, or not.
    fn connected(&mut self, agent: Result<Connection, String>) {
        self.agent_next = None;
        match agent {
            Ok(agent) => match self.wait_for(agent.as_fd(), AGENT) {
                Ok(()) => {
                    self.agent = Some(agent);
                    self.told_of_agent = false;
                    // Some of it may have come with the greeting.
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

    /// The agent says what has become of nodes.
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

/// Whether a path leads to the program that a process executes.
fn is_file_of(path: &std::path::Path, pid: u32) -> bool {
    let executed = rustix::fs::stat(format!("/proc/{pid}/exe"));
    let found = rustix::fs::stat(path);
    matches!((executed, found), (Ok(one), Ok(other)) if (one.st_dev, one.st_ino) == (other.st_dev, other.st_ino))
}

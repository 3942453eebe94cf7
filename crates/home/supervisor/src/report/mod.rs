//! Tells the user where the programs of an `afield run --spread` job run, through a status line, a final
//! summary, a timeline file and the event log.
//!
//! The event loop that assigns programs to machines passes its observations to the [`Reporter`]. Nothing here
//! influences which machine runs a program.

mod ledger;
mod reason;
mod status_line;
mod summary;
mod timeline;

use std::fs::File;
use std::io::{self, BufWriter, IsTerminal, Write};
use std::os::fd::BorrowedFd;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_home_sys::proc;
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_linux::machine::Cpus;
use afield_programs::Role;
use afield_proto::activity::{GuestEvent, LogEntry, Traffic, location, outcome, program_name};
use afield_proto::messages::Capacity;
use afield_proto::place::NamedNode;
use afield_proto::text::strip_os_error_codes;

use crate::agent::AgentConnection;
use crate::{Spread, caller, sys};
use ledger::{Ledger, Machine, RUNS_MAX, Run, RunStart};
pub use reason::Reason;
use status_line::StatusLine;

/// Delay before the status line appears, so that short jobs leave the terminal alone.
const STATUS_DELAY: Duration = Duration::from_millis(500);

/// Interval between updates of the status line.
const STATUS_INTERVAL: Duration = Duration::from_millis(250);

/// How long to hide the status line after a full-screen program starts. Waiting until it switches to raw mode
/// would cause flicker.
const SCREEN_PAUSE: Duration = Duration::from_secs(3);

/// Maximum time for which event log entries are buffered before they are sent to the agent. Buffering avoids
/// waking the agent for every short-lived program.
const LOG_DELAY: Duration = Duration::from_millis(20);

/// Whether a job shows a status line and a summary.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Verbosity {
    /// Neither the status line nor the summary is shown.
    #[default]
    Quiet,
    /// Show a live status line and a final summary only for an interactive job. The job must be in the
    /// foreground, with a terminal as its standard error.
    OnTerminal,
    /// Always print a summary when the job ends. Also show a live status line if standard error is a
    /// terminal.
    Summary,
    /// Always print a summary when the job ends, but show no live status line.
    SummaryOnly,
}

/// Settings for the status line, final summary and timeline file of a job that is spread over several
/// machines.
#[derive(Debug, Clone, Default)]
pub struct Reporting {
    pub verbosity: Verbosity,
    /// The file to which a Chrome trace is written when the job ends, with its path for messages.
    pub timeline: Option<(PathBuf, Arc<File>)>,
    /// How long the job waited in afield's job queue before it started.
    pub queued: Duration,
    /// Set for a job without `--spread`, whose start the supervisor does not see.
    pub summarize: Option<Summarize>,
}

/// Returns the summary of a job, given its first process and its duration.
type Summarize = fn(&Spread, Pid, Duration) -> Vec<String>;

/// Produces a job's status line, summary, timeline and log entries from events about its programs.
#[derive(Debug)]
pub struct Reporter {
    options: Reporting,
    began: Instant,
    ledger: Ledger,
    line: Option<StatusLine>,
    /// The time at which the job's status line is next updated, or `None` if the job has no status line.
    line_due: Option<Instant>,
    log: Vec<LogEntry>,
    log_due: Option<Instant>,
    /// The last lines of the summary.
    advice: Vec<String>,
}

impl Reporter {
    pub fn new(spread: &Spread) -> Self {
        let options = spread.reporting.clone();
        let names = spread.nodes.iter().map(|NamedNode { name, .. }| name.as_str());
        let mut ledger = Ledger::new(names, options.timeline.is_some());
        ledger.machines[0].cpus = Cpus::now().whole();
        let has_line = matches!(options.verbosity, Verbosity::OnTerminal | Verbosity::Summary)
            && io::stderr().is_terminal()
            && std::env::var_os("TERM").is_some_and(|name| !name.is_empty() && name != "dumb");
        Self {
            options,
            began: Instant::now(),
            ledger,
            line: None,
            line_due: has_line.then(|| Instant::now() + STATUS_DELAY),
            log: Vec::new(),
            log_due: None,
            advice: Vec::new(),
        }
    }

    fn now(&self) -> Duration {
        self.options.queued + self.began.elapsed()
    }

    /// Returns the CPU time that the job has used on all machines, as last sampled.
    pub fn job_cpu(&self) -> Duration {
        self.ledger.cpu(0).saturating_add(self.ledger.node_cpu())
    }

    /// Returns whether nodes have contributed less than a fifth of that time.
    pub fn has_spread_little(&self) -> bool {
        self.ledger.node_cpu() < self.job_cpu() / 5
    }

    /// Records the capacity and round-trip time of the job's node with this index.
    pub fn node(&mut self, node: usize, capacity: &Capacity) {
        if let Some(machine) = self.ledger.machines.get_mut(node + 1) {
            machine.cpus = capacity.load.map_or(capacity.cpus, |load| load.cpus);
            machine.round_trip = capacity.round_trip.unwrap_or_default();
        }
    }

    /// Records whether a node's launcher is waiting for its allocation.
    pub fn set_pending(&mut self, node: usize, is_pending: bool) {
        if let Some(machine) = self.ledger.machines.get_mut(node + 1) {
            machine.is_pending = is_pending;
        }
    }

    /// Records that a process is about to run `command` on a node, or at home if `node` is `None`.
    pub fn placed(&mut self, pid: Pid, command: String, node: Option<usize>, reason: Reason) {
        if Role::FullScreen.includes(program_name(&command)) {
            self.hide_line(SCREEN_PAUSE);
        }
        if self.options.timeline.is_some()
            && let Some(parent) = caller::parent(pid).and_then(|parent| self.ledger.running.get_mut(&parent))
        {
            parent.has_children = true;
        }
        if reason == Reason::FirstProcess && self.ledger.machines[0].programs == 0 {
            self.log_placement(
                Pid::current(),
                0,
                &format!("supervises the job of {pid}: {command}"),
            );
        }
        let machine = node.map_or(0, |node| node + 1);
        self.log_placement(pid, machine, &format!("{reason}: {command}"));
        self.ledger
            .begin(Run::new(pid, command, machine, reason, self.now()));
    }

    /// Records a worker that was forked at home `age` ago. Does nothing for a known process.
    pub fn forked(&mut self, pid: Pid, age: Duration) {
        if self.ledger.running.contains_key(&pid) {
            return;
        }

        // The worker's own command line may already be its deputy's.
        let mut ancestors = std::iter::successors(caller::parent(pid), |pid| caller::parent(*pid));
        let ancestor = ancestors.find(|pid| self.ledger.running.contains_key(pid));
        let command = match ancestor.and_then(|pid| self.ledger.running.get_mut(&pid)) {
            Some(ancestor) => {
                ancestor.has_children = true;
                ancestor.command.clone()
            }
            None => "an orphan".to_owned(),
        };

        self.log_placement(pid, 0, &format!("a forked worker: {command}"));
        let run = Run::new(pid, command, 0, Reason::Forked, self.now().saturating_sub(age));
        self.ledger.begin(Run {
            origin: RunStart::Forked,
            is_fork: true,
            ..run
        });
    }

    /// Records why a running process is still at home.
    pub fn remains(&mut self, pid: Pid, reason: Reason) {
        self.ledger.remains(pid, reason);
    }

    /// Returns the command line of a process, if it runs on the node with this index.
    /// `None` is the embedded node.
    pub fn command_on(&self, pid: Pid, node: Option<usize>) -> Option<&str> {
        let run = self.ledger.running.get(&pid)?;
        let is_there = match node {
            Some(node) => run.machine == node + 1,
            None => self.ledger.machines[run.machine].name == "embedded",
        };
        is_there.then_some(&run.command)
    }

    /// Records that a guest has lost its node and cannot run again. Returns a notice for a node's first moved process,
    /// whose parent may ignore its status and its standard error.
    pub fn lost(&mut self, pid: Pid) -> Option<String> {
        let run = self.ledger.running.get(&pid);
        let machine = run
            .filter(|run| matches!(run.origin, RunStart::Moved(_)))?
            .machine;
        self.guest(pid, GuestEvent::Lost, Duration::ZERO);

        let Machine { name, lost, .. } = &self.ledger.machines[machine];
        (*lost == 1).then(|| format!("node {name} is gone; the workers that had moved there cannot run again, and exit with status 125"))
    }

    /// Records that a program that was assigned to a node runs at home instead.
    pub fn stayed(&mut self, pid: Pid, reason: Reason) {
        if let Some(run) = self.ledger.stayed(pid, reason) {
            let text = format!("{reason}: {}", run.command);
            self.log_placement(pid, 0, &text);
        }
    }

    /// Counts a program's restart for the summary.
    pub fn count_rerun(&mut self) {
        self.ledger.reruns += 1;
    }

    /// Records that a program starts again on another node, or at home if `node` is `None`.
    pub fn runs_again(&mut self, pid: Pid, node: Option<usize>, reason: Reason) {
        if let Some(command) = self.ledger.lost(pid) {
            self.placed(pid, command, node, reason);
        }
    }

    /// Adds `text` to the event log as a scheduling message about process `pid`. `node` is the machine
    /// concerned, or `None` for home.
    pub fn note(&mut self, pid: Pid, node: Option<usize>, text: &str) {
        self.log_placement(pid, node.map_or(0, |node| node + 1), text);
    }

    /// Logs the decision to migrate a running program in order to balance the load.
    pub fn rebalances(&mut self, pid: Pid, node: Option<usize>) {
        let name = &self.ledger.machines[node.map_or(0, |node| node + 1)].name;
        let text = format!("expected to finish sooner {}", location(name));
        self.add_to_log(LogEntry::Place(pid, text), Duration::ZERO);
    }

    /// Logs why the migration that [`Self::rebalances`] announced has failed.
    pub fn not_rebalanced(&mut self, pid: Pid, why: &str) {
        self.ledger.refusal = Some(format!("a busy process could not move: {why}"));
        self.add_to_log(LogEntry::Place(pid, format!("not moved: {why}")), Duration::ZERO);
    }

    /// Records that a guest has to come home to share memory.
    pub fn shares_memory(&mut self, pid: Pid) {
        if self
            .ledger
            .running
            .get(&pid)
            .is_some_and(|run| matches!(run.origin, RunStart::Moved(_)))
        {
            self.ledger.refusal = Some(Reason::SharesMemory.diagnosis().to_owned());
        }
    }

    /// Records the resident bytes of a process on a node.
    pub fn set_guest_memory(&mut self, pid: Pid, bytes: u64) {
        if let Some(run) = self.ledger.running.get_mut(&pid) {
            run.guest_memory = Some(bytes);
        }
    }

    /// Returns the resident bytes of a process, if it has been sampled on its current node.
    pub fn guest_memory(&self, pid: Pid) -> Option<u64> {
        let run = self.ledger.running.get(&pid)?;
        run.guest_memory.filter(|_| run.machine != 0)
    }

    /// Records the CPU time that a program has used on its current machine.
    pub fn progress(&mut self, pid: Pid, cpu: Duration) {
        if let Some(run) = self.ledger.running.get_mut(&pid) {
            run.cpu = run.cpu.max(cpu);
        }
    }

    pub fn guest(&mut self, pid: Pid, event: GuestEvent, age: Duration) {
        self.ledger.apply(pid, event, self.now().saturating_sub(age));
    }

    pub fn traffic(&mut self, traffic: Traffic) {
        self.ledger.record_traffic(traffic);
    }

    /// Returns whether the process is known to run on a node.
    pub fn is_guest(&self, pid: Pid) -> bool {
        self.ledger.running.get(&pid).is_some_and(|run| run.machine != 0)
    }

    /// Records the exit of the process behind `pidfd`.
    pub fn exited(&mut self, pid: Pid, pidfd: BorrowedFd<'_>) {
        if self.ledger.running.contains_key(&pid) {
            self.ended(pid, exit_status(pid, pidfd));
        }
    }

    /// Records the exit of a process, with its `waitpid` status if that is known.
    fn ended(&mut self, pid: Pid, status: Option<i32>) {
        // The agent logs the exits of guests.
        if let Some(run) = self.ledger.running.get(&pid).filter(|run| run.machine == 0) {
            let how = status.map_or_else(|| "status unknown".to_owned(), outcome);
            let text = format!("at home: {how}: {}", run.command);
            self.add_to_log(LogEntry::End(pid, text), LOG_DELAY);
        }
        self.ledger.end(pid, status, self.now());
    }

    fn log_placement(&mut self, pid: Pid, machine: usize, text: &str) {
        let text = format!("{}: {text}", location(&self.ledger.machines[machine].name));
        // The entry for a node is to precede the agent's entry for the program's start there.
        let delay = if machine == 0 { LOG_DELAY } else { Duration::ZERO };
        self.add_to_log(LogEntry::Place(pid, text), delay);
    }

    fn add_to_log(&mut self, entry: LogEntry, delay: Duration) {
        self.log.push(entry);
        let due = Instant::now() + delay;
        self.log_due = Some(self.log_due.map_or(due, |earlier| earlier.min(due)));
    }

    fn send_log(&mut self, agent: Option<&mut AgentConnection>) {
        self.log_due = None;
        if let Some(agent) = agent {
            agent.log(&self.log);
        }
        self.log.clear();
    }

    /// Hides afield's status line on the terminal for at least the duration `pause`.
    pub fn hide_line(&mut self, pause: Duration) {
        self.line = None;
        self.line_due = self.line_due.map(|_| Instant::now() + pause);
    }

    /// Returns the time at which [`run_timers`](Self::run_timers) must next be called, to update the status
    /// line or send buffered log entries.
    pub fn next_timer(&self) -> Option<Instant> {
        self.line_due.into_iter().chain(self.log_due).min()
    }

    /// Sends buffered log entries to the agent and updates the status line, when due.
    ///
    /// Also polls for the exits of processes that migrated home, since some of those exits raise no event.
    /// `is_watched` returns true for pids that need no polling.
    pub fn run_timers(&mut self, agent: Option<&mut AgentConnection>, is_watched: impl Fn(Pid) -> bool) {
        let now = Instant::now();
        if self.next_timer().is_none_or(|due| due > now) {
            return;
        }
        let moved = self
            .ledger
            .running_on(0)
            .filter(|run| matches!(run.origin, RunStart::Moved(_)));
        let is_gone = |pid: &Pid| !is_watched(*pid) && proc::start_time(*pid).is_none();
        for pid in moved.map(|run| run.pid).filter(is_gone).collect::<Vec<_>>() {
            self.ended(pid, None);
        }
        self.send_log(agent);
        if self.line_due.is_some_and(|due| due <= now) {
            self.line_due = Some(now + STATUS_INTERVAL);
            if self.line.is_none() && !is_in_background() {
                self.line = StatusLine::start().ok();
            }
            if let Some(line) = &self.line {
                line.show(&presentable(&summary::status(&self.ledger, self.now())));
            }
        }
    }

    /// Adds a line to the summary.
    pub fn advise(&mut self, line: String) {
        self.advice.push(line);
    }

    /// Reports the end of a job to the user. Removes the terminal's status line, prints a summary of where
    /// programs ran, and writes the timeline file if one was requested. If the summary is disabled but
    /// `verbose` is set, only the summary's first line is printed.
    pub fn finish(&mut self, status: i32, spread: &Spread, child: Pid, agent: Option<&mut AgentConnection>) {
        self.line = None;
        self.ledger.end_all(self.now());
        self.ledger.add_unseen(caller::children_cpu());
        let mut lines = summary::lines(&self.ledger, self.now());
        lines.append(&mut self.advice);
        let has_run = self.ledger.machines[0].programs > 0;
        if has_run {
            // The shell knows the job by the supervisor's pid.
            let text = format!(
                "at home: {}: spread job with {}",
                outcome(status),
                lines.join("; ")
            );
            self.log.push(LogEntry::End(Pid::current(), text));
        }
        self.send_log(agent);
        if let Some(summarize) = self.options.summarize {
            lines = summarize(spread, child, self.now());
        }
        match self.options.verbosity {
            Verbosity::Summary | Verbosity::SummaryOnly => {}
            Verbosity::OnTerminal if has_run && io::stderr().is_terminal() && !is_in_background() => {}
            _ => lines.truncate(spread.verbose.into()),
        }
        if let Some((path, file)) = &self.options.timeline {
            if let Err(error) = timeline::write(&self.ledger, self.options.queued, BufWriter::new(&**file)) {
                lines.push(strip_os_error_codes(&format!(
                    "timeline {}: {error}",
                    path.display()
                )));
            } else if self
                .ledger
                .finished
                .as_ref()
                .is_some_and(|runs| runs.len() == RUNS_MAX)
            {
                lines.push(format!("the timeline holds only the first {RUNS_MAX} programs"));
            }
        }
        // The terminal has echoed Ctrl-C without a newline.
        if status == libc::SIGINT && !lines.is_empty() && io::stderr().is_terminal() {
            let _ = io::stderr().write_all(b"\n");
        }
        lines.into_iter().for_each(afield_proto::print_notice);
    }
}

/// Returns whether standard error is the controlling terminal, and another process group is in its foreground.
fn is_in_background() -> bool {
    rustix::termios::tcgetpgrp(io::stderr())
        .is_ok_and(|group| Some(group) != afield_home_sys::process::group(Pid::NONE))
}

/// Returns the `waitpid` status of an exited process that is not the caller's child. `/proc` has it until the
/// process is reaped, and the pidfd from then on (Linux 6.15).
fn exit_status(pid: Pid, pidfd: BorrowedFd<'_>) -> Option<i32> {
    const EXIT_CODE_FIELD: usize = 52;
    sys::reaped_status(pidfd)
        .or_else(|| proc::stat_field(pid, EXIT_CODE_FIELD)?.trim().parse().ok())
        .or_else(|| sys::reaped_status(pidfd))
}

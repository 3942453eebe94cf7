//! The state of `afield top`: rates and histories derived from samples, the sort order and the selection.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Instant;

use afield_linux::Pid;
use afield_proto::activity::HOME;

use super::sample::{Machine, Process, QueuedJob, Sample};

/// Maximum number of samples in a machine's history.
const HISTORY_MAX: usize = 200;

/// One row of the process table.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub process: Process,
    /// CPU usage, in CPUs.
    pub cpus: Option<f64>,
    /// Round trips to home per second.
    pub trips: Option<f64>,
    /// The lines that connect the process to its parent in the tree view.
    pub branch: String,
}

/// A machine's current state and its recent history.
#[derive(Debug, Default)]
pub struct Meters {
    pub machine: Machine,
    /// Bytes per second that home sends to this machine and receives from it. If this machine is home itself,
    /// the rates are totals over all nodes.
    pub rates: Option<(f64, f64)>,
    /// Busy CPUs, used memory and link traffic of each sample, newest first.
    pub history: VecDeque<[f64; 3]>,
}

/// The sort column of the process table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Sort {
    #[default]
    Cpu,
    Memory,
    Trips,
    Time,
    Node,
    Pid,
}

impl Sort {
    /// Returns the next sort column, wrapping around.
    pub fn next(self) -> Self {
        match self {
            Self::Cpu => Self::Memory,
            Self::Memory => Self::Trips,
            Self::Trips => Self::Time,
            Self::Time => Self::Node,
            Self::Node => Self::Pid,
            Self::Pid => Self::Cpu,
        }
    }
}

/// The input mode, which determines how keys are interpreted.
#[derive(Debug, Default, PartialEq, Eq)]
pub enum InputMode {
    #[default]
    Nothing,
    /// Editing the filter text.
    Filter,
    /// Choosing a signal to send to this pid.
    Signal(Pid),
    /// The user is typing the name of a migration's target node. Holds the pid to migrate and the text typed
    /// so far.
    Target(Pid, String),
    /// Viewing the help or the output of `afield explain`: the title, the text and the scroll offset in lines.
    Page(&'static str, String, u16),
}

#[derive(Debug, Default)]
pub struct Model {
    /// Home, followed by the nodes.
    pub machines: Vec<Meters>,
    /// Index of the first machine shown if the screen cannot hold all.
    pub first_machine: usize,
    pub queue: Vec<QueuedJob>,
    pub detached: Vec<[String; 6]>,
    rows: Vec<Row>,
    sampled_at: Option<Instant>,
    pub sort: Sort,
    pub is_tree: bool,
    /// Filter text. Only processes whose node or command contains it are shown.
    pub filter: String,
    /// The selected process. Stored as a pid so that the selection survives reordering.
    pub selected: Option<Pid>,
    /// Whether the user has moved the selection. Until then it stays in the first row.
    has_selected: bool,
    /// The scroll position of the process table: the index of its first visible row.
    pub scroll: usize,
    pub input_mode: InputMode,
    /// Status or error message shown in the footer until the next key press.
    pub message: String,
}

impl Model {
    /// Updates the rows, rates and histories from a new sample.
    pub fn update(&mut self, sample: Sample) {
        let elapsed = self
            .sampled_at
            .replace(sample.at)
            .map(|before| sample.at - before);
        let seconds = elapsed.unwrap_or_default().as_secs_f64().max(0.001);
        let before: HashMap<Pid, Process> = self
            .rows
            .drain(..)
            .map(|row| (row.process.pid, row.process))
            .collect();
        for process in sample.processes {
            let last = before
                .get(&process.pid)
                .filter(|last| last.machine == process.machine && last.cpu.is_some());
            // Many compilers appear in only one sample, so a new process gets the average of its life.
            let seconds = last.map_or(process.age.as_secs_f64().max(0.05), |_| seconds);
            let cpu_before = last.and_then(|last| last.cpu).unwrap_or_default();
            let trips_before = last.and_then(|last| last.trips).unwrap_or(0);
            self.rows.push(Row {
                cpus: process
                    .cpu
                    .map(|cpu| cpu.saturating_sub(cpu_before).as_secs_f64() / seconds),
                trips: process
                    .trips
                    .map(|trips| trips.saturating_sub(trips_before) as f64 / seconds),
                branch: String::new(),
                process,
            });
        }
        (self.queue, self.detached) = (sample.queue, sample.detached);
        self.update_machines(sample.machines, seconds);
    }

    fn update_machines(&mut self, machines: Vec<Machine>, seconds: f64) {
        let by_name = |meters: Meters| (meters.machine.name.clone(), meters);
        let mut before: HashMap<_, _> = self.machines.drain(..).map(by_name).collect();
        let rate = |now: u64, before: u64| now.saturating_sub(before) as f64 / seconds;
        for machine in machines {
            let last = before.remove(&machine.name).unwrap_or_default();
            let counters = machine.traffic.zip(last.machine.traffic.or(machine.traffic));
            self.machines.push(Meters {
                rates: counters.map(|(now, before)| (rate(now.0, before.0), rate(now.1, before.1))),
                history: last.history,
                machine,
            });
        }
        if let [home, nodes @ ..] = &mut self.machines[..] {
            let rates = nodes.iter().filter_map(|node| node.rates);
            home.rates = rates.reduce(|sum, link| (sum.0 + link.0, sum.1 + link.1));
            let rows = self.rows.iter().filter(|row| row.process.machine == HOME);
            home.machine.own = rows.filter_map(|row| row.cpus).sum();
        }
        for meters in &mut self.machines {
            let (machine, history) = (&mut meters.machine, &mut meters.history);
            // The figures are measured over slightly different intervals.
            machine.busy = machine.busy.min(machine.cpus.into());
            machine.own = machine.own.min(machine.busy);
            let traffic = meters.rates.map_or(0.0, |(sent, received)| sent + received);
            history.push_front([machine.busy, machine.memory_used as f64, traffic]);
            history.truncate(HISTORY_MAX);
        }
    }

    /// Returns the number of processes, ignoring the filter.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// Returns the filtered and sorted rows, and ensures that one of them, if any, is selected.
    pub fn visible_rows(&mut self) -> Vec<Row> {
        let filter = self.filter.to_lowercase();
        let fits = |row: &&Row| {
            let has = |text: &str| text.to_lowercase().contains(&filter);
            has(&row.process.machine)
                || has(&row.process.command)
                || row.process.members.iter().any(|it| has(it))
        };
        let mut rows: Vec<Row> = self.rows.iter().filter(fits).cloned().collect();
        let most =
            |one: Option<f64>, other: Option<f64>| other.unwrap_or(-1.0).total_cmp(&one.unwrap_or(-1.0));
        rows.sort_by(|one, other| {
            let order = match self.sort {
                Sort::Cpu => most(one.cpus, other.cpus),
                Sort::Memory => other.process.memory.cmp(&one.process.memory),
                Sort::Trips => most(one.trips, other.trips),
                Sort::Time => other.process.age.cmp(&one.process.age),
                Sort::Node => one.process.machine.cmp(&other.process.machine),
                Sort::Pid => Ordering::Equal,
            };
            order.then_with(|| one.process.pid.cmp(&other.process.pid))
        });
        if self.is_tree {
            rows = tree(rows);
        }
        if !self.has_selected || !rows.iter().any(|row| Some(row.process.pid) == self.selected) {
            self.selected = rows.first().map(|row| row.process.pid);
        }
        rows
    }

    /// Moves the selection down by `lines`, or up if negative.
    pub fn step(&mut self, lines: isize) {
        let rows = self.visible_rows();
        if let Some(now) = rows.iter().position(|row| Some(row.process.pid) == self.selected) {
            let next = now.saturating_add_signed(lines).min(rows.len() - 1);
            self.selected = Some(rows[next].process.pid);
            self.has_selected = true;
        }
    }
}

/// Puts each process below its parent, keeping the order of siblings.
fn tree(rows: Vec<Row>) -> Vec<Row> {
    let pids: HashSet<Pid> = rows.iter().map(|row| row.process.pid).collect();
    let mut children: HashMap<Pid, Vec<Row>> = HashMap::new();
    // The rows still to be listed, last first, each with the indentation of its children.
    let mut stack = Vec::new();
    for row in rows.into_iter().rev() {
        match pids.contains(&row.process.parent) {
            true => children.entry(row.process.parent).or_default().push(row),
            false => stack.push((row, String::new())),
        }
    }
    let mut listed = Vec::new();
    while let Some((row, indent)) = stack.pop() {
        for (index, mut child) in children
            .remove(&row.process.pid)
            .into_iter()
            .flatten()
            .enumerate()
        {
            let (branch, below) = if index == 0 {
                ("└─ ", "   ")
            } else {
                ("├─ ", "│  ")
            };
            child.branch = format!("{indent}{branch}");
            stack.push((child, format!("{indent}{below}")));
        }
        listed.push(row);
    }
    listed
}

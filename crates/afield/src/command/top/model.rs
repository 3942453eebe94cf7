//! The state of `afield top`: processes with their current resource usage, the sort order and the selection.

use std::collections::HashMap;
use std::time::Instant;

use afield_proto::reports::{NodeState, Process, State};

/// A snapshot of nodes and processes from the agent.
#[derive(Debug)]
pub struct Sample {
    pub at: Instant,
    pub nodes: Vec<NodeState>,
    pub processes: Vec<Process>,
}

/// One row of the process table.
#[derive(Debug, Clone, PartialEq)]
pub struct Row {
    pub pid: u32,
    pub node: String,
    pub is_stopped: bool,
    /// CPU usage, in CPUs. `None` until the process has appeared in two samples.
    pub cpus: Option<f64>,
    /// Resident memory in bytes.
    pub memory: Option<u64>,
    /// Round trips to home per second.
    pub trips: Option<f64>,
    pub started_ms: u64,
    pub command: String,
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
    Signal(u32),
    /// Entering the node to move a process to: the pid and the name typed so far.
    Target(u32, String),
    /// Viewing `afield explain` output: the text and the scroll offset in lines.
    Explained(String, u16),
}

/// A process's counters in the previous sample, used to compute rates.
#[derive(Debug, Clone, Copy)]
struct PreviousSample {
    at: Instant,
    cpu_ns: Option<u64>,
    trips: u64,
}

#[derive(Debug, Default)]
pub struct Model {
    pub nodes: Vec<NodeState>,
    rows: Vec<Row>,
    seen: HashMap<u32, PreviousSample>,
    pub sort: Sort,
    /// Filter text. Only processes whose node or command contains it are shown.
    pub filter: String,
    /// The selected process. Stored as a pid so that the selection survives reordering.
    pub selected: Option<u32>,
    pub input_mode: InputMode,
    /// Status or error message shown in the footer.
    pub message: String,
}

impl Model {
    /// Updates the rows and their rates from a new sample.
    pub fn update(&mut self, sample: Sample) {
        let uses: HashMap<u32, _> = sample
            .nodes
            .iter()
            .flat_map(|node| node.uses.iter().map(|of| (of.pid, *of)))
            .collect();
        let before = std::mem::take(&mut self.seen);
        self.rows = sample
            .processes
            .into_iter()
            .map(|process| {
                let used = uses.get(&process.pid);
                let now = PreviousSample {
                    at: sample.at,
                    cpu_ns: used.map(|used| used.cpu_ns),
                    trips: process.trips.iter().map(|count| count.trips).sum(),
                };
                let last = before.get(&process.pid);
                self.seen.insert(process.pid, now);
                let seconds = last.map(|last| (now.at - last.at).as_secs_f64().max(0.001));
                let cpu_before = last.and_then(|last| last.cpu_ns);
                Row {
                    pid: process.pid,
                    node: process.node,
                    is_stopped: process.state == State::Stopped,
                    cpus: seconds
                        .zip(now.cpu_ns.zip(cpu_before))
                        .map(|(seconds, (now, before))| now.saturating_sub(before) as f64 / 1e9 / seconds),
                    memory: used.map(|used| used.resident),
                    trips: seconds
                        .zip(last)
                        .map(|(seconds, last)| now.trips.saturating_sub(last.trips) as f64 / seconds),
                    started_ms: process.started_ms,
                    command: process.command,
                }
            })
            .collect();
        self.nodes = sample.nodes;
    }

    /// Shows a message in the footer until the next key press.
    pub fn set_message(&mut self, text: String) {
        self.message = text;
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
            has(&row.node) || has(&row.command)
        };
        let mut rows: Vec<Row> = self.rows.iter().filter(fits).cloned().collect();
        let most =
            |one: Option<f64>, other: Option<f64>| other.unwrap_or(-1.0).total_cmp(&one.unwrap_or(-1.0));
        rows.sort_by(|one, other| {
            let order = match self.sort {
                Sort::Cpu => most(one.cpus, other.cpus),
                Sort::Memory => other.memory.cmp(&one.memory),
                Sort::Trips => most(one.trips, other.trips),
                Sort::Time => one.started_ms.cmp(&other.started_ms),
                Sort::Node => one.node.cmp(&other.node),
                Sort::Pid => std::cmp::Ordering::Equal,
            };
            order.then_with(|| one.pid.cmp(&other.pid))
        });
        if !rows.iter().any(|row| Some(row.pid) == self.selected) {
            self.selected = rows.first().map(|row| row.pid);
        }
        rows
    }

    /// Moves the selection down by `lines`, or up if negative.
    pub fn step(&mut self, lines: isize) {
        let rows = self.visible_rows();
        let now = rows.iter().position(|row| Some(row.pid) == self.selected);
        if let Some(now) = now {
            let next = now.saturating_add_signed(lines).min(rows.len() - 1);
            self.selected = Some(rows[next].pid);
        }
    }
}

#[cfg(test)]
pub mod tests {
    use std::time::Duration;

    use afield_link::control::{Availability, GuestUsage, Load};
    use afield_proto::trips::Count;

    use super::*;

    /// Returns a sample of two processes on one node, taken `second` seconds after `began`.
    pub fn sample(second: u64, began: Instant) -> Sample {
        let process = |pid: u32, command: &str, trips| Process {
            pid,
            job: pid,
            command: command.to_owned(),
            node: "fast".to_owned(),
            state: State::Running,
            trips: [trips, 0, 0, 0].map(|trips| Count { trips, bytes: 0 }),
            started_ms: u64::MAX,
        };
        let used = |pid, cpu_ms: u64| GuestUsage {
            pid,
            cpu_ns: cpu_ms * 1_000_000,
            resident: 100 << 20,
        };
        Sample {
            at: began + Duration::from_secs(second),
            nodes: vec![NodeState {
                platform: None,
                node: "fast".to_owned(),
                load: Ok(Load {
                    cpus: 4,
                    busy: 1.0,
                    used: 1.0,
                    competes: false,
                    memory_total: 8 << 30,
                    memory_free: 6 << 30,
                    guests: 2,
                    speed: afield_link::machine::speed(),
                    part: 1.0,
                    openness: Availability::Open,
                }),
                round_trip: Some(Duration::from_micros(300)),
                commands: Vec::new(),
                uses: vec![used(10, 100 * second), used(20, 900 * second)],
            }],
            processes: vec![
                process(10, "make -j4", 50 * second),
                process(20, "cc1 -O2 x.c", 0),
            ],
        }
    }

    #[test]
    fn rates_come_from_two_samples() {
        let (mut model, began) = (Model::default(), Instant::now());
        model.update(sample(0, began));
        assert_eq!(model.visible_rows()[0].cpus, None);
        model.update(sample(1, began));
        let rows = model.visible_rows();
        assert_eq!(
            (rows[0].pid, rows[0].cpus, rows[0].trips),
            (20, Some(0.9), Some(0.0))
        );
        assert_eq!(
            (rows[1].pid, rows[1].cpus, rows[1].trips),
            (10, Some(0.1), Some(50.0))
        );
    }

    #[test]
    fn the_selected_process_stays_selected() {
        let (mut model, began) = (Model::default(), Instant::now());
        model.step(1);
        assert_eq!(model.selected, None);
        model.update(sample(0, began));
        model.update(sample(1, began));
        model.step(isize::MAX);
        assert_eq!(model.selected, Some(10));
        model.sort = Sort::Pid;
        assert_eq!(model.visible_rows()[0].pid, 10);
        assert_eq!(model.selected, Some(10));
        model.filter = "CC1".to_owned();
        assert_eq!(model.visible_rows().len(), 1);
        assert_eq!(model.selected, Some(20));
        model.step(isize::MIN);
        assert_eq!(model.selected, Some(20));
    }
}

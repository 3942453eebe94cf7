//! The results of `afield bench capacity`, and the projections that follow from them.

use serde::Serialize;

use super::Ids;
use super::serial::Part;
use crate::spread::name;
use crate::trips::Tool;

pub const HEAD: &str = "                            measured, in ms of CPU time per program                     projected              measured\n\
                        run     ids      node CPUs  native  guests    node  share   extra    home    tool   fills  alone  feeds    busy  of native";

/// Number of serial parts that are printed below a row.
const PARTS_SHOWN: usize = 5;

/// How the programs get to the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Run {
    /// The build tool runs at home, under `afield run --spread`.
    Spread,
    /// The whole build runs under `afield run --on NODE`.
    On,
    /// The same, with the outputs of cargo or Go in a volume.
    Volume,
    /// The whole build runs under `--contain`, with its outputs in a volume.
    Contain,
    Distcc,
    Icecc,
}

/// One warm build. Times in milliseconds are CPU times per program that ran on the node.
#[derive(Debug, Serialize)]
pub struct Figure {
    pub tool: Tool,
    pub run: Run,
    /// `None` for distcc and icecream, like all that concerns only afield.
    pub ids: Option<Ids>,
    pub node_cpus: usize,
    pub programs: usize,
    /// The programs that stayed at home. Their time is deducted from home's, but is known only roughly.
    pub programs_at_home: usize,
    /// A native build on the node's CPUs, with its build tool.
    pub native_ms: Option<f64>,
    pub guests_ms: f64,
    /// afield's processes on the node.
    pub node_ms: Option<f64>,
    /// afield's processes at home; or all of home with distcc and icecream.
    pub home_ms: f64,
    /// The build tool, if it runs at home under afield.
    pub tool_ms: Option<f64>,
    /// Busiest first.
    pub serial_parts: Vec<Part>,
    /// The number of the node's CPUs that guests keep busy when the busiest serial part has a CPU to itself.
    pub projected_fills: Option<f64>,
    /// The same without home's parts.
    pub projected_node_fills: Option<f64>,
    /// The number of the node's CPUs that guests keep busy when home uses one CPU.
    pub projected_feeds: f64,
    pub seconds: f64,
    /// The mean number of the node's CPUs that guests did keep busy.
    pub busy_cpus: f64,
    /// The duration of a native build on the node's CPUs.
    pub native_seconds: Option<f64>,
}

impl Figure {
    /// Returns the CPU time beyond a native build's, without afield's at home, in percent. Unlike afield's own time on the
    /// node, this includes what the guests pay for FUSE and ptrace.
    fn extra_percent(&self) -> Option<f64> {
        let total = self.guests_ms + self.node_ms? + self.tool_ms.unwrap_or(0.0);
        Some(100.0 * (total / self.native_ms? - 1.0))
    }

    pub fn rows(&self) -> String {
        let cell = |value: Option<f64>, digits: usize| {
            value.map_or("-".to_owned(), |value| format!("{value:.digits$}"))
        };
        let percent = |value: Option<f64>| value.map_or("-".to_owned(), |value| format!("{value:.1}%"));
        let share = self.node_ms.map(|node| 100.0 * node / self.guests_ms);
        let mut rows = format!(
            "{:<7} {:<8} {:>9} {:>7} {:>7.1} {:>7} {:>6} {:>7} {:>7.1} {:>7} {:>7} {:>6} {:>6.0} {:>7.1} {:>10}",
            format!("{:?}", self.run).to_lowercase(),
            self.ids.map_or("-".to_owned(), name),
            self.node_cpus,
            cell(self.native_ms, 1),
            self.guests_ms,
            cell(self.node_ms, 1),
            percent(share),
            percent(self.extra_percent()),
            self.home_ms,
            cell(self.tool_ms, 1),
            cell(self.projected_fills, 0),
            cell(self.projected_node_fills, 0),
            self.projected_feeds,
            self.busy_cpus,
            cell(self.native_seconds.map(|native| native / self.seconds), 2),
        );

        let parts = Vec::from_iter(self.serial_parts.iter().take(PARTS_SHOWN).map(Part::to_string));
        if !parts.is_empty() {
            rows += &format!("\n        serial: {}", parts.join(", "));
        }
        if self.programs_at_home > 0 {
            rows += &format!(
                "\n        home's time is approximate: {} of {} programs ran there",
                self.programs_at_home,
                self.programs + self.programs_at_home
            );
        }
        rows
    }
}

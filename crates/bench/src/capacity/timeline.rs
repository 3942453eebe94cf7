//! Reads from a spread job's timeline where its programs ran.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use serde_json::Value;

/// The timeline's number for home.
const HOME: u64 = 1;

#[derive(Debug, Default, Clone, Copy)]
pub struct Placements {
    /// The number of the workload's programs that started on the node, and at home.
    pub on_node: usize,
    pub at_home: usize,
    /// The CPU seconds of the job's first process.
    pub tool_cpu: f64,
    /// The CPU seconds of all other programs at home.
    pub others_cpu: f64,
}

impl Placements {
    /// Reads the timeline at `path`. `names` are the workload's programs.
    pub fn read(path: &Path, names: &[&str]) -> io::Result<Self> {
        let timeline: Value = serde_json::from_slice(&std::fs::read(path)?)?;
        let events = timeline["traceEvents"].as_array().into_iter().flatten();
        let (mut placements, mut counted, mut tool) = (Self::default(), HashSet::new(), None);

        for run in events.filter(|event| event["cat"] == "program") {
            let (is_at_home, pid) = (run["pid"] == HOME, run["args"]["pid"].as_u64());
            let cpu = run["args"]["cpu_ms"].as_f64().unwrap_or(0.0) / 1e3;
            if *tool.get_or_insert(pid) == pid {
                placements.tool_cpu += cpu;
                continue;
            }

            if is_at_home {
                placements.others_cpu += cpu;
            }
            // A program that moves appears once for each machine.
            if names.iter().any(|name| run["name"] == *name) && counted.insert(pid) {
                match is_at_home {
                    true => placements.at_home += 1,
                    false => placements.on_node += 1,
                }
            }
        }
        Ok(placements)
    }
}

//! The summary of a job without `--spread`. Its processes start on one node, so only the agent has seen them.

use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_proto::activity::{HOME, location};
use afield_proto::client;
use afield_proto::text::{bytes, span};
use afield_proto::trips::Count;
use afield_supervisor::Spread;
use afield_text::counted;

use crate::events::{self, Event};

/// Maximum time to wait for the agent to notice the job's end. A job that leaves a daemon behind has none.
const END_TIME_MAX: Duration = Duration::from_millis(250);

pub fn lines(spread: &Spread, job: Pid, elapsed: Duration) -> Vec<String> {
    let history = events::history(&spread.runtime, job);
    let mut machines: Vec<_> = history.iter().filter_map(Event::machine).map(location).collect();
    machines.dedup();
    let route = machines.join(", then ");

    let deadline = Instant::now() + END_TIME_MAX;
    let explained = loop {
        match client::explain(&spread.runtime, job) {
            Ok(Some(explained)) if explained.ended || Instant::now() >= deadline => break explained,
            Ok(Some(_)) => std::thread::sleep(Duration::from_millis(5)),
            _ if spread.nodes.is_empty() => {
                return vec![format!("ran {} for {}", location(HOME), span(elapsed))];
            }
            Ok(None) if route.is_empty() => return Vec::new(),
            Ok(None) => return vec![format!("ran {route} for {}", span(elapsed))],
            Err(error) => return vec![format!("no summary: {error}")],
        }
    };

    let processes = counted(explained.processes, "process", "processes");
    let mut first = format!("{processes} {}", location(&explained.node));
    if machines.len() > 1 {
        first += &format!("; the first ran {route}");
    }

    let total = explained
        .all
        .iter()
        .map(|line| line.count)
        .fold(Count::default(), Count::and);
    vec![
        first,
        format!(
            "nodes contributed {:.2} s of CPU time",
            explained.exited_cpu.as_secs_f64()
        ),
        format!(
            "{} to home with {} in {} (see `afield explain {job}`)",
            counted(total.trips, "round trip", "round trips"),
            bytes(total.bytes),
            span(elapsed)
        ),
    ]
}

//! Measures the parts of afield that cannot run in parallel: each thread, and each lock that reports its time.
//!
//! Threads of one process that are named `NAME`, `NAME 1`, `NAME 2` and so on take work from one queue, so they
//! count as one part with their mean time. Threads with equal names serve different jobs, so the busiest counts,
//! unless they are one of the [`POOLS`].

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::time::Duration;

use afield_linux::{Pid, proc};
use afield_sync::mpsc::{self, RecvTimeoutError};
use serde::Serialize;

use crate::figure::median;
use crate::testbed::Testbed;

/// A thread that ends takes its counter with it, so up to this much of its life is missed.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(40);

/// The node's threads that multiply on a large or busy machine, and their number there. Their locks are separate parts.
const POOLS: [(&str, usize); 3] = [("files", 32), ("notify", 16), ("member stops", 16)];

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Side {
    Node,
    Home,
}

/// A thread, a group of interchangeable threads, or a lock.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct Part {
    pub side: Side,
    pub name: String,
    /// The number of threads that share the work, or 0 for a lock.
    pub threads: usize,
    /// The CPU time of each.
    pub ms: f64,
}

impl std::fmt::Display for Part {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let side = if self.side == Side::Home { "home's " } else { "" };
        let count = match self.threads {
            0 => " (lock)".to_owned(),
            1 => String::new(),
            threads => format!(" (each of {threads})"),
        };
        write!(formatter, "{side}{}{count} {:.2}", self.name, self.ms)
    }
}

#[derive(Debug, Clone)]
struct Thread {
    side: Side,
    process: Pid,
    name: String,
    cpu_ns: u64,
}

/// Threads by their id.
type Threads = HashMap<Pid, Thread>;

/// Calls `work`, which runs one job, and returns its result with the parts that were busy meanwhile.
/// These are in the daemons that were already running, and in the job's first process.
pub fn measure<T>(testbed: &Testbed, work: impl FnOnce() -> io::Result<T>) -> io::Result<(T, Vec<Part>)> {
    let mut daemons = Vec::from_iter(testbed.home.processes().map(|pid| (Side::Home, pid)));
    let on_nodes = testbed.nodes.iter().flat_map(|node| node.processes());
    daemons.extend(on_nodes.map(|pid| (Side::Node, pid)));

    let own = Pid::new(std::process::id());
    let earlier_children = proc::children(own);
    let sample = |threads: &mut Threads| {
        let jobs = proc::children(own).into_iter();
        let jobs = jobs.filter(|pid| !earlier_children.contains(pid));
        for (side, process) in daemons.iter().copied().chain(jobs.map(|pid| (Side::Home, pid))) {
            read_threads(side, process, threads);
        }
    };

    let (mut before, locks_before) = (Threads::new(), read_locks(testbed)?);
    sample(&mut before);
    let mut after = before.clone();
    let result = std::thread::scope(|scope| {
        let ((_running, ended), after) = (mpsc::channel::<()>(), &mut after);
        std::thread::Builder::new().spawn_scoped(scope, move || {
            while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                sample(after);
            }
            sample(after);
        })?;
        work()
    })?;

    for (tid, thread) in &mut after {
        let earlier = before.get(tid).map_or(0, |earlier| earlier.cpu_ns);
        thread.cpu_ns = thread.cpu_ns.saturating_sub(earlier);
    }
    let mut parts = group(after.into_values());
    parts.extend(read_locks(testbed)?.into_iter().map(|(lock, total_ns)| Part {
        side: lock.0,
        threads: 0,
        ms: total_ns.saturating_sub(locks_before.get(&lock).copied().unwrap_or(0)) as f64 / 1e6,
        name: lock.1,
    }));
    Ok((result, parts))
}

/// Returns the time of the busiest of `parts` that is like `wanted`. Several processes can have such a part.
fn time_in(parts: &[Part], wanted: &Part) -> f64 {
    let is_alike = |part: &&Part| (part.side, &part.name) == (wanted.side, &wanted.name);
    parts
        .iter()
        .filter(is_alike)
        .map(|part| part.ms)
        .fold(0.0, f64::max)
}

/// Deducts the times of a job that does nothing. A large build pays those only once too.
pub fn deduct(parts: &mut [Part], empty_job: &[Part]) {
    for part in parts {
        part.ms -= time_in(empty_job, part);
    }
}

/// Returns each part that is busy with its median time in `runs`, busiest first. The busiest part of a single run is often
/// just the one that the host has disturbed most.
pub fn medians(runs: &[&[Part]]) -> Vec<Part> {
    let mut parts = Vec::from_iter(runs.iter().copied().flatten().map(|part| Part {
        ms: median(runs.iter().map(|run| time_in(run, part)).collect()),
        ..part.clone()
    }));
    parts.sort_by(|one, other| other.ms.total_cmp(&one.ms));

    let mut seen = HashSet::new();
    parts.retain(|part| part.ms > 0.0 && seen.insert((part.side, part.name.clone())));
    parts
}

fn read_locks(testbed: &Testbed) -> io::Result<HashMap<(Side, String), u64>> {
    let mut locks = HashMap::new();
    for (side, machine) in [(Side::Home, "home"), (Side::Node, &*testbed.nodes[0].name)] {
        let totals = afield_meter::read(&testbed.cluster.lock_times(machine))?;
        locks.extend(
            totals
                .into_iter()
                .map(|(name, total_ns)| ((side, name), total_ns)),
        );
    }
    Ok(locks)
}

/// Updates `threads` with those of `process`. Threads that have just ended keep their last sample.
fn read_threads(side: Side, process: Pid, threads: &mut Threads) {
    let read = |tid: Pid| {
        let counters = proc::read(&format!("{process}/task/{tid}/schedstat")).ok()?;
        let thread = Thread {
            side,
            process,
            name: String::from_utf8_lossy(&proc::name(tid).ok()?).into_owned(),
            cpu_ns: counters.split(' ').next()?.parse().ok()?,
        };
        Some((tid, thread))
    };
    threads.extend(proc::threads(process).into_iter().flatten().filter_map(read));
}

fn pool_size(side: Side, name: &str) -> Option<usize> {
    let pool = POOLS.iter().find(|(pool, _)| side == Side::Node && *pool == name);
    pool.map(|(_, size)| *size)
}

fn group(threads: impl Iterator<Item = Thread>) -> Vec<Part> {
    let mut groups = BTreeMap::<_, BTreeMap<String, u64>>::new();
    for thread in threads {
        let stem = match thread.name.rsplit_once(' ') {
            Some((stem, number)) if number.parse::<u32>().is_ok() => stem,
            _ => &thread.name,
        };
        let is_pool = pool_size(thread.side, stem).is_some();
        let members = groups
            .entry((thread.side, thread.process, stem.to_owned()))
            .or_default();
        let cpu_ns = members.entry(thread.name).or_default();
        *cpu_ns = match is_pool {
            true => thread.cpu_ns + *cpu_ns,
            false => thread.cpu_ns.max(*cpu_ns),
        };
    }

    let part = |((side, _, name), members): ((_, _, String), BTreeMap<String, u64>)| {
        let threads = pool_size(side, &name).unwrap_or(members.len());
        let ms = members.values().sum::<u64>() as f64 / 1e6 / threads as f64;
        Part {
            side,
            name,
            threads,
            ms,
        }
    };
    groups.into_iter().map(part).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbered_threads_share_their_work_and_namesakes_do_not() {
        let threads = [
            ("files", 21),
            ("files 1", 3),
            ("member stops", 5),
            ("member stops", 3),
            ("start", 2),
            ("start", 5),
            ("file watch", 1),
        ];
        let parts = group(threads.into_iter().map(|(name, ms)| Thread {
            side: Side::Node,
            process: Pid::new(7),
            name: name.to_owned(),
            cpu_ns: ms * 1_000_000,
        }));
        let shown: Vec<_> = parts.iter().map(Part::to_string).collect();
        assert_eq!(
            shown,
            [
                "file watch 1.00",
                "files (each of 32) 0.75",
                "member stops (each of 16) 0.50",
                "start 5.00"
            ]
        );
    }

    #[test]
    fn neither_a_jobs_start_nor_one_disturbed_run_decides() {
        let run = |times: [f64; 3]| {
            let part = |(name, ms): (&str, f64)| Part {
                side: Side::Node,
                name: name.to_owned(),
                threads: 1,
                ms,
            };
            Vec::from_iter(["start", "link", "tracer"].into_iter().zip(times).map(part))
        };
        let mut runs = [[9.0, 2.0, 4.0], [9.0, 30.0, 5.0], [8.0, 3.0, 6.0]].map(run);
        for parts in &mut runs {
            deduct(parts, &run([9.0, 1.0, 1.0]));
        }

        let parts = medians(&runs.each_ref().map(Vec::as_slice));
        let shown: Vec<_> = parts.iter().map(Part::to_string).collect();
        assert_eq!(shown, ["tracer 4.00", "link 2.00"]);
    }
}

//! Chooses the node of a job with `--on any`.
//!
//! Load reports alone would send a burst of jobs to one node. They are cached, they list only the guests of one session, and a job takes a while
//! to begin computing. So the agent makes one choice at a time, and counts its own guests and its earlier choices.
//!
//! Nothing tells how many CPUs a job will use, so a node's free ones are divided among its jobs, including the new one.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_link::control::{Availability, Load};
use afield_linux::Pid;
use afield_linux::proc::Stat;
use afield_proto::place::{NamedNode, Place};
use afield_sync::{Mutex, rank};

use crate::session::table::Sessions;

/// How long a choice counts if its client neither becomes a deputy nor exits. It may have forked, or come home again.
const START_TIME_MAX: Duration = Duration::from_mins(1);

/// The place and time of each choice whose job has not been seen on a node, by the client's pid.
#[derive(Debug, Default)]
pub(crate) struct Choices(Mutex<HashMap<Pid, (Place, Instant)>, rank::StartingInstances>);

/// This agent's present and imminent work on a node.
#[derive(Debug, Clone, Copy, Default)]
struct Usage {
    guests: u32,
    jobs: u32,
}

impl Usage {
    fn add_guest(&mut self, is_job: bool) {
        self.guests += 1;
        self.jobs += u32::from(is_job);
    }

    /// Estimates the computing power that a further job would get on a node with this `load`.
    fn power_left(self, load: &Load) -> f64 {
        let (cpus, taken) = (f64::from(load.cpus), load.busy + f64::from(self.guests));
        let free = (cpus - taken) / f64::from(self.jobs + 1);
        // On a full node, a job still gets a share of a CPU.
        load.speed * free.max((cpus / (taken + 1.0)).min(1.0))
    }
}

impl Choices {
    /// Returns the best of `nodes` for process `client`, which is to start a job there if `is_for_job` is set.
    pub(crate) fn choose(
        &self,
        client: Pid,
        nodes: &[(NamedNode, Load)],
        is_for_job: bool,
        sessions: &Sessions,
    ) -> Option<NamedNode> {
        let mut choices = self.0.lock();
        let is_alive = |pid: Pid| Stat::of(pid).is_ok_and(|stat| !stat.is_in("ZX"));
        choices.retain(|pid, (_, time)| *pid != client && time.elapsed() < START_TIME_MAX && is_alive(*pid));

        let mut usages: HashMap<Place, Usage> = HashMap::new();
        for (place, session) in sessions.connected() {
            // A guest can start a job only on its own node.
            if is_for_job
                && session.runs(client)
                && let Some((node, _)) = nodes.iter().find(|(node, _)| node.place == place)
            {
                return Some(node.clone());
            }

            let is_contained = session.export.view().resources.is_contained;
            let usage = usages.entry(place).or_default();
            for deputy in session.guests.all_deputies() {
                choices.remove(&deputy.pid);
                let is_first = deputy.pid == deputy.job;
                // A process that a contained job has left running is a daemon, whose work shows in the load.
                if !deputy.phase().is_ending() && (is_first || !is_contained) {
                    usage.add_guest(is_first && deputy.job_record.supervisor.is_none());
                }
            }
        }
        for (place, _) in choices.values() {
            usages.entry(place.clone()).or_default().add_guest(true);
        }

        let best = best_of(nodes, &usages)?;
        choices.insert(client, (best.place.clone(), Instant::now()));
        Some(best.clone())
    }
}

/// A node whose owner is at work comes last.
fn best_of<'a>(nodes: &'a [(NamedNode, Load)], usages: &HashMap<Place, Usage>) -> Option<&'a NamedNode> {
    let rated = nodes.iter().map(|(node, load)| {
        let usage = usages.get(&node.place).copied().unwrap_or_default();
        (load.openness == Availability::Open, usage.power_left(load), node)
    });
    let best = rated.max_by(|one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1)));
    best.map(|(_, _, node)| node)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Places six jobs on idle nodes with these CPUs and speeds, and returns the number on each.
    fn distribution(machines: &[(u32, f64)]) -> Vec<u32> {
        let nodes = Vec::from_iter(machines.iter().enumerate().map(|(index, &(cpus, speed))| {
            let node = NamedNode {
                place: Place::Ssh(index.to_string(), String::new()),
                name: index.to_string(),
            };
            let load = Load {
                cpus,
                busy: 0.0,
                used: 0.0,
                competes: true,
                memory_total: 0,
                memory_free: 0,
                guests: 0,
                speed,
                part: 1.0,
                wall_ms: 0,
                openness: Availability::Open,
            };
            (node, load)
        }));

        let mut usages: HashMap<Place, Usage> = HashMap::new();
        for _ in 0..6 {
            let place = best_of(&nodes, &usages).unwrap().place.clone();
            usages.entry(place).or_default().add_guest(true);
        }
        Vec::from_iter(
            nodes
                .iter()
                .map(|(node, _)| usages.get(&node.place).map_or(0, |usage| usage.jobs)),
        )
    }

    #[test]
    fn idle_jobs_are_distributed_by_the_power_of_the_nodes() {
        assert_eq!(distribution(&[(64, 1.1), (64, 1.0), (64, 0.95)]), [2, 2, 2]);
        assert_eq!(distribution(&[(1, 1.1), (1, 1.0)]), [3, 3]);
        assert_eq!(distribution(&[(64, 1.0), (32, 1.0), (4, 1.0)]), [4, 2, 0]);
    }
}

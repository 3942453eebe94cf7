//! Tells the agent how many of the job's programs wait for a CPU, so that it can request further nodes.
//!
//! | a spread job | when |
//! |---|---|
//! | requests the first node of each command | at its start |
//! | requests as many more as its waiting programs need, up to `count` | they have waited for CPUs for the agent's `SHORTAGE_TIME` |
//! | releases a node, if `count` is above 1 | the node has had no guest for `idle_seconds` |
//! | withdraws a request, if `count` is above 1 | no program has waited for `idle_seconds` |

use std::time::{Duration, Instant};

use afield_proto::messages::FromSupervisor;

use super::Supervisor;

const REPORT_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Default)]
pub struct Demand {
    next_report: Option<Instant>,
    reported: u32,
}

impl Supervisor {
    pub(super) fn report_demand(&mut self, now: Instant) {
        let is_relevant = self.placing.can_grow() || self.demand.reported > 0;
        if !is_relevant || self.demand.next_report.is_some_and(|next| now < next) {
            return;
        }

        let waiting = self.waiting();
        self.demand = Demand {
            next_report: Some(now + REPORT_INTERVAL),
            reported: waiting,
        };
        if let Some(agent) = &mut self.agent {
            agent.send(&FromSupervisor::Waiting(waiting));
        }
    }

    fn waiting(&self) -> u32 {
        let home_cpus = self.placing.home_cpus();
        let (processes, cpus) = if self.spread.avoids_home {
            let processes = self.running.nodes().count() + self.off_home.frozen_count();
            (processes, self.placing.total_cpus() - home_cpus)
        } else {
            // The planner overcommits all machines alike, so a shortage always shows at home.
            let computing = (self.running.at_home())
                .filter(|(_, running)| !running.is_sampled || running.used.is_runnable);
            (computing.count(), home_cpus + self.placing.free_node_cpus())
        };

        let wanted = u32::try_from(processes + self.throttle.len()).unwrap_or(u32::MAX);
        wanted.saturating_sub(cpus)
    }
}

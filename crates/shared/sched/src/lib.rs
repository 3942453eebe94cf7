//! Scheduling policy: chooses between home and nodes based on machine load and the history of programs.
//!
//! This crate performs no I/O. Time is passed in as a [`Duration`](std::time::Duration) since an arbitrary
//! epoch and randomness is seeded, so runs are exactly reproducible. The simulations in `tests/` rely on
//! this.
//!
//! * [`Planner`] makes the decisions. Its inputs are machine reports ([`Planner::record_load`],
//!   [`Planner::mark_unreachable`]) and program progress ([`Planner::record_progress`], [`Planner::ended`]).
//!   It places new programs ([`Planner::place`]), selects nodes to query for load
//!   ([`Sampler`]), and proposes migrations of running programs ([`Planner::relocate`]).
//! * [`Profiles`] is the serializable history of programs' resource usage.
//! * [`RunQueues`] holds programs that are waiting for capacity.
//! * [`Program`] determines which past runs are comparable.

use std::sync;

mod load;
mod locality;
pub mod memory;
mod planner;
mod precopy;
mod profiles;
mod program;
mod queues;
mod sampling;

pub use load::Load;
pub use locality::{FileHolders, FileUse};
pub use planner::{
    Activity, Loss, NodeId, Obstacle, Pins, Placement, PlacementReason, Planner, Relocation, Site, Ticket,
    WORKER_CPU_MIN,
};
pub use precopy::PrecopyRounds;
pub use profiles::{Estimate, FormatError, Profiles, ProgramSummary, RunUsage};
pub use program::{CpuMatch, Program};
pub use queues::{QueueKind, RunQueues};
pub use sampling::Sampler;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn home_prefers_home_only_jobs_and_nodes_skip_them() {
        let queues = RunQueues::default();
        assert!(queues.is_empty());
        for (line, priority, job) in [
            (QueueKind::Any, 0, "a"),
            (QueueKind::Home, 0, "h"),
            (QueueKind::Any, 0, "b"),
            (QueueKind::Any, 5, "urgent"),
            (QueueKind::Home, -1, "late"),
        ] {
            queues.push(line, priority, job);
        }
        assert_eq!(
            queues.list(QueueKind::Any, |job, priority| (*job, priority)),
            [("urgent", 5), ("a", 0), ("b", 0)]
        );
        assert_eq!(queues.take_for_node(|job| *job != "urgent"), Some("a"));
        assert_eq!(queues.take_for_home(|_| true), Some("h"));
        assert!(queues.set_priority(9, |job| *job == "b") && !queues.set_priority(9, |job| *job == "x"));
        assert_eq!(queues.take_for_home(|_| false), Some("late"));
        assert_eq!(queues.take_for_home(|_| false), None);
        assert_eq!(queues.take_for_home(|_| true), Some("b"));
        assert_eq!(queues.remove(|_| true), ["urgent"]);
        assert_eq!(queues.take_for_node(|_| true), None);
    }
}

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
//! * [`ReturnPolicy`] decides when a latency-bound job migrates home.
//! * [`HomeStarts`] lists jobs that start at home next time because they were latency-bound.
//! * [`RunQueues`] holds programs that are waiting for capacity.
//! * [`Program`] determines which past runs are comparable.

mod homeward;
mod load;
mod locality;
pub mod memory;
mod planner;
mod precopy;
mod profiles;
mod program;
mod queues;
mod sampling;
mod starts;

pub use homeward::{JobCounters, Loss, MigrationSize, ReturnPolicy, Visit};
pub use load::Load;
pub use locality::{FileHolders, FileUse};
pub use planner::{
    Activity, NodeId, Obstacle, Pins, Placement, PlacementReason, Planner, Relocation, Site, Ticket,
    WORKER_CPU_MIN,
};
pub use precopy::PrecopyRounds;
pub use profiles::{Estimate, FormatError, Profiles, ProgramSummary, RunUsage};
pub use program::{CpuMatch, Program};
pub use queues::{QueueKind, RunQueues};
pub use sampling::Sampler;
pub use starts::HomeStarts;

//! Where programs compute: load of machines, what programs did the last times, and the choice between home and nodes.
//!
//! Nothing here does I/O. Times are arguments (a [`Duration`](std::time::Duration) since any fixed moment), random choices come
//! from a seed: a run can be repeated exactly, which the simulation in `tests/` uses.
//!
//! * [`Planner`] chooses. Tell it what machines report ([`Planner::heard`], [`Planner::lost`]) and how programs do
//!   ([`Planner::used`], [`Planner::ended`]); ask it where one goes ([`Planner::place`]) and whose load it wants to know
//!   ([`Planner::wants`]). It also says which program should move while it runs ([`Planner::relocate`]).
//! * [`Profiles`] is what it has learned of programs, in a form that can be stored.
//! * [`Homeward`] says when a job on a node comes home because it does little but wait.
//! * [`Starts`] says which jobs begin at home the next time, since they did little else.
//! * [`RunQueues`] are programs that wait until there is room.
//! * [`Program`] says which past runs of programs are comparable.

mod homeward;
mod load;
mod planner;
mod profiles;
mod program;
mod queues;
mod random;
mod starts;

pub use homeward::{Burden, Done, Homeward, Loss};
pub use load::Load;
pub use planner::{NodeId, Pins, Placement, Planner, Relocation, Site, Ticket, Why};
pub use profiles::{Estimate, FormatError, Known, Profiles, Use};
pub use program::{CpuMatch, Program};
pub use queues::{Line, RunQueues};
pub use random::Random;
pub use starts::Starts;

//! The life cycle of a process, as state machines that do no I/O, take no lock and read no clock.
//!
//! | machine | decides | driven by |
//! |---|---|---|
//! | [`home::Life`] | which node has the process, whether it is stopped, and how it has ended | the agent |
//! | [`drain`], a phase of `Life` | when a killed process's locks are released, and its death is reported | the agent |
//! | [`table::Table`] | which move or checkpoint may act on a process | the agent |
//! | [`moves::Move`] | the next step of a move, and what follows a failure | the thread that runs the move |
//! | [`node::Guest`] | whether a node's copy may run, and what its death means | the tracer |
//!
//! The simulator in `tests/life` connects them to models of the kernels, the deputies and the links.

pub mod drain;
pub mod home;
mod job_control;
pub mod moves;
pub mod node;
pub mod table;

//! Records what a program on a node has done at home, so that it can run again if the node is lost.
//!
//! Home executes every effect of a guest. The process that executes one, a deputy or the agent, enters it in
//! the program's [`Journal`]. That is shared memory owned by the program's first deputy, so it survives the
//! agent.
//!
//! | effect | before or during the next run | module |
//! |---|---|---|
//! | files created, truncated, renamed or removed | undone | [`files`] |
//! | output, and input from pipes | replayed | [`streams`] |
//! | job-server tokens | returned | [`jobserver`] |
//! | anything else | rules out an unnoticed rerun | [`calls`] |
//!
//! A node that was only cut off may come back. [`fence`] keeps its late requests from home's files.

pub mod calls;
pub mod fence;
pub mod files;
pub mod jobserver;
mod journal;
pub mod streams;
mod sys;

pub use journal::{Journal, Policy, Severity};

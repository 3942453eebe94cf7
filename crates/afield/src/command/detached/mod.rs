//! The commands for detached jobs, and those jobs' part in other commands. [`crate::job`] submits them.

pub mod attach;
pub mod changes;
pub mod control;
mod fetching;
pub mod processes;
pub mod storage;
